"""The settings in which one policy is weaker than another: than the safe defaults, or than it was before a reload."""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Iterator, Mapping
from dataclasses import replace
from itertools import product
from operator import attrgetter
from typing import Any, Final, NamedTuple, final

import msgspec

from hansa.config.toml import inline
from hansa.core.privacy.construction import KEY_LEVELS
from hansa.deployment.guard.policy.defaults import SAFE_POLICY
from hansa.deployment.guard.policy.rules import is_listed
from hansa.deployment.guard.policy.table import ANY, Policy

_EXPRESSION_LEVELS: Final = ("none", "approved", "any")
"""The values of ``expressions``, the strictest first."""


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


# Each of these functions returns whether a setting's value ``new`` allows something that ``old`` does not.


def _is_lower(old: float, new: float) -> bool:
    return new < old


def _is_higher(old: float, new: float) -> bool:
    return new > old


def _raises_limit(old: float, new: float) -> bool:
    """Compare upper limits of which 0 means none."""
    return (new or math.inf) > (old or math.inf)


def _raises_any_limit(old: Mapping[str, float], new: Mapping[str, float]) -> bool:
    """Compare upper limits by dataset, where ``"*"`` covers all datasets without one."""
    for data in old.keys() | new.keys():
        if new.get(data, new.get(ANY, math.inf)) > old.get(data, old.get(ANY, math.inf)):
            return True
    return False


def _extends_allowlist(old: tuple[str, ...], new: tuple[str, ...]) -> bool:
    return not all(is_listed(name, old) for name in new)


def _lifts_restriction(old: Collection[Any], new: Collection[Any]) -> bool:
    """Compare lists that restrict nothing while they are empty."""
    return bool(old) and (not new or any(entry not in old for entry in new))


def _drops_requirement(old: Collection[Any], new: Collection[Any]) -> bool:
    return any(entry not in new for entry in old)


def _replaces_requirement(old: Any, new: Any) -> bool:
    """Compare tables whose values have no order, and that require nothing at their defaults."""
    requires_nothing = old == type(old)()
    return not requires_nothing and old != new


class _Guard(NamedTuple):
    is_weaker: Callable[[Any, Any], bool]
    effect: str


_GUARDS: Final = {
    "trust_hub": _Guard(_is_higher, "max_epsilon counts noise that the hub could remove or omit"),
    "published_constructions_only": _Guard(_is_lower, "plans may use constructions that no cryptographer has reviewed"),
    "max_delta": _Guard(_is_higher, "a guarantee may fail with a higher probability"),
    "check_every_delta": _Guard(_is_lower, "a training plan may have any delta, unless its dataset has a max_epsilon"),
    "min_parties": _Guard(_is_lower, "an aggregate may be this site's contribution alone"),
    "per_site_output": _Guard(_is_higher, "a result may show this site's share on its own"),
    "min_rows": _Guard(_is_lower, "a released value may rest on very few rows"),
    "min_key_level": _Guard(
        lambda old, new: KEY_LEVELS.index(new) < KEY_LEVELS.index(old), "encryption keys may be too short to protect"
    ),
    "expressions": _Guard(
        lambda old, new: _EXPRESSION_LEVELS.index(new) > _EXPRESSION_LEVELS.index(old),
        "a plan may filter rows and derive variables in ways that nobody at this site has read",
    ),
    "disclosure.min_site_rows": _Guard(_is_lower, "this site answers queries even if it has very few rows"),
    "disclosure.max_parameters_per_row": _Guard(
        _raises_limit, "a fitted model may have enough parameters to reveal rows"
    ),
    "disclosure.max_levels": _Guard(_raises_limit, "a query may group by a column that identifies rows"),
    "disclosure.max_levels_per_row": _Guard(_raises_limit, "a query may have almost as many levels or bins as rows"),
    "disclosure.hide_empty_cells": _Guard(_is_lower, "a query can test whether any row has a given value"),
    "disclosure.check_complements": _Guard(_is_lower, "a query may leave out a few rows, which a total then reveals"),
    "disclosure.check_dominance": _Guard(_is_lower, "one row with a large sample weight may determine a value"),
    "disclosure.check_training": _Guard(_is_lower, "test metrics and boosting histograms leave unchecked"),
    "disclosure.require_declarations": _Guard(_is_lower, "a query of another package may leave unchecked"),
}
"""The settings that have a safe default. Booleans compare as numbers, so a guard that is switched off is lower."""

_OTHER_SETTINGS: Final[Mapping[str, Callable[[Any, Any], bool]]] = {
    **dict.fromkeys(("submitters", "data", "protocols", "learners", "aggregators"), _extends_allowlist),
    **dict.fromkeys(("allowed_imports", "allowed_models"), _extends_allowlist),
    **dict.fromkeys(("min_intersection", "min_quorum", "min_batch_size"), _is_lower),
    **dict.fromkeys(("max_rounds", "max_deadline"), _raises_limit),
    **dict.fromkeys(("max_epsilon", "max_label_epsilon", "max_queries", "max_rows_per_day"), _raises_any_limit),
    **dict.fromkeys(("plan_digests", "disclosure.columns"), _lifts_restriction),
    **dict.fromkeys(("require_stages", "forbid_stages"), _drops_requirement),
    **dict.fromkeys(("require_attestation", "require_witnesses"), _replaces_requirement),
    **dict.fromkeys(("epsilon_unit", "epsilon_adjacency"), lambda old, new: old != new),
    "share_reasons": _is_higher,
    "peers": lambda old, new: _lifts_restriction(old.items(), new.items()),
    "approvers": lambda old, new: _drops_requirement(old.items(), new.items()),
    **dict.fromkeys(("approval", "release"), lambda old, new: (old, new) == ("manual", "automatic")),
    "disclosure.scope": lambda old, new: (old, new) == ("site", "pooled"),
}
"""The settings that every owner chooses, and that can therefore be weaker only than they were before."""


def list_weaker_settings(policy: Policy) -> list[WeakerSetting]:
    """Return the settings that protect less than a new node's defaults. The policy's rules are not searched.

    >>> print(list_weaker_settings(Policy())[0])
    trust_hub = true (safe default: false): max_epsilon counts noise that the hub could remove or omit
    """
    weaker = []
    for name, guard in _GUARDS.items():
        value = attrgetter(name)(policy)
        safe_value = attrgetter(name)(SAFE_POLICY)
        if guard.is_weaker(safe_value, value):
            weaker.append(WeakerSetting(name, inline(value), inline(safe_value), guard.effect))
    return weaker


def list_relaxed_settings(old: Policy, new: Policy) -> list[str]:
    """Return the names of the settings by which ``new`` allows some run more than ``old`` did.

    >>> list_relaxed_settings(Policy(max_epsilon={"hearts": 2.0}), Policy(min_rows=3, min_parties=4))
    ['max_epsilon', 'min_rows']
    """
    tests = {name: guard.is_weaker for name, guard in _GUARDS.items()} | dict(_OTHER_SETTINGS)

    relaxed = set()
    for old_terms, new_terms in _pair_terms(old, new):
        for name, is_weaker in tests.items():
            if is_weaker(attrgetter(name)(old_terms), attrgetter(name)(new_terms)):
                relaxed.add(name)
    return sorted(relaxed)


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
