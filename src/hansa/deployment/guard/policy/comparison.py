"""The settings in which one policy is weaker than another: than the safe defaults, or than it was before a reload."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from itertools import product
from operator import attrgetter
from typing import Final, final

import msgspec

from hansa.config.toml import inline
from hansa.core.disclosure import DisclosureRules
from hansa.deployment.guard.policy.table import Policy, list_declarations

_SETTINGS: Final = list_declarations(Policy) | {
    f"disclosure.{name}": declared for name, declared in list_declarations(DisclosureRules).items()
}
_LISTED_FIRST: Final = (
    "trust_hub",
    "published_constructions_only",
    "max_delta",
    "check_every_delta",
    "min_parties",
    "per_site_output",
    "min_rows",
    "min_key_level",
)
"""The settings with which a list of weaker ones begins. All others follow in the order of their fields."""


@final
class WeakerSetting(msgspec.Struct, frozen=True):
    """A setting that protects less than a new node's default.

    Args:
        name: its path below ``[policy]``, such as ``disclosure.max_levels``.
        value, safe_value: its value and the default, as TOML.
        effect: what it allows, as a clause.
    """

    name: str
    value: str
    safe_value: str
    effect: str

    def __str__(self) -> str:
        return f"{self.name} = {self.value} (safe default: {self.safe_value}): {self.effect}"


def list_weaker_settings(policy: Policy) -> list[WeakerSetting]:
    """Return the settings that protect less than a new node's defaults. The policy's rules are not searched.

    >>> print(list_weaker_settings(Policy(trust_hub=True))[0])
    trust_hub = true (safe default: false): max_epsilon counts noise that the hub could remove or omit
    """
    # An owner who has chosen the profile "trusted" needs no warning for each rule that it lifts.
    defaults = Policy(profile="trusted") if policy.profile == "trusted" else Policy()

    weaker = []
    for name in dict.fromkeys((*_LISTED_FIRST, *_SETTINGS)):
        declared = _SETTINGS[name]
        value = attrgetter(name)(policy)
        safe_value = attrgetter(name)(defaults)
        if declared.risk and declared.is_weaker(safe_value, value):
            weaker.append(WeakerSetting(name, inline(value), inline(safe_value), declared.risk))
    return weaker


def list_relaxed_settings(old: Policy, new: Policy) -> list[str]:
    """Return the names of the settings by which ``new`` allows some run more than ``old`` did.

    >>> list_relaxed_settings(Policy(max_epsilon={"hearts": 2.0}), Policy(min_rows=3, min_parties=4))
    ['max_epsilon', 'min_rows']
    """
    relaxed = set()
    for old_terms, new_terms in _pair_terms(old, new):
        for name, declared in _SETTINGS.items():
            if declared.is_weaker(attrgetter(name)(old_terms), attrgetter(name)(new_terms)):
                relaxed.add(name)
    return sorted(relaxed)


def list_stricter_settings(policy: Policy, terms: Policy) -> list[str]:
    """Return the settings in which the ``terms`` of one of a policy's rules allow less than ``[policy]`` itself."""
    relaxed = list_relaxed_settings(terms, replace(policy, rules=()))
    return [name for name in relaxed if name not in ("submitters", "data", "rules")]


def _pair_terms(old: Policy, new: Policy) -> Iterator[tuple[Policy, Policy]]:
    """Yield the terms of each run under both policies, since an added, removed or moved rule changes which apply."""
    yield old, new
    if not (old.rules or new.rules):
        return

    runs: set[tuple[str, str, str]] = set()
    for variant in (*old.variants, *new.variants):
        runs.update(product(variant.data, variant.submitters, variant.list_methods("protocols")))

    for run in runs:
        new_terms = new.select(*run)
        if not new_terms.covers(*run):  # a run that is no longer allowed has no terms
            continue

        # If the run was allowed before, it does not matter which other runs share its terms now.
        old_terms = old.select(*run)
        if old_terms.covers(*run):
            old_terms = replace(
                old_terms, submitters=new_terms.submitters, data=new_terms.data, protocols=new_terms.protocols, rules=()
            )
        yield old_terms, new_terms
