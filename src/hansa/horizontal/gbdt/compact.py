"""The compact form of the requests for histograms, and of their answers.

A model reserves ``max_bins`` bins for every feature, but an indicator has only two. A compact request therefore carries a
mask of the bins to send, and a client answers with those and with each leaf's total. The bin of missing values is the total
minus the others, which is exact because all sums are integers. Once the clients have binned their rows, the request also omits
the bin edges.

Below the root, no sum exceeds the root's Hessian sum H and row count n. If those are small enough, the request also carries
the radix n + 1, and a bin's Hessian h and count c share the integer h (n + 1) + c.
"""

from __future__ import annotations

from functools import lru_cache
from typing import Final

import numpy as np

from hansa.core.tensor import Array, Tensor
from hansa.learners.boosting import kernels

MASK_KEY: Final = "setup/bin mask"
"""The entry that holds the packed mask, in the server's checkpoint and in a request's ``told``."""
RADIX_KEY: Final = "count radix"
_MAX_PACKED: Final = 2.0**46
"""The bound on a shared integer. It leaves room for the rounding errors of a plaintext sum, which is a rescaled mean."""


def make_mask(edges: Array) -> Tensor:
    """Return a packed bit for each bin that a value can fall into, given a model's padded edges."""
    # Padding repeats an edge, and the bin between two equal edges is empty.
    exists = np.diff(edges, prepend=-np.inf, append=np.inf) > 0
    return Tensor(np.packbits(exists, axis=1))


def list_cells(mask: Tensor, bins: int) -> Array:
    """Return the index of each bin that is sent, among a leaf's ``columns * bins``."""
    return _list_cells(mask.array.tobytes(), len(mask.array), bins)


@lru_cache(maxsize=4)
def _list_cells(mask: bytes, columns: int, bins: int) -> Array:
    """Unpack a mask, which is the same in all requests of a run."""
    packed = np.frombuffer(mask, np.uint8).reshape(columns, -1)
    cells = np.unpackbits(packed, axis=1, count=bins).view(np.bool_).ravel().nonzero()[0]
    cells.flags.writeable = False
    return cells


def choose_radix(roots: Array, hessian_step: float) -> Tensor | None:
    """Return the radix for the leaves below the roots with these histograms; None if their sums are too large."""
    # Each row is in one bin of the first column, so those bins add up to a root's totals.
    root_totals = roots[:, 0].sum(axis=1)
    _, hessian, count = root_totals.max(axis=0)

    radix = count + 1
    return Tensor(np.array([radix])) if (hessian / hessian_step + 1) * radix <= _MAX_PACKED else None


def compress(histograms: Array, cells: Array, radix: Tensor | None) -> Array:
    """Return each leaf's total, followed by its ``cells``, from histograms of shape (leaves, columns, bins, 3)."""
    sums = np.empty((len(histograms), 1 + len(cells), 3 if radix is None else 2))
    kernels.pack_cells(histograms, cells, 0.0 if radix is None else radix.array.item(), sums)
    return sums


def expand(sums: Array, cells: Array, radix: Tensor | None, units: Array, shape: tuple[int, int]) -> Array:
    """Invert :func:`compress`, and multiply by the fixed-point ``units``; ``shape`` is (columns, bins)."""
    histograms = np.zeros((len(sums), *shape, 3))
    kernels.unpack_cells(sums, cells, 0.0 if radix is None else radix.array.item(), units, histograms)
    return histograms
