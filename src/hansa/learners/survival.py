"""The piecewise exponential survival model, whose hazards are smooth in time and need not be proportional.

The time up to the horizon is cut into ten intervals. For each cause c, a model has three outputs f_cj(x), and in the
interval k the cause has the constant hazard

    log h_ck(x) = f_c0(x) + f_c1(x) b_1k + f_c2(x) b_2k

where b_1 and b_2 are a line and a parabola in the square root of time. The constant parts of the outputs are the baseline
hazard, and f_c0 is the log hazard ratio. The other two let an effect grow or fade. Their curves are scaled down, so that
a penalty or a small learning rate keeps the hazards proportional until the data say otherwise.

A person who spends the time e_k in the interval k, and whose follow-up ends in the interval m with the cause c, has the loss

    sum over the causes d and the intervals k of e_k h_dk(x), less log h_cm(x) unless the person is censored

This is the negative log-likelihood of Friedman, "Piecewise exponential models for survival data with covariates", Annals
of Statistics 10(1), 1982. There, each interval has a free baseline. Here the loss is a function of one person's outputs
and of a public horizon alone, so it needs no sum by time, and differential privacy can clip its gradient.

The risk is the cumulative incidence of the first cause, sum over k of S_k (1 - exp(-w_k h_k)) h_1k / h_k, where the interval
has the width w_k, h_k is the hazard of all causes, and S_k is the probability of reaching it. Times are fractions of the horizon.
"""

from __future__ import annotations

import math
from typing import Final, NamedTuple, Protocol, runtime_checkable

import numpy as np

from hansa.config import validation
from hansa.core.horizon import CENSORED, FollowUp, Horizon
from hansa.core.params import Params
from hansa.core.tensor import Array
from hansa.errors import ConfigError

_CURVE_SCALES: Final = (1.0, 0.5, 0.25)
_N_INTERVALS: Final = 10
_MAX_LOG_HAZARD: Final = 4.0
"""Above this, the loss grows in proportion to the log hazard, so that one person's gradient cannot overflow."""
MAX_EXPONENT: Final = 50.0
MAX_RISK: Final = 1 - 1e-12
"""These two bounds keep every risk strictly between 0 and 1, and so every relative hazard finite."""

OUTPUTS_PER_CAUSE: Final = len(_CURVE_SCALES)
_EDGES: Final = np.linspace(0.0, 1.0, _N_INTERVALS + 1) ** 2
"""Hazards change fastest at the start of the follow-up, so the first intervals are the shortest."""
WIDTHS: Final = np.diff(_EDGES)


def _make_curves() -> Array:
    """Return the constant, the line and the parabola in each interval, shape (3, intervals).

    Each output gets trees and steps of its own, which ignore the others. So the curves
    are made orthogonal over a typical time at risk.
    """
    middles = (_EDGES[:-1] + _EDGES[1:]) / 2
    time_at_risk = WIDTHS * np.exp(-middles)
    root_shares = np.sqrt(time_at_risk / time_at_risk.sum())[:, None]

    powers = np.vander(np.sqrt(middles), OUTPUTS_PER_CAUSE, increasing=True)
    orthonormal, triangle = np.linalg.qr(root_shares * powers)
    curves: Array = (orthonormal / root_shares * np.sign(np.diag(triangle)) * _CURVE_SCALES).T
    return curves


CURVES: Final = _make_curves()


@runtime_checkable
class PredictsRisk(Protocol):
    """A learner that can have the survival loss."""

    def get_horizon(self, params: Params) -> Horizon | None:
        """Return the horizon by which a model predicts a risk; None if it predicts something else."""
        ...

    def predict_reference(self, params: Params) -> float:
        """Return the risk of the person whose relative hazard is 1."""
        ...


def find_horizon(learner: object, params: Params) -> Horizon | None:
    """Return the horizon of any learner's model; None unless it predicts a risk."""
    return learner.get_horizon(params) if isinstance(learner, PredictsRisk) else None


def make_first_outputs(has_competing: bool) -> Array:
    """Return the outputs of a model that has seen no data. Their hazards give a risk near 30%, where zeros give 63%."""
    outputs = np.zeros((2 if has_competing else 1, OUTPUTS_PER_CAUSE))
    outputs[:, 0] = -1.0
    return outputs.ravel()


def read_follow_up(target: Array, n_outputs: int) -> FollowUp:
    """Return the follow-up in targets whose unit is the horizon, for a model with this many outputs."""
    return Horizon(1.0, has_competing=n_outputs > OUTPUTS_PER_CAUSE).read(target)


def check_settings(learner: str, loss: str, horizon: float | None, has_competing: bool) -> None:
    """Raise ``ConfigError`` if a learner's ``horizon`` and ``competing_event`` do not fit each other or its loss."""
    if (horizon is not None or has_competing) and loss != "survival":
        raise ConfigError(f"{learner}: horizon and competing_event need loss = 'survival', not {loss!r}")
    if horizon is not None:
        validation.positive(f"{learner}.horizon", horizon)
    elif has_competing:
        raise ConfigError(f"{learner}: competing_event needs a horizon")


def list_options(loss: str, has_competing: bool) -> tuple[str, ...]:
    """Return a source's options for survival times that a learner with these settings can read."""
    if has_competing:
        return ("event", "competing_value")
    return ("event",) if loss in ("survival", "cox") else ()


def censor_at_horizon(target: Array, n_outputs: int) -> Array:
    """Return targets in units of the horizon without their follow-up beyond it, on which the model has not trained.

    A competing event is written as a censoring after the horizon, so the C-index keeps that person at risk throughout.
    """
    return Horizon(1.0).write(*read_follow_up(target, n_outputs))


def _compute_log_hazards(outputs: Array) -> Array:
    """Return the log hazards, shape (rows, causes, intervals), from outputs of shape (rows, outputs)."""
    n_causes = outputs.shape[1] // OUTPUTS_PER_CAUSE
    log_hazards: Array = outputs.reshape(-1, OUTPUTS_PER_CAUSE) @ CURVES
    return log_hazards.reshape(len(outputs), n_causes, _N_INTERVALS)


class Terms(NamedTuple):
    """Each row's loss, and its gradient and the diagonal of its Hessian, which have the shape of the outputs."""

    losses: Array
    gradients: Array
    hessians: Array


def compute_terms(outputs: Array, target: Array) -> Terms:
    """Return the negative log-likelihood and its derivatives, given outputs and targets whose unit is the horizon.

    An event's density is taken per tenth of the horizon. That constant puts the loss on the scale of a log loss, which
    matters to a stopping rule that asks for a relative improvement.
    """
    times, endings = read_follow_up(target, outputs.shape[1])
    log_hazards = _compute_log_hazards(outputs)

    # The expected events in each interval, shape (rows, causes, intervals).
    time_at_risk = np.clip(times[:, None] - _EDGES[:-1], 0.0, WIDTHS)
    bounded = np.minimum(log_hazards, _MAX_LOG_HAZARD)
    expected = time_at_risk[:, None, :] * np.exp(bounded)
    losses = np.einsum("rci,rci->r", expected, 1 + log_hazards - bounded)
    hessians = expected.reshape(-1, _N_INTERVALS) @ np.square(CURVES).T

    # Each observed event has one cause and one interval.
    rows = np.flatnonzero(endings != CENSORED)
    events = (rows, endings[rows] - 1, np.searchsorted(_EDGES[1:-1], times[rows]))
    losses[rows] -= log_hazards[events] - math.log(10)
    expected[events] -= 1.0

    gradients = expected.reshape(-1, _N_INTERVALS) @ CURVES.T
    return Terms(losses, gradients.reshape(outputs.shape), hessians.reshape(outputs.shape))


def compute_risks(outputs: Array) -> Array:
    """Return each row's probability of the event by the horizon.

    >>> compute_risks(np.zeros((1, OUTPUTS_PER_CAUSE))).round(4).tolist()  # a constant hazard of 1 gives 1 - exp(-1)
    [0.6321]
    """
    hazards = np.exp(np.clip(_compute_log_hazards(outputs), -MAX_EXPONENT, MAX_EXPONENT))
    total_hazards = hazards.sum(axis=1)

    cumulative = total_hazards * WIDTHS
    survival_at_start = np.exp(cumulative - cumulative.cumsum(axis=1))
    incidences = survival_at_start * -np.expm1(-cumulative) * hazards[:, 0] / total_hazards
    return np.minimum(incidences.sum(axis=1), MAX_RISK)


def compute_relative_hazard(risk: float, reference_risk: float) -> float:
    """Return the ratio of the cumulative hazards that two risks imply. With a competing event, they are Fine and Gray's."""
    return math.log1p(-risk) / math.log1p(-reference_risk)


def count_events_and_time(follow_up: FollowUp, n_outputs: int) -> Array:
    """Return each row's time and, for each cause, whether the row has its event; shape (rows, 1 + causes)."""
    causes = 1 + np.arange(n_outputs // OUTPUTS_PER_CAUSE)
    return np.column_stack([follow_up.times, follow_up.endings[:, None] == causes])


def fit_constant_hazards(totals: Array) -> Array:
    """Return the outputs of the best constant hazards, given the sum of the rows' :func:`count_events_and_time`."""
    time_at_risk, *events = totals
    rates = np.maximum(events, 1e-6 * time_at_risk) / time_at_risk if time_at_risk > 0 else np.ones(len(events))

    outputs = np.zeros((len(events), OUTPUTS_PER_CAUSE))
    outputs[:, 0] = np.log(rates)
    return outputs.ravel()
