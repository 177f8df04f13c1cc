"""Checks of a node's policy."""

from __future__ import annotations

from collections.abc import Iterator

from hansa.config import registry
from hansa.deployment.doctor.diagnostic import Diagnostic
from hansa.deployment.machine.policy import ANY, Policy, describe_unbound, find_empty_allowlists
from hansa.deployment.machine.settings import NodeSettings
from hansa.errors import MissingExtra


def check_policy(settings: NodeSettings) -> Iterator[Diagnostic]:
    """Report who may submit runs under the node's policy, and what in it cannot work."""
    policy = settings.policy
    yield from (Diagnostic("warning", "policy", text) for text in describe_unbound(policy, settings.data))
    empty = find_empty_allowlists(policy)
    if empty:
        yield Diagnostic("warning", "policy", f"allows no run: [policy] {', '.join(empty)} in node.toml lists nothing")
        return

    for variant in policy.variants:
        datasets = f" {', '.join(variant.protocols)} on {', '.join(variant.data)}" if policy.rules else ""
        text = f"{', '.join(variant.submitters)} may submit{datasets}; {_describe_approval(variant)}"
        yield Diagnostic("ok", "policy", text)

    yield from _check_learners_installed(policy)


def _describe_approval(policy: Policy) -> str:
    if policy.approvers:
        return f"each run waits for {' and '.join(policy.approvers)}: hansa approve"
    if policy.approval == "manual":
        return "each run waits for hansa approve"
    return "allowed runs start without approval"


def _check_learners_installed(policy: Policy) -> Iterator[Diagnostic]:
    """Yield a warning for each learner that the policy allows, but whose library is not installed."""
    learners = dict.fromkeys(name for variant in policy.variants for name in variant.learners if name != ANY)
    for name in learners:
        try:
            registry.find("learners", name)
        except MissingExtra as error:
            yield Diagnostic("warning", "policy", f"learners allows {name}, which cannot run here: {error}")
