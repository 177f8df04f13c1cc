"""Take a privacy event apart, and convert it to an event of Google's ``dp_accounting``.

An event describes a whole run in layers: a noise mechanism, optionally inside ``LocalDPEvent``, inside a kind of
sampling, inside ``SelfComposed`` for the rounds. A *release* is one output of the mechanism. The library is slow to
import, so the caller passes its module as ``dp``.
"""

from __future__ import annotations

import math
from typing import Any

from hansa.core.privacy.events import (
    Correlated,
    DiscreteGaussianEvent,
    DPSGDEvent,
    Event,
    GaussianEvent,
    Laplace,
    LocalDPEvent,
    PoissonSampled,
    PureDPEvent,
    SampledWithoutReplacement,
    SelfComposed,
    SkellamEvent,
)


def remove_sampling(event: Event) -> Event:
    """Return the event of a party that is known to be in every sampled cohort.

    >>> print(remove_sampling(SelfComposed(PoissonSampled(GaussianEvent(1.0), 0.01), 3)))
    Gaussian noise with multiplier 1, 3 times
    """
    if isinstance(event, SelfComposed):
        return SelfComposed(remove_sampling(event.event), event.times)
    if isinstance(event, PoissonSampled | SampledWithoutReplacement):
        return remove_sampling(event.event)
    return event


def count_releases(event: Event) -> int:
    """Return the number of releases in ``event``."""
    if isinstance(event, SelfComposed):
        return event.times * count_releases(event.event)
    return event.steps if isinstance(event, DPSGDEvent) else 1


def samples_without_replacement(event: Event) -> bool:
    """Return whether ``event`` samples without replacement, whose amplification bound needs replace-one adjacency."""
    if isinstance(event, SelfComposed | PoissonSampled):
        return samples_without_replacement(event.event)
    return isinstance(event, SampledWithoutReplacement)


def unwrap_release(event: Event) -> Event:
    """Return the event of one release: ``event`` without its sampling and composition."""
    if isinstance(event, SelfComposed | PoissonSampled | SampledWithoutReplacement):
        return unwrap_release(event.event)
    return event


def to_rdp_event(event: Event, accountant: Any, dp: Any, scale: float) -> Any:
    """Convert ``event`` for an RDP accountant, giving up amplification by sampling where it has no bound, as for Laplace."""
    dp_event = to_dp_event(event, dp, scale)
    if accountant.supports(dp_event):
        return dp_event
    return to_dp_event(remove_sampling(event), dp, scale)


def to_dp_event(event: Event, dp: Any, scale: float) -> Any:
    """Convert ``event`` to a ``dp_accounting`` event, multiplying each noise multiplier by ``scale``."""
    match event:
        case GaussianEvent(multiplier):
            return dp.GaussianDpEvent(scale * multiplier)
        case SkellamEvent() | DiscreteGaussianEvent():
            return dp.GaussianDpEvent(scale * equivalent_gaussian_multiplier(event))
        case PureDPEvent(epsilon):
            # Bun and Steinke, "Concentrated Differential Privacy", TCC 2016. Already stated for replacement: no factor.
            return dp.ZCDpEvent(epsilon**2 / 2)
        case LocalDPEvent(inner):
            return to_dp_event(inner, dp, scale)
        case DPSGDEvent(multiplier, probability, steps):
            noise = dp.GaussianDpEvent(scale * multiplier)
            return dp.SelfComposedDpEvent(dp.PoissonSampledDpEvent(probability, noise), steps)
        case Laplace(multiplier):
            return dp.LaplaceDpEvent(scale * multiplier)
        case PoissonSampled(inner, probability):
            return dp.PoissonSampledDpEvent(probability, to_dp_event(inner, dp, scale))
        case SampledWithoutReplacement(inner, cohort, population):
            return dp.SampledWithoutReplacementDpEvent(population, cohort, to_dp_event(inner, dp, scale))
        case SelfComposed(Correlated(multiplier, correlation, separation), times):
            # The whole run is a single Gaussian mechanism on C x (Denisov et al., NeurIPS 2022).
            return dp.GaussianDpEvent(scale * multiplier / correlation.sensitivity(times, separation))
        case Correlated():
            return to_dp_event(SelfComposed(event, 1), dp, scale)
        case SelfComposed(inner, times):
            return dp.SelfComposedDpEvent(to_dp_event(inner, dp, scale), times)


def equivalent_gaussian_multiplier(noise: SkellamEvent | DiscreteGaussianEvent) -> float:
    """Return the multiplier of a Gaussian mechanism that is no more private than this Skellam or discrete Gaussian one.

    Up to a statistical distance of 10^-32 per coordinate, either noise with standard deviation sigma equals Gaussian
    noise of variance sigma^2 - 7 sigma followed by randomized rounding to integers. The input is an integer, so the
    rounding is post-processing. The rounding kernel's characteristic function is the quotient of those of the two
    noises; the tests compute it.
    """
    sigma = noise.multiplier * noise.steps  # in integer units
    return noise.multiplier * math.sqrt(max(1 - 7 / sigma, 0.0))
