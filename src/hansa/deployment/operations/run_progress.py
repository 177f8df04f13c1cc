"""The time left of a run on a hub, for the commands that list runs."""

from __future__ import annotations

from contextlib import suppress

from hansa.artifacts.records import build_round_record
from hansa.core.patterns.progress import decode_progress
from hansa.deployment import client
from hansa.deployment.identity.credentials import Credentials
from hansa.deployment.wire import api
from hansa.deployment.wire.events import Continued
from hansa.deployment.wire.waiting import describe_pause
from hansa.errors import HansaError
from hansa.monitoring.time_left import TimeLeft


def read_time_left(credentials: Credentials, view: api.RunView) -> str:
    """Return a run's time left in words; empty unless it is running, and has over a minute to go."""
    if view.status != "running" or not view.round or not view.rounds or describe_pause(view):
        return ""

    # A member may be allowed to list a run, but not to read its events.
    events: list[api.Event] = []
    with suppress(HansaError):
        client.watch(credentials, view.run, events.append, follow=False)

    time_left = TimeLeft(view.rounds)
    started = previous_time = view.started or view.created
    for event in events:
        if event.progress is not None and event.time >= started:  # earlier ones are from before a resume
            progress = decode_progress(event.progress)
            time_left.observe(build_round_record(progress, event.time - started, event.time - previous_time))
            previous_time = event.time
        elif isinstance(event.code, Continued) and event.time >= started:  # a pause is no part of a round
            previous_time = min(event.time, previous_time + event.code.seconds)

    return time_left.describe()
