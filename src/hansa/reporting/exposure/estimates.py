"""Collects the estimates of a study's exposure from all its models and subgroups.

Only the published answer is read, so the result shows nothing that disclosure control has hidden. The plan says which
analyses should have an estimate, so that one without keeps its line.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple

from msgspec.structs import replace

from hansa.artifacts import result_table
from hansa.artifacts.saved_run import SavedRun
from hansa.presentation.answer_view import INTERACTION, AnswerView
from hansa.presentation.effects import (
    MODEL_KINDS,
    Effect,
    find_reference,
    format_term,
    is_reference_remark,
    list_effects,
    name_spline_term,
    refer_to_curve,
)
from hansa.presentation.exposure_terms import is_interaction_with, is_term_of, list_splines_of, list_stated_terms
from hansa.presentation.incomplete_answers import select_gaps
from hansa.presentation.model_layout import arrange_model
from hansa.presentation.number_formats import DASH, format_cell, format_p_value
from hansa.presentation.plain_words import PlainWords
from hansa.presentation.plots.choice import get_part_query
from hansa.presentation.shared_remarks import merge_line_remarks
from hansa.reporting import facts
from hansa.reporting.methods.estimators import Settings, describe_estimator, get_name, list_inner_queries
from hansa.reporting.wording import label_query, label_run_answer, make_plain_words

_POOLED_ESTIMATES: Final = {"fixed": "fixed effect", "REML": "random effects (REML)"}
_CONDITIONAL: Final = (
    "The model has an interaction with the exposure, so this estimate holds only where the other variable is zero or at"
    " its reference level."
)
_BESIDE_SPLINE: Final = "The model also has a spline of the exposure, so this estimate is only a part of its effect."


class Line(NamedTuple):
    """One line of the main table.

    Args:
        effect: its label and its estimate. The p-value of a heading is that of the test of interaction.
        term: what the estimate compares; empty if there is no estimate, except for a spline beside other terms.
        rows: the number of rows behind it, as text.
        remarks: what qualifies it, or why it has no estimate.
        is_nested: whether it stands below a heading.
    """

    effect: Effect
    term: str = ""
    rows: str = ""
    remarks: Sequence[str] = ()
    is_nested: bool = False


class Panel(NamedTuple):
    """The estimates for one outcome on one scale.

    Args:
        title: names the outcome and the exposure.
        model: an answer that has this scale; None if no model has an answer.
        lines: the estimates in the plan's order, with those of subgroups last.
        methods: a sentence on what each analysis has computed.
    """

    title: str
    model: AnswerView | None
    lines: list[Line]
    methods: list[str]


def list_panels(run: SavedRun) -> list[Panel]:
    """Return the estimates of a run's exposure; nothing unless it is an answered study that names one."""
    name, query = facts.get_query(run)
    exposure = query.get("exposure")
    answer = result_table.read_answer(run.status) if name == "study" and exposure else None
    if answer is None or not isinstance(exposure, str):
        return []

    study = label_run_answer(run, answer)
    names_by_outcome: dict[tuple[str, str, bool], list[str]] = {}
    for analysis in study.tables:
        settings = get_part_query(study, query, analysis)
        model = list_inner_queries(settings)[-1]
        fits_model = get_name(model) in MODEL_KINDS and get_name(settings) != "validation"
        terms = settings.get("terms") or list_stated_terms(model)
        if fits_model and any(is_term_of(exposure, term) for term in terms):
            names_by_outcome.setdefault(_identify_outcome(model), []).append(analysis)

    collector = _Collector(exposure, study, query, make_plain_words(run))
    return [collector.make_panel(outcome, names) for (outcome, *_), names in names_by_outcome.items()]


def _identify_outcome(model: Settings) -> tuple[str, str, bool]:
    """Return a model's outcome, and the settings that decide the scale of its estimates."""
    if get_name(model) == "cox":
        return str(model.get("event") or "target"), f"cox {model.get('time')} {model.get('event_value')}", False

    outcome, _, _ = str(model.get("formula") or "").rpartition("~")
    has_offset = bool(model.get("exposure") or model.get("offset"))
    return outcome.strip() or str(model.get("target") or "target"), str(model.get("family") or "linear"), has_offset


class _Collector:
    """Reads the lines of one exposure from a study's labelled answer."""

    def __init__(self, exposure: str, study: AnswerView, query: Settings, words: PlainWords) -> None:
        self._exposure = exposure
        self._study = study
        self._query = query
        self._words = words
        self._labels = study.labels

    def make_panel(self, outcome: str, analyses: Sequence[str]) -> Panel:
        """Return the panel of some analyses that have the same outcome and scale."""
        blocks = [list(self._list_lines(name)) or [Line(Effect.of_text(name, "no estimate"))] for name in analyses]
        blocks.sort(key=lambda block: block[0].effect.is_heading)
        lines = [line for block in blocks for line in block]

        # If all lines make the same comparison, the title states it once.
        terms = {line.term for line in lines if line.term}
        subject = terms.pop() if len(terms) == 1 else self._labels.name(self._exposure)
        if terms:
            lines = list(map(_append_term, lines))

        variables = facts.get_table(label_query(self._query, self._labels), "variables")
        methods = []
        for name in analyses:
            settings = label_query(get_part_query(self._study, self._query, name), self._labels)
            methods.append(f"“{name}” is {describe_estimator(settings, variables)}.")

        tables = (table for name in analyses for _, table in self._study.tables[name].walk())
        model = next((table for table in tables if table.kind in (*MODEL_KINDS, "meta_analysis")), None)
        return Panel(f"{self._labels.name_line(outcome)} by {subject}", model, lines, methods)

    def _list_lines(self, name: str) -> Iterator[Line]:
        answer = self._study.tables[name]
        if answer.kind == "groups":
            yield from self._list_subgroups(name, answer)
        elif answer.kind == "meta_analysis":
            yield from self._list_pooled(name, answer)
        else:
            yield from self._read_model(name, answer).values()

    def _read_model(self, label: str, answer: AnswerView) -> dict[str, Line]:
        """Return a model's lines by their coefficient or spline. A model without any has one line under an empty name."""
        model = arrange_model(answer)
        remarks = self._word_remarks(model)
        if model.kind == "withheld":
            return {"": Line(Effect.of_text(label, "no answer"), remarks=remarks)}

        rows_used = model.accounting.rows_used if model.accounting else None
        rows = DASH if rows_used is None else format_cell(float(rows_used))
        if any(is_interaction_with(self._exposure, name) for name in model.rows):
            remarks.append(_CONDITIONAL)

        effects = zip(model.rows, list_effects(model), strict=True)
        own_effects = {name: effect for name, effect in effects if is_term_of(self._exposure, name)}
        has_spline = any(map(name_spline_term, own_effects))
        has_several_terms = len({name_spline_term(name) or name for name in own_effects}) > 1

        lines = {}
        for name, effect in own_effects.items():
            spline = name_spline_term(name)
            if spline:
                term = self._labels.name_term(spline) if has_several_terms else ""
                lines[spline] = Line(Effect.of_text(label, refer_to_curve(model)), term, rows, remarks)
                continue

            _, reference = find_reference(model, name)
            term = self._labels.name_term(format_term(name) + (f" vs {reference}" if reference else ""))
            if math.isnan(effect.coefficient):
                effect = effect._replace(text="hidden or undefined", p_text="")

            own_remarks = [*remarks, _BESIDE_SPLINE] if has_spline else remarks
            lines[name] = Line(effect._replace(label=label), term, rows, own_remarks)
        return lines or {"": Line(Effect.of_text(label, "no estimate"), rows=rows, remarks=remarks)}

    def _list_subgroups(self, name: str, answer: AnswerView) -> Iterator[Line]:
        """Yield a heading with the test of interaction for each of the exposure's coefficients, and then its groups."""
        groups = {group: self._read_model(self._labels.name_line(group), each) for group, each in answer.tables.items()}
        coefficients = list(dict.fromkeys(key for lines in groups.values() for key in lines if key))

        # A refused group states the reason on its own line.
        refusals = tuple(f"There is no answer for {group}: " for group in answer.tables)
        remarks = self._word_remarks(answer, skipped=refusals)

        for coefficient in coefficients or [""]:
            p_value = answer.marked_notes.get(coefficient + INTERACTION, math.nan)
            heading = Effect.of_text(name, "")._replace(p_text=format_p_value(p_value), is_heading=True)
            yield Line(heading, remarks=remarks)

            for lines in groups.values():
                first = next(iter(lines.values()))
                absent = first._replace(effect=Effect.of_text(first.effect.label, "no estimate"), term="")
                yield lines.get(coefficient, lines.get("", absent))._replace(is_nested=True)

    def _list_pooled(self, name: str, answer: AnswerView) -> Iterator[Line]:
        """Yield the pooled estimates of a meta-analysis. The sites' own are left to the appendix."""
        settings = get_part_query(self._study, self._query, name)
        tables = {term: table for term, table in answer.tables.items() if table.kind == "meta_analysis"}
        splines = list_splines_of(self._exposure, list_inner_queries(settings)[-1])

        # A single table does not name its term. If a spline could not be pooled, that may be another covariate's.
        possible_terms = settings.get("terms") or ([] if splines else [self._exposure])
        if not tables and possible_terms:
            tables = {possible_terms[0]: answer}

        own_tables = {
            term: table
            for term, table in tables.items()
            if is_term_of(self._exposure, term) and term not in splines and not name_spline_term(term)
        }
        for spline in splines:
            has_several_terms = len(splines) + len(own_tables) > 1
            yield Line(
                Effect.of_text(name, "no pooled curve"), self._labels.name_term(spline) if has_several_terms else ""
            )

        for term, table in own_tables.items():
            remarks = self._word_remarks(replace(table, remarks=[*select_gaps(answer.remarks), *table.remarks]))
            if splines:
                remarks.append(_BESIDE_SPLINE)

            for row, effect, rows in zip(table.rows, list_effects(table), table.get_column("rows"), strict=True):
                if row in _POOLED_ESTIMATES:
                    pooled = effect._replace(label=f"{name}, {_POOLED_ESTIMATES[row]}")
                    yield Line(pooled, self._labels.name_term(format_term(term)), format_cell(rows), remarks)

    def _word_remarks(self, answer: AnswerView, skipped: tuple[str, ...] = ()) -> list[str]:
        """Return a table's remarks for co-authors. The lines name their reference levels themselves."""
        remarks = [each for each in answer.remarks if not is_reference_remark(each) and not each.startswith(skipped)]
        worded = map(self._words.reword, merge_line_remarks(remarks, answer.rows))
        return [self._labels.name_in_sentence(remark) for remark in worded if remark]


def _append_term(line: Line) -> Line:
    if not line.term:
        return line
    return line._replace(effect=line.effect._replace(label=f"{line.effect.label}, {line.term}"))
