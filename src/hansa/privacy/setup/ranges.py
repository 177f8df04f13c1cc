"""The range of a numeric column, from noisy histograms on fixed logarithmic grids.

A site counts its people in a coarse grid over all magnitudes. That cannot tell the year 1950 from 2020, so it also counts
them in a fine grid, onto which all octaves are folded. The k values of a person count 1/k each, so each histogram has the L2
sensitivity 1, and gets Gaussian noise.

Everything else is post-processing of the sites' sum. The range is the run of cells with the largest total, after a cost
for each cell is subtracted. A threshold on single cells would miss a column that is spread thinly over many of them.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Final, NamedTuple

import numpy as np

from hansa.core.table.column_survey import (
    CELLS_PER_SIGN,
    COARSE_CELLS,
    COARSE_PER_OCTAVE,
    FINE_CELLS,
    LOWEST_OCTAVE,
    NoisyHistograms,
)
from hansa.core.tensor import Array
from hansa.crypto.primitives.prg import subkey
from hansa.privacy.secure_sampling import add_gaussian_noise

_FINE_NOISE: Final = 2.0
"""The noise of the fine histogram relative to that of the coarse one, which therefore gets four fifths of the budget."""
_CELL_COST: Final = 1.5
_MIN_SCORE: Final = 4.0
"""In standard deviations of the noise. Noise alone then gives a run in fewer than one of a thousand histograms."""
_MIN_KNOWN_CELL: Final = 3.0
"""Likewise for the cells of 0 and 1, which need no search, and for those beside a narrow column."""
_TAIL_SHARE: Final = 0.002
"""A further cost of each cell, as a share of the fullest, so that outliers do not widen the range of a large table."""
_MIN_FINE_SHARE: Final = 0.75
"""The fine run replaces the coarse one only if it holds this share of its people."""
_CELL_OF_ONE: Final = -LOWEST_OCTAVE * COARSE_PER_OCTAVE


class Spread(NamedTuple):
    """Where most values of a column lie. If they seem to be all equal, ``std`` is 0."""

    low: float
    high: float
    mean: float
    std: float


class _Cells(NamedTuple):
    """Some cells of one grid: their centres, their counts, and the factor between a centre and its outer edge."""

    centres: Array
    counts: Array
    reach: float


def count_values(values: Array, persons: Array, multiplier: float, key: bytes) -> NoisyHistograms:
    """Return a site's histograms, which together are a Gaussian mechanism with this noise ``multiplier``.

    Args:
        values, persons: each row's value, which is NaN for none, and its person.
        multiplier: the noise multiplier.
        key: 32 secret bytes, not used for any other noise.
    """
    has_value = np.isfinite(values)
    values = values[has_value]
    _, person_of_row, rows_per_person = np.unique(persons[has_value], return_inverse=True, return_counts=True)
    weights = 1 / rows_per_person[person_of_row]

    is_nonzero = values != 0
    octaves = np.log2(np.abs(values), where=is_nonzero, out=np.zeros(len(values)))
    steps = np.rint(octaves * COARSE_PER_OCTAVE) + _CELL_OF_ONE
    coarse_cells = CELLS_PER_SIGN + np.sign(values) * (1 + np.clip(steps, 0, CELLS_PER_SIGN - 1))
    fine_cells = np.rint(octaves * FINE_CELLS) % FINE_CELLS

    coarse = np.bincount(coarse_cells.astype(np.intp), weights, COARSE_CELLS)
    fine = np.bincount(fine_cells.astype(np.intp), weights * is_nonzero, FINE_CELLS)

    std = multiplier * math.hypot(1, 1 / _FINE_NOISE)
    return NoisyHistograms(
        coarse=_add_noise(coarse, std, subkey(key, "coarse")),
        fine=_add_noise(fine, std * _FINE_NOISE, subkey(key, "fine")),
        std=std,
    )


def _add_noise(counts: Array, std: float, key: bytes) -> tuple[int, ...]:
    noisy = add_gaussian_noise(counts.astype(np.float64), std, key)
    return tuple(np.rint(noisy).astype(np.int64).tolist())


def estimate_spread(sites: Sequence[NoisyHistograms]) -> Spread | None:
    """Return the spread of a column over all sites; None if the noise hides all its values."""
    coarse = np.array([site.coarse for site in sites], np.float64).sum(axis=0)
    fine = np.array([site.fine for site in sites], np.float64).sum(axis=0)
    noise = math.hypot(*(site.std for site in sites))

    by_sign = {-1: coarse[:CELLS_PER_SIGN][::-1], 1: coarse[CELLS_PER_SIGN + 1 :]}
    tail = _TAIL_SHARE * max(coarse.max(), 0.0)
    runs = {sign: run for sign, counts in by_sign.items() if (run := _find_run(counts, noise, tail))}

    zeros = coarse[CELLS_PER_SIGN]
    has_zeros = zeros > _MIN_KNOWN_CELL * noise + tail
    if has_zeros and not runs and by_sign[1][_CELL_OF_ONE] > _MIN_KNOWN_CELL * noise:  # a flag that is rarely set
        runs[1] = range(_CELL_OF_ONE, _CELL_OF_ONE + 1)

    parts = [_Cells(np.zeros(1), np.array([zeros]), 1.0)] if has_zeros else []
    for sign, run in runs.items():
        cells = _make_cells(np.array(run) - _CELL_OF_ONE, by_sign[sign][run], COARSE_PER_OCTAVE)
        octave = _find_only_octave(cells, noise) if len(runs) == 1 else None
        if octave is not None:
            cells = _refine(octave, fine, noise * _FINE_NOISE) or cells
        parts.append(cells._replace(centres=sign * cells.centres))

    return _summarize(parts) if parts else None


def _find_run(counts: Array, noise: float, tail: float) -> range:
    """Return the consecutive cells with the largest total after their costs; none if noise could explain it."""
    totals = np.append(0.0, np.cumsum(counts - _CELL_COST * noise - tail))
    scores = totals - np.minimum.accumulate(totals)

    stop = int(scores.argmax())
    if scores[stop] < _MIN_SCORE * noise:
        return range(0)
    return range(int(totals[:stop].argmin()), stop)


def _make_cells(steps: Array, counts: Array, per_octave: int) -> _Cells:
    return _Cells(2.0 ** (steps / per_octave), counts, 2.0 ** (0.5 / per_octave))


def _find_only_octave(run: _Cells, noise: float) -> _Cells | None:
    """Return a run's fullest octave, if noise could have added its other cells; otherwise None."""
    n_others = len(run.counts) - COARSE_PER_OCTAVE
    if n_others <= 0:
        return run

    totals = np.convolve(run.counts, np.ones(COARSE_PER_OCTAVE), "valid")
    if run.counts.sum() - totals.max() > _MIN_KNOWN_CELL * noise * math.sqrt(n_others):
        return None

    first = int(totals.argmax())
    octave = slice(first, first + COARSE_PER_OCTAVE)
    return _Cells(run.centres[octave], run.counts[octave], run.reach)


def _refine(coarse: _Cells, fine: Array, noise: float) -> _Cells | None:
    """Return the fine cells of a column that lies within one octave; None if the coarse ones say more."""
    middle = round(float(np.log2(coarse.centres).mean()) * FINE_CELLS)
    steps = middle + np.arange(FINE_CELLS) - FINE_CELLS // 2
    counts = fine[steps % FINE_CELLS]

    run = _find_run(counts, noise, _TAIL_SHARE * max(counts.max(), 0.0))
    if not run or counts[run].sum() < _MIN_FINE_SHARE * coarse.counts.sum():
        return None
    return _make_cells(steps[run], counts[run], FINE_CELLS)


def _summarize(parts: Sequence[_Cells]) -> Spread:
    centres = np.concatenate([part.centres for part in parts])
    counts = np.concatenate([part.counts for part in parts]).clip(min=0)
    inner_edges = np.concatenate([part.centres / part.reach for part in parts])
    outer_edges = np.concatenate([part.centres * part.reach for part in parts])
    edges = np.concatenate([inner_edges, outer_edges])

    # Within a cell, the values are taken to be uniform.
    mean = float(np.average(centres, weights=counts))
    variance = np.average((centres - mean) ** 2 + (outer_edges - inner_edges) ** 2 / 12, weights=counts)

    is_constant = len(centres) == 1 and parts[0].reach < 2 ** (1 / FINE_CELLS)
    return Spread(float(edges.min()), float(edges.max()), mean, 0.0 if is_constant else math.sqrt(variance))
