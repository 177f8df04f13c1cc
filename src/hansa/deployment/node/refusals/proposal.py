"""The narrowest edit of ``node.toml`` after which the policy allows a refused request.

The edit concerns one submitter on one dataset, and moves each violated setting only as far as the plan needs. The policy's
own checks confirm it on the edited text. A submitter chooses what is proposed, so nothing is proposed that would raise a
budget, run unreviewed code, or undo a demand of the owner such as ``require_stages``.

``[bundles] enabled`` is the one setting that concerns every submitter. New code waits for the owner's review all the same.
"""

from __future__ import annotations

import contextlib
import tomllib
from collections.abc import Callable, Iterable, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

import tomlkit
from tomlkit.exceptions import TOMLKitError

from hansa.config import registry
from hansa.deployment.bundles.admission import explain_disabled
from hansa.deployment.guard.offer_checks import list_offer_obstacles, list_policy_obstacles, select_policy
from hansa.deployment.guard.policy.comparison import list_stricter_settings
from hansa.deployment.guard.policy.table import ANY, STABLE, Policy, abbreviate, is_listed
from hansa.deployment.identity.coordinator_names import to_policy_name
from hansa.deployment.machine.settings import BINDING_NAME, NodeSettings, parse
from hansa.deployment.wire.charges import make_placeholders
from hansa.deployment.wire.packets import Offer
from hansa.deployment.wire.reasons import Obstacle, PolicyViolation
from hansa.deployment.wire.worker_messages import Described
from hansa.errors import ConfigError

_GRANTS: Final = ("submitters", "data", "rules")
_ALLOWLISTS: Final = ("protocols", "learners", "aggregators", "allowed_models", "plan_digests")
_LIMITS: Final = (
    "min_parties",
    "min_rows",
    "min_intersection",
    "min_quorum",
    "min_batch_size",
    "max_rounds",
    "max_deadline",
)
_SWITCHES: Final = {
    "per_site_output": True,
    "share_reasons": True,
    "allow_open_sums": True,
    "allow_exact_histograms": True,
    "allow_nonprivate_language_models": True,
    "allow_okamoto_uchiyama": True,
    "published_constructions_only": False,
    "expressions": "approved",
}
_BY_HAND: Final = "the node proposes no change, because you must decide on this yourself"


def is_negotiable(obstacle: Obstacle, offer: Offer) -> bool:
    """Return whether a proposal may change the setting behind an obstacle to this offer."""
    if obstacle == explain_disabled(offer):
        return True

    settings = (*_GRANTS, *_ALLOWLISTS, *_LIMITS, *_SWITCHES)
    return isinstance(obstacle, PolicyViolation) and obstacle.setting in settings


def propose_edit(text: str, file: Path, offer: Offer, plan: Described, node: str) -> str:
    """Return ``text``, the content of a node's file, with the edit that allows an offer.

    Raises:
        ConfigError: the text is invalid, or there is no such edit.
    """
    if ANY in offer.submitter or not BINDING_NAME.fullmatch(offer.data):
        raise ConfigError("the node proposes no change, because the request does not name one submitter and dataset")

    original = parse(NodeSettings, text, file)
    if not original.policy.grants(offer.data, offer.submitter):
        _require_no_stricter_rule(original.policy, offer)

    # A submitter without a grant is told of no other obstacle, so the policy is asked again after each edit.
    edited = text
    settings = original
    values: dict[str, Any] = {}
    while obstacles := list_offer_obstacles(settings, offer, plan, node):
        if explain_disabled(offer) in obstacles:
            return propose_edit(_edit_text(text, _enable_bundles), file, offer, plan, node)

        policy = select_policy(settings, offer, plan)
        for obstacle in obstacles:
            if not isinstance(obstacle, PolicyViolation) or not is_negotiable(obstacle, offer):
                raise ConfigError(f"{_BY_HAND}: {obstacle}")
            if obstacle.setting not in _GRANTS:
                setting = _choose_setting(obstacle.setting, policy, offer, plan, node)
                values[setting] = _find_value(setting, policy, offer, plan)

        previous = edited
        edited = _edit_text(text, lambda document: _grant(document, text, original.policy, offer, plan, values))
        if edited == previous:
            raise ConfigError(f"{_BY_HAND}: {obstacles[0]}")
        settings = parse(NodeSettings, edited, file)

    return edited


def _require_no_stricter_rule(policy: Policy, offer: Offer) -> None:
    """Check that a new grant, which inherits ``[policy]``, escapes no rule for its dataset or its submitter."""
    for rule, terms in zip(policy.rules, policy.variants, strict=False):
        if not (is_listed(offer.data, rule.data) or is_listed(offer.submitter, rule.submitters)):
            continue

        stricter = list_stricter_settings(policy, terms)
        if stricter:
            raise ConfigError(
                f"{_BY_HAND}: a rule for this dataset or submitter sets {', '.join(stricter)}, which a new rule would lack"
            )


def _choose_setting(violated: str, policy: Policy, offer: Offer, plan: Described, node: str) -> str:
    """Return the setting to change for a violated one, which is that one unless an exception to it is enough."""
    if violated != "published_constructions_only":
        return violated

    with_exception = replace(policy, allow_okamoto_uchiyama=True)
    obstacles = list_policy_obstacles(with_exception, offer, plan, offer, node)
    remains = any(isinstance(obstacle, PolicyViolation) and obstacle.setting == violated for obstacle in obstacles)
    return violated if remains else "allow_okamoto_uchiyama"


def _find_value(setting: str, policy: Policy, offer: Offer, plan: Described) -> Any:
    """Return the value of a violated setting that just allows a plan; its current value if no finite one does."""
    current = getattr(policy, setting)
    if setting in _SWITCHES:
        return _SWITCHES[setting]
    if setting in _ALLOWLISTS:
        return [*current, *_list_missing_entries(setting, policy, offer, plan)]

    needed = [value for value in _list_planned_values(offer, plan)[setting] if value is not None]
    return max([current, *needed]) if setting.startswith("max_") else min([current, *needed])


def _list_planned_values(offer: Offer, plan: Described) -> Mapping[str, Iterable[float | None]]:
    """Return, for each limit of a policy, the values of a plan that it bounds."""
    summary = plan.summary
    terms = summary.terms
    safeguards = summary.safeguards

    owners = [party for role, parties in offer.roles.items() if plan.roles[role].owns for party in parties]
    parties = frozenset((*owners, *make_placeholders(offer)))
    coalitions = safeguards.coalitions
    smallest_coalition = coalitions.min_size if coalitions is not None and terms.common is None else None
    return {
        "min_parties": (summary.group_size, terms.min_contributions(parties), smallest_coalition),
        "min_rows": [each.rests_on for each in (summary, *summary.driver_queries)],
        "min_intersection": (terms.common,),
        "min_quorum": (safeguards.quorum,),
        "min_batch_size": (safeguards.batch_size, safeguards.min_train_rows),
        "max_rounds": (terms.rounds, safeguards.driver_evaluations - 1),
        "max_deadline": (terms.timeout,),
    }


def _list_missing_entries(setting: str, policy: Policy, offer: Offer, plan: Described) -> list[str]:
    """Return the entries that an allowlist lacks for a plan."""
    summary = plan.summary
    servers = [offer.hosts[name] for name, role in plan.roles.items() if not role.owns and not role.many]
    unlisted_code = [name for name in summary.code if not policy.allows_reference(name)]
    requested = {
        "protocols": [each.protocol for each in (summary, *summary.driver_queries)],
        "learners": [name for name in (summary.learner, *summary.own_learners) if name],
        "aggregators": [to_policy_name(server, offer.submitter) for server in servers],
        "allowed_models": [name for name in unlisted_code if registry.name_allowlist(name) == setting],
        "plan_digests": [summary.digest],
    }[setting]

    listed = getattr(policy, setting)
    if setting in ("protocols", "learners"):
        listed = policy.list_methods(setting)

    for name in requested:
        if ANY in name or name == STABLE:
            raise ConfigError(f"the node proposes no change, because {abbreviate(name)} in {setting} is a wildcard")
    return [name for name in dict.fromkeys(requested) if name not in listed]


def _edit_text(text: str, edit: Callable[[Any], None]) -> str:
    """Return a file's text after ``edit`` has changed its tables in place."""
    expected = tomllib.loads(text)
    edit(expected)

    # With dotted keys or inline tables, a new header can capture the settings after it. So the text is read back.
    with contextlib.suppress(ValueError, TOMLKitError):
        document = tomlkit.parse(text)
        edit(document)
        edited = tomlkit.dumps(document)
        if tomllib.loads(edited) == expected:
            return edited

    raise ConfigError("the node cannot edit a policy in this layout; write it under the header [policy]")


def _enable_bundles(document: Any) -> None:
    document.setdefault("bundles", {})
    document["bundles"]["enabled"] = True


def _grant(document: Any, text: str, policy: Policy, offer: Offer, plan: Described, values: Mapping[str, Any]) -> None:
    """Edit the table that applies to an offer if that affects nobody else, and otherwise add a rule."""
    document.setdefault("policy", {})
    table = document["policy"]
    names = {"submitters": offer.submitter, "data": offer.data}
    index = _find_rule(policy, offer, plan)
    scope = policy if index is None else policy.rules[index]

    # No two members share a name, so "ada" and "operator/ada" are the same submitter.
    members = {name.removeprefix("operator/") for name in (*scope.submitters, offer.submitter)}
    is_only_submitter = len(members) == 1
    is_only_dataset = set(scope.data) <= {offer.data}
    missing = {key: name for key, name in names.items() if not is_listed(name, getattr(scope, key))}
    affects_others = (
        (bool(values) and not (is_only_submitter and is_only_dataset))
        or ("submitters" in missing and not is_only_dataset)
        or ("data" in missing and not is_only_submitter)
        or (index is None and bool(policy.rules))  # the rules inherit from [policy]
    )

    if not affects_others:
        extended = {key: [*getattr(scope, key), name] for key, name in missing.items()}
        granting_table = table if index is None else table["rules"][index]
        granting_table.update({**extended, **values})
        return

    rule = {} if index is None else tomllib.loads(text)["policy"]["rules"][index]
    rule.update({"submitters": [offer.submitter], "data": [offer.data], **values})
    if policy.rules:
        table["rules"].insert(len(policy.rules) if index is None else index, rule)
    else:
        table["rules"] = [rule]


def _find_rule(policy: Policy, offer: Offer, plan: Described) -> int | None:
    """Return the index of the rule that applies to an offer; None if none does."""
    selected = policy.select(offer.data, offer.submitter, plan.summary.protocol)
    return None if selected is policy else policy.variants.index(selected)
