"""The lists of runs estimate the time left from the current attempt alone."""

from types import SimpleNamespace

from hansa.core.message import encode
from hansa.core.protocol import Progress
from hansa.deployment import client
from hansa.deployment.operations.run_progress import read_time_left
from hansa.deployment.wire.events import Continued


def test_the_pause_before_a_resume_does_not_count(monkeypatch):
    def watch(credentials, run, each, follow):
        for number, time in {1: 100, 2: 160, 3: 90_100, 4: 90_160, 5: 90_220}.items():
            each(SimpleNamespace(time=time, code=None, progress=encode(Progress(number, {}))))

    monkeypatch.setattr(client, "watch", watch)
    view = SimpleNamespace(run="run", status="running", round=5, rounds=50, started=90_000, participants=())

    assert read_time_left(None, view) == "at most about 45 min left"


def test_waiting_for_a_site_does_not_count(monkeypatch):
    def watch(credentials, run, each, follow):
        for number, time in {1: 100, 2: 160, 3: 90_220}.items():
            if number == 3:
                each(SimpleNamespace(time=90_190, code=Continued(seconds=90_000), progress=None))
            each(SimpleNamespace(time=time, code=None, progress=encode(Progress(number, {}))))

    monkeypatch.setattr(client, "watch", watch)
    view = SimpleNamespace(run="run", status="running", round=3, rounds=48, started=40, participants=())

    assert read_time_left(None, view) == "at most about 45 min left"
