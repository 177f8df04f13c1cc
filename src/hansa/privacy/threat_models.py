"""Find the threat model that the module of a protocol, query or stage declares."""

from __future__ import annotations

import importlib
import inspect
import re
from typing import Final

from hansa.core.privacy.threat_model import UPGRADE_THREAT_MODEL, Leak, SiteOutput, Situation, ThreatModel
from hansa.core.protocol import Protocol, get_protocol_facts

THREAT_MODEL: Final = re.compile(r"\*?Threat model\*?:\s*(.*?)(?:\n\n|\Z)", re.DOTALL)
"""Matches the threat-model paragraph of a docstring."""
_MARKUP: Final = re.compile(r":\w+:`~?([\w.]+)`|``([^`]+)``")
"""Matches a cross-reference or a literal in reStructuredText. Its text is in one of the two groups."""


def threat_model(
    module: str, *, has_noise: bool = False, situation: Situation | None = None, only_prominent: bool = False
) -> list[str]:
    """Return the threat model that a module declares, preceded by the one that it extends.

    With ``has_noise``, it omits the caveats that hold only for exact answers, and with a ``situation`` those
    about other plans. With ``only_prominent``, it omits the paragraphs that have no prominent statement.

    Raises:
        ValueError: the module states no threat model.
    """
    declared = _read_declaration(module)
    if declared is None:
        raise ValueError(f"{module} must state its threat model: declare THREAT_MODEL = ThreatModel(...)")

    inherited = []
    if declared.extends:
        inherited = threat_model(
            declared.extends, has_noise=has_noise, situation=situation, only_prominent=only_prominent
        )
    if only_prominent and not any(statement.is_prominent for statement in declared.select(has_noise, situation)):
        return inherited

    text = declared.describe(has_noise, situation)
    if text:
        return [*inherited, text[0].upper() + text[1:]]
    return inherited


def find_threat_model(
    component: object, *, situation: Situation | None = None, only_prominent: bool = False
) -> list[str]:
    """Return, as plain text, the threat model of the first class in the component's MRO whose module states one."""
    has_noise = isinstance(component, Protocol) and get_protocol_facts(component).adds_noise

    for kind in type(component).__mro__:
        try:
            paragraphs = threat_model(
                kind.__module__, has_noise=has_noise, situation=situation, only_prominent=only_prominent
            )
        except ValueError:
            continue
        return [_MARKUP.sub(r"\1\2", paragraph) for paragraph in paragraphs]

    return []


def list_revealed(module: str) -> list[Leak | SiteOutput]:
    """Return what a module's threat model says that it reveals, followed by what the one that it extends does."""
    declared = _read_declaration(module)
    if declared is None:
        return []

    inherited = list_revealed(declared.extends) if declared.extends else []
    return [*declared.reveals, *inherited]


def _read_declaration(module: str) -> ThreatModel | None:
    imported = importlib.import_module(module)
    declared = getattr(imported, "THREAT_MODEL", None)
    if not isinstance(declared, ThreatModel):
        declared = _parse_threat_model(inspect.getdoc(imported) or "")

    # An extension's plain text may promise that something stays at a site, and rely on Hansa to add the condition.
    if declared is not None and not module.startswith("hansa."):
        return UPGRADE_THREAT_MODEL.load()(declared)
    return declared


def _parse_threat_model(docstring: str) -> ThreatModel | None:
    """Return the threat model in a module docstring, where extensions written for 0.2.0 state it."""
    paragraph = THREAT_MODEL.search(docstring)
    if paragraph is None:
        return None

    body = " ".join(paragraph[1].split())
    reference = re.match(r"that of :mod:`(?P<module>[\w.]+)`[.;]?\s*(?P<additions>.*)", body)
    if reference:
        return ThreatModel(reference["additions"], extends=reference["module"])
    return ThreatModel(body)
