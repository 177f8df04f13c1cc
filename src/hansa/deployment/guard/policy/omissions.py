"""What an owner has probably forgotten in a policy: an entry in an allowlist, or the binding of a dataset that it names."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from typing import Final

from hansa.config.built_in_entries import ENTRIES
from hansa.deployment.guard.policy.table import ANY, Policy
from hansa.errors import nearest

_WITHOUT_LEARNER: Final = (
    "hansa.analytics",
    "hansa.driver.protocol",
    "hansa.fleet.protocols.analytics",
    "hansa.vertical",
)
"""The modules whose protocols can run without a learner."""
_WITHOUT_SERVER: Final = ("hansa.decentralized", "hansa.vertical")
"""The modules whose protocols can run without a server."""


def find_empty_allowlists(policy: Policy) -> list[str]:
    """Return the empty allowlists that need an entry before the policy can allow any run.

    >>> find_empty_allowlists(Policy(submitters=("ada",), data=("hearts",)))
    ['protocols', 'learners']

    A query has no learner, so this policy is complete:

    >>> find_empty_allowlists(Policy(submitters=("ada",), data=("hearts",), protocols=("analysis",)))
    []
    """
    empty_by_variant = []
    for variant in policy.variants:
        required = ["submitters", "data", "protocols"]
        if all(_always_has(protocol, _WITHOUT_LEARNER) for protocol in variant.protocols):
            required.append("learners")
        if all(_always_has(protocol, _WITHOUT_SERVER) for protocol in variant.protocols):
            required.append("aggregators")

        methods = {setting: variant.list_methods(setting) for setting in ("protocols", "learners")}
        empty_by_variant.append([name for name in required if not methods.get(name, getattr(variant, name))])

    # One complete variant is enough to allow a run, so the one that lacks least is reported.
    return min(empty_by_variant, key=len)


def _always_has(protocol: str, modules_without: tuple[str, ...]) -> bool:
    """Return whether every run of ``protocol`` has the part that the protocols in ``modules_without`` may lack.

    Nothing is known of ``"*"`` or of another package's protocol, since the node's own process imports no protocol.
    """
    import_path = ENTRIES["protocols"].get(protocol)
    return import_path is not None and not import_path.startswith(modules_without)


def describe_unbound(policy: Policy, bound: Collection[str]) -> Iterator[str]:
    """Yield a warning for each dataset that the policy names and the node does not bind.

    It is no error, because a consortium's nodes may share one policy. But a misspelt budget or rule protects nothing.
    """
    settings = ("data", "max_epsilon", "max_queries", "max_rows_per_day", "max_label_epsilon")
    datasets_by_setting = {setting: getattr(policy, setting) for setting in settings}
    for index, rule in enumerate(policy.rules):
        datasets_by_setting[f"rules[{index}].data"] = rule.data

    # A helper or a gateway binds nothing, and names a fleet's populations in the place of datasets.
    protocols = {protocol for variant in policy.variants for protocol in variant.protocols}
    if not bound and protocols & {"fleet", "fleet_statistics"}:
        return

    for setting, datasets in datasets_by_setting.items():
        for name in datasets:
            if name == ANY or name in bound:
                continue
            location = policy.lines.place(f"policy.{setting}")
            hint = nearest(name, bound) if bound else "it binds no dataset"
            yield f"{location}: [policy] {setting} has no effect for {name!r}, which this node does not bind; {hint}"
