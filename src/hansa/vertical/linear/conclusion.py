"""The end of a vertical regression: the intercept in the data's units, and the report on convergence.

After the last epoch, the guest and the hosts all call :func:`conclude`:

    host -> guest   sums over its weights
    guest -> host   the factor that converts its weights to coefficients, and the report

A *score* is a party's term of the linear predictor.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Final, NamedTuple, final

import msgspec
import numpy as np

from hansa.core.message import Message
from hansa.core.party import Party, broadcast
from hansa.core.patterns.progress import add_notes, attach_assessments
from hansa.core.protocol import Progress, sent_by
from hansa.core.round_notes import RoundNote, Topic
from hansa.core.tensor import Array, Tensor
from hansa.errors import MessageError
from hansa.learners.evaluation.metric_checks import note_withheld
from hansa.vertical.engine.aligned_rows import Aligned
from hansa.vertical.engine.assessment import assess_at_guest
from hansa.vertical.engine.masked_scores import aggregate_scores
from hansa.vertical.engine.metrics import check_guest_metrics, compute_metrics
from hansa.vertical.engine.receive import expect
from hansa.vertical.linear.design import Settings
from hansa.vertical.linear.glm import inverse_link
from hansa.vertical.linear.logistic_bfgs import Step
from hansa.vertical.linear.model import Fit, RegressionPart

DISCLOSURE: Final = (
    " When training ends, the guest learns four sums from each host: two norms of its weights, the norm of their last"
    " change, and its part of the intercept, which reveals the mean of a host's only feature, in standard deviations."
    " Hosts learn the standard deviation of real targets, which converts their weights to coefficients. Every node can"
    " fetch the notes on convergence, on separated classes and on the size of the noise. Row weights and offsets stay"
    " with the guest, but enter the hosts' equations as the targets do."
)
"""The part of the threat model that both regression protocols share."""

_TOLERANCE: Final = 0.01
"""A fit has converged if its weights last changed by at most this fraction of their norm."""
_MIN_NORM: Final = 0.05
"""Smaller weights count as this large, so that rounding noise around a fit of 0 is not taken for a change."""
_NOTABLE_NOISE: Final = 0.01
"""The noise on the targets is reported from this fraction of their standard deviation."""


class WeightSummary(Message, frozen=True):
    """A host's sums for each one-vs-rest model, shape (models, 5)."""

    tag = "hansa.regression-summary/1"
    discloses = "the L1 and L2 norms of a host's weights, the norm of their last change, and its part of the intercept"
    plain_contents = ("the norms of its coefficients, and its part of the intercept",)

    sums: Tensor


class FitReport(Message, frozen=True):
    """The fields of the guest's :class:`~hansa.vertical.linear.model.Fit` that a host needs for its coefficients."""

    tag = "hansa.regression-report/1"
    discloses = "the standard deviation of real targets; the run's notes"
    plain_contents = ("the run's notes, and the standard deviation of a numeric target",)

    converged: bool
    notes: list[str]
    slope: list[float]
    unit: float


GUEST: Final = sent_by("host", kinds=(WeightSummary,))
"""The messages that the guest receives in :func:`conclude`, besides the test scores."""
HOST: Final = sent_by("guest", kinds=(FitReport,))
"""The messages that a host receives in :func:`conclude`."""


@final
@dataclass(frozen=True, eq=False)
class Outcome:
    """What a party knows about a training when its last epoch ends.

    Args:
        drift: the change of its weights over the last quarter of the epochs; 0 if the solver measures ``change``.
        remedy: what to do if the training has not converged.
        change: at the guest, the relative size of the solver's last steps.
        noise: at the guest, the standard deviation of the noise on the targets, relative to theirs.
        step: the last step, if the solver is logistic BFGS, which judges convergence itself.
        ridge: the plan's setting of that name; None if the protocol has none.
    """

    drift: Array
    remedy: str
    change: float = 0.0
    noise: float = 0.0
    step: Step | None = None
    ridge: float | None = None


class _WeightSums(NamedTuple):
    """The five columns of a :class:`WeightSummary`, each of shape (models,). Sums over the parties have them too.

    Args:
        l1_norm, squared_norm: of the weights, without the intercept.
        squared_drift: the squared norm of :attr:`Outcome.drift`.
        centering: what centering the features subtracts from the intercept.
        unused: 0. A checkpoint's journal records the message's size, so the column stays.
    """

    l1_norm: Array
    squared_norm: Array
    squared_drift: Array
    centering: Array
    unused: Array


def find_anchor_epoch(epochs: int) -> int:
    """Return the number of epochs after which the weights are saved, to measure their drift until the end."""
    return epochs * 3 // 4


async def evaluate(me: Party, part: RegressionPart, test: Aligned, seconds: float) -> dict[str, float]:
    """Evaluate an unfinished model on the test rows. Only the guest returns metrics."""
    score = await aggregate_scores(me, part.scores(test.x), part.epoch, seconds)
    if score is None:
        return {}
    return _measure(me, part, test, score)


def predict_from_score(part: RegressionPart, score: Array) -> Array:
    """Return a regression's predictions, given the sum of all parties' scores for the standardized target."""
    center, scale = part.target
    return inverse_link(part.family, score * scale + center)


def _measure(me: Party, part: RegressionPart, test: Aligned, score: Array) -> dict[str, float]:
    """Return the test metrics, given all parties' summed score of each test row."""
    metrics = compute_metrics(part.predicts, test.y, predict_from_score(part, score), test.weights)
    return check_guest_metrics(me, metrics, test.rows, test.y)


async def conclude(
    settings: Settings,
    me: Party,
    part: RegressionPart,
    train: Aligned,
    test: Aligned,
    outcome: Outcome,
    *,
    test_features: Array | None = None,
) -> tuple[RegressionPart, Progress | None]:
    """Return the finished part and, at the guest, the last round's report.

    ``test_features`` replaces the features of the test rows, if the part reads others than ``test`` holds.

    Raises:
        MessageError: a summary or the report is malformed.
    """
    (guest,) = me.roster["guest"]
    sums = _summarize_weights(part, outcome)
    score = None
    if len(test):
        own_scores = part.scores(test.x if test_features is None else test_features)
        score = await aggregate_scores(me, own_scores, part.epoch, settings.deadline)

    if me.name != guest:
        fit = await _request_fit(me, sums, settings.deadline)
        return _finish_part(part, fit), None

    sums = await _add_host_sums(me, sums, settings.deadline)
    totals = _WeightSums(*sums.T)
    converged = _has_converged(outcome, totals)
    _, target_scale = part.target

    # A penalty is no fault of the run, so only the tables of coefficients mention it.
    caveats = []
    if outcome.ridge:
        caveats.append(f"ridge = {outcome.ridge:g} shrinks the coefficients toward 0, most of all for rare categories")

    fit = Fit(
        converged=converged,
        notes=_write_notes(settings, outcome, len(train), converged=converged, is_public=False) + part.notes + caveats,
        slope=[1.0] * len(sums),
        shift=[0.0] * len(sums),
        unit=target_scale,
        intercept=_compute_intercept(part, totals).tolist(),
    )

    public_notes = _write_notes(settings, outcome, len(train), converged=converged, is_public=True) + part.notes
    await broadcast(me, me.roster["host"], FitReport(fit.converged, public_notes + caveats, fit.slope, fit.unit))

    metrics = {} if score is None else _measure(me, part, test, score)
    notes = [RoundNote(Topic.FIT, text) for text in public_notes]
    progress = note_withheld(add_notes(Progress(part.epoch, metrics), notes))
    if score is not None:
        predicted = predict_from_score(part, score)
        part = msgspec.structs.replace(part, trained_on=part.trained_on.with_predictions(predicted))
        assessments = assess_at_guest(me, part.predicts, test.rows, test.y, predicted, settings.label_epsilon)
        progress = attach_assessments(progress, assessments)

    return _finish_part(part, fit), progress


def _has_converged(outcome: Outcome, totals: _WeightSums) -> bool:
    """Judge convergence by the weights' drift relative to their norm, or else by the solver's own measure."""
    if outcome.step is not None:
        return outcome.step.has_converged

    norm = max(math.sqrt(totals.squared_norm.sum()), _MIN_NORM)
    return max(outcome.change, math.sqrt(totals.squared_drift.sum()) / norm) <= _TOLERANCE


def _compute_intercept(part: RegressionPart, totals: _WeightSums) -> Array:
    """Return each model's intercept: its linear predictor where all features are 0 in the data's units."""
    trained_intercept = np.atleast_2d(part.weights.array)[:, -1]
    score_at_zero = trained_intercept - totals.centering

    target_center, target_scale = part.target
    intercept: Array = score_at_zero * target_scale + target_center
    return intercept


async def _request_fit(me: Party, sums: Array, seconds: float) -> Fit:
    """At a host, send the sums of its weights to the guest, and return the fit that the guest reports."""
    (guest,) = me.roster["guest"]
    await me.send(guest, WeightSummary(Tensor(sums)))

    _, report = await expect(me, FitReport, [guest], seconds)
    if len(report.slope) != len(sums) or not np.isfinite([*report.slope, report.unit]).all():
        raise MessageError(f"malformed report from '{guest}': expected {len(sums)} finite slopes")

    return Fit(
        converged=report.converged,
        notes=report.notes,
        slope=report.slope,
        shift=[0.0] * len(sums),
        unit=report.unit,
        intercept=[],
    )


async def _add_host_sums(me: Party, sums: Array, seconds: float) -> Array:
    """At the guest, return its own sums plus those of every host."""
    for host in me.roster["host"]:
        _, summary = await expect(me, WeightSummary, [host], seconds)
        if summary.sums.shape != sums.shape or not np.isfinite(summary.sums.array).all():
            raise MessageError(f"malformed summary from '{host}': expected finite values of shape {sums.shape}")
        sums = sums + summary.sums.array

    return sums


def _finish_part(part: RegressionPart, fit: Fit) -> RegressionPart:
    """Return the part with its fit, and without the solver's state."""
    return msgspec.structs.replace(
        part, fit=fit, slots=[], basis=None, anchor=None, velocity=None, gradients=None, history=[]
    )


def _summarize_weights(part: RegressionPart, outcome: Outcome) -> Array:
    """Return this party's terms of :class:`WeightSummary`."""
    center, scale = part.unscale_moments()
    weights = np.atleast_2d(part.weights.array)[:, : len(center)]
    if part.points is not msgspec.UNSET:
        weights = _measure_spreads(part, part.points.slope)[None]

    sums = _WeightSums(
        l1_norm=np.abs(weights).sum(axis=1),
        squared_norm=np.square(weights).sum(axis=1),
        squared_drift=np.square(np.atleast_2d(outcome.drift)).sum(axis=1),
        centering=weights @ (center / scale),
        unused=np.zeros(len(weights)),
    )
    return np.column_stack(sums)


def _measure_spreads(part: RegressionPart, slope: float) -> Array:
    """Return the standard deviation of each term of a scorecard's log odds, which is its weight if it is standardized."""
    variances = [np.cov(feature.woe.array, fweights=feature.rows, ddof=0) for feature in part.trained_on.bins]
    spreads: Array = np.sqrt(np.array(variances))
    return spreads / abs(slope) if part.has_whole_points else spreads


def _suggest_penalty(settings: Settings, outcome: Outcome) -> str:
    """Return the setting that keeps the coefficients finite."""
    if outcome.ridge:
        return "raise ridge"
    if settings.l2:
        return "raise l2"
    if outcome.ridge is None:
        return "set l2 = 0.01"
    return "set ridge = 1"


def _write_notes(settings: Settings, outcome: Outcome, rows: int, *, converged: bool, is_public: bool) -> list[str]:
    """Return the notes on convergence, approximations and noise. Public ones go to the hosts and the observer."""
    notes = []
    if outcome.step is not None and outcome.step.is_unbounded:
        notes.append(
            "not converged, some coefficients grow without bound because features separate the classes or have extreme"
            f" outliers: {_suggest_penalty(settings, outcome)}, or remove or cap those features"
        )
    elif not converged:
        notes.append(f"not converged after {settings.epochs} epochs, the weights were still changing: {outcome.remedy}")

    if settings.family == "exponential":
        notes.append(
            "the coefficients minimize the exponential loss, which estimates log odds ratios with more variance"
        )
    if settings.label_epsilon is not None:
        notes.append("coefficients and probabilities describe the randomized labels, and are biased toward chance")

    if outcome.noise >= _NOTABLE_NOISE and is_public and settings.family == "poisson":
        # The size of the noise depends on the entropy of the counts, and so would suggest their mean.
        notes.append("the noise that protects the targets moves the coefficients, and the guest's result says how much")
    elif outcome.noise >= _NOTABLE_NOISE:
        notes.append(
            f"the noise that protects the targets has {outcome.noise:.1g} of their standard deviation, and moves a"
            f" standardized least-squares coefficient by about {outcome.noise / math.sqrt(rows):.1g}, more for correlated"
            " columns: use more rows or fewer host features"
        )

    return notes
