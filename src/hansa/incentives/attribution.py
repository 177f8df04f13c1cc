"""The plan's ``attribution`` setting, and the per-round diagnostics. :mod:`hansa.incentives.retraining` has the valuation.

*Threat model* of the diagnostics: the aggregator is trusted. It computes the credits from updates that it sees anyway, so clients reveal
nothing more to it. The run's owner receives the credits. A client that sends noise or copies another's update is scored
by the effect on the model, not by intent.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cache
from typing import Any, Final, Literal, final

import numpy as np

from hansa.aggregation.robust import Vectors
from hansa.config import validation
from hansa.config.schema import FILE_DEFAULT
from hansa.config.settings import coerce_fields
from hansa.core.params import Params
from hansa.core.pipeline import Adaptive, Projection, adds_aggregate_noise, stages
from hansa.core.protocol import Aggregation
from hansa.core.protocol.coalitions import Coalitions
from hansa.core.rng import Key
from hansa.core.tensor import Array
from hansa.core.terms import PartyCount, PartyShare
from hansa.core.update import Credit, Seen
from hansa.errors import ConfigError, NonFinite, nearest
from hansa.incentives.comfedsv import MAX_COMFEDSV_PARTIES, Valuation, update_valuation
from hansa.incentives.data_shapley import tmc_shapley
from hansa.incentives.exact_shapley import MOST_PLAYERS, Estimate, Floats, Utility, leave_one_out, shapley
from hansa.incentives.free_riders import free_riders
from hansa.incentives.gradient_shapley import cosines, inner_products, linear_shapley
from hansa.incentives.gtg import gtg_shapley
from hansa.learners.metrics import Metric, direction

Method = Literal[
    "auto",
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
MAX_AUTO_PARTIES: Final = 10
"""The largest number of parties for which the method ``"auto"`` retrains."""
_DEFAULT_SEEDS: Final = 3
_GRAM_METHODS: Final = ("inner_product", "cosine")
"""The methods that need only the Gram matrix of the updates, and evaluate no model."""
_MAX_PLAYERS_FOR_EXACT: Final = 7
"""Up to this many players, the exact Shapley value needs no more evaluations than an estimate."""
_UNSTATED_METHOD: Final[Any] = "GTG_SHAPLEY".lower()
"""It equals the released default, but is another object than any that a caller passes. A protocol reads it as ``"auto"``."""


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
class Attribution:
    """Contribution valuation: each party's credit for the model, by which :func:`payouts` divides a budget.

    ``"retraining"`` gives each party its Shapley value in the game where a coalition is worth the score of the model that
    it trains with this plan. The run first trains every coalition of up to 6 parties, or about ``1.5 n ** 2``
    sampled ones of more, once for each seed. It reports the values in round 0, and then trains its own model. The players are the
    clients of a horizontal run, or the hosts of a vertical one. With ``min_coalition`` above 1 the result is the truncated
    Shapley value, in which smaller coalitions are worth nothing. A privacy budget covers all trainings together.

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
    :func:`completed_shapley`). Its first round therefore invites all parties, and a party that misses it gets no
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
        method: ``"retraining"``, or a diagnostic from the table. ``"auto"``, which applies if you name none,
            retrains behind a secure sum or under a privacy budget, and in a simulation of up to 10 parties with test rows
            if the plan allows it. Otherwise it is ``"gtg_shapley"``. A plan file that names none means ``"retraining"``
            under ``defaults = "0.6"``, and otherwise ``"gtg_shapley"``.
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

    method: Method = field(default=_UNSTATED_METHOD, metadata={FILE_DEFAULT: "gtg_shapley"})
    metric: str = ""
    seeds: int = field(default=_DEFAULT_SEEDS, kw_only=True)
    min_coalition: int | None = field(default=None, kw_only=True)
    parties: PartyCount = field(default=0, kw_only=True)

    def __post_init__(self) -> None:
        coerce_fields(self)
        validation.choice("Attribution.method", self.method, Method.__args__)  # type: ignore[attr-defined]
        if self.metric and self.method in _GRAM_METHODS:
            raise ConfigError(f"Attribution: {self.method!r} evaluates no model, so remove the metric")

        validation.count("Attribution.seeds", self.seeds)
        validation.count("Attribution.parties", self.parties, least=0)
        if self.min_coalition is not None:
            validation.count("Attribution.min_coalition", self.min_coalition)
        if self.is_automatic and self.has_retraining_settings:
            object.__setattr__(self, "method", "retraining")
        if self.retrains and self.parties > MAX_RETRAINED_PARTIES:
            raise ConfigError(
                f"Attribution: retraining values at most {MAX_RETRAINED_PARTIES} parties, not {self.parties}; for a"
                ' diagnostic of each round, set method = "gtg_shapley"'
            )

    @property
    def retrains(self) -> bool:
        """Whether the parties are valued by retraining. A plan resolves ``"auto"`` once it knows their number."""
        return self.method == "retraining"

    @property
    def is_automatic(self) -> bool:
        """Whether the plan is to choose the method."""
        return self.method == "auto" or self.method is _UNSTATED_METHOD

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
        if self.is_automatic or self.retrains:
            return replace(
                self, method="auto" if self.is_automatic else self.method, parties=self.parties or PartyShare()
            )
        return self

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
    ) -> tuple[dict[str, Credit], dict[str, str], Valuation | None]:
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
        groups = sorted(seen)  # the result must be bitwise independent of arrival order
        contributions = [seen[group] for group in groups]
        vectors = Vectors([update for update, _ in contributions], trained)
        weights = np.array([weight for _, weight in contributions])
        names = [group[0] for group in groups]  # used only where every group is a single party
        is_ungrouped = all(len(group) == 1 for group in groups)

        valuation = None
        try:
            if self.method == "comfedsv":
                valuation = update_valuation(before, names, self._make_utility(vectors, weights, evaluated))
                credits = _credit_change(before, valuation)
            else:
                credits = _share_credits(groups, self._compute_values(vectors, weights, evaluated, rng))
        except NonFinite as error:
            return {}, {"attribution": f"no credits in this round, because {error.what}"}, before

        notes = free_riders(names, vectors) if is_ungrouped else {}
        if valuation is not None:
            late = [party for party in names if party not in valuation.parties]
            notes |= dict.fromkeys(late, "has no credit, because it missed the first round")

        return credits, notes, valuation

    def _compute_values(self, vectors: Vectors, weights: Floats, evaluated: Evaluator | None, rng: Key) -> Estimate:
        """Return the value of each player in this round's game, for any method but ComFedSV."""
        if self.method == "inner_product":
            return _as_estimate(inner_products(vectors.gram, weights))
        if self.method == "cosine":
            return _as_estimate(cosines(vectors.gram, weights))

        players = len(weights)
        utility = self._make_utility(vectors, weights, evaluated)
        if evaluated is None and self.method == "shapley":
            return _as_estimate(linear_shapley(_compute_alignments(vectors, weights), weights))
        if self.method == "leave_one_out":
            return _as_estimate(leave_one_out(players, utility))
        if self.method == "shapley" or players <= _MAX_PLAYERS_FOR_EXACT:
            return _as_estimate(shapley(players, utility))
        if self.method == "gtg_shapley":
            return gtg_shapley(players, utility, rng)
        return tmc_shapley(players, utility, rng)

    def _make_utility(self, vectors: Vectors, weights: Floats, evaluated: Evaluator | None) -> Utility:
        """Return the utility of a coalition: a metric if the server can evaluate models, or else the alignment."""
        if evaluated is not None:
            return cache(_make_metric_utility(self.metric or "loss", vectors, weights, evaluated))
        if self.metric:
            raise ConfigError("attribution: the server cannot evaluate the model on test rows, so remove the metric")
        return _make_alignment_utility(_compute_alignments(vectors, weights), weights)


def _credit_change(before: Valuation | None, after: Valuation) -> dict[str, Credit]:
    """Return a round's credits under ComFedSV. It values the whole run, so they are the change in each party's value."""
    earlier_values = 0.0 if before is None else before.values
    changes = np.subtract(after.values, earlier_values)
    return _share_credits([(party,) for party in after.parties], _as_estimate(changes))


def _share_credits(groups: Sequence[Sequence[str]], estimate: Estimate) -> dict[str, Credit]:
    """Divide each group's value, and its standard error, equally among its members."""
    credits = {}
    for group, value, standard_error in zip(groups, estimate.values, estimate.errors, strict=True):
        for party in group:
            credits[party] = Credit(float(value) / len(group), float(standard_error) / len(group))
    return credits


def _compute_alignments(vectors: Vectors, weights: Floats) -> Floats:
    """Return the inner product of each update and the weighted mean of all, shape (players,)."""
    alignments: Floats = vectors.gram @ weights / weights.sum()
    return alignments


def _as_estimate(values: Floats) -> Estimate:
    """Return exact values as an estimate without error."""
    return Estimate(values, np.zeros(len(values)))


def _make_alignment_utility(alignments: Floats, weights: Floats) -> Utility:
    """Return the utility that is the inner product of a coalition's mean and the overall mean."""

    def utility(coalition: frozenset[int]) -> float:
        members = sorted(coalition)
        if members:
            return float(weights[members] @ alignments[members] / weights[members].sum())
        return 0.0

    return utility


def _make_metric_utility(metric: str, vectors: Vectors, weights: Floats, evaluated: Evaluator) -> Utility:
    """Return the utility that is a metric of the coalition's model, signed so that larger is better."""

    def utility(coalition: frozenset[int]) -> float:
        model = evaluated.before
        if coalition:
            is_member = np.isin(np.arange(len(weights)), list(coalition))
            shares = weights * is_member / weights[is_member].sum()
            model = evaluated.model(vectors.weighted_sum(shares))

        metrics = evaluated.evaluate(model)
        if metric not in metrics:
            raise ConfigError(f"attribution: the learner has no metric {metric!r}; {nearest(metric, metrics)}")

        better = direction(metric, evaluated.known)
        if better is None:
            raise ConfigError(
                f"attribution: the direction of {metric!r} is unknown; declare in the learner's metric whether larger is better"
            )
        if not np.isfinite(metrics[metric]):
            raise NonFinite(
                f"the {metric} of a model of {len(coalition)} of {len(weights)} updates is {metrics[metric]}"
            )

        return metrics[metric] if better == "larger" else -metrics[metric]

    return utility
