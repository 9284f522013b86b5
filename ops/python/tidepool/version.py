"""The client's version, and the rule for which hosts it works with.

The rule is that of `proto/src/release.rs`.
`endpoints.py` tells the client's version, and `api.py` checks that of each host.
"""

from .errors import TidepoolError

__version__ = "0.9.0"

VERSION_HEADER = "tidepool-version"
OWN_VERSION = {VERSION_HEADER: __version__}
OLDEST_HOST = (0, 8)


def check_host_version(version: str | None) -> None:
    """Refuses a host that is too old. None stands for a host that cannot tell its version."""
    if version is None or tuple(map(int, version.split(".")[:2])) < OLDEST_HOST:
        oldest = ".".join(map(str, OLDEST_HOST))
        raise TidepoolError(
            f"the host runs {version or 'an older release'}, and this client needs {oldest} or "
            "newer; upgrade the host, or use a client of the host's release"
        )
