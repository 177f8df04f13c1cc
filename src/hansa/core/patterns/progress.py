"""The kinds of progress report that the run's owner receives."""

from __future__ import annotations

from typing import Final

from hansa.core.message import MAX_FRAME, Frame, decode
from hansa.core.protocol import Progress


class PooledProgress(Progress, frozen=True):
    """A round's report under a plan with the metric `pooled_roc_auc`.

    Args:
        counts: the parties' summed confusion counts and score histograms.
    """

    tag = "hansa.pooled-progress/1"
    discloses = (
        "a round's progress report, with the sum of the parties' test counts by class, prediction and score bin, to the"
        " owner of the run"
    )

    counts: list[float] = []


REPORTS: Final = (Progress, PooledProgress)


def decode_progress(frame: Frame, max_bytes: int = MAX_FRAME) -> Progress:
    """Decode a progress report of either kind. Raises as :func:`~hansa.core.message.decode` does."""
    report = decode(frame, REPORTS, max_bytes)
    assert isinstance(report, Progress)
    return report
