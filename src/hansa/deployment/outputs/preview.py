"""What an owner is shown of a held result. It is read from the files that the submitter would fetch."""

from __future__ import annotations

import math
from collections.abc import Iterable

import msgspec

from hansa.artifacts.result_table import get_answer, read_answer
from hansa.core.escaping import printable
from hansa.core.plurals import format_count
from hansa.deployment.identity.credentials import Credentials
from hansa.deployment.outputs import fetching
from hansa.presentation.plain_text import format_answer

_MAX_LINE_CHARS = 4000


class Preview(msgspec.Struct, frozen=True):
    """A run's result, in printable text.

    Args:
        answer: the lines of a query's answer, with all its tables; empty for a model.
        facts: labelled facts on the run and its model.
        metrics: the last value of each metric that has one.
        notes: the rounds' notes, such as on values that were suppressed.
    """

    answer: tuple[str, ...]
    facts: dict[str, str]
    metrics: dict[str, float]
    notes: tuple[str, ...]


def read_preview(credentials: Credentials, run: str) -> Preview:
    """Fetch a run without its model's weights, and describe its result.

    Raises:
        HansaError: as for :func:`hansa.deployment.outputs.fetching.read_without_model`.
    """
    saved = fetching.read_without_model(credentials, run)

    sites = [party for party, exclusion in saved.table("members").items() if not exclusion]
    facts = {"sites": ", ".join(sites)}

    parameters = int(saved.number("parameters") or 0)
    if parameters:
        rounds = max((record.round for record in saved.records), default=0)
        facts["model"] = f"{parameters:,} parameters, trained for {format_count(rounds, 'round')}"
    if saved.statement is not None:
        facts["privacy"] = "; ".join(line.removeprefix("privacy: ") for line in saved.statement.summarize())

    evaluated = sorted({party for record in saved.records for party in record.parties})
    if evaluated:
        facts["metrics per site"] = f"the report has those of {', '.join(evaluated)}"

    # The printed answer only names some of the tables that a release covers.
    answer = read_answer(saved.status)
    answer_text = get_answer(saved.status, "text") if answer is None else format_answer(answer, complete=True)

    metrics = {name: value for name, value in saved.metrics.items() if not math.isnan(value)}
    notes = list(dict.fromkeys(record.note for record in saved.records if record.note))
    if missing := [name for name in saved.metrics if name not in metrics]:
        notes.append(f"These metrics have no value, because they are withheld or undefined: {', '.join(missing)}.")

    return Preview(
        answer=_make_printable(answer_text.splitlines()),
        facts={label: printable(fact, _MAX_LINE_CHARS) for label, fact in facts.items() if fact},
        metrics={printable(name): value for name, value in metrics.items()},
        notes=_make_printable(notes),
    )


def _make_printable(lines: Iterable[str]) -> tuple[str, ...]:
    return tuple(printable(line, _MAX_LINE_CHARS) for line in lines)
