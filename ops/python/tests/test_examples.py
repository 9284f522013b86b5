import rollback_tool
import speculation
import tree_rollouts
from cluster import IMAGE


async def test_undo_brings_files_and_processes_back():
    assert await rollback_tool.main(IMAGE, thinking_s=0) == ["100000", "1"]


async def test_speculation_keeps_only_the_steps_of_the_real_model():
    assert await speculation.main(IMAGE, step_s=0) == ["a", "b", "c", "d"]


async def test_branches_share_the_start_of_their_trajectory():
    assert await tree_rollouts.main(IMAGE) == ["aabbbb", "aaaabb", "aaaaab"]
