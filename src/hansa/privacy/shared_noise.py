"""What a budget with ``noise = "shared"`` needs of a plan, and whom its guarantee trusts.

:mod:`hansa.horizontal.engine.shared_steps` has the protocol. The accounting is that of DP-SGD with a site's own noise, because
the shares of the honest sites add up to that noise.
"""

from __future__ import annotations

import math
from collections.abc import Collection
from typing import Any, Final

from msgspec import structs

from hansa.core.capabilities import get_learner_facts, get_stage_facts
from hansa.core.learner import example_release
from hansa.core.pipeline import stages
from hansa.core.privacy.claim import DPClaim
from hansa.core.privacy.events import DPSGDEvent, GaussianEvent, SelfComposed
from hansa.core.protocol import Aggregation, get_protocol_facts
from hansa.core.terms import PartyShare
from hansa.crypto.secagg.thresholds import count_corrupt
from hansa.errors import ConfigError, MissingExtra
from hansa.plan import Plan
from hansa.privacy.accountant import account
from hansa.privacy.budget_shares import calibrate_share
from hansa.privacy.opacus_config import TrainsWithOpacus

MIN_SITES: Final = 2
_DEFAULT_COLLUDING_FRACTION: Final = 0.2
"""That of ``secure_sum``, for a plan whose updates have no secure sum."""
_NAMED_PEERS: Final = "A node prevents invented sites by naming its peers in its policy"


def count_honest_sites(sites: int, aggregation: Aggregation[Any, Any]) -> int:
    """Return the number of sites whose shares must suffice: all but the colluders that the plan's secure sum tolerates.

    Every site sees the noisy sums and knows its own share, so at least one is left out.

    >>> import hansa as hs
    >>> [count_honest_sites(sites, hs.clip(1.0) | hs.secure_sum()) for sites in (3, 10, 20)]
    [2, 8, 16]
    """
    fractions = (get_stage_facts(stage).max_colluding_fraction for stage in stages(aggregation))
    fraction = next((stated for stated in fractions if stated is not None), _DEFAULT_COLLUDING_FRACTION)
    colluders = max(1, count_corrupt(sites, fraction))
    return max(1, sites - colluders)


def check_shared_noise(plan: Plan) -> None:
    """Check that the sites of a plan can share the noise of DP-SGD.

    Raises:
        ConfigError: they cannot.
    """
    explain = get_protocol_facts(plan.protocol).explain_no_shared_noise
    cohort = plan.protocol.terms().cohort
    population = None if plan.data is None else plan.data.population

    if explain is None:
        obstacle = (
            f"the sites train with DP-SGD in synchronous rounds, which {type(plan.protocol).__name__} lacks; use FedAvg"
        )
    elif not get_learner_facts(plan.learner).can_share_noise:
        obstacle = (
            f"Hansa must be able to pause the training at each step, which {type(plan.learner).__name__} does not allow; use the"
            " learner linear, softmax, mlp, pretrained, torch or script"
        )
    elif population is not None and population < MIN_SITES:
        obstacle = "several sites add up their gradients, but the plan has only one; add sites"
    elif population and cohort and not isinstance(cohort, PartyShare) and cohort < population:
        obstacle = f'every site takes part in every step, but cohort is {cohort} of {population}; set cohort = "all"'
    else:
        obstacle = explain(plan.learner)

    if obstacle:
        raise ConfigError(f'privacy: with noise = "shared", {obstacle}, or remove the setting noise')


def restate_for_shared_noise(claim: DPClaim, plan: Plan, sizes: Collection[int]) -> DPClaim:
    """Return the claim of DP-SGD under a budget, with what shared noise assumes.

    ``sizes`` has each site's number of training examples, if they are known.
    """
    sites = plan.protocol.terms().cohort
    if sites is None or isinstance(sites, PartyShare):
        trust = (
            "the other sites are real and add their shares of the noise, except for the colluders that the secure sum"
            f" tolerates, which are at least one. {_NAMED_PEERS}"
        )
    elif (honest := count_honest_sites(sites, plan.aggregation)) == 1:
        note = "each of these few sites adds all of the noise, so sharing it gains nothing"
        return structs.replace(claim, note=note)
    else:
        trust = (
            f"at least {honest} of the {sites} sites are real, add their shares of the noise and keep them secret; the hub may"
            f" collude with the other {sites - honest}. {_NAMED_PEERS}{_describe_own_share(claim, plan, honest, sizes)}"
        )

    return structs.replace(
        claim,
        mechanism="DP-SGD with shared noise",
        noise_source="shares",
        assumptions=(trust, *claim.assumptions),
        note="",
    )


def _describe_own_share(claim: DPClaim, plan: Plan, honest: int, sizes: Collection[int]) -> str:
    """Return a further sentence on the epsilon that is left if all other sites are invented or collude."""
    assert claim.epsilon is not None
    setup_share = plan.privacy.setup_share if plan.private_setup is not None else 0.0  # type: ignore[union-attr]
    evaluation = get_protocol_facts(plan.protocol).noised_evaluation
    evaluation_share = 0.0 if evaluation is None else evaluation.release.share

    # A release's part of the budget is proportional to 1 / multiplier^2, so with 1 / honest of the variance it grows by the factor
    # honest. The setup's part stays the same, because each site adds all of that noise.
    whole_multiplier = calibrate_share(claim.epsilon, claim.delta, 1.0)
    further_share = setup_share + honest * evaluation_share
    further = whole_multiplier / math.sqrt(further_share) if further_share else None

    try:
        event = _find_event(plan, sizes)
        if event is None:
            training_share = honest * (1 - setup_share - evaluation_share)
            alone = account(GaussianEvent(whole_multiplier / math.sqrt(training_share)), claim.delta, further=further)
            caveat = " with full batches, and can give more with sampled ones"
        else:
            own_share = DPSGDEvent(event.multiplier / math.sqrt(honest), event.probability, event.steps)
            alone = account(SelfComposed(own_share, claim.rounds or 1), claim.delta, further=further)
            caveat = ""
    except MissingExtra:
        return ""

    return f". A site's own share alone gives ε = {alone.epsilon:.3g}{caveat}"


def _find_event(plan: Plan, sizes: Collection[int]) -> DPSGDEvent | None:
    """Return the steps of one round; None if they depend on the sites' sizes, and those are unknown."""
    if isinstance(plan.learner, TrainsWithOpacus):
        return example_release(plan.learner, 1)
    if not sizes:
        return None
    return example_release(plan.learner, max(1, math.ceil(sum(sizes) / len(sizes))))
