"""The plan of an episode, which `drawn_episodes.py` draws and `harnesses.py` plays."""

from dataclasses import dataclass
from typing import Any, Literal


def add_slack(usual_s: float) -> float:
    """Returns the shortest time limit that docs/incidents.md allows."""
    return 2.5 * usual_s + 7


@dataclass(frozen=True)
class Step:
    action: Literal["run", "sleep", "poll", "abandon", "kill"]
    text: str = ""
    """A script, or the path to poll for."""
    seconds: float = 0
    """The time of a sleep, before a kill, or before the second read of a polled file."""


@dataclass(frozen=True)
class Episode:
    origin: str
    """The steps follow a `creation`, a `fork` or a `rollback`."""
    setup: str
    """A script that runs before that fork, or before the checkpoint of that rollback."""
    steps: list[Step]
    grader: str
    is_graded_in_fork: bool
    limits_each_call: bool
    """Otherwise all steps share one time limit."""
    recipe: str
    """The mask comes from the `handle`, an `error`, a `description` or an `event`."""
    limits: dict[str, Any]
    reads_input: bool
    server: str
    agent: str | None
    """The kind of the agent inside, which runs several scripts in one command."""
    trick: str | None
    model_servers: list[str]
    has_network: bool
    keeps_connection: bool

    def summarize(self) -> str:
        actions = "+".join(step.action for step in self.steps)
        parts = {"origin": self.origin, "steps": actions, "recipe": self.recipe}
        extras = {"server": self.server, "agent": self.agent, "trick": self.trick}
        return " ".join(f"{name}={value}" for name, value in (parts | extras).items() if value)


@dataclass(frozen=True)
class Assignment:
    """One run of an episode."""

    name: str
    episode: Episode
    image: str
    input_path: str
    """A file of the image that no earlier run has read."""
    usual_s: dict[str, float]
    """The time of each limited stretch in the undisturbed run. That run itself has none."""


def parse_assignment(fields: Any) -> Assignment:
    steps = [Step(**step) for step in fields["episode"]["steps"]]
    return Assignment(**fields | {"episode": Episode(**fields["episode"] | {"steps": steps})})
