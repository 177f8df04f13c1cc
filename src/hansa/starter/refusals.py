"""Checks of the sites' tables for what a node with the default policy would refuse.

The starter drafts a plan from the sites' tables, and repairs it where it can: :mod:`hansa.starter.task` chooses regression for
a numeric target with rare values, and :mod:`hansa.starter.codes` lists no more levels than a site encodes. The checks here cover
the rest.
"""

from __future__ import annotations

import warnings
from collections import Counter
from collections.abc import Mapping

import numpy as np

from hansa.core.plurals import format_count
from hansa.data.readers.categorical_columns import sort_categories
from hansa.data.readers.detection.categories import align_vocabularies
from hansa.data.signature.agreement import are_same_unit
from hansa.data.signature.vocabularies import make_vocabulary, merge_vocabularies
from hansa.errors import DataError, join_names
from hansa.starter.choices import Choice
from hansa.starter.classes import list_common_classes
from hansa.starter.codes import MIN_PEOPLE
from hansa.starter.inputs import Inputs
from hansa.starter.site_columns import SiteColumn


def list_needed_classes(target: SiteColumn, inputs: Inputs) -> tuple[str, ...]:
    """Return the classes that a plan without DP must list; none if the nodes will agree on them by themselves.

    If a plan lists no classes, each node reports its own, but withholds the name of any that fewer than ``MIN_PEOPLE`` of its
    people have. This function rehearses that exchange, which can go wrong in two ways:

    - A site's withheld classes cannot be matched to the other sites', so that it cannot train.
    - Every site withholds the name of some class, so that the model has a class without a name.

    A list in the plan prevents both, but may only hold the classes that are common enough at all sites together.

    Raises:
        DataError: the nodes will not agree, and fewer than two classes are common enough to be listed.
    """
    people = inputs.count_people_by_site(target)
    vocabularies = {}
    for site, counts in people.items():
        if counts:
            disclosed = [name for name in counts if counts[name] >= MIN_PEOPLE]
            vocabularies[site] = make_vocabulary(sort_categories(counts), disclosed)
    if not vocabularies:
        return ()

    _, unmatched_sites = merge_vocabularies(vocabularies, are_classes=True)
    unnamed_classes = _list_unnamed(people)
    if not unmatched_sites and not unnamed_classes:
        return ()

    classes = list_common_classes(target, inputs)
    if unmatched_sites and not classes:
        raise DataError(
            f"fewer than two classes of '{target.name}' have {MIN_PEOPLE} people, so the sites would refuse the plan;"
            " choose another target, or add the table of a site that has more cases"
        )
    if unmatched_sites or unnamed_classes <= set(classes):
        return classes

    # All sites can train without a list, and a list would have to leave out the rarest classes.
    n_unnamed = len(unnamed_classes)
    warnings.warn(
        f"'{target.name}' has {format_count(n_unnamed, 'class', 'classes')} with fewer than {MIN_PEOPLE} people at"
        " every site, which nodes will not name; list all classes as its categories under [codebook], or merge the rare"
        ' ones under [variables]. If the values are amounts, set task = "regression" instead',
        stacklevel=2,
    )
    return ()


def _list_unnamed(people: Mapping[str, Counter[str]]) -> set[str]:
    """Return the classes that no site has enough people to name."""
    spellings = align_vocabularies(list(people.values()))
    named = {spellings[name] for counts in people.values() for name, count in counts.items() if count >= MIN_PEOPLE}
    return set(spellings.values()) - named


def leave_out_refused_numbers(inputs: Inputs, *, private: bool) -> None:
    """Drop the features whose numbers a site would refuse, and say how to get them back."""
    for column in inputs.kept:
        if inputs.choices[column.name].action != "keep":
            continue

        units = list(dict.fromkeys(column.units.values()))
        infinite = _list_sites_with_infinity(column)
        if not all(are_same_unit(unit, units[0]) for unit in units):
            reason = "its unit differs between the sites"
            cause = f"is in {join_names(units)} at different sites; convert it to one unit"
        elif infinite and not private:  # under DP, a site skips a faulty row
            reason = "it has infinite values"
            cause = f"has an infinite value at {join_names(infinite)}; correct the cell, or add it to na_values"
        else:
            continue

        warnings.warn(f"column '{column.name}' {cause}. The plan leaves the column out", stacklevel=2)
        inputs.choices[column.name] = Choice("drop", reason)


def _list_sites_with_infinity(column: SiteColumn) -> list[str]:
    reals = {site: part for site, part in column.by_site.items() if part.kind == "real"}
    return [site for site, part in reals.items() if np.isinf(part.values[part.valid]).any()]


def require_amounts(target: SiteColumn) -> None:
    """Check that every site can read the target of a regression as numbers."""
    with_text = [site for site, part in target.by_site.items() if part.kind == "string" and part.valid.any()]
    if with_text:
        cause = target.error or f"target '{target.name}' holds text at {join_names(with_text)}"
        raise DataError(f"{cause}. A regression needs numbers, so the sites would refuse the plan")

    infinite = _list_sites_with_infinity(target)
    if infinite:
        raise DataError(
            f"target '{target.name}' has an infinite value at {join_names(infinite)}, which would refuse the plan;"
            " correct the cell, or add it to na_values"
        )


def require_outcomes(target: SiteColumn) -> None:
    """Check that every site that has rows has some value of the target."""
    empty = [site for site, part in target.by_site.items() if len(part) and not part.valid.any()]
    if empty:
        raise DataError(
            f"target '{target.name}' is empty at {join_names(empty)}, which would refuse the plan; fill in the column,"
            " or pass only the other tables"
        )


def warn_of_small_sites(target: SiteColumn, inputs: Inputs) -> None:
    """Warn of the sites that have too few people to train. A plan names no site, so it still serves the others."""
    small = []
    for site, part in target.by_site.items():
        persons = inputs.list_holders(site, len(part))
        labelled = {person for person, is_known in zip(persons, part.valid.tolist(), strict=True) if is_known}
        if len(part) and len(labelled) < MIN_PEOPLE:
            small.append(site)

    if small:
        warnings.warn(
            f"fewer than {MIN_PEOPLE} people have a value of '{target.name}' at {join_names(small)}, and a new node"
            " refuses to train on so few; submit the plan to the other sites only",
            stacklevel=2,
        )
