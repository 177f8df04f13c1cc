"""The times of the table of numbers at risk. A plot prints them, so the thinning of a survival curve keeps them first."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Final

from hansa.presentation.svg_charts import ticks

_MIN_GAP: Final = 0.095
"""The least distance between two columns, as a share of the time axis."""


def lay_out_axis(times: Sequence[float]) -> tuple[list[float], float]:
    """Return the round times on the axis, which starts at the first of them, and its end."""
    round_times = ticks(min(0.0, *times), max(times), 6)
    end = max(times) if max(times) > round_times[0] else round_times[-1]
    return [time for time in round_times if time <= end], end


def choose_columns(times: Sequence[float], *, prefers_round_times: bool = True) -> list[int]:
    """Return the indices of the times in the table: all if they fit, or else those nearest to round times.

    Without ``prefers_round_times``, they are as many as fit.

    >>> choose_columns(range(1031))
    [0, 200, 400, 600, 800, 1000]
    """
    round_times, end = lay_out_axis(times)
    min_gap = _MIN_GAP * (end - round_times[0])

    def keep_apart(candidates: Iterable[int]) -> list[int]:
        columns: list[int] = []
        for index in candidates:
            if not columns or times[index] - times[columns[-1]] >= min_gap:
                columns.append(index)
        return columns

    def find_nearest(tick: float) -> int:
        return min(range(len(times)), key=lambda index: abs(times[index] - tick))

    all_columns = keep_apart(range(len(times)))
    if len(all_columns) == len(times) or not prefers_round_times:
        return all_columns
    return keep_apart(map(find_nearest, round_times))
