"""Bucketing: shuffle the n updates, split them into ceil(n / s) buckets of size s, and average each bucket.

Source: Karimireddy, He and Jaggi, "Byzantine-Robust Learning on Heterogeneous Datasets via Bucketing", ICLR 2022.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import ClassVar, final

import numpy as np

from hansa.aggregation.robust.mixing import M, Mixing
from hansa.aggregation.robust.vectors import Floats, Vectors
from hansa.config.settings import coerce_fields
from hansa.core.pipeline import ClientStage
from hansa.core.rng import Key
from hansa.core.update import Mixed
from hansa.errors import ConfigError


@final
@dataclass(frozen=True)
class Bucketing(Mixing[M]):
    """Bucketing: the means of random buckets of updates. See :func:`bucketing`."""

    size: int = 2

    effect: ClassVar[str] = "replaces the updates by the means of random buckets of {size}"

    def __post_init__(self) -> None:
        coerce_fields(self)
        if self.size < 2:
            raise ConfigError(f"bucketing: size must be at least 2, not {self.size}")

    def count(self, vectors: int) -> int:
        return math.ceil(vectors / self.size)

    def coefficients(self, vectors: Vectors, key: Key) -> Floats:
        buckets = np.arange(vectors.count) // self.size
        shuffled = key.permutation(vectors.count)

        coefficients = np.zeros((self.count(vectors.count), vectors.count))
        coefficients[buckets, shuffled] = 1
        coefficients /= coefficients.sum(axis=1, keepdims=True)
        return coefficients


def bucketing(size: int = 2) -> ClientStage[M, Mixed]:
    """Replace the updates by the means of random buckets before a robust rule.

    Bucket means vary less than the updates, so on non-IID data the rule represents all honest clients. One Byzantine
    client corrupts its whole bucket: with ``size=2`` the rule gets half as many vectors but the same f. A plan that
    leaves the rule too few vectors is rejected.

    Args:
        size: updates per bucket, at least 2; the last bucket may be smaller. The paper recommends 2.

    Raises:
        ConfigError: ``size`` is below 2.

    >>> import hansa as hs
    >>> pipeline = hs.bucketing(2) | hs.geometric_median()
    """
    return Bucketing(size)
