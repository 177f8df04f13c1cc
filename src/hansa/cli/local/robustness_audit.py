"""``hansa robustness-audit``: a simulated plan under poisoning and backdoor attacks."""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from dataclasses import asdict
from typing import Final

from hansa.cli.output import Json, emit, show
from hansa.cli.privacy_audit.common import PlanFile, load_audited_plan

_ATTACK_WIDTH: Final = 22
_MIN_SCORE_WIDTH: Final = len("no model")


def audit_robustness(file: PlanFile, json: Json = False) -> None:
    """Run poisoning and backdoor attacks by Byzantine parties.

    Trains under each attack, with and without robust aggregation, and prints a table of the results.
    """
    from hansa.auditing.robustness import audit_attacks, select_defences
    from hansa.simulation.plan_data import load_data

    plan = load_audited_plan(file)
    defences = select_defences(plan)
    outcomes = audit_attacks(plan, load_data(plan), defences=defences)
    if json:
        emit([asdict(outcome) for outcome in outcomes])
        return

    # Each row takes several trainings, so it is printed as soon as it is known.
    score_columns = list(defences)
    backdoor_columns = ["clean", *defences]
    backdoor_rows = []
    for index, outcome in enumerate(outcomes):
        if index == 0:
            show(_format_header(outcome.metric, score_columns))
        show(_format_scores(outcome.attack, outcome.scores.values(), score_columns))

        if outcome.baseline_success_rate is not None:
            success_rates = [outcome.baseline_success_rate, *outcome.attack_success_rate.values()]
            backdoor_rows.append(_format_scores(outcome.attack, success_rates, backdoor_columns))

    if backdoor_rows:
        show("\n".join(["", _format_header("backdoor", backdoor_columns), *backdoor_rows]))


def _format_header(title: str, columns: Sequence[str]) -> str:
    """Return the header row of a Markdown table, and the rule below it."""
    widths = _get_widths(columns)
    rule = "|".join("-" * (width + 2) for width in widths)
    return f"{_format_row([title, *columns], widths)}\n|{rule}|"


def _format_scores(attack: str, scores: Iterable[float], columns: Sequence[str]) -> str:
    cells = ["no model" if math.isnan(score) else f"{score:.3f}" for score in scores]
    return _format_row([attack, *cells], _get_widths(columns))


def _format_row(cells: Sequence[str], widths: Sequence[int]) -> str:
    padded_cells = [cell.ljust(width) for cell, width in zip(cells, widths, strict=True)]
    return f"| {' | '.join(padded_cells)} |"


def _get_widths(columns: Sequence[str]) -> list[int]:
    """Return the width of each column. They depend on the header alone, because rows are printed one at a time."""
    return [_ATTACK_WIDTH, *(max(_MIN_SCORE_WIDTH, len(name)) for name in columns)]
