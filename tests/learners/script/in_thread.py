"""Runs a script's function in a thread of the test process, because importing its libraries takes longer than training."""

import threading
import time
from pathlib import Path

import pytest

import hansa as hs
from hansa.client import exchange, session

# The launched program only publishes its exchange folder, and lives as long as the script would.
_STAND_IN = "echo {exchange} > launched.new; mv launched.new launched; until [ -e finished ]; do sleep 0.02; done"


def simulate_script(script, protocol, initial, folder, **settings):
    """Return the run of one party whose script is the function ``script``, and raise what that raised."""
    folder.mkdir(exist_ok=True)
    errors = []
    is_over = threading.Event()

    def run_script():
        try:
            while not (folder / "launched").exists():
                if is_over.wait(0.01):
                    return
            patches.setenv(exchange.FOLDER_VARIABLE, (folder / "launched").read_text().strip())
            session.get_session.cache_clear()
            script()
        except BaseException as error:
            errors.append(error)
        finally:
            session.get_session().remove_hooks()
            (folder / "finished").touch()

    def end_with_node(self, exchange_folder: Path):
        while exchange_folder.exists() and not (exchange_folder / exchange.STOP).exists():
            if (exchange_folder / f"{self._number + 1}.task").exists():
                return wait(self, exchange_folder)
            time.sleep(0.005)
        return None

    wait = session.Session._wait
    plan = hs.Plan(protocol, hs.learners.Script(program="p", initial=initial, **settings))
    programs = {"p": {"command": ["sh", "-c", _STAND_IN], "folder": folder, "retries": 0}}
    thread = threading.Thread(target=run_script)
    with pytest.MonkeyPatch.context() as patches:
        # A real script's process is ended when its exchange folder disappears. The thread leaves its loop instead.
        patches.setattr(session, "_exit_with_node", lambda _: None)
        patches.setattr(session.Session, "_wait", end_with_node)
        thread.start()
        try:
            run = hs.simulate(plan, hs.data.local({"a": {}}), programs=programs, progress=False)
        finally:
            is_over.set()
            thread.join()
            session.get_session.cache_clear()

    if errors:
        raise errors[0]
    return run
