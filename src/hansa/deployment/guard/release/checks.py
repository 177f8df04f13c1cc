"""The runs that a node with ``release = "manual"`` must refuse, because the hub could not hold their results."""

from __future__ import annotations

from hansa.deployment.guard.offer_checks import find_data_owner
from hansa.deployment.guard.policy import Policy
from hansa.deployment.guard.policy.refusal import refuse
from hansa.deployment.identity.names import HUB
from hansa.deployment.wire.packets import Offer
from hansa.deployment.wire.results import PERSONALIZED_MODEL
from hansa.deployment.wire.worker_messages import Described


def needs_hold(policy: Policy, offer: Offer, plan: Described, me: str) -> bool:
    """Return whether a run's result must wait for the owner of the node ``me``; ``policy`` is the one for that run."""
    return policy.release == "manual" and bool(find_data_owner(offer, plan, me))


def require_holdable(policy: Policy, offer: Offer, plan: Described) -> None:
    """Raise ``PolicyRefused`` unless the hub can hold a run's result, and may show it to this node's owner."""
    if plan.driver:
        refuse(
            policy,
            "release",
            '= "manual" cannot hold back what a driver receives during the run; use a protocol without a driver, or ask'
            " the node's owner to release this submitter's results automatically",
        )

    for name, role in plan.roles.items():
        # A personalized model is the party's own, and never reaches the submitter.
        keeps_result = role.starts or (role.holds and role.holds != PERSONALIZED_MODEL)
        if not keeps_result:
            continue

        if role.many or offer.hosts[name] != HUB:
            remedy = "the protocol must have a server" if role.many or role.owns else "submit it without --server"
            refuse(
                policy,
                "release",
                f'= "manual" needs the result to stay at the hub, but the role {name} keeps it on a node; {remedy}',
            )
        if role.holds and role.holds not in ("model", "answer"):
            refuse(
                policy,
                "release",
                f'= "manual" needs a result that this node\'s owner may read, but the {role.holds} describes other sites',
            )


def require_announced(policy: Policy, is_announced: bool) -> None:
    """Raise ``PolicyRefused`` if the policy began to require a hold only after the node had accepted the run."""
    if not is_announced:
        refuse(
            policy,
            "release",
            '= "manual" was set after this node accepted the run; stop and resume the run to apply it',
        )
