"""The public rules by which each site finds the people whom a model leaves out, without telling who or where they are.

:mod:`hansa.analytics.inference.excluding_model` makes and applies them.
"""

from __future__ import annotations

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
    """

    levels: dict[str, list[float | str]]
    covariates: list[str] = []
    identities: list[LinearIdentity] = []
    grams: dict[str, list[list[float]]] = {}
    min_site_people: int = 0
