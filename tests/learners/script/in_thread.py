"""Runs scripts in threads of the test process, because importing their libraries takes longer than their training."""

import threading
import time
from pathlib import Path

import pytest

import hansa as hs
from hansa.client import exchange, session
from hansa.client.session import Session
from hansa.simulation.simulate import try_simulate

# The launched program only publishes its exchange folder, and lives as long as the script's thread.
_STAND_IN = (
    "echo {exchange} > {party}.new; mv {party}.new {party}.launched; until [ -e {party}.finished ]; do sleep 0.02; done"
)


class _ThreadSession(threading.local, Session):
    """A session per thread, which ends when the node removes its folder. A real script's process would be ended instead."""

    def __init__(self, folder):
        Session.__init__(self, None)

    def _peek(self, folder):
        while self._upcoming is None and not (folder / f"{self._number + 1}.task").exists():
            if not folder.exists():
                return None
            if (folder / exchange.STOP).exists() and not (folder / f"{self._number + 1}.task").exists():
                return None  # the last task is written before that file
            time.sleep(0.005)
        return super()._peek(folder)


def simulate_script(script, protocol, initial, folder, parties=("a",), inputs=None, simulation=None, **settings):
    """Return the run of parties whose script is the function ``script(party)``, and raise what that raised."""
    folder.mkdir(exist_ok=True)
    errors = []
    is_over = threading.Event()

    def run_script(party):
        launched = folder / f"{party}.launched"
        while not launched.exists():
            if is_over.wait(0.01):
                return

        sessions.folder = Path(launched.read_text().strip())
        try:
            script(party)
        except BaseException as error:
            errors.append(error)
        finally:
            sessions.remove_hooks()
            (folder / f"{party}.finished").touch()

    sessions = _ThreadSession(None)
    plan = hs.Plan(protocol, hs.learners.Script(program="p", initial=initial, **settings))
    data = hs.data.local({party: {} for party in parties})
    programs = {"p": {"command": ["sh", "-c", _STAND_IN], "folder": folder, "retries": 0}}
    threads = [threading.Thread(target=run_script, args=(party,)) for party in parties]

    with pytest.MonkeyPatch.context() as patches:
        session.get_session.cache_clear()
        patches.setattr(session, "Session", lambda _: sessions)
        session.get_session()
        for thread in threads:
            thread.start()

        try:
            run = try_simulate(plan, data, programs=programs, inputs=inputs or {}, progress=False, **(simulation or {}))
        finally:
            is_over.set()
            for thread in threads:
                thread.join()
            session.get_session.cache_clear()

    if errors:
        raise errors[0]
    return run
