"""For mypy: the blocking methods have the signatures of the async ones."""

from typing import assert_type

from tidepool import Client, ExecResult, Exit, Output, Sandbox, Started


def check_signatures(client: Client) -> None:
    sandbox = assert_type(client.create("image", network=True), Sandbox)
    assert_type(sandbox.exec("true", timeout=1), ExecResult)
    assert_type(next(sandbox.stream("true")), Started | Output | Exit)
    assert_type(sandbox.fork_many(2), list[Sandbox])
    with sandbox.forward_port(80) as port:
        assert_type(port, int)
    sandbox.exec("true", timeout="soon")  # type: ignore[arg-type]
