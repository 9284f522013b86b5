"""The options that all adapters share: when turns end, and when their results return."""

import os
from typing import Annotated, Any, Literal

from pydantic import BeforeValidator, TypeAdapter

from ..records import Json


def split_servers(servers: Any) -> Any:
    """A command line or a variable has the servers in one text, with commas."""
    if isinstance(servers, str):
        return [server.strip() for server in servers.split(",") if server.strip()]
    return servers


Durability = Literal["committed", "journaled"]
ModelServers = Annotated[tuple[str, ...], BeforeValidator(split_servers)]
# Each is an argument of `AsyncClient.create`.
TURN_OPTIONS: dict[str, Any] = {
    "skip_untouched_servers": bool,
    "durability": Durability,
    "agent": str,
    "model_at": ModelServers,
}


def select_turn_options(options: object) -> Json:
    return {name: getattr(options, name) for name in TURN_OPTIONS}


def read_turn_options() -> Json:
    """Reads the options that are set in variables such as TIDEPOOL_DURABILITY."""
    options = {name: read_variable(name, kind) for name, kind in TURN_OPTIONS.items()}
    return {name: value for name, value in options.items() if value is not None}


def read_variable(option: str, kind: Any) -> Any:
    """Returns None if the variable of the option is not set."""
    variable = f"TIDEPOOL_{option.upper()}"
    text = os.getenv(variable)
    return TypeAdapter(kind, config={"title": variable}).validate_python(text) if text else None
