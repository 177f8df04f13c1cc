"""Randomized response on a host's bins, against the guest's reconstruction of its binned table.

Before training, the host replaces each training row's bin in each feature, with probability p, by the bin of a random
training row. This keeps each feature's marginal distribution, and treats the bin of missing values like any other. The
histograms then determine only the randomized table. FederBoost randomizes bins likewise, but uniformly.

*Not protected*: this is not differential privacy. An entry in a bin of frequency f is true with probability
1 - p + p f, and correlated features help to tell which are. Test rows and predictions use the true bins, so a guest that
scores a training row sees its true direction at every split. Another training draws fresh noise, which the guest can
average out; so does a restart before the first checkpoint.

Reference: Tian, Zhang, Hou, Liu and Ren, "FederBoost: Private federated learning for GBDT", arXiv 2011.02796, 2020.
"""

from __future__ import annotations

import math

import numpy as np

from hansa.core.tensor import Array
from hansa.crypto.primitives.prg import keystream, subkey


def randomize_bins(codes: Array, probability: float, key: bytes) -> Array:
    """Return the bin indices, shape (columns, rows), each replaced with this probability by that of a random row.

    Args:
        codes: the true bin indices of the training rows.
        probability: in [0, 1).
        key: 32 secret bytes that are used for no other noise.
    """
    coins = _draw_uint64(subkey(key, "replace"), codes.shape)
    is_replaced = coins / 2.0**64 < probability

    n_rows = np.uint64(codes.shape[1])
    donor_rows = (_draw_uint64(subkey(key, "donor"), codes.shape) % n_rows).astype(np.intp)
    donated = np.take_along_axis(codes, donor_rows, axis=1)
    return np.where(is_replaced, donated, codes)


def _draw_uint64(key: bytes, shape: tuple[int, ...]) -> Array:
    return np.frombuffer(keystream(key, 8 * math.prod(shape)), "<u8").reshape(shape)
