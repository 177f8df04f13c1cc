"""The threat models of extensions for releases up to 0.7.0, which chose sentences by their words."""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial

from hansa.core.privacy.threat_model import UPGRADE_THREAT_MODEL, Situation, ThreatModel, ThreatStatement


def upgrade_threat_model(model: ThreatModel) -> ThreatModel:
    """Return the threat model with a statement for each sentence of its ``text`` and of its ``if_exact``."""
    statements = []
    for prose, if_exact in ((model.text, False), (model.if_exact, True)):
        for sentence in filter(None, re.split(r"(?<=\.) ", prose.strip())):
            conditions = [applies for opening, applies in model.only_if.items() if sentence.startswith(opening)]

            # Submitted code decides what an update contains, so those releases omitted a promise that data stays at a site.
            if "never leave" in sentence:
                conditions.append(lambda run: not run.runs_submitted_code)
            statements.append(ThreatStatement(sentence, when=partial(_meets_all, conditions), if_exact=if_exact))

    return replace(model, text="", if_exact="", only_if={}, statements=(*statements, *model.statements))


def _meets_all(conditions: Sequence[Callable[[Situation], object]], situation: Situation) -> bool:
    return all(map(situation.meets, conditions))


UPGRADE_THREAT_MODEL.provide(upgrade_threat_model)
