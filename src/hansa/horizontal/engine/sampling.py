"""Client sampling: selection of each round's cohort."""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections.abc import Sequence
from dataclasses import dataclass
from typing import ClassVar, Final, final

import numpy as np
import numpy.typing as npt

from hansa.config.settings import coerce_fields
from hansa.core.rng import Key
from hansa.core.terms import Drawing
from hansa.errors import ConfigError


class Sampling(ABC):
    """A client sampling scheme; deterministic given the key.

    Attributes:
        drawing: the kind of sampling, for policies and the privacy accountant.
    """

    drawing: ClassVar[Drawing] = "any"

    @abstractmethod
    def draw(self, rng: Key, population: Sequence[str], cohort: int, round: int = 1) -> list[str]:
        """Return a round's cohort: distinct names from ``population``, in invitation order."""


def _draw_secret_words(rng: Key, count: int) -> npt.NDArray[np.uint64]:
    """Return ``count`` uniform 64-bit words from the AES-CTR keystream of a secret key.

    Amplification by sampling needs unpredictable cohorts, and Philox is no cryptographic generator.
    """
    from hansa.crypto.primitives.prg import keystream, subkey  # needs cryptography, as every noise stage does

    return np.frombuffer(keystream(subkey(rng.digest, "cohort"), 8 * count), "<u8")


@final
@dataclass(frozen=True)
class Uniform(Sampling):
    """Uniform sampling of ``cohort`` clients without replacement (McMahan et al. 2017).

    With full participation, the clients are returned in roster order.
    """

    drawing: ClassVar[Drawing] = "uniform"

    def draw(self, rng: Key, population: Sequence[str], cohort: int, round: int = 1) -> list[str]:
        if cohort >= len(population):
            return list(population)

        if rng.secret:
            smallest = np.argpartition(_draw_secret_words(rng, len(population)), cohort)[:cohort]
            return [population[int(i)] for i in np.sort(smallest)]
        return [population[i] for i in rng.generator().choice(len(population), cohort, replace=False).tolist()]


@final
@dataclass(frozen=True)
class Weighted(Sampling):
    """Sampling of ``cohort`` clients without replacement, with each draw proportional to public weights.

    Args:
        weights: one positive weight per client, in roster order.
    """

    weights: tuple[float, ...]

    drawing: ClassVar[Drawing] = "other"

    def __post_init__(self) -> None:
        coerce_fields(self)
        if not self.weights or any(not (math.isfinite(w) and w > 0) for w in self.weights):
            raise ConfigError("Weighted: every weight must be a positive number")

    def draw(self, rng: Key, population: Sequence[str], cohort: int, round: int = 1) -> list[str]:
        if len(self.weights) != len(population):
            raise ConfigError(
                f"Weighted: {len(self.weights)} weights for {len(population)} parties; give one per party"
            )

        # Exponential clocks: the smallest cohort of Exp(w_i) draws is a weighted sample without replacement
        # (Efraimidis and Spirakis, "Weighted random sampling with a reservoir", 2006).
        clocks = rng.generator().exponential(size=len(population)) / np.asarray(self.weights)
        first = np.argsort(clocks, kind="stable")[: min(cohort, len(population))]
        return [population[int(i)] for i in first]


@final
@dataclass(frozen=True)
class Poisson(Sampling):
    """Poisson sampling: each client participates independently with probability cohort / population.

    The cohort size therefore varies. Privacy amplification by subsampling assumes this scheme (Abadi et al., CCS 2016).
    """

    drawing: ClassVar[Drawing] = "poisson"

    def draw(self, rng: Key, population: Sequence[str], cohort: int, round: int = 1) -> list[str]:
        count = len(population)
        if rng.secret and cohort < count:
            # The threshold is rounded down, so the rate never exceeds the one that the accountant uses.
            sampled = _draw_secret_words(rng, count) < np.uint64((cohort << 64) // count)
            return [population[int(i)] for i in np.flatnonzero(sampled)]

        generator = rng.generator()

        # A binomial cohort size and a uniform subset give the same distribution without a coin flip per client.
        size = int(generator.binomial(count, min(1.0, cohort / count)))
        return [population[int(i)] for i in np.sort(generator.choice(count, size, replace=False))]


@final
@dataclass(frozen=True)
class RoundRobin(Sampling):
    """Round-robin sampling: every client participates once before any repeats, in an order fixed by the roster.

    *Guarantees*: a client's participations are at least ``population // cohort`` rounds apart. This bounds its number
    of participations, which privacy accounting can use without secret sampling. Each cohort is spread across the
    roster.
    """

    drawing: ClassVar[Drawing] = "turns"

    def draw(self, rng: Key, population: Sequence[str], cohort: int, round: int = 1) -> list[str]:
        count = len(population)
        if cohort >= count:
            return list(population)

        # A stride coprime to the count visits every client once, without materializing a permutation.
        stride = int(count * _GOLDEN)
        while math.gcd(stride, count) > 1:
            stride += 1

        start = (round - 1) * cohort
        return [population[index * stride % count] for index in range(start, start + cohort)]


_GOLDEN: Final = (math.sqrt(5) - 1) / 2
"""The golden ratio's conjugate. Strides of this fraction of the roster spread most evenly."""


@final
@dataclass(frozen=True)
class Fixed(Sampling):
    """The same parties every round.

    Args:
        names: the parties.
    """

    names: tuple[str, ...]

    drawing: ClassVar[Drawing] = "all"

    def __post_init__(self) -> None:
        coerce_fields(self)
        if not self.names:
            raise ConfigError("Fixed: name at least one party")
        if len(set(self.names)) != len(self.names):
            raise ConfigError("Fixed: a party is named twice; name each once")

    def draw(self, rng: Key, population: Sequence[str], cohort: int, round: int = 1) -> list[str]:
        unknown = [name for name in self.names if name not in population]
        if unknown:
            raise ConfigError(f"Fixed: no party is named {unknown[0]!r}")
        return list(self.names)
