"""Advice on a fleet's settings: whether devices would take part, and what limits the model that a simulation has trained."""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping
from statistics import median
from typing import Final

from hansa.aggregation.dp.dp_ftrl import DPFTRL
from hansa.core.message import Message
from hansa.device.policy import Policy
from hansa.fleet.protocols.duration import describe_devices, describe_time_limit
from hansa.fleet.protocols.loss_bound import REGRESSION_BOUND
from hansa.fleet.protocols.settings import FleetProtocol, FleetTerms
from hansa.fleet.protocols.simulated_devices import Participation
from hansa.fleet.protocols.sum_check import estimate_total_noise
from hansa.fleet.protocols.training import Fleet
from hansa.learners.server_optimizers import ServerSGD
from hansa.plan import Plan
from hansa.plan.fleet_services import LIST_ADVICE, LIST_SUBMISSION_NOTES, FleetOutcome

_CLIP_TOLERANCE: Final = 2.0
"""The factor by which the median update may differ from the clip norm before a change is advised."""
_RISEN_LOSS: Final = 1.2
"""A final test loss that exceeds the lowest one by this factor shows that the steps overshoot."""
_SETTLED_FALL: Final = 0.33
"""A training has settled once the test loss falls by less than this share of its mean fall between two evaluations."""
_MIN_AVOIDED_ERROR: Final = 0.02
"""A regression beats a constant only if it avoids this share of the constant's squared error."""
_RAISE_STEP: Final = "raise the learning_rate of server_optimizer, or train for more rounds"
_NOISY_LOSS: Final = 0.25
"""The devices' loss can hardly rank two models if its standard error exceeds this share of it."""
_LOSS_HEADROOM: Final = 2.0
"""Devices differ, so their bound should be at least this multiple of the mean loss."""


def list_submission_notes(plan: Plan) -> list[str]:
    """Return what a submitter must know of the devices, the time and the app's policy that a plan needs."""
    protocol = plan.protocol
    assert isinstance(protocol, FleetProtocol)
    notes = [describe_devices(protocol), describe_time_limit(protocol)]

    policy = Policy()
    for refusal in policy.list_refusals(FleetTerms.of(protocol, plan.aggregation).privacy):
        change = "change the plan"
        if refusal.code == "batch_too_small":
            change = f"raise cohort to {math.ceil(policy.min_reports / protocol.quorum):,}"
        notes.append(
            f"warning: devices with the SDK's default policy refuse this plan ({refusal.code}), because {refusal};"
            f" unless the app allows that, {change}"
        )
    return notes


def list_advice(plan: Plan, outcome: FleetOutcome) -> list[tuple[str, str]]:
    """Return the label and the text of each line that a simulation's summary has on a fleet's settings."""
    protocol = plan.protocol
    if not isinstance(protocol, Fleet):
        return []

    texts = {
        "norms": describe_norms(plan, outcome.states, outcome.size, outcome.rounds[-1]["contributors"]),
        "server step": _judge_server_step(plan, protocol, outcome),
        "loss bound": _judge_max_loss(protocol, outcome),
    }
    return [(label, text) for label, text in texts.items() if text]


def _judge_server_step(plan: Plan, protocol: Fleet, outcome: FleetOutcome) -> str:
    """Return whether the model fails to beat a constant, and how to change the server's step; nothing if all is well."""
    if not protocol.train:
        return ""

    # If the noise exceeds any update, a longer step only amplifies it, and the line on the norms has the remedy.
    terms = FleetTerms.of(protocol, plan.aggregation)
    n_reports = outcome.rounds[-1]["contributors"]
    has_noise = terms.noise is not None
    is_drowned = has_noise and _estimate_noise_norm(protocol, terms, outcome.size, n_reports) > terms.clip.clip_norm

    advice = _advise_on_step(plan, protocol, outcome, is_drowned)
    if not _is_no_better(outcome.rounds[-1]):
        return advice

    remedy = advice or ("reduce the noise before you change server_optimizer" if is_drowned else _RAISE_STEP)
    return f"the model is no better than a constant; {remedy}"


def _is_no_better(metrics: Mapping[str, float]) -> bool:
    """Return whether a final model is known to be no more accurate than the best constant."""
    # The server scores a constant by its squared error only if that is the learner's loss.
    squared_error = metrics.get("test_mse", metrics.get("test_loss"))
    if "constant_mse" in metrics and squared_error is not None:
        return squared_error >= (1 - _MIN_AVOIDED_ERROR) * metrics["constant_mse"]

    if "constant_accuracy" in metrics and "test_accuracy" in metrics:
        return metrics["test_accuracy"] <= metrics["constant_accuracy"]
    return False


def _advise_on_step(plan: Plan, protocol: Fleet, outcome: FleetOutcome, is_drowned: bool) -> str:
    """Return advice on the length of the server's step; nothing if the test loss neither falls nor has clearly risen."""
    losses = [metrics["test_loss"] for metrics in outcome.rounds if "test_loss" in metrics]
    has_overshot = bool(losses) and (math.isnan(losses[-1]) or losses[-1] > _RISEN_LOSS * min(losses))
    if has_overshot:
        return (
            f"the test loss rose from {min(losses):.3g} to {losses[-1]:.3g}, so lower the learning_rate of"
            " server_optimizer or of the learner"
        )

    if is_drowned:
        return ""

    # The first loss is that of the initial model, so two values cannot show whether the training has settled.
    has_curve = len(losses) > 2
    if has_curve:
        mean_fall = (losses[0] - losses[-1]) / (len(losses) - 1)
        last_fall = losses[-2] - losses[-1]
        if last_fall <= _SETTLED_FALL * max(mean_fall, 0.0):
            return ""

    is_warm_start = bool(plan.inputs.keys() & {"model", "layers"})
    if protocol.server_optimizer == ServerSGD() and not is_warm_start:
        return "the plain mean of the updates hardly moves a model in few rounds; use an adaptive server_optimizer"

    finding = "the test loss is still falling, so" if has_curve else "if the loss is still falling in the last rounds,"
    return f"{finding} {_RAISE_STEP}"


def _judge_max_loss(protocol: Fleet, outcome: FleetOutcome) -> str:
    """Return advice if ``max_loss`` spoils a regression's loss, which is all that the hub has to judge its release."""
    metrics = outcome.rounds[-1]
    if "device_loss" not in metrics or "device_accuracy" in metrics:
        return ""

    bound = REGRESSION_BOUND if protocol.max_loss == "auto" else protocol.max_loss
    loss = metrics.get("test_loss", metrics["device_loss"])
    if loss > bound / _LOSS_HEADROOM:
        return f"devices clamp their loss to {bound:g}, which understates it; scale the target to about 1, or raise max_loss"

    error = metrics.get("device_loss_standard_error", 0.0)
    if error > _NOISY_LOSS * loss:
        return (
            f"device_loss is too noisy to compare releases well; raise metrics_share or cohort, or lower max_loss from {bound:g}"
            " if the loss stays far below that"
        )
    return ""


def describe_norms(plan: Plan, states: Iterable[Message], size: int, n_reports: float) -> str:
    """Compare the simulated devices' updates with the clip norm and the noise; empty if no device has trained.

    Args:
        plan: the simulated plan.
        states: the parties' final states. That of a device has the norm of its last update.
        size, n_reports: the number of trained parameters, and of reports in a round.
    """
    participations = [state for state in states if isinstance(state, Participation)]
    norms = [state.update_norm for state in participations if state.update_norm is not None]
    protocol = plan.protocol
    if not norms or not isinstance(protocol, Fleet):
        return ""

    terms = FleetTerms.of(protocol, plan.aggregation)
    update_norm = median(norms)
    clip_norm = terms.clip.clip_norm
    figures = f"median update {update_norm:.3g}, clip_norm {clip_norm:g}"
    if terms.noise is None:
        is_clipped = update_norm > _CLIP_TOLERANCE * clip_norm
        return f"{figures}; clipping slows the training, so raise clip_norm" if is_clipped else figures

    noise_norm = _estimate_noise_norm(protocol, terms, size, n_reports)
    figures += f", noise {noise_norm:.3g} per round"
    if update_norm < clip_norm / _CLIP_TOLERANCE:
        return f"{figures}; the noise follows clip_norm, so lower that, or raise the learner's epochs or learning_rate"
    if noise_norm > min(update_norm, clip_norm):
        settings = "min_separation or cohort" if protocol.separation < protocol.most_rounds else "cohort"
        return f"{figures}; the noise outweighs the updates, so raise {settings}, or train fewer parameters"
    return figures


def _estimate_noise_norm(protocol: Fleet, terms: FleetTerms, size: int, n_reports: float) -> float:
    """Return the L2 norm of the noise on a round's mean update.

    DP-FTRL cancels much of a round's noise later, so it counts as the independent noise with the same total.
    """
    multiplier = terms.noise_multiplier
    if isinstance(terms.noise, DPFTRL):
        rounds = protocol.most_rounds
        multiplier *= estimate_total_noise(terms.noise.correlation, rounds) / math.sqrt(rounds)

    deviation = multiplier * terms.clip.clip_norm / math.sqrt(1 - protocol.metrics_share)
    return deviation * math.sqrt(size) / n_reports


LIST_SUBMISSION_NOTES.provide(list_submission_notes)


LIST_ADVICE.provide(list_advice)
