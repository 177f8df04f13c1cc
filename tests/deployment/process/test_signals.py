"""Signal handling in real subprocesses. The tests synchronize on pipes, and never sleep."""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import subprocess
import sys
import textwrap
from collections.abc import Iterator

import pytest

from hansa.deployment.process.logs import Log
from hansa.deployment.process.signals import Ending, run_until_signal

PREAMBLE = """
import asyncio, os, signal, sys
from hansa.deployment.process.logs import Log
from hansa.deployment.process.signals import run_until_signal

def say(text):
    print(text, flush=True)

async def forever():
    try:
        await asyncio.Event().wait()
    finally:
        say("work closed")
"""


@contextlib.contextmanager
def script(body: str) -> Iterator[subprocess.Popen[str]]:
    """Run ``body`` in a subprocess, whose output :func:`read_line` reads."""
    process = subprocess.Popen(
        [sys.executable, "-c", PREAMBLE + textwrap.dedent(body)],
        stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True, start_new_session=True,
    )  # fmt: skip
    try:
        yield process
    finally:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.communicate(timeout=30)


def read_line(process: subprocess.Popen[str]) -> str:
    assert process.stdout is not None
    return process.stdout.readline().rstrip("\n")


def wait_for_exit(process: subprocess.Popen[str]) -> tuple[list[str], str]:
    out, err = process.communicate(timeout=60)
    return out.splitlines(), err


DRAIN_TEMPLATE = """
async def drain(name):
    say(f"draining {name}")
    DRAIN

async def work():
    say("ready")
    WORK

async def main():
    ending = await run_until_signal(work, drain, within=WITHIN, log=Log("hub"))
    say(f"{ending.how} {ending.signal}")

asyncio.run(main())
"""


def drain_script(drain: str, work: str = "await forever()", within: float = 600) -> str:
    return DRAIN_TEMPLATE.replace("DRAIN", drain).replace("WORK", work).replace("WITHIN", str(within))


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
def test_first_signal_drains(number: signal.Signals) -> None:
    with script(drain_script('say("step saved")')) as process:
        assert read_line(process) == "ready"
        process.send_signal(number)
        lines, stderr = wait_for_exit(process)
    assert lines == [f"draining {number.name}", "step saved", "work closed", f"drained {number.name}"]
    assert process.returncode == 0
    assert "Traceback" not in stderr


@pytest.mark.parametrize("second", [signal.SIGTERM, signal.SIGINT])
def test_second_signal_stops_immediately(second: signal.Signals) -> None:
    with script(drain_script("await asyncio.Event().wait()")) as process:
        assert read_line(process) == "ready"
        process.send_signal(signal.SIGTERM)
        assert read_line(process) == "draining SIGTERM"
        process.send_signal(second)
        lines, _ = wait_for_exit(process)
    assert lines == ["work closed", "stopped SIGTERM"]
    assert process.returncode == 0


@pytest.mark.slow
def test_drain_times_out() -> None:
    with script(drain_script("await asyncio.Event().wait()", within=0.05)) as process:
        assert read_line(process) == "ready"
        process.send_signal(signal.SIGTERM)
        lines, _ = wait_for_exit(process)
    assert lines == ["draining SIGTERM", "work closed", "stopped SIGTERM"]


def test_timeout_error_inside_drain_propagates() -> None:
    with script(drain_script("raise TimeoutError('the store')")) as process:
        assert read_line(process) == "ready"
        process.send_signal(signal.SIGTERM)
        lines, stderr = wait_for_exit(process)
    assert "work closed" in lines
    assert "TimeoutError: the store" in stderr
    assert process.returncode == 1


def test_drain_completes_if_work_finishes_first() -> None:
    body = drain_script("gone.set(); await closed.wait(); say('told the peers')", "await gone.wait(); closed.set()")
    with script("gone, closed = asyncio.Event(), asyncio.Event()\n" + body) as process:
        assert read_line(process) == "ready"
        process.send_signal(signal.SIGTERM)
        lines, _ = wait_for_exit(process)
    assert lines == ["draining SIGTERM", "told the peers", "drained SIGTERM"]


def test_third_signal_kills_stuck_process() -> None:
    work = "try:\n        await asyncio.Event().wait()\n    finally:\n        say('closing')\n        await asyncio.Event().wait()"
    with script(drain_script("await asyncio.Event().wait()", work)) as process:
        assert read_line(process) == "ready"
        process.send_signal(signal.SIGINT)
        assert read_line(process) == "draining SIGINT"
        process.send_signal(signal.SIGTERM)
        assert read_line(process) == "closing"
        process.send_signal(signal.SIGTERM)
        assert wait_for_exit(process)[0] == []
    assert process.returncode == -signal.SIGTERM


def test_signal_handlers_are_restored() -> None:
    async def nothing() -> None:
        pass

    async def refuse(_: str) -> None:
        raise AssertionError("unexpected drain")

    before = [signal.getsignal(number) for number in (signal.SIGTERM, signal.SIGINT)]
    with asyncio.Runner() as runner:
        ending = runner.run(run_until_signal(nothing, refuse, within=1, log=Log("hub")))
    assert ending == Ending("done")
    assert [signal.getsignal(number) for number in (signal.SIGTERM, signal.SIGINT)] == before


def test_work_error_propagates() -> None:
    async def broken() -> None:
        raise RuntimeError("the store is gone")

    async def drain(_: str) -> None:
        raise AssertionError("unexpected drain")

    with pytest.raises(RuntimeError, match="the store is gone"):
        asyncio.run(run_until_signal(broken, drain, within=1, log=Log("hub")))


def read_to_eof(pipe: int) -> bytes:
    """Read a pipe to EOF, which occurs once its last writer has died."""
    data = b""
    while chunk := os.read(pipe, 100):
        data += chunk
    return data


@pytest.mark.skipif(sys.platform != "linux", reason="prctl is Linux-only")
def test_child_dies_with_killed_parent() -> None:
    reading, writing = os.pipe()
    inner = (
        "import os, sys, signal; from hansa.deployment.process.signals import die_with; die_with(int(sys.argv[1])); "
        "os.write(int(sys.argv[2]), b'c'); signal.pause()"
    )
    body = f"""
import subprocess, sys, os, signal
subprocess.Popen([sys.executable, "-c", {inner!r}, str(os.getpid()), sys.argv[1]], pass_fds=[int(sys.argv[1])],
                 start_new_session=True)
signal.pause()
"""
    parent = subprocess.Popen([sys.executable, "-c", body, str(writing)], pass_fds=[writing])
    os.close(writing)
    assert os.read(reading, 1) == b"c"
    parent.kill()
    parent.wait(timeout=30)
    assert read_to_eof(reading) == b""
    os.close(reading)


@pytest.mark.skipif(sys.platform != "linux", reason="prctl is Linux-only")
def test_child_exits_if_parent_is_already_dead() -> None:
    code = "from hansa.deployment.process.signals import die_with; die_with(999_999_999); print('alive')"
    result = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, timeout=60, check=False)
    assert (result.returncode, result.stdout) == (-signal.SIGKILL, "")
