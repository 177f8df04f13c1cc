"""The end of a vertical regression: calibration, the intercept in the data's units, and the report on convergence.

After the last epoch, the guest and the hosts all call :func:`conclude`:

    host -> guest   sums over its weights and over its scores of the training rows
    guest -> host   the factors that convert its weights to coefficients, and the report

A *score* is a party's term of the linear predictor. Logistic regression is trained on a Taylor approximation, so its
joint score v is not yet a logit. Calibration (:mod:`hansa.vertical.linear.calibration`) fits ``slope * v + shift``.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Final, NamedTuple, final

import msgspec
import numpy as np

from hansa.core.message import Message
from hansa.core.party import Party, broadcast
from hansa.core.protocol import Progress, sent_by
from hansa.core.tensor import Array, Tensor
from hansa.errors import MessageError
from hansa.learners.metric_checks import note_withheld
from hansa.vertical.engine.aligned_rows import Aligned
from hansa.vertical.engine.masked_scores import aggregate_scores
from hansa.vertical.engine.metrics import check_guest_metrics, compute_metrics
from hansa.vertical.engine.receive import expect
from hansa.vertical.linear.calibration import fit_calibration
from hansa.vertical.linear.design import Response, Settings
from hansa.vertical.linear.glm import inverse_link
from hansa.vertical.linear.model import Fit, RegressionPart

DISCLOSURE: Final = (
    " When training ends, the guest learns five sums from each host: two norms of its weights and the norm of their last"
    " change, its part of the intercept, and one moment of its scores. The part of the intercept reveals the mean of a"
    " host's only feature, in standard deviations. To calibrate a logistic model, the guest also learns the covariances"
    " of the hosts' summed score with its own score and with the labels, but no score of a training row. Hosts learn the"
    " factor that converts their weights to coefficients: the targets' standard deviation, or the calibration slope to"
    " three digits, which suggests the class frequency. Every node can fetch the notes on convergence and on the size of"
    " the noise. Row weights and offsets stay with the guest, but enter the hosts' equations as the targets do."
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
    discloses = (
        "the L1 and L2 norms of a host's weights, the norm of their last change, its part of the intercept and, in"
        " logistic regression, the covariance of its score with the hosts' summed score"
    )

    sums: Tensor


class FitReport(Message, frozen=True):
    """The fields of the guest's :class:`~hansa.vertical.linear.model.Fit` that a host needs for its coefficients."""

    tag = "hansa.regression-report/1"
    discloses = "the standard deviation of real targets, or the calibration slope to three digits; the run's notes"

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
        moments: in logistic regression, the weighted mean of the hosts' summed score times each column of
            :func:`make_probes`, shape (models, columns); else None.
        remedy: what to do if the training has not converged.
        change: at the guest, the relative size of the solver's last steps.
        noise: at the guest, the standard deviation of the noise on the targets, relative to theirs.
    """

    drift: Array
    moments: Array | None
    remedy: str
    change: float = 0.0
    noise: float = 0.0


class _WeightSums(NamedTuple):
    """The five columns of a :class:`WeightSummary`, each of shape (models,). Sums over the parties have them too.

    Args:
        l1_norm, squared_norm: of the weights, without the intercept.
        squared_drift: the squared norm of :attr:`Outcome.drift`.
        centering: what centering the features subtracts from the intercept.
        host_moment: in logistic regression, the mean of a host's score times the hosts' summed score; else 0.
    """

    l1_norm: Array
    squared_norm: Array
    squared_drift: Array
    centering: Array
    host_moment: Array


def find_anchor_epoch(epochs: int) -> int:
    """Return the number of epochs after which the weights are saved, to measure their drift until the end."""
    return epochs * 3 // 4


def make_probes(part: RegressionPart, x: Array, response: Response | None) -> tuple[Array, Array]:
    """Return the columns whose means with the hosts' score calibrate a model, and the factors that they were divided by.

    A host has one column, its score. The guest has three: its score, the label and 1. The columns have the shape
    (models, rows, columns) and a root mean square of 1, which suits fixed point; the factors have (models, columns).
    """
    scores = np.atleast_2d(part.scores(x).T)
    columns = [scores]
    if response is not None:
        columns += [np.atleast_2d(response.y.T), np.ones_like(scores)]
    probes = np.stack(columns, axis=2)
    norms = np.sqrt(np.square(probes).mean(axis=1))
    return probes / np.where(norms > 0, norms, 1.0)[:, None], norms


async def evaluate(me: Party, part: RegressionPart, train: Aligned, test: Aligned, seconds: float) -> dict[str, float]:
    """Evaluate an unfinished model on the test rows. Only the guest returns metrics."""
    score = await aggregate_scores(me, part.scores(test.x), part.epoch, seconds)
    if score is None:
        return {}

    if part.family == "logistic":
        score = _approximate_logit(part, train, score)
    return _measure(me, part, test, score)


def _approximate_logit(part: RegressionPart, train: Aligned, score: Array) -> Array:
    """Convert the joint score of a logistic model that is not calibrated yet to a logit.

    The score estimates linearly by how much the probability exceeds the class frequency p, so the logit is expanded
    around p to first order.
    """
    response = Response.of(part, train)
    p = response.average(response.y)
    if part.basis is None:
        excess = score / 4 + 0.5 - p
    else:  # the default solvers train on standardized labels
        excess = score * np.sqrt(p * (1 - p))

    logit: Array = np.log(p / (1 - p)) + excess / (p * (1 - p))
    return logit


def _measure(me: Party, part: RegressionPart, test: Aligned, score: Array) -> dict[str, float]:
    """Return the test metrics, given all parties' summed score of each test row."""
    center, scale = part.target
    predicted = inverse_link(part.family, score * scale + center)
    metrics = compute_metrics(part.predicts, test.y, predicted, test.weights)
    return check_guest_metrics(me, metrics, test.rows, test.y)


async def conclude(
    settings: Settings, me: Party, part: RegressionPart, train: Aligned, test: Aligned, outcome: Outcome
) -> tuple[RegressionPart, Progress | None]:
    """Return the finished part and, at the guest, the last round's report.

    Raises:
        MessageError: a summary or the report is malformed.
    """
    (guest,) = me.roster["guest"]
    sums = _summarize_weights(part, outcome, is_host=me.name != guest)
    score = None
    if len(test):
        score = await aggregate_scores(me, part.scores(test.x), part.epoch, settings.deadline)

    if me.name != guest:
        fit = await _request_fit(me, sums, settings.deadline)
        return _finish_part(part, fit), None

    sums = await _add_host_sums(me, sums, settings.deadline)
    totals = _WeightSums(*sums.T)
    if outcome.moments is None:
        slope = np.ones(len(sums))
        shift = np.zeros(len(sums))
    else:
        slope, shift = await me.compute(_calibrate, settings, part, train, test, score, outcome.moments, totals)

    change = _measure_change(outcome, totals)
    _, target_scale = part.target
    fit = Fit(
        converged=change <= _TOLERANCE,
        notes=_write_notes(settings, outcome, change, len(train), is_public=False),
        slope=slope.tolist(),
        shift=shift.tolist(),
        unit=target_scale,
        intercept=_compute_intercept(part, totals, slope, shift).tolist(),
    )

    public_notes = _write_notes(settings, outcome, change, len(train), is_public=True)
    await broadcast(me, me.roster["host"], FitReport(fit.converged, public_notes, fit.slope, fit.unit))

    metrics = {} if score is None else _measure(me, part, test, score * slope + shift)
    note = "; ".join(f"fit: {note}" for note in public_notes)
    return _finish_part(part, fit), note_withheld(Progress(part.epoch, metrics, note=note))


def _measure_change(outcome: Outcome, totals: _WeightSums) -> float:
    """Return the measure of convergence: the weights' drift relative to their norm, or else the solver's own."""
    norm = max(math.sqrt(totals.squared_norm.sum()), _MIN_NORM)
    return max(outcome.change, math.sqrt(totals.squared_drift.sum()) / norm)


def _compute_intercept(part: RegressionPart, totals: _WeightSums, slope: Array, shift: Array) -> Array:
    """Return each model's intercept: its linear predictor where all features are 0 in the data's units."""
    trained_intercept = np.atleast_2d(part.weights.array)[:, -1]
    score_at_zero = slope * (trained_intercept - totals.centering) + shift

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
    return msgspec.structs.replace(part, fit=fit, slots=[], basis=None, anchor=None, velocity=None)


def _summarize_weights(part: RegressionPart, outcome: Outcome, *, is_host: bool) -> Array:
    """Return this party's terms of :class:`WeightSummary`."""
    center, scale = part.unscale_moments()
    weights = np.atleast_2d(part.weights.array)[:, : len(center)]
    host_moment = np.zeros(len(weights))
    if is_host and outcome.moments is not None:
        host_moment = outcome.moments[:, 0]

    sums = _WeightSums(
        l1_norm=np.abs(weights).sum(axis=1),
        squared_norm=np.square(weights).sum(axis=1),
        squared_drift=np.square(np.atleast_2d(outcome.drift)).sum(axis=1),
        centering=weights @ (center / scale),
        host_moment=host_moment,
    )
    return np.column_stack(sums)


def _calibrate(
    settings: Settings,
    part: RegressionPart,
    train: Aligned,
    test: Aligned,
    score: Array | None,
    moments: Array,
    totals: _WeightSums,
) -> Array:
    """Return the slopes and the shifts of the one-vs-rest models, shape (2, models).

    ``u`` is the guest's score and ``h`` the hosts' summed score, each of shape (models, rows). The guest knows ``h`` only
    for the test rows, where it is the joint ``score`` less ``u``; of the training rows it has only the ``moments``.
    """
    response = Response.of(part, train)
    weights = np.ones(len(train)) if response.weights is None else response.weights
    u = np.atleast_2d(part.scores(train.x).T)
    y = np.atleast_2d(response.y.T)
    test_u = np.atleast_2d(part.scores(test.x).T)

    test_weights = np.ones(len(test)) if test.weights is None else test.weights
    test_h = test_u if score is None else np.atleast_2d(score.T) - test_u  # both are empty without test rows

    models = len(totals.l1_norm)
    fits = []
    for k in range(models):
        positive_class = 1 if models == 1 else k
        slope_and_shift = fit_calibration(
            u=u[k],
            y=y[k],
            weights=weights,
            host_moments=np.append(moments[k], totals.host_moment[k]),
            sample=np.column_stack([test_u[k], test.y == positive_class, test_h[k], test_weights]),
            l1=settings.l1 * totals.l1_norm[k],
            l2=settings.l2 * totals.squared_norm[k],
        )
        fits.append(slope_and_shift)

    return np.array(fits).T


def _write_notes(settings: Settings, outcome: Outcome, change: float, rows: int, *, is_public: bool) -> list[str]:
    """Return the notes on convergence, approximations and noise. Public ones go to the hosts and the observer."""
    notes = []
    if change > _TOLERANCE:
        notes.append(f"not converged after {settings.epochs} epochs, the weights were still changing: {outcome.remedy}")

    if settings.family == "logistic":
        notes.append(
            "the coefficients approximate the log odds ratios (Taylor approximation of the log loss, then calibrated"
            " probabilities), less closely with skewed columns or strong effects"
        )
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
