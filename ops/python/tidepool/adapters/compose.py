"""Reads the one service of a Compose document, without IO. `service.py` starts it."""

import re
import shlex
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from ..records import Json

# These keys concern only a container engine.
WITHOUT_EFFECT = """cache_from cache_to container_name expose init labels logging mem_reservation
    memswap_limit restart restart_policy stop_grace_period stop_signal tags""".split()
# A task mostly works without these, so they only get a warning.
IGNORED = "dns hostname ports shm_size ulimits".split()
SECONDS = {"us": 1e-6, "ms": 1e-3, "s": 1, "m": 60, "h": 3600}
VARIABLE = re.compile(r"\$(?:\$|([A-Za-z_]\w*)|\{(\w+)\}|\{(\w+)(:?)([-+?])|\{)")

ReadEnvFile = Callable[[Path], Mapping[str, str]]


@dataclass(frozen=True)
class Healthcheck:
    command: str | list[str]
    interval: float
    timeout: float
    start_period: float
    retries: int


@dataclass(frozen=True)
class Service:
    name: str
    image: str | None
    pull: Json
    """Arguments of `AsyncClient.pull_image`."""
    build: Json | None
    """Arguments of `AsyncClient.build_image`."""
    create: Json
    """Arguments of `AsyncClient.create`."""
    entrypoint: list[str] | None
    command: list[str] | None
    has_stdin: bool
    hosts: list[str]
    """Lines for `/etc/hosts`."""
    healthcheck: Healthcheck | None
    ignored: list[str]


def interpolate(value: Any, variables: Mapping[str, str]) -> Any:
    """Replaces the variables in all values of a document."""
    if isinstance(value, dict):
        return {key: interpolate(item, variables) for key, item in value.items()}
    if isinstance(value, list):
        return [interpolate(item, variables) for item in value]
    return expand_text(value, variables) if isinstance(value, str) else value


def expand_text(text: str, variables: Mapping[str, str]) -> str:
    done = ""
    while match := VARIABLE.search(text):
        if match[0] == "${":
            raise ValueError(f"{text!r} has a faulty variable; write $$ for a dollar sign")
        done, text = done + text[: match.start()], text[match.end() :]
        bare, braced, name, colon, operator = match.groups()
        if not operator:
            done += "$" if match[0] == "$$" else variables.get(bare or braced, "")
            continue
        word, text = split_at_brace(text)
        is_set = bool(variables.get(name)) if colon else name in variables
        if operator == "?" and not is_set:
            raise ValueError(f"the variable {name} is not set: {word}")
        takes_word = is_set == (operator == "+")
        done += expand_text(word, variables) if takes_word else variables.get(name, "")
    return done + text


def split_at_brace(text: str) -> tuple[str, str]:
    depth = 1
    for index, character in enumerate(text):
        depth += (character == "{") - (character == "}")
        if depth == 0:
            return text[:index], text[index + 1 :]
    raise ValueError(f"a closing brace is missing after {text!r}")


def is_on(value: object) -> bool:
    return bool(value) and str(value).lower() != "false"


def refuse_rest(section: Json, prefix: str = "") -> None:
    """Refuses the keys that no reader has taken."""
    keys = [key for key in section if key not in WITHOUT_EFFECT and not key.startswith("x-")]
    if refused := [prefix + key for key in keys if is_on(section[key])]:
        raise ValueError(f"Tidepool does not support {', '.join(refused)} of Compose")


def read_service(
    document: Any, directory: Path, variables: Mapping[str, str], read_env_file: ReadEnvFile
) -> Service:
    """Relative paths begin in `directory`. Raises `ValueError` for all that a sandbox cannot do."""
    document = interpolate(document, variables)
    if not isinstance(document, dict) or not isinstance(document.get("services"), dict):
        raise ValueError("the Compose file has no services")
    refuse_rest({"include": document.get("include")})
    if len(services := document["services"]) != 1:
        names = ", ".join(services)
        raise ValueError(f"Tidepool runs one service for a sample, not several services: {names}")
    [(name, keys)] = services.items()
    if not isinstance(keys, dict) or not (keys.get("image") or "build" in keys):
        raise ValueError(f"the service {name} needs an image or a build")
    env = read_env_files(keys.pop("env_file", None) or [], directory, read_env_file)
    user = keys.pop("user", None)
    service = Service(
        name=name,
        image=keys.pop("image", None),
        pull={
            "if_missing": keys.pop("pull_policy", None) != "always",
            "platform": keys.pop("platform", None),
        },
        build=read_build(keys.pop("build"), directory, variables) if "build" in keys else None,
        create={
            "cwd": keys.pop("working_dir", None),
            "user": None if user is None else str(user),
            "env": env | read_pairs(keys.pop("environment", None), variables),
            "network": take_network(keys, document.get("networks") or {}),
            **take_limits(keys),
        },
        entrypoint=read_argv(keys.pop("entrypoint", None)),
        command=read_argv(keys.pop("command", None)),
        has_stdin=is_on(keys.pop("tty", None)) | is_on(keys.pop("stdin_open", None)),
        hosts=read_hosts(keys.pop("extra_hosts", None) or []),
        healthcheck=read_healthcheck(keys.pop("healthcheck", None) or {}),
        ignored=[key for key in IGNORED if keys.pop(key, None)],
    )
    refuse_rest(keys)
    return service


def read_build(value: Any, directory: Path, variables: Mapping[str, str]) -> Json:
    keys = value if isinstance(value, dict) else {"context": value}
    context = keys.pop("context", None) or "."
    if "://" in context or context.startswith("git@"):
        raise ValueError(f"the build context {context} is not a directory; clone it first")
    context, dockerfile = directory / Path(context).expanduser(), keys.pop("dockerfile", None)
    build = {
        "context": context,
        "dockerfile": context / dockerfile if dockerfile else None,
        "args": read_pairs(keys.pop("args", None), variables),
        "target": keys.pop("target", None),
        "cache": not is_on(keys.pop("no_cache", None)),
        "pull": is_on(keys.pop("pull", None)),
        "network": keys.pop("network", None) != "none",
    }
    refuse_rest(keys, "build.")
    return build


def read_pairs(value: Any, variables: Mapping[str, str]) -> dict[str, str]:
    """A name without a value takes that of the variable, if there is one."""
    if isinstance(value, list):
        value = dict(item.split("=", 1) if "=" in item else (item, None) for item in value)
    pairs = {}
    for name, given in (value or {}).items():
        if given is not None:
            pairs[name] = str(given).lower() if isinstance(given, bool) else str(given)
        elif name in variables:
            pairs[name] = variables[name]
    return pairs


def read_env_files(value: Any, directory: Path, read_env_file: ReadEnvFile) -> dict[str, str]:
    env: dict[str, str] = {}
    for item in [value] if isinstance(value, str) else value:
        keys = item if isinstance(item, dict) else {"path": item}
        path, is_required = directory / keys.pop("path"), is_on(keys.pop("required", True))
        refuse_rest(keys, "env_file.")
        try:
            env |= read_env_file(path)
        except FileNotFoundError:
            if is_required:
                raise
    return env


def read_argv(value: str | list[object] | None) -> list[str] | None:
    if value is None:
        return None
    return shlex.split(value) if isinstance(value, str) else [str(word) for word in value]


def read_hosts(value: Any) -> list[str]:
    pairs = (
        dict(re.split("[=:]", item, maxsplit=1) for item in value)
        if isinstance(value, list)
        else value
    )
    if "host-gateway" in pairs.values():
        raise ValueError("a sandbox cannot reach its host; remove host-gateway from extra_hosts")
    return [f"{address.strip('[]')}\t{name}" for name, address in pairs.items()]


def take_network(keys: Json, networks: Json) -> bool:
    mode, joined = keys.pop("network_mode", None), keys.pop("networks", None) or ["default"]
    if mode not in (None, "", "none", "bridge", "default"):
        raise ValueError(f"Tidepool does not support network_mode: {mode}; use none or bridge")
    if mode:
        return bool(mode != "none")
    settings = [networks.get(name) or {} for name in joined]
    for network in settings:
        # Those may cut the way out by means that this file does not show.
        refuse_rest({key: network.get(key) for key in ["external", "driver_opts"]}, "networks.")
    return not all(is_on(network.get("internal")) for network in settings)


def take_limits(keys: Json) -> Json:
    deploy = keys.pop("deploy", None) or {}
    resources = deploy.pop("resources", None) or {}
    if str(deploy.get("replicas")) == "1":
        del deploy["replicas"]
    refuse_rest(deploy, "deploy.")
    devices = (resources.get("reservations") or {}).get("devices")
    refuse_rest({"devices": devices}, "deploy.resources.reservations.")
    limits = resources.get("limits") or {}
    memory = keys.pop("mem_limit", None) or limits.get("memory") or 0
    pids = keys.pop("pids_limit", None) or limits.get("pids") or 0
    return {
        "memory_bytes": parse_size(str(memory)) or None,
        "cpus": float(keys.pop("cpus", None) or limits.get("cpus") or 0) or None,
        "pids": max(int(pids), 0) or None,
    }


def parse_size(text: str) -> int:
    if not (match := re.fullmatch(r"([\d.]+) ?([kmgt]?)i?b?", text.lower())):
        raise ValueError(f"{text!r} is no size, such as 512m")
    return int(float(match[1]) * 1024 ** ["", *"kmgt"].index(match[2]))


def parse_duration(text: str) -> float:
    part = rf"([\d.]+)({'|'.join(SECONDS)})"
    if not re.fullmatch(f"0|(?:{part})+", text):
        raise ValueError(f"{text!r} is no duration, such as 1m30s")
    return sum(float(number) * SECONDS[unit] for number, unit in re.findall(part, text))


def read_healthcheck(keys: Json) -> Healthcheck | None:
    test = keys.get("test")
    if not keys or is_on(keys.get("disable")) or test == ["NONE"]:
        return None
    if not test:
        raise ValueError("the healthcheck needs its own test; Tidepool keeps none in an image")
    if isinstance(test, list):
        test = " ".join(test[1:]) if test[0] == "CMD-SHELL" else test[1:]
    return Healthcheck(
        command=test,
        interval=parse_duration(str(keys.get("interval", "30s"))),
        timeout=parse_duration(str(keys.get("timeout", "30s"))),
        start_period=parse_duration(str(keys.get("start_period", "0"))),
        retries=int(keys.get("retries", 3)),
    )
