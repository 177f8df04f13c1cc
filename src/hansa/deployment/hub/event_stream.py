"""The stream of a run's events that a member watches."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator

from hansa.deployment.hub.result_holds import Reader
from hansa.deployment.hub.runs import Runs
from hansa.deployment.store import TERMINAL
from hansa.deployment.wire.api import Event, ReadEvents
from hansa.deployment.wire.events import ReasonGiven


async def stream_events(runs: Runs, request: ReadEvents, reader: Reader) -> AsyncIterator[Event]:
    """Yield a run's events. If the request follows the run, end once the run has ended and waits for no release.

    A round's event carries metrics, so it is skipped while a hold hides the run's results from ``reader``. The skipped
    rounds follow when the result is released, and are the only events that come out of order. Only the run's submitter
    gets an owner's reason.
    """
    run = request.run
    after = request.after
    skipped: list[int] = []  # the numbers of the first and the last round that were skipped

    while True:
        # Subscribe before reading, so that no event is missed that occurs while others are sent.
        news = runs.run_events.news(run)
        page = runs.table.events(run, after)
        record = runs.table.get(run)
        if record is None:
            return

        # The page and the state are read together, since the run can change during each `yield`.
        is_hidden = runs.holds.hides(run, reader)
        is_over = record.status in TERMINAL and not runs.holds.is_awaited(record)
        is_submitter = (reader.kind, reader.name) == record.owner

        if skipped and not is_hidden:
            for event in _read_rounds(runs, run, first=skipped[0], last=skipped[-1]):
                yield event
            skipped = []

        for event in page:
            after = event.number
            if is_hidden and event.kind == "round":
                skipped = [*skipped[:1], event.number]
            elif is_submitter or event.kind != ReasonGiven.kind:
                yield event

        if page:
            continue
        if is_over or not request.follow:
            return
        await news.wait()


def _read_rounds(runs: Runs, run: str, first: int, last: int) -> Iterator[Event]:
    """Yield the events of rounds whose numbers are from ``first`` to ``last``."""
    after = first - 1
    while page := runs.table.events(run, after, kind="round"):
        yield from (event for event in page if event.number <= last)
        after = page[-1].number
