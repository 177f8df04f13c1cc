"""Checks of a node's policy."""

from __future__ import annotations

from collections.abc import Iterator

from hansa.config import registry
from hansa.deployment.guard.policy import ANY, Policy, describe_unbound, find_empty_allowlists
from hansa.deployment.guard.policy.comparison import WeakerSetting, list_weaker_settings
from hansa.deployment.guard.policy.profiles import describe_promise
from hansa.deployment.guard.policy.table import STABLE, is_listed
from hansa.deployment.machine.settings import NodeSettings
from hansa.deployment.operations.doctor.diagnostic import Diagnostic
from hansa.errors import MissingExtra, MissingPart


def check_policy(settings: NodeSettings) -> Iterator[Diagnostic]:
    """Report who may submit runs under the node's policy, what in it cannot work, and what is weaker than the defaults."""
    policy = settings.policy
    yield from (Diagnostic("warning", "policy", text) for text in describe_unbound(policy, settings.data))
    yield from _check_weaker_settings(policy)

    empty = find_empty_allowlists(policy)
    if empty:
        yield Diagnostic("warning", "policy", f"allows no run: [policy] {', '.join(empty)} in node.toml lists nothing")
        return

    for variant in policy.variants:
        datasets = f" {', '.join(variant.protocols)} on {', '.join(variant.data)}" if policy.rules else ""
        text = f"{', '.join(variant.submitters)} may submit{datasets}; {_describe_approval(variant)}"
        yield Diagnostic("ok", "policy", text)

        for data in settings.data:
            if is_listed(data, variant.data):
                has_person = bool(settings.data[data].source_options.get("person"))
                yield Diagnostic("ok", "profile", f"{data}: {describe_promise(variant, data, has_person=has_person)}")

    for data in settings.data:
        if not any(is_listed(data, variant.data) for variant in policy.variants):
            remedy = "add it to data in a rule" if policy.rules else "add it to [policy] data"
            yield Diagnostic("warning", "policy", f"offers the dataset {data!r} to nobody; {remedy} in node.toml")

    yield from _check_learners_installed(policy)


def _check_weaker_settings(policy: Policy) -> Iterator[Diagnostic]:
    """Yield a warning for each setting of the policy or of a rule that is weaker than a new node's default."""
    reported: set[WeakerSetting] = set()
    for variant in (policy, *policy.variants):
        for setting in list_weaker_settings(variant):
            if setting in reported:
                continue
            reported.add(setting)

            # A rule replaces the whole disclosure table, so that table's line stands for its settings.
            key, _, _ = setting.name.partition(".")
            location = variant.lines.place(f"policy.{key}")
            yield Diagnostic("warning", "policy", f"{location}: {setting}")


def _describe_approval(policy: Policy) -> str:
    if policy.approvers:
        return f"each run waits for {' and '.join(policy.approvers)}: hansa approve"
    if policy.approval == "manual":
        return "each run waits for hansa approve"
    return "allowed runs start without approval"


def _check_learners_installed(policy: Policy) -> Iterator[Diagnostic]:
    """Yield a warning for each learner that the policy allows, but whose library is not installed."""
    learners = dict.fromkeys(
        name for variant in policy.variants for name in variant.learners if name not in (ANY, STABLE)
    )
    for name in learners:
        try:
            registry.find("learners", name)
        except (MissingExtra, MissingPart) as error:
            yield Diagnostic("warning", "policy", f"learners allows {name}, which cannot run here: {error}")
