"""What a budget with ``noise = "shared"`` needs of a plan, and whom its guarantee trusts.

:mod:`hansa.horizontal.engine.shared_steps` has the protocol. The accounting is that of DP-SGD with a site's own noise, because
the shares of the honest sites add up to that noise.
"""

from __future__ import annotations

from typing import Any, Final

from msgspec import structs

from hansa.core.capabilities import get_learner_facts, get_stage_facts
from hansa.core.pipeline import stages
from hansa.core.privacy.claim import DPClaim
from hansa.core.protocol import Aggregation, get_protocol_facts
from hansa.core.terms import PartyShare
from hansa.crypto.secagg.thresholds import count_corrupt
from hansa.errors import ConfigError
from hansa.plan import Plan

MIN_SITES: Final = 2
_DEFAULT_COLLUDING_FRACTION: Final = 0.2
"""That of ``secure_sum``, for a plan whose updates have no secure sum."""
_INVENTED_SITES: Final = (
    "If the hub invents the other sites, no useful ε is left. A node prevents that by naming its peers in its policy"
)
"""It gives no figure, because such a hub also chooses the sites' mean size, and with it the sampling rate and the noise."""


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


def restate_for_shared_noise(claim: DPClaim, plan: Plan) -> DPClaim:
    """Return the claim of DP-SGD under a budget, with what shared noise assumes."""
    sites = plan.protocol.terms().cohort
    if sites is None or isinstance(sites, PartyShare):
        trust = (
            "the other sites are real and add their shares of the noise, except for the colluders that the secure sum"
            f" tolerates, which are at least one. {_INVENTED_SITES}"
        )
    elif (honest := count_honest_sites(sites, plan.aggregation)) == 1:
        note = "each of these few sites adds all of the noise, so sharing it gains nothing"
        return structs.replace(claim, note=note)
    else:
        trust = (
            f"at least {honest} of the {sites} sites are real, add their shares of the noise and keep them secret; the hub may"
            f" collude with the other {sites - honest}. {_INVENTED_SITES}"
        )

    return structs.replace(
        claim,
        mechanism="DP-SGD with shared noise",
        noise_source="shares",
        assumptions=(trust, *claim.assumptions),
        note="",
    )
