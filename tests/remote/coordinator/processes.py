"""Starts the processes of a federation with a driver, and waits for them."""

import contextlib
import subprocess
import sys
import time

SITES = ("site-0", "site-1", "site-2")
PATIENCE = 300.0


@contextlib.contextmanager
def start(*words, cwd, log):
    with log.open("ab") as output:
        process = subprocess.Popen([sys.executable, "-m", "hansa", *words], cwd=cwd, stdout=output, stderr=output)
    try:
        yield process
    finally:
        process.terminate()
        process.wait()


def wait_until(condition, process, log):
    deadline = time.monotonic() + PATIENCE
    while not condition():
        assert process.poll() is None and time.monotonic() < deadline, log.read_text()
        time.sleep(0.05)
