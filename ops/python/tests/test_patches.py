import subprocess

import pytest

from tidepool import TidepoolError


def test_git_applies_a_patch_and_a_missing_file_is_an_error(sandbox, tmp_path):
    sandbox.exec("mkdir /code; echo old >/code/text", check=True)
    before = sandbox.checkpoint()
    sandbox.exec("cd /code; echo new >text; dd of=large bs=1M seek=17 count=0", check=True)
    with pytest.raises(TidepoolError, match=r"large \(too_large\)"):
        sandbox.make_patch(before, directory="/code")
    partial = sandbox.make_patch(allow_partial=True)
    assert (partial.is_complete, partial.left_out["code/large"]) == (False, "too_large")

    patch = sandbox.make_patch(before, directory="/code", exclude=["large"])
    (tmp_path / "text").write_text("old\n")
    subprocess.run(["git", "apply"], cwd=tmp_path, input=patch.text.encode(), check=True)
    assert (patch.files, (tmp_path / "text").read_text()) == (1, "new\n")
