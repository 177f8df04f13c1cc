"""FLAME: a backdoor defence that combines clustering, adaptive clipping and noise.

With S the median L2 norm of all updates, and L the majority cluster under cosine distance, the aggregate is

    (1 / |L|) sum_{i in L} min(1, S / |x_i|) x_i + N(0, (noise * S)^2 I)

The paper clusters the clients' models; this implementation clusters their updates. The paper uses HDBSCAN, which
reduces to single linkage when the minimum cluster size exceeds n / 2.

Source: Nguyen et al., "FLAME: Taming Backdoors in Federated Learning", USENIX Security 2022.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import ClassVar, Final, final

import numpy as np

from hansa.aggregation.robust.round_context import RuleContext
from hansa.aggregation.robust.rule import PLAINTEXT_NOTE, Combined, Rule, U
from hansa.aggregation.robust.vectors import Floats, Vectors
from hansa.config import validation
from hansa.config.settings import coerce_fields
from hansa.core.protocol import Aggregation
from hansa.core.update import Mean, Update

_DISTANCE_DECIMALS: Final = 9
"""Distances are rounded to this many decimals, so that floating-point error does not separate identical updates."""


def find_majority_cluster(distances: Floats) -> Floats:
    """Return the 0/1 indicator of the first single-linkage cluster that contains more than half of the vectors.

    >>> find_majority_cluster(np.array([[0.0, 0.1, 0.9], [0.1, 0.0, 0.8], [0.9, 0.8, 0.0]])).tolist()
    [1.0, 1.0, 0.0]
    """
    count = len(distances)
    cluster = np.arange(count)
    majority = 0
    cutoff = math.inf

    rows, columns = np.triu_indices(count, 1)
    pair_distances = np.round(distances[rows, columns], _DISTANCE_DECIMALS)
    order = np.argsort(pair_distances, kind="stable")
    pairs = zip(pair_distances[order].tolist(), rows[order].tolist(), columns[order].tolist(), strict=True)

    # Merge the clusters of the closest pairs until one has the majority; `cluster` holds each vector's label.
    for distance, left, right in pairs:
        if distance > cutoff:  # pairs tied at the final distance are all merged
            break
        if cluster[left] != cluster[right]:
            cluster[cluster == cluster[right]] = cluster[left]
            if 2 * np.count_nonzero(cluster == cluster[left]) > count:
                majority = left
                cutoff = distance

    return (cluster == cluster[majority]).astype(float)


@final
@dataclass(frozen=True)
class Flame(Rule[U]):
    """FLAME: cosine clustering, median-norm clipping and Gaussian noise. See :func:`flame`."""

    noise: float = 0.001

    called: ClassVar[str] = "flame"
    effect: ClassVar[str] = (
        "averages the majority cluster by cosine distance, clipped to the median norm, and adds Gaussian noise with a"
        " standard deviation of {noise:g} times that norm" + PLAINTEXT_NOTE
    )

    def __post_init__(self) -> None:
        coerce_fields(self)
        validation.not_negative("flame: noise", self.noise)

    def combine(self, vectors: Vectors, context: RuleContext) -> Combined:
        admitted = find_majority_cluster(1 - vectors.cosines)
        norms = vectors.norms
        bound = float(np.median(norms))
        clip_factors = np.minimum(1, bound / np.maximum(norms, bound or 1))  # The 1 avoids 0 / 0 if the median is 0.
        weights = admitted / admitted.sum() * clip_factors
        delta = vectors.weighted_sum(weights)
        if self.noise:
            gaussian = context.key.child("flame").generator().standard_normal(vectors.trained, dtype=np.float32)
            delta[: vectors.trained] += delta.dtype.type(self.noise * bound) * gaussian

        return Combined(delta, weights)


def flame(noise: float = 0.001) -> Aggregation[U, Mean[Update]]:
    """Aggregate with FLAME: average the majority cluster, clipped to the median norm, and add Gaussian noise.

    FLAME targets backdoors. Clustering removes updates with a deviating direction, clipping bounds scaled-up ones, and
    the noise masks weak ones.

    *Guarantees*: if fewer than half of the contributors are Byzantine, the norm of the aggregate before noise is at
    most the largest honest norm. The noise gives no differential privacy; use :func:`~hansa.aggregation.gaussian` for
    that.

    On non-IID data honest updates also differ in direction, and up to half of them are excluded.

    Args:
        noise: the noise's standard deviation per coordinate, as a multiple of the median norm. In ``d`` dimensions the
            noise has about ``noise * sqrt(d)`` times the median norm, so large models need a small value.

    Raises:
        ConfigError: ``noise`` is negative.

    >>> import hansa as hs
    >>> pipeline = hs.flame(noise=0.0001)
    """
    return Flame(noise)
