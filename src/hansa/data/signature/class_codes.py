"""Which sites name their classes or levels otherwise than the rest. It reads only names, so a hub can run it."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import NamedTuple, TypeAlias

from hansa.data.readers.detection.categories import align_vocabularies, parse_boolean

_Names: TypeAlias = frozenset[str]


class Disagreement(NamedTuple):
    """The sites whose names differ, and one site that has the usual names."""

    sites: list[str]
    reference: str


def find_other_classes(by_site: Mapping[str, Sequence[str]]) -> Disagreement | None:
    """Return the sites that seem to have other codes for the same classes. To lack a class is no disagreement.

    >>> find_other_classes({"north": ["0", "1"], "south": ["1"], "west": ["1", "2"]})
    Disagreement(sites=['west'], reference='north')
    """
    sets = _align(by_site)
    reference = _choose_reference(sets)
    if reference is None:
        return None

    usual = sets[reference]
    all_sets = list(sets.values())
    connected = _connect(usual, all_sets)
    recoded = {names for names in set(all_sets) if names.isdisjoint(connected) or _is_recoded(names, usual, all_sets)}
    return _report([site for site in sets if sets[site] in recoded], reference, sets)


def find_other_levels(by_site: Mapping[str, Sequence[str]]) -> Disagreement | None:
    """Return the sites whose levels of a column share nothing with those of the other sites."""
    sets = _align(by_site)
    reference = _choose_reference(sets)
    if reference is None:
        return None

    connected = _connect(sets[reference], set(sets.values()))
    return _report([site for site in sets if sets[site].isdisjoint(connected)], reference, sets)


def _align(by_site: Mapping[str, Sequence[str]]) -> dict[str, _Names]:
    """Return each site's names in the spelling on which the sites would agree."""
    spellings = align_vocabularies(list(by_site.values()))
    return {site: frozenset(spellings[name] for name in names) for site, names in sorted(by_site.items()) if names}


def _choose_reference(sets: Mapping[str, _Names]) -> str | None:
    """Return the site whose names cover most sites'; None if each has one name, which says nothing of a coding."""
    support = {
        names: (sum(other <= names for other in sets.values()), _are_truth_values(names))
        for names in set(sets.values())
        if len(names) > 1
    }
    candidates = [site for site in sets if sets[site] in support]
    return max(candidates, key=lambda site: support[sets[site]], default=None)


def _connect(start: _Names, sets: Collection[_Names]) -> _Names:
    """Return the names that a chain of overlapping sets links to ``start``."""
    while True:
        reached = start.union(*(names for names in sets if not names.isdisjoint(start)))
        if reached == start:
            return reached
        start = reached


def _is_recoded(names: _Names, usual: _Names, all_sets: Sequence[_Names]) -> bool:
    """Return whether a site's further classes seem to stand in for the usual ones that it lacks."""
    further = names - usual
    lacking = usual - names
    if not further or not lacking:
        return False

    # A site that holds both kinds shows that they are different classes.
    if any(further & other and lacking & other for other in all_sets):
        return False

    is_binary = min(len(names), len(usual)) == 2
    is_only_exception = all_sets.count(usual) == len(all_sets) - 1 > 1
    return is_binary or is_only_exception or _is_shifted(names, usual)


def _is_shifted(names: _Names, usual: _Names) -> bool:
    """Return whether two sets of integers differ by a constant, as when one site counts from 0 and another from 1."""
    if len(names) != len(usual):
        return False
    try:
        pairs = zip(sorted(map(int, names)), sorted(map(int, usual)), strict=True)
    except ValueError:
        return False
    return len({first - second for first, second in pairs}) == 1


def _are_truth_values(names: _Names) -> bool:
    return all(parse_boolean(name) is not None for name in names)


def _report(sites: list[str], reference: str, sets: Mapping[str, _Names]) -> Disagreement | None:
    # Different truth words are merged as soon as the sites with other codes have been mended.
    if _are_truth_values(sets[reference]):
        sites = [site for site in sites if not _are_truth_values(sets[site])] or sites
    return Disagreement(sites, reference) if sites else None
