"""Noise-to-signal ratio: the DP noise on a round's mean, relative to the clip norm."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any, Final

from hansa.core.capabilities import get_stage_facts
from hansa.core.privacy.events import DiscreteGaussianEvent, Event, GaussianEvent, LocalDPEvent, Mechanism, SkellamEvent

MAX_HARMLESS_RATIO: Final = 0.03
"""The ratio below which the model in ``docs/reference/privacy-accounting.md`` loses little accuracy."""
_MIN_RELIABLE_PEAK: Final = 5.0
"""The height, in standard deviations of the noise, below which the histogram of the norms can peak in a wrong place."""


def noise_ratio(event: Event, parties: int) -> float | None:
    """Return the per-coordinate standard deviation of the noise on the mean, divided by the clip norm.

    >>> noise_ratio(GaussianEvent(1.5), parties=100)
    0.015

    Args:
        event: the event of one round.
        parties: the number of parties in the mean.

    Returns: None if the noise is not approximately Gaussian, or is correlated across rounds.
    """
    match event:
        case GaussianEvent(multiplier) | SkellamEvent(multiplier) | DiscreteGaussianEvent(multiplier):
            return multiplier / parties
        case LocalDPEvent(GaussianEvent(multiplier)):
            return multiplier / math.sqrt(parties)
        case _:
            return None


def describe_excess_noise(stages: Sequence[Any], parties: int | None, *, has_devices: bool = False) -> str:
    """Return a warning if the stages' noise is likely to hurt accuracy; empty if it is not, or if that is unknown."""
    events = [stage.guarantee() for stage in stages if isinstance(stage, Mechanism)]
    if not parties:
        return ""

    all_ratios = [noise_ratio(event, parties) for event in events]
    ratios = [ratio for ratio in all_ratios if ratio is not None]
    if not ratios or max(ratios) <= MAX_HARMLESS_RATIO:
        return ""

    # The noise grows with the clip norm, so a norm that is too high costs accuracy and buys no privacy.
    remedy = "lower the clip norm if the updates are shorter, or increase the number of clients per round (cohort)"
    estimation_rounds = max(get_stage_facts(stage).estimation_rounds for stage in stages)
    if estimation_rounds:
        remedy = "increase the number of clients per round (cohort), or use fewer rounds"
    if 0 < math.sqrt(estimation_rounds) < _MIN_RELIABLE_PEAK * max(ratios):
        remedy = "increase the number of clients per round (cohort), which is also too small for a reliable estimate of the clip norm, or set clip"

    contributors = "devices" if has_devices else "parties"
    return (
        f"the noise on the mean of {parties} {contributors} has a standard deviation of {max(ratios):.2g} times the clip norm per"
        f" coordinate, and accuracy usually drops above {MAX_HARMLESS_RATIO:g}: {remedy}"
    )
