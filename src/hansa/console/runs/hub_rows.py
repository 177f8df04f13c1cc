"""The rows of a hub's runs, updated incrementally so that a refresh costs the hub little however many runs it has."""

from __future__ import annotations

import math
import threading
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any, Final, final

import msgspec

from hansa.artifacts.metric_series import is_quality_metric
from hansa.artifacts.strict_json import finite
from hansa.console.run_rows import RunRow, flatten_settings, select_primary
from hansa.deployment import client
from hansa.deployment.identity.credentials import Credentials
from hansa.deployment.store import TERMINAL
from hansa.deployment.wire import api
from hansa.deployment.wire.summaries import MAX_RUNS, RunSummaries, RunSummary, SummarizeRuns
from hansa.deployment.wire.waiting import describe_state
from hansa.learners.evaluation.metric_distribution import smaller_is_better

_MARGIN: Final = 20
"""The number of new runs that a refresh can take in without listing all runs again."""


@final
class HubRows:
    """A member's rows.

    A row combines two things from the hub. A run's *view* has its status and round, and is cheap to list. Its *summary*
    has its settings and metrics, and is requested only when the view has changed.

    Args:
        credentials: returns the member's credentials.
    """

    def __init__(self, credentials: Callable[[], Credentials]) -> None:
        self._credentials = credentials

        # The result of the last refresh, by run ID and newest first.
        self._views: dict[str, api.RunView] = {}
        self._rows: dict[str, RunRow] = {}
        self._lock = threading.Lock()

    def refresh(self) -> list[RunRow]:
        """Return the current rows, asking for the summaries of only those runs that have changed.

        Raises:
            HansaError: the hub refuses, or cannot be reached.
        """
        with self._lock:
            views = self._list_views()
            changed = [view for view in views if self._views.get(view.run) != view]
            summaries = self._fetch_summaries([view.run for view in changed])

            # After an upgrade of the hub, the summaries cover the unchanged runs too.
            rows = dict(self._rows)
            for view in views:
                if view.run in summaries or self._views.get(view.run) != view:
                    rows[view.run] = _make_row(view, summaries.get(view.run))

            # Runs that are no longer listed drop out here.
            self._views = {view.run: view for view in views}
            self._rows = {view.run: rows[view.run] for view in views}
            return list(self._rows.values())

    def _list_views(self) -> list[api.RunView]:
        """Return all runs, newest first. An ended run changes only by a resume, which makes it the newest, or a deletion."""
        known = list(self._views.values())

        # Ask for the runs down to the oldest that had not ended, and for some more in case new ones came.
        unfinished = [index for index, view in enumerate(known) if view.status not in TERMINAL]
        depth = unfinished[-1] + 1 if unfinished else 0
        newest, n_older = client.list_runs(self._credentials(), depth + _MARGIN)
        if not n_older:
            return list(newest)

        # The known older runs are still right if none was deleted, and the listing reaches an unchanged run.
        listed = {view.run for view in newest}
        older = [view for view in known if view.run not in listed]
        is_intact = len(older) == n_older and all(view.status in TERMINAL for view in older)
        if is_intact and newest[-1] == self._views.get(newest[-1].run):
            return [*newest, *older]

        all_views, _ = client.list_runs(self._credentials())
        return all_views

    def _fetch_summaries(self, runs: Sequence[str]) -> dict[str, RunSummary]:
        """Return the summaries of some runs."""
        summaries: dict[str, RunSummary] = {}
        while runs:
            answer = client.ask(self._credentials(), SummarizeRuns(tuple(runs[:MAX_RUNS])), RunSummaries)
            summaries |= {summary.run: summary for summary in answer.runs}
            runs = runs[max(1, answer.covered) :]  # An answer may cover only the first of the requested runs.

        return summaries


def _make_row(view: api.RunView, summary: RunSummary | None) -> RunRow:
    """Return a run's row. Without a summary, it has no data, settings or metrics."""
    status = "waiting" if view.status == "joining" else view.status
    note = describe_state(view)
    if status == "waiting":  # The note continues the status.
        note = note.removeprefix("waiting ")

    row = RunRow(
        key=view.run,
        name=view.name or view.run,
        status=status,
        note=note,
        began=view.created,
        owner=view.owner,
        round=view.round,
        rounds=view.rounds,
    )
    if summary is None:
        return row

    try:
        settings = msgspec.json.decode(summary.settings, type=dict[str, Any])
    except msgspec.MsgspecError:
        settings = {}

    settings.pop("data", None)  # the nodes read their own
    final = {}
    best = {}
    for name, (last, lowest, highest) in summary.metrics.items():
        final[name] = finite(last)
        if is_quality_metric(name) and math.isfinite(lowest):
            best[name] = lowest if smaller_is_better(name) else highest

    return replace(
        row,
        data=", ".join(summary.datasets),
        seconds=summary.seconds,
        final=final,
        best=best,
        epsilon_bound=None if summary.seconds is None else summary.epsilon,
        primary=select_primary(final, best),
        settings=flatten_settings(settings),
    )
