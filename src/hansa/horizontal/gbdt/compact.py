"""The compact form of the requests for histograms, and of their answers.

A model reserves ``max_bins`` bins for every feature, but an indicator has only two. A compact request therefore carries a
mask of the bins to send, and a client answers with those and with each leaf's total. The bin of missing values is the total
minus the others, which is exact because all sums are integers. Once the clients have binned their rows, the request also omits
the bin edges.

Releases before 0.5.0 send every bin, so the server uses this form only if all clients accept it. It makes the offer in
the setup, and each client that knows the form adds :data:`ACCEPTANCE` to its row count.
"""

from __future__ import annotations

from typing import Final

import numpy as np

from hansa.core.params import Params
from hansa.core.tensor import Array, Tensor

OFFER_KEY: Final = "setup/compact"
ACCEPTANCE: Final = 2**32
MASK_KEY: Final = "setup/bin mask"
"""The entry that holds the packed mask, in the server's checkpoint and in a request's ``told``."""


def make_mask(edges: Array) -> Tensor:
    """Return a packed bit for each bin that a value can fall into, given a model's padded edges."""
    # Padding repeats an edge, and the bin between two equal edges is empty.
    exists = np.diff(edges, prepend=-np.inf, append=np.inf) > 0
    return Tensor(np.packbits(exists, axis=1))


def unpack_mask(mask: Tensor, bins: int) -> Array:
    """Return whether each bin is sent, shape (columns, bins)."""
    return np.unpackbits(mask.array, axis=1, count=bins).view(np.bool_)


def compress(histograms: Array, mask: Array) -> Array:
    """Return each leaf's total, followed by its bins in the mask, from histograms of shape (leaves, columns, bins, 3)."""
    totals = histograms[:, :1].sum(axis=2)
    return np.concatenate([totals, histograms[:, mask]], axis=1)


def expand(sums: Array, mask: Array) -> Array:
    """Invert :func:`compress`."""
    histograms = np.zeros((len(sums), *mask.shape, 3))
    histograms[:, mask] = sums[:, 1:]
    histograms[:, :, -1] = sums[:, :1] - np.ones(mask.shape[1]) @ histograms
    return histograms


def blank_edges(model: Params, count: int) -> Params:
    """Return a model with ``count`` zeros as each feature's edges: none to send it, and ``max_bins - 2`` to decode it."""
    edges = np.zeros((len(model["edges"]), count))
    return Params.of({**model.tensors(), "edges": edges}, dtype="float64")
