"""Adds the epsilon for a replaced record to a plan's example-level claims; see :mod:`hansa.privacy.replacement`."""

from __future__ import annotations

from collections.abc import Collection

from msgspec import structs

from hansa.core.learner import example_release, uses_dp_sgd
from hansa.core.privacy.claim import DPClaim
from hansa.core.protocol import get_protocol_facts
from hansa.core.terms import Terms
from hansa.plan import Plan
from hansa.privacy.opacus_config import TrainsWithOpacus
from hansa.privacy.replacement import account_worst_replacement, bound_replacement


def add_replacement(claim: DPClaim, plan: Plan, terms: Terms, sizes: Collection[int]) -> DPClaim:
    """Return the claim with its :attr:`~hansa.core.privacy.claim.DPClaim.example_replace_epsilon`, if it has one.

    Args:
        claim: one of the plan's claims.
        plan, terms: the plan, and the terms to account with.
        sizes: each party's number of training examples, if known.
    """
    if (claim.unit, claim.adjacency) != ("example", "add/remove") or claim.epsilon is None:
        return claim

    noise = get_protocol_facts(plan.protocol).noise
    has_noised_sums = noise is not None and noise.budget is not None and claim.noise_source == "sender"
    has_dp_sgd = "learner" in plan.protocol.uses and uses_dp_sgd(plan.learner)

    if has_noised_sums or (has_dp_sgd and claim.budget is not None):
        # The thresholds of a private setup take a part of delta, and the Gaussian noise is calibrated to the rest.
        setup = plan.private_setup
        gaussian_delta = claim.delta if setup is None else claim.delta - setup.threshold_delta
        epsilon = bound_replacement(claim.epsilon, gaussian_delta)
    elif has_dp_sgd:
        epsilon = _account_stated_noise(plan, terms, sizes, claim.delta)
    else:  # a plugin's own mechanism
        return claim

    return structs.replace(claim, example_replace_epsilon=epsilon)


def _account_stated_noise(plan: Plan, terms: Terms, sizes: Collection[int], delta: float) -> float | None:
    """Return the epsilon for a replaced record at the least protected party, for DP-SGD without a budget."""
    has_fixed_rate = isinstance(plan.learner, TrainsWithOpacus)
    distinct_sizes = {1} if has_fixed_rate else set(sizes) - {0}
    trainings = [training for size in distinct_sizes if (training := example_release(plan.learner, size))]
    if not trainings:
        return None

    population = max(len(sizes), 1)
    return account_worst_replacement(trainings, lambda training: terms.event(training, population), delta)
