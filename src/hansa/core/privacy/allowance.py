"""The allowance of a run: the rounds and participations that its privacy budget permits."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Final, final

from hansa.core.privacy.events import Correlated, Event, PoissonSampled, SampledWithoutReplacement, SelfComposed
from hansa.core.privacy.further_release import NoisedEvaluation

NUMBERS_PER_ROUND: Final = 2**32
"""With shared noise, a round has many sums. Their messages are numbered from the round times this constant."""


@final
@dataclass(frozen=True)
class Allowance:
    """A privacy budget in the form that a protocol enforces. A plan derives it from its ``[privacy]`` table.

    Args:
        epsilon, delta: each party's budget.
        release: the event of one round, including client sampling. None under example-level DP, where each party
            calibrates its own noise.
        rounds: the maximum number of rounds within the budget.
        population: the minimum number of data-owning parties for which ``release`` is valid.
        separation: the minimum separation, in rounds, between a party's participations; 1 allows every round.
        evaluation: the evaluation after the last round, if the budget covers one.
        shares_noise: under example-level DP, whether each step of DP-SGD is a secure sum to which each party adds only a
            share of the noise.
    """

    epsilon: float
    delta: float
    release: Event | None
    rounds: int
    population: int
    separation: int = 1
    evaluation: NoisedEvaluation | None = field(default=None, kw_only=True, repr=False)
    shares_noise: bool = field(default=False, kw_only=True, repr=False)

    @property
    def further(self) -> float | None:
        """The noise multiplier of what the run releases besides its rounds, for the accountant; None if there is nothing."""
        return None if self.evaluation is None else self.evaluation.release.multiplier

    def after(self, rounds: int) -> SelfComposed:
        """Return the event of the first ``rounds`` rounds for any one party.

        Raises:
            ValueError: the allowance is example-level, so the event differs per party.
        """
        if self.release is None:
            raise ValueError("the event depends on the party's examples")
        if isinstance(self.release, Correlated):  # its sensitivity already accounts for the separation
            return SelfComposed(self.release, rounds)
        return SelfComposed(self.release, self.answers(rounds))

    def answers(self, rounds: int) -> int:
        """Return the maximum number of participations per party in ``rounds`` rounds."""
        return -(-rounds // self.separation)

    @property
    def drawn(self) -> bool:
        """Whether epsilon relies on amplification by secret sampling, so that every round counts for every party."""
        return isinstance(self.release, PoissonSampled | SampledWithoutReplacement)
