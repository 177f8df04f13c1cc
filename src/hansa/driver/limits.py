"""What a plan allows its driver. The coordinator checks this to explain a mistake, and each party to refuse it."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from typing import Any, Final, Literal, TypeAlias, final

from hansa.aggregation.statistics.exact_sum import make_summation
from hansa.analytics.analysis import Analysis
from hansa.core.learner import Learner, uses_dp_sgd
from hansa.core.pipeline import Pipeline
from hansa.core.privacy.allowance import Allowance
from hansa.core.protocol import Aggregation
from hansa.core.rng import Key
from hansa.core.terms import Terms
from hansa.horizontal.engine.sampling import RoundRobin

Visibility: TypeAlias = Literal["replies", "sums", "noised"]

DEFAULT_CLIP_NORM: Final = 1000.0
"""A secure sum needs a bound. Ordinary updates stay far below this one, and 64 bits still resolve them finely."""


@final
@dataclass(frozen=True, kw_only=True)
class Limits:
    """The parts of a plan that the programs of a driver's run share.

    Each call that the plan allows has a *wire number* of its own, which its messages carry as their ``round``. The rounds
    of training come first, then the sums of their metrics, the evaluations, and the exchanges of each query. A party
    answers only those numbers, and each of them once.

    Args:
        visibility, rounds, evaluations, weights, deadline, allowance: the protocol's settings, after any privacy budget.
        terms, learner, aggregation: the plan's.
        analyses: the declared queries, by name.
        sums_train_metrics: whether a second secure sum after each round pools all training metrics, as a Flower app
            needs. Its driver may then also ask for a metric's total instead of its mean.
    """

    visibility: Visibility
    rounds: int
    evaluations: int
    weights: str
    deadline: float
    allowance: Allowance | None
    terms: Terms
    learner: Learner
    aggregation: Aggregation[Any, Any]
    analyses: Mapping[str, Analysis] = field(default_factory=dict)
    sums_train_metrics: bool = False

    @property
    def shows_replies(self) -> bool:
        """Whether the driver may see, and so address, single parties."""
        return self.visibility == "replies"

    @property
    def is_private(self) -> bool:
        """Whether the plan claims differential privacy. No noise covers an evaluation, so the parties then refuse it."""
        return self.visibility == "noised" or uses_dp_sgd(self.learner)

    @property
    def has_default_bound(self) -> bool:
        """Whether updates are clipped only because a secure sum needs a bound, and not because the user wants it."""
        is_default = isinstance(self.aggregation, Pipeline) and self.aggregation.bound == DEFAULT_CLIP_NORM
        return is_default and self.visibility == "sums" and not self.is_private

    @property
    def train_numbers(self) -> range:
        """The wire numbers of the rounds."""
        return range(1, self.rounds + 1)

    @property
    def train_metrics_numbers(self) -> range:
        """The wire numbers of the sums of each round's training metrics."""
        return _make_range_after(self.train_numbers, self.rounds if self.sums_train_metrics else 0)

    @property
    def evaluation_numbers(self) -> range:
        """The wire numbers of the evaluations."""
        return _make_range_after(self.train_metrics_numbers, 0 if self.is_private else self.evaluations)

    @cached_property
    def query_numbers(self) -> dict[str, range]:
        """The wire numbers of each query's exchanges, by its name. All parties must answer, so there are none for a dropout.

        The numbers key a query's noise, which must not depend on how other queries are checked. A query with exchanges of the
        output checker therefore gets a longer range after all others.
        """
        numbers: dict[str, range] = {}
        checked: dict[str, int] = {}
        previous = self.evaluation_numbers
        for name, analysis in sorted(self.analyses.items()):
            summation = make_summation(self.aggregation, analysis.terms())
            previous = _make_range_after(previous, analysis.count_exchanges(summation))
            numbers[name] = previous

            further = analysis.count_checker_exchanges(summation)
            if further:
                checked[name] = len(previous) + further

        for name, exchanges in checked.items():
            previous = _make_range_after(previous, exchanges)
            numbers[name] = previous
        return numbers

    def list_turn(self, parties: Sequence[str], round: int) -> list[str]:
        """Return the cohort of a round if the driver sees only aggregates. Every party can derive it from the roster."""
        size = self.terms.target_contributions(parties)
        return RoundRobin().draw(Key.root(0), parties, size, round)  # it draws nothing from the key


def _make_range_after(previous: range, count: int) -> range:
    return range(previous.stop, previous.stop + count)
