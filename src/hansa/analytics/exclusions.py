"""The public rules by which each site finds the people whom a model leaves out, without telling who or where they are.

:mod:`hansa.analytics.inference.excluding_model` makes and applies them.
"""

from __future__ import annotations

from collections.abc import Iterable

import msgspec

from hansa.core.disclosure.supports import LinearIdentity


class ExclusionRule(msgspec.Struct, frozen=True, omit_defaults=True):
    """One finding's people, among the rows that the earlier rules have left.

    Args:
        levels: the factors' levels at the time of the finding, which determine the design matrix.
        covariates: the names by which the answer describes the finding.
        identities: those that all remaining rows satisfy, each of which makes a column redundant.
        grams: pooled Gram matrices by the name of their support. Whoever has too much leverage in one is left out.
        min_site_people: a site with fewer people than this leaves them out.
        omitted: the rare columns of the design matrix, or parts of its interactions. They leave out nobody.
        merged: for each factor with rare levels, the level as which their people count.
    """

    levels: dict[str, list[float | str]]
    covariates: list[str] = []
    identities: list[LinearIdentity] = []
    grams: dict[str, list[list[float]]] = {}
    min_site_people: int = 0
    omitted: list[str] = []
    merged: dict[str, float | str] = {}


def list_omitted_columns(rules: Iterable[ExclusionRule]) -> list[str]:
    """Return the ``omitted`` of all rules."""
    return [name for rule in rules for name in rule.omitted]


def list_merged_factors(rules: Iterable[ExclusionRule]) -> dict[str, float | str]:
    """Return the ``merged`` of all rules."""
    return {name: level for rule in rules for name, level in rule.merged.items()}
