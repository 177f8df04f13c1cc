"""The setting ``family`` of a generalized linear model, which may be written as in R."""

from __future__ import annotations

import re
from typing import Any, Final

from hansa.config import validation
from hansa.config.schema import Text
from hansa.errors import ConfigError

R_SPELLINGS: Final = Text(str)
"""Marks a field ``family``, so that any text in a plan file reaches :func:`normalize_family`."""

_R_FAMILY: Final = re.compile(r"""(?:stats::)?(?P<name>[\w.]+)(?:\((?:link=)?['"]?(?P<link>[^'"()]*)['"]?\))?""")
_FAMILIES_AND_LINKS: Final = {
    "gaussian": ("linear", "identity"),
    "binomial": ("logistic", "logit"),
    "poisson": ("poisson", "log"),
}
_SUBSTITUTES: Final = {
    "quasibinomial": "binomial",
    **dict.fromkeys(("quasipoisson", "negative.binomial", "Gamma", "inverse.gaussian"), "poisson"),
    "log": "poisson",
    "identity": "gaussian",
}
"""For a family or a link that is not supported, one that estimates such effects if its standard errors are robust."""


def normalize_family(component: Any, known: tuple[str, ...]) -> None:
    """Give a frozen dataclass's ``family`` its standard name, so that every spelling has the same digest.

    Raises:
        ConfigError: it is none of the ``known`` families, or has another link than the canonical one.
    """
    place = f"{type(component).__name__}.family"
    match = _R_FAMILY.fullmatch(component.family.replace(" ", ""))
    name, link = match.groups("") if match else ("", "")

    family, canonical_link = _FAMILIES_AND_LINKS.get(name, ("", ""))
    if family and link in ("", canonical_link):
        object.__setattr__(component, "family", family)
    elif family or name in _SUBSTITUTES:
        substitute = _SUBSTITUTES.get(link) or _SUBSTITUTES.get(name)
        remedy = f"use {name!r}, which has the {canonical_link} link"
        if substitute:
            remedy = f"use the query Regression with family = {substitute!r} and robust = true"
        raise ConfigError(f"{place} {component.family!r} is not supported; {remedy}")

    validation.choice(place, component.family, known)
