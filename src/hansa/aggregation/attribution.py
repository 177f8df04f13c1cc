"""The protocols' setting ``attribution``, and what it demands of the aggregation. :mod:`hansa.incentives` computes the credits."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from typing import Any, Final, Literal, TypeAlias, final

import msgspec

from hansa.config import validation
from hansa.config.settings import coerce_fields
from hansa.core.params import Params
from hansa.core.pipeline import Adaptive, Projection, adds_aggregate_noise, stages
from hansa.core.protocol import Aggregation
from hansa.core.protocol.coalitions import Coalitions
from hansa.core.rng import Key
from hansa.core.services import Service
from hansa.core.stated_settings import RecordsSettings
from hansa.core.tensor import Array, Tensor
from hansa.core.terms import PartyCount, PartyShare
from hansa.core.update import Credit, Seen
from hansa.errors import ConfigError
from hansa.learners.metrics import Metric

Method = Literal[
    "retraining",
    "shapley",
    "comfedsv",
    "gtg_shapley",
    "tmc_shapley",
    "leave_one_out",
    "inner_product",
    "cosine",
]
MAX_RETRAINED_PARTIES: Final = 50
"""The largest number of parties that are valued by retraining, which then takes 3,626 trainings for each seed."""
MAX_COMFEDSV_PARTIES: Final = 12
"""The maximum number of parties in a ComFedSV run, for which the server stores 4,096 utilities per round."""
MOST_PLAYERS: Final = 16
"""The maximum number of players for the exact Shapley value, which then evaluates 65,536 coalitions."""
_DEFAULT_SEEDS: Final = 3
_GRAM_METHODS: Final = ("inner_product", "cosine")
"""The methods that need only the Gram matrix of the updates, and evaluate no model."""


class Valuation(msgspec.Struct, frozen=True):
    """The utility matrix observed so far in a run.

    Args:
        parties: the players, all of whom took part in the first round.
        utilities: float64 of shape (rounds, 2**parties); NaN where unobserved.
        values: each party's completed Shapley value.
    """

    parties: list[str]
    utilities: Tensor
    values: list[float]


RoundCredits: TypeAlias = tuple[dict[str, Credit], dict[str, str], Valuation | None]
"""A round's credits and notes by party, and the state for the next round."""


@dataclass(frozen=True)
class Evaluator:
    """The callbacks that evaluate a coalition's model on the server's test set.

    Args:
        model: returns the model that results from a given mean update of shape (size,).
        before: the model before the round.
        evaluate: returns a model's metrics.
        known: the learner's custom metrics.
    """

    model: Callable[[Array], Params]
    before: Params
    evaluate: Callable[[Params], Mapping[str, float]]
    known: Mapping[str, Metric]


@final
@dataclass(frozen=True)
class Attribution(RecordsSettings):
    """Contribution valuation: each party's credit for the model, by which :func:`~hansa.incentives.payouts` divides a budget.

    ``"retraining"`` gives each party its Shapley value in the game where a coalition is worth the score of the model that
    it trains with this plan. The run first trains every coalition of up to 6 parties, or about ``1.5 n ** 2``
    sampled ones of more, once for each seed. It reports the values in round 0, and then trains its own model. The players are the
    clients of a horizontal run, or the hosts of a vertical one. With ``min_coalition`` above 1 the result is the truncated
    Shapley value, in which smaller coalitions are worth nothing, so that it pays a free rider too.
    A privacy budget covers all trainings together.

    Retraining takes at most 50 parties. Its standard error covers the seeds, but not the choice of the test rows. A node's
    ``max_rounds`` counts the rounds of all trainings. Under DP the parties report no metrics, so the server needs test rows.
    The hosts of a vertical run share what the joint model gains over the guest's own, and get no credit unless the test
    rows show a clear gain. All coalitions train on the rows that all parties share, so no host is paid for its coverage.

    The other methods score each round's updates, and train nothing again. They are diagnostics, which find a party that
    harms the model. They are no basis for payouts, because every round starts from a model that already holds all data.
    The players of a round's game are the parties whose updates the server sees. A coalition's model results from the
    plain mean of its updates, weighted as in the plan's mean, or equally if the plan uses a robust aggregator. Its
    utility is a metric on the server's test set or, without a test set, the inner product of the coalition's mean and
    the overall mean.

    ================= ============================================================ =====================================
    method            credit                                                       model evaluations
    ================= ============================================================ =====================================
    ``shapley``       the exact Shapley value                                      ``2 ** parties``; at most 16 parties
    ``comfedsv``      the Shapley value over all rounds, as if all had taken part  ``2 ** cohort``; at most 12 parties
    ``gtg_shapley``   the GTG-Shapley estimate                                     about 180 for 10 parties
    ``tmc_shapley``   the truncated Monte Carlo estimate from 100 permutations     more than ``gtg_shapley``
    ``leave_one_out`` the utility lost by removing the party                       ``parties + 1``
    ``inner_product`` the inner product of the party's weighted update and mean    none
    ``cosine``        the cosine similarity of the party's update and the mean     none
    ================= ============================================================ =====================================

    ``comfedsv`` is insensitive to client sampling, because it imputes the utilities that a round did not measure (see
    :func:`~hansa.incentives.completed_shapley`). Its first round therefore invites all parties, and a party that misses it gets no
    credit. Each later round credits every party with the change in its cumulative value.

    With 7 or fewer parties, the exact value is cheaper than an estimate and is used instead.

    With ``secure_groups`` the players are the groups, and the members of a group share its credit equally. The run's
    owner then learns how each group's mean changes the metric.

    Only ``inner_product`` resists a party that splits into two identities (a Sybil attack), and only if the mean is
    weighted by examples. No method resists a party that overstates its number of examples.

    The diagnostics need individual updates, so they are rejected with ``secure_sum`` or with noise on the aggregate. A
    round's note flags updates that are zero or copied. Except under ``comfedsv``, a party gets no credit for a round in
    which it was not sampled.

    >>> Attribution("shapley", metric="accuracy").method
    'shapley'

    Args:
        method: ``"retraining"``, or a diagnostic from the table.
        metric: one of the learner's metrics. By default a diagnostic uses the loss, and retraining the first of
            ``roc_auc``, ``accuracy``, ``r2``, ``c_index`` and the loss that the run reports.
        seeds: for retraining, how often each coalition is trained. The standard error needs at least 2.
        min_coalition: for retraining, the smallest number of parties that train together, which must meet each node's
            ``min_parties``. By default it is the smallest that the aggregation accepts: 1 for a plain mean, and 3 for a
            secure sum of four parties or more.
        parties: for retraining, the largest number of parties for which the plan accounts. A horizontal plan sets it
            to that of its run.

    Raises:
        ConfigError: the method is unknown, or a metric is set for a method that evaluates no model.
    """

    method: Method = "retraining"
    metric: str = ""
    seeds: int = field(default=_DEFAULT_SEEDS, kw_only=True)
    min_coalition: int | None = field(default=None, kw_only=True)
    parties: PartyCount = field(default=0, kw_only=True)

    def __post_init__(self) -> None:
        COMPUTE_CREDITS.load()  # a missing part is reported when the plan is read, and not in its first round
        coerce_fields(self)
        validation.choice("Attribution.method", self.method, Method.__args__)  # type: ignore[attr-defined]
        if self.metric and self.method in _GRAM_METHODS:
            raise ConfigError(f"Attribution: {self.method!r} evaluates no model, so remove the metric")

        validation.count("Attribution.seeds", self.seeds)
        validation.count("Attribution.parties", self.parties, least=0)
        if self.min_coalition is not None:
            validation.count("Attribution.min_coalition", self.min_coalition)
        if self.retrains and self.parties > MAX_RETRAINED_PARTIES:
            raise ConfigError(
                f"Attribution: retraining values at most {MAX_RETRAINED_PARTIES} parties, not {self.parties}; for a"
                ' diagnostic of each round, set method = "gtg_shapley"'
            )

    @property
    def retrains(self) -> bool:
        """Whether the parties are valued by retraining."""
        return self.method == "retraining"

    @property
    def has_retraining_settings(self) -> bool:
        """Whether a setting is given that only retraining uses."""
        return self.seeds != _DEFAULT_SEEDS or self.min_coalition is not None

    @property
    def coalitions(self) -> Coalitions:
        """The coalitions that retraining trains."""
        return Coalitions(self.min_coalition or 1, self.seeds)

    def count_trainings(self) -> int:
        """Return the largest number of trainings in which one client takes part, including the final one."""
        return 1 + self.coalitions.count_memberships(self.parties) if self.retrains else 1

    def for_all_parties(self) -> Attribution:
        """Return the setting for a horizontal protocol, whose plan needs the number of parties to account for retraining."""
        return replace(self, parties=self.parties or PartyShare()) if self.retrains else self

    @property
    def invites_all(self) -> bool:
        """Whether the first round needs all parties."""
        return self.method == "comfedsv"

    def check_parties(self, parties: int) -> None:
        """Check that the method can value this many parties.

        Raises:
            ConfigError: there are too many parties.
        """
        if self.invites_all and parties > MAX_COMFEDSV_PARTIES:
            raise ConfigError(
                f"attribution: 'comfedsv' takes at most {MAX_COMFEDSV_PARTIES} parties, and this run has {parties}; use 'gtg_shapley'"
            )

    def check(self, aggregation: Aggregation[Any, Any], cohort: int) -> None:
        """Check that the aggregator sees the updates that valuation needs, and that credits would not undo their privacy.

        Args:
            aggregation, cohort: the plan's aggregation and cohort size.

        Raises:
            ConfigError: the aggregation is incompatible with the method.
        """
        if self.has_retraining_settings:
            raise ConfigError('attribution: seeds and min_coalition apply only to method = "retraining"; set that')
        if aggregation.is_secure and aggregation.group_size is None:
            raise ConfigError(
                f"attribution: {self.method!r} needs individual updates, but this aggregation hides them; set method ="
                " \"retraining\", end with 'mean' or a robust rule, or use 'secure_groups' for the credit of groups"
            )
        if self.method == "shapley" and cohort > MOST_PLAYERS and aggregation.group_size is None:
            raise ConfigError(
                f"attribution: exact Shapley values of a cohort of {cohort} need 2**{cohort} model evaluations; use 'gtg_shapley' above {MOST_PLAYERS}"
            )
        if self.invites_all and aggregation.group_size is not None:
            raise ConfigError(
                "attribution: 'comfedsv' needs individual updates, but the server sees only group sums; use 'gtg_shapley'"
            )
        if adds_aggregate_noise(aggregation):
            raise ConfigError(
                "attribution: credits would reveal the contributions that this plan's DP noise hides; remove one of the two"
            )

        for stage in stages(aggregation):
            if isinstance(stage, Projection | Adaptive):
                raise ConfigError(
                    f"attribution cannot read updates after {type(stage).__name__}; remove one of the two"
                )

    def credits(
        self, seen: Seen, trained: int, evaluated: Evaluator | None, rng: Key, before: Valuation | None = None
    ) -> RoundCredits:
        """Return a round's credits by party, notes, and the state for the next round.

        The notes flag suspected free riders, or explain why there are no credits. Members of a group share its credit
        equally.

        Args:
            seen: each update that the server saw and its weight, keyed by the parties that it covers: a single one, or
                the members of a secure group.
            trained: the number of leading coordinates that are trainable parameters, not running statistics.
            evaluated: None if the server cannot evaluate the model.
            rng: samples the permutations, reproducibly.
            before: the state that the previous round returned.

        Raises:
            ConfigError: the learner has no such metric, or there are too many parties for the method.
        """
        compute_credits = COMPUTE_CREDITS.load()
        return compute_credits(self, seen, trained, evaluated, rng, before)


_ComputeCredits: TypeAlias = Callable[[Attribution, Seen, int, Evaluator | None, Key, Valuation | None], RoundCredits]
COMPUTE_CREDITS: Final[Service[_ComputeCredits]] = Service("hansa.incentives.attribution")
"""Implements :meth:`Attribution.credits`."""
