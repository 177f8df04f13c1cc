"""Find the threat model that the module of a protocol, query or stage declares."""

from __future__ import annotations

import importlib
import inspect
import re
from dataclasses import replace
from typing import Final

from hansa.core.privacy.threat_model import Leak, SiteOutput, Situation, ThreatModel, ThreatStatement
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

    if declared is not None and not module.startswith("hansa."):
        return _limit_promises(declared)
    return declared


def _limit_promises(model: ThreatModel) -> ThreatModel:
    """Return an extension's threat model in which a promise that something stays at a site excludes submitted code.

    Such code decides what an update contains, and the plain text of a docstring cannot state that condition.
    """
    statements = []
    for sentence in filter(None, re.split(r"(?<=\.) ", model.text.strip())):
        condition = _runs_no_submitted_code if "never leave" in sentence else None
        statements.append(ThreatStatement(sentence, when=condition))

    return replace(model, text="", statements=(*statements, *model.statements))


def _runs_no_submitted_code(situation: Situation) -> bool:
    return not situation.runs_submitted_code


def _parse_threat_model(docstring: str) -> ThreatModel | None:
    """Return the threat model in the paragraph of a module docstring that begins with "Threat model:"."""
    paragraph = THREAT_MODEL.search(docstring)
    if paragraph is None:
        return None

    body = " ".join(paragraph[1].split())
    reference = re.match(r"that of :mod:`(?P<module>[\w.]+)`[.;]?\s*(?P<additions>.*)", body)
    if reference:
        return ThreatModel(reference["additions"], extends=reference["module"])
    return ThreatModel(body)
