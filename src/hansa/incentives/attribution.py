"""The per-round diagnostics of the setting ``attribution``. :mod:`hansa.incentives.retraining` has the valuation.

*Threat model* of the diagnostics: the aggregator is trusted. It computes the credits from updates that it sees anyway, so clients reveal
nothing more to it. The run's owner receives the credits. A client that sends noise or copies another's update is scored
by the effect on the model, not by intent.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import cache
from typing import Final

import numpy as np

from hansa.aggregation.attribution import COMPUTE_CREDITS, Attribution, Evaluator, RoundCredits, Valuation
from hansa.aggregation.robust import Vectors
from hansa.core.rng import Key
from hansa.core.update import Credit, Seen
from hansa.errors import ConfigError, NonFinite, nearest
from hansa.incentives.comfedsv import update_valuation
from hansa.incentives.data_shapley import tmc_shapley
from hansa.incentives.exact_shapley import Estimate, Floats, Utility, leave_one_out, shapley
from hansa.incentives.free_riders import free_riders
from hansa.incentives.gradient_shapley import cosines, inner_products, linear_shapley
from hansa.incentives.gtg import gtg_shapley
from hansa.learners.metric_direction import CREDITS_TOPIC
from hansa.learners.metrics import describe_guess, direction

_MAX_PLAYERS_FOR_EXACT: Final = 7
"""Up to this many players, the exact Shapley value needs no more evaluations than an estimate."""


def _compute_credits(
    attribution: Attribution, seen: Seen, trained: int, evaluated: Evaluator | None, rng: Key, before: Valuation | None
) -> RoundCredits:
    """Do what :meth:`Attribution.credits` describes."""
    groups = sorted(seen)  # the result must be bitwise independent of arrival order
    contributions = [seen[group] for group in groups]
    vectors = Vectors([update for update, _ in contributions], trained)
    weights = np.array([weight for _, weight in contributions])
    names = [group[0] for group in groups]  # used only where every group is a single party
    is_ungrouped = all(len(group) == 1 for group in groups)

    valuation = None
    try:
        if attribution.method == "comfedsv":
            valuation = update_valuation(before, names, _make_utility(attribution, vectors, weights, evaluated))
            credits = _credit_change(before, valuation)
        else:
            credits = _share_credits(groups, _compute_values(attribution, vectors, weights, evaluated, rng))
    except NonFinite as error:
        return {}, {"attribution": f"no credits in this round, because {error.what}"}, before

    notes = free_riders(names, vectors) if is_ungrouped else {}
    if valuation is not None:
        late = [party for party in names if party not in valuation.parties]
        notes |= dict.fromkeys(late, "has no credit, because it missed the first round")

    if attribution.metric and evaluated is not None and (guess := describe_guess(attribution.metric, evaluated.known)):
        notes[CREDITS_TOPIC] = guess

    return credits, notes, valuation


def _compute_values(
    attribution: Attribution, vectors: Vectors, weights: Floats, evaluated: Evaluator | None, rng: Key
) -> Estimate:
    """Return the value of each player in this round's game, for any method but ComFedSV."""
    if attribution.method == "inner_product":
        return _as_estimate(inner_products(vectors.gram, weights))
    if attribution.method == "cosine":
        return _as_estimate(cosines(vectors.gram, weights))

    players = len(weights)
    utility = _make_utility(attribution, vectors, weights, evaluated)
    if evaluated is None and attribution.method == "shapley":
        return _as_estimate(linear_shapley(_compute_alignments(vectors, weights), weights))
    if attribution.method == "leave_one_out":
        return _as_estimate(leave_one_out(players, utility))
    if attribution.method == "shapley" or players <= _MAX_PLAYERS_FOR_EXACT:
        return _as_estimate(shapley(players, utility))
    if attribution.method == "gtg_shapley":
        return gtg_shapley(players, utility, rng)
    return tmc_shapley(players, utility, rng)


def _make_utility(attribution: Attribution, vectors: Vectors, weights: Floats, evaluated: Evaluator | None) -> Utility:
    """Return the utility of a coalition: a metric if the server can evaluate models, or else the alignment."""
    if evaluated is not None:
        return cache(_make_metric_utility(attribution.metric or "loss", vectors, weights, evaluated))
    if attribution.metric:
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


COMPUTE_CREDITS.provide(_compute_credits)
