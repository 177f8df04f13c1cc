"""Advice on a fleet's settings: whether devices would take part, and whether their updates outweigh the noise."""

from __future__ import annotations

import math
from collections.abc import Iterable
from statistics import median
from typing import Final

from hansa.aggregation.dp.dp_ftrl import DPFTRL
from hansa.core.message import Message
from hansa.device.policy import Policy
from hansa.fleet.protocols.duration import describe_devices, describe_time_limit
from hansa.fleet.protocols.settings import FleetProtocol, FleetTerms
from hansa.fleet.protocols.simulated_devices import Participation
from hansa.fleet.protocols.sum_check import estimate_noise_growth
from hansa.fleet.protocols.training import Fleet
from hansa.plan import Plan
from hansa.plan.fleet_services import DESCRIBE_NORMS, LIST_SUBMISSION_NOTES

_CLIP_TOLERANCE: Final = 2.0
"""The factor by which the median update may differ from the clip norm before a change is advised."""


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
        multiplier *= estimate_noise_growth(terms, rounds, last_release=0) / math.sqrt(rounds)

    deviation = multiplier * terms.clip.clip_norm / math.sqrt(1 - protocol.metrics_share)
    return deviation * math.sqrt(size) / n_reports


LIST_SUBMISSION_NOTES.provide(list_submission_notes)


DESCRIBE_NORMS.provide(describe_norms)
