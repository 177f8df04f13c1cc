"""The messages with which a table of runs gets their settings and metrics, without fetching each run."""

from __future__ import annotations

from typing import Annotated, Final

import msgspec

from hansa.core.message import Message
from hansa.deployment.wire.packets import RunName

MAX_RUNS: Final = 200
"""Maximum number of runs in one request."""


class SummarizeRuns(Message, frozen=True):
    """Request for the summaries of runs.

    Args:
        runs: the run IDs.
    """

    tag = "hansa.api.summarize-runs/1"
    discloses = "only the caller's identity"

    runs: Annotated[tuple[RunName, ...], msgspec.Meta(max_length=MAX_RUNS)]


class RunSummary(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A run's settings and results.

    Args:
        run: the run ID.
        settings: the plan with its defaults, as JSON; an empty object if that is very large.
        datasets: the names of the datasets that the nodes were asked for.
        metrics: each metric's last, smallest and largest value; the latter two ignore values that are not finite.
        seconds: the running time, without waits for a slot or an approval; nil if the run has not started.
        epsilon: the epsilon of the plan's first DP guarantee, for all its rounds; nil if it has none.
    """

    run: str
    settings: bytes
    datasets: tuple[str, ...]
    metrics: dict[str, tuple[float, float, float]]
    seconds: float | None
    epsilon: float | None


class RunSummaries(Message, frozen=True):
    """Response to :class:`SummarizeRuns`.

    Args:
        runs: the summaries. A run is left out if it does not exist or the caller may not see its metrics.
        covered: how many of the requested IDs this response covers, at least one; ask again for the rest.
    """

    tag = "hansa.api.run-summaries/1"
    discloses = "the plans and metrics of runs, to members authorized to see their metrics"

    runs: tuple[RunSummary, ...]
    covered: int
