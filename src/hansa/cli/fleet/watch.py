"""Follows virtual devices until they should stop, and prints their outcomes."""

from __future__ import annotations

import contextlib
from collections import Counter
from collections.abc import Sequence
from typing import TYPE_CHECKING, Final

import typer

from hansa.cli.demo.processes import graceful_shutdown
from hansa.cli.home import hint, table
from hansa.cli.output import emit, show

if TYPE_CHECKING:
    from hansa.fleet.virtual_devices.fleet import Count, VirtualFleet

_POLL_SECONDS: Final = 0.1
_PROGRESS_SECONDS: Final = 10.0


def run_and_report(fleet: VirtualFleet, n_devices: int, max_seconds: float, idle_seconds: float, json: bool) -> None:
    """Run the devices until a limit is reached or Ctrl-C is pressed, and print their outcomes by cause.

    Raises:
        typer.Exit: no report was delivered.
    """
    hint(f"{n_devices:,} virtual devices check in; Ctrl-C stops them")
    with fleet, graceful_shutdown(), contextlib.suppress(KeyboardInterrupt):
        _follow(fleet, max_seconds, idle_seconds)

    counts = fleet.list_counts()
    if json:
        emit({"devices": n_devices, "seconds": fleet.seconds, "outcomes": [count._asdict() for count in counts]})
    else:
        rows = [(count.kind, count.code, f"{count.times:,}") for count in counts]
        show(table(rows, ("outcome", "cause", "times")))

    if not any(count.kind == "reported" for count in counts):
        hint("no report was delivered; check the causes above, and that a run for the plan's population has started")
        raise typer.Exit(1)


def _follow(fleet: VirtualFleet, max_seconds: float, idle_seconds: float) -> None:
    """Explain each cause when it first occurs, and print the totals now and then."""
    explained = set()
    next_progress = _PROGRESS_SECONDS

    while not fleet.wait(_POLL_SECONDS):
        counts = fleet.list_counts()
        for count in counts:
            if count.message and (count.kind, count.code) not in explained:
                explained.add((count.kind, count.code))
                hint(f"{count.kind} ({count.code}): {count.message}")

        if fleet.seconds >= max_seconds or fleet.idle_seconds > idle_seconds:
            return
        if fleet.seconds >= next_progress:
            next_progress = fleet.seconds + _PROGRESS_SECONDS
            hint(f"{fleet.seconds:.0f} s: {_summarize(counts)}")


def _summarize(counts: Sequence[Count]) -> str:
    totals = Counter[str]()
    for count in counts:
        totals[count.kind] += count.times
    return ", ".join(f"{times:,} {kind}" for kind, times in totals.items()) or "no answer yet"
