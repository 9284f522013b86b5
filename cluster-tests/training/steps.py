"""A taskset for verifiers. Its second task restricts the network."""

import verifiers.v1 as vf

__all__ = ["StepsTaskset"]


class StepsTask(vf.Task[vf.TaskData]):
    @vf.reward(weight=1.0)
    async def each_step_once(self, trace: vf.Trace, runtime: vf.Runtime) -> float:
        return float(await runtime.read("steps") == b"0\n1\n2\n")

    @vf.metric
    async def branches(self, trace: vf.Trace) -> float:
        return trace.num_branches

    @vf.metric
    async def calls(self, trace: vf.Trace) -> float:
        return trace.num_turns


class StepsTaskset(vf.Taskset[StepsTask, vf.TasksetConfig]):
    def load(self) -> list[StepsTask]:
        rows = [
            vf.TaskData(name="open", prompt="Take three steps."),
            vf.TaskData(name="restricted", prompt="Stay inside.", network_allow=[]),
        ]
        return [StepsTask(row, self.config.task) for row in rows]
