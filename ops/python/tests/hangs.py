"""Explains and ends hanging tests. `pyproject.toml` loads this plugin and sets `timeout`.

pytest-timeout fails such a test, but shows no asyncio tasks and does not limit its teardown.
"""

import asyncio
import faulthandler
import gc
import os
import threading

import pytest


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport():
    """Adds the waiting tasks to the report of a failure."""
    report = yield
    if report.failed and (tasks := format_waiting_tasks()):
        report.sections.append(("Waiting asyncio tasks", tasks))
    return report


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item):
    """Ends the whole run if a test still hangs well after its time-out."""
    marker = item.get_closest_marker("timeout")
    limit = marker.args[0] if marker else float(item.config.getini("timeout"))
    watchdog = threading.Timer(1.5 * limit, abort_run, [item])
    if not item.config.getoption("usepdb"):
        watchdog.start()
    try:
        return (yield)
    finally:
        watchdog.cancel()


def abort_run(item):
    try:
        item.config.pluginmanager.getplugin("capturemanager").suspend_global_capture()
        print(f"\n{item.nodeid} hangs, ending the run\n{format_waiting_tasks()}", flush=True)
        faulthandler.dump_traceback()
    finally:
        os._exit(1)


def format_waiting_tasks():
    """Lists the chain of `await`s of each task, in all event loops."""
    lines = []
    for task in gc.get_objects():
        if type(task) is asyncio.Task and not task.done():
            lines.append(f"{task.get_name()}:")
            awaited = task.get_coro()
            while frame := getattr(awaited, "cr_frame", None):
                code = frame.f_code
                lines.append(f"  {code.co_filename}:{frame.f_lineno} in {code.co_name}")
                awaited = awaited.cr_await
    return "\n".join(lines)
