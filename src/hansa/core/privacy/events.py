"""Privacy events: descriptions of a run's DP mechanisms, for an accountant to compose.

A mechanism declares the event of one release. Client sampling wraps it in a subsampled event, and the plan's terms
compose that over the rounds. The accountant derives the run's epsilon from the result.

A noise multiplier is relative to the contribution bound: the maximum norm of one party's contribution, which is the
sensitivity under add/remove adjacency.

The design follows ``dp_accounting.DpEvent`` in Google's differential privacy library, whose accountants Hansa uses.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from typing import Protocol, TypeAlias, TypeGuard, final, runtime_checkable

import numpy as np
import numpy.typing as npt

from hansa.core.introspection import implements

Floats: TypeAlias = npt.NDArray[np.float64]


@final
@dataclass(frozen=True)
class GaussianEvent:
    """The Gaussian mechanism, with a standard deviation of ``multiplier`` times the contribution bound."""

    multiplier: float

    def __str__(self) -> str:
        return f"Gaussian noise with multiplier {self.multiplier:g}"


@final
@dataclass(frozen=True)
class Laplace:
    """The Laplace mechanism, with a scale of ``multiplier`` times the contribution bound."""

    multiplier: float

    def __str__(self) -> str:
        return f"Laplace noise with multiplier {self.multiplier:g}"


@final
@dataclass(frozen=True)
class SkellamEvent:
    """The Skellam mechanism on integers.

    Args:
        multiplier: the standard deviation of the noise, divided by the contribution bound.
        steps: a lower bound on the contribution bound, in integer units.
        rdp_only: account only with the RDP bound of Agarwal et al. (NeurIPS 2021), not as a rounded Gaussian.
    """

    multiplier: float
    steps: int
    rdp_only: bool = field(default=False, kw_only=True, repr=False)

    def __str__(self) -> str:
        return f"Skellam noise with multiplier {self.multiplier:g}"


class Correlation(ABC):
    """The strategy matrix ``C`` of a matrix mechanism (DP-FTRL), which correlates noise across rounds.

    Adding ``inverse(C) z`` to the per-round aggregates ``x``, for i.i.d. Gaussian ``z``, is the Gaussian mechanism on
    ``C x``.
    """

    @abstractmethod
    def sensitivity(self, rounds: int, separation: int) -> float:
        """Return the L2 sensitivity of ``C x`` to one party whose contribution per round has norm at most 1.

        Args:
            rounds: the number of rounds.
            separation: the minimum separation, in rounds, between a party's participations.
        """

    @abstractmethod
    def step(
        self, fresh: Iterator[Floats], round: int, state: Mapping[str, Floats]
    ) -> tuple[Floats, dict[str, Floats]]:
        """Return a round's noise and the state for the next round.

        Args:
            fresh: independent standard normal vectors.
            round: the round number, from 1. Rounds must be consecutive.
            state: the state from the previous round; empty in the first.
        """


@final
@dataclass(frozen=True)
class Correlated:
    """Gaussian noise correlated across rounds (DP-FTRL). All rounds are accounted as one mechanism.

    Args:
        multiplier: the standard deviation of each round's fresh noise, divided by the contribution bound.
        correlation: the strategy matrix.
        separation: the minimum separation, in rounds, between a party's participations.
    """

    multiplier: float
    correlation: Correlation
    separation: int = 1

    def __str__(self) -> str:
        if self.separation > 1:
            participation = f", on parties that take part every {self.separation} rounds at most"
        else:
            participation = ""
        return f"Gaussian noise with multiplier {self.multiplier:g}, correlated by {self.correlation}{participation}"


@final
@dataclass(frozen=True)
class DiscreteGaussianEvent:
    """The discrete Gaussian mechanism on integers.

    Args:
        multiplier: the standard deviation of the noise, divided by the contribution bound.
        steps: a lower bound on the contribution bound, in integer units.
    """

    multiplier: float
    steps: int

    def __str__(self) -> str:
        return f"discrete Gaussian noise with multiplier {self.multiplier:g}"


@final
@dataclass(frozen=True)
class PureDPEvent:
    """Any (epsilon, 0)-DP mechanism: the data changes an output's probability by a factor of at most exp(epsilon)."""

    epsilon: float

    def __str__(self) -> str:
        return f"a pure DP mechanism with epsilon {self.epsilon:g}"


@final
@dataclass(frozen=True)
class LocalDPEvent:
    """Local DP: a mechanism on one party's own contribution, with no amplification by client sampling."""

    event: GaussianEvent | Laplace | PureDPEvent

    def __str__(self) -> str:
        return f"{self.event}, on each party's own contribution"


@final
@dataclass(frozen=True)
class DPSGDEvent:
    """DP-SGD in a party's local training, which gives example-level but not client-level DP.

    Args:
        multiplier: the standard deviation of the noise, divided by the per-example clip norm.
        probability: the Poisson sampling rate of a batch.
        steps: the number of steps.
    """

    multiplier: float
    probability: float
    steps: int

    def __str__(self) -> str:
        batch = "all examples" if self.probability == 1 else f"Poisson-sampled batches at rate {self.probability:.3g}"
        return f"{self.steps} DP-SGD steps with noise multiplier {self.multiplier:g}, on {batch}"


@final
@dataclass(frozen=True)
class PoissonSampled:
    """An event on a Poisson-sampled cohort: each party joins independently with ``probability``."""

    event: Event
    probability: float

    def __str__(self) -> str:
        return f"{self.event}, on a Poisson-sampled cohort at rate {self.probability:g}"


@final
@dataclass(frozen=True)
class SampledWithoutReplacement:
    """An event on a fixed-size cohort, sampled uniformly without replacement."""

    event: Event
    cohort: int
    population: int

    def __str__(self) -> str:
        return f"{self.event}, on {self.cohort} of {self.population} parties drawn without replacement"


@final
@dataclass(frozen=True)
class SelfComposed:
    """The ``times``-fold composition of an event."""

    event: Event
    times: int

    def __str__(self) -> str:
        return f"{self.event}, {self.times} times"


Event: TypeAlias = (
    GaussianEvent
    | Laplace
    | SkellamEvent
    | DiscreteGaussianEvent
    | PureDPEvent
    | Correlated
    | LocalDPEvent
    | DPSGDEvent
    | PoissonSampled
    | SampledWithoutReplacement
    | SelfComposed
)
"""Any event that an accountant composes."""


@runtime_checkable
class Mechanism(Protocol):
    """A stage that adds noise.

    So that a query can report its uncertainty, a mechanism may also declare ``compute_noise_variance`` in its
    :class:`~hansa.core.capabilities.StageFacts`.
    """

    def guarantee(self) -> Event:
        """Return the event of one release, before any sampling."""
        ...


def is_mechanism(stage: object) -> TypeGuard[Mechanism]:
    """Return ``isinstance(stage, Mechanism)``, which on a runtime protocol is too slow to call for every client."""
    return implements(stage, Mechanism)
