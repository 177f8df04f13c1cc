"""Applies a finding of :mod:`.model_cells` to a model's answer.

Likelihood-ratio tests, meta-analyses and propensity weights need the exact fit. So the answer keeps it among its tables
while it is with the server, until :func:`drop_exact`.
"""

from __future__ import annotations

import math
from collections.abc import Collection
from itertools import compress
from typing import Final

import numpy as np
from msgspec import UNSET
from msgspec.structs import replace

from hansa.analytics.disclosure.rounding import round_answer
from hansa.analytics.inference.contrasts import parse_contrast
from hansa.analytics.inference.model_cells import Finding
from hansa.analytics.inference.newton import INTERCEPT
from hansa.analytics.query import Answer
from hansa.presentation.answer_view import LEVEL_COUNTS
from hansa.presentation.rounded_numbers import MARK

_EXACT: Final = "@exact"
_FINE: Final = "@fine"
"""An empty table of the exact answer, which says that whatever is computed from it may have fine rounding."""
_INFINITE: Final = "@infinite"
"""The table of an exact answer whose rows are the coefficients that only the penalty of a finding keeps finite."""
_DIVERGED: Final = 7.0
"""That penalty stops such a coefficient at about 10 to 16. With an event in its cell, it would mean a ratio above 1,000."""
SPARSE_LEVEL: Final = "A level of "
NO_COVARIANCE: Final = "The covariance matrix is left out"
"""The beginnings of the remarks on what a small count hides."""
_TOTALS: Final = ("rows", "sites", "clusters", "events", "weighted_events")
"""The notes that do not depend on how the events are divided among the cells."""
LAST_DIGITS: Final = "further digits would give a count below min_rows"
CHOSEN_CLUSTERS: Final = "the difference from a fit with slightly different clusters would describe a few people"
_SMALLEST_P_VALUE: Final = 0.0005


def protect(exact: Answer, finding: Finding, *, is_fine: bool = False, merged_lines: Collection[str] = ()) -> Answer:
    """Return the answer without what a finding forbids, and with remarks on that.

    ``merged_lines`` are hidden too. They are the coefficients of factors in which a rare level has joined another.
    """
    if finding == Finding() and not merged_lines:
        return exact

    answer = exact
    if finding.sparse_lines or finding.site_names or merged_lines:
        answer = _hide_coefficients(answer, {INTERCEPT, *finding.sparse_lines, *finding.site_lines, *merged_lines})
    if finding.site_names:
        answer = _remove_sites(answer, finding)
    if finding.sparse_lines:
        answer = answer.with_remarks(
            f"{SPARSE_LEVEL}{' and of '.join(finding.sparse_terms)} has fewer than min_rows people with or without the outcome,"
            " or none. The model still includes it, but the lines and measures of fit that would give that count are"
            " hidden. To see more, merge levels or choose a common reference level."
        )

    if finding.drops_covariance:
        tables = {name: table for name, table in answer.tables.items() if name != "covariance"}
        place = f" in the table of {finding.pairs[0]}" if finding.pairs else ""
        remark = f"{NO_COVARIANCE}, because it would give a count below min_rows{place}."
        answer = replace(answer, tables=tables).with_remarks(remark)
    if finding.rounds:
        answer = round_answer(answer, LAST_DIGITS, is_fine=is_fine)

    if finding.penalty:
        sizes = np.fmax(np.abs(exact.columns["coefficient"]), exact.columns["standard_error"])
        infinite = [name for name in compress(exact.rows, sizes > _DIVERGED) if name in finding.sparse_lines]
        exact = replace(exact, tables={**exact.tables, _INFINITE: Answer.of(infinite, {})})
    return _attach_exact(answer, exact, is_fine)


def _attach_exact(answer: Answer, exact: Answer, is_fine: bool) -> Answer:
    if is_fine:
        exact = replace(exact, tables={**exact.tables, _FINE: Answer.of([], {})})
    return replace(answer, tables={**answer.tables, _EXACT: exact})


def protect_clusters(answer: Answer, *, is_fine: bool = False) -> Answer:
    """Round the answer of a model whose clusters the plan chooses, since merging i and j adds s_i s_j^T + s_j s_i^T."""
    rounded = round_for_clusters(drop_exact(answer), is_fine=is_fine)

    # Only a mixed model's coefficients depend on the clusters. Any other's are those of a fit without clusters.
    if is_fine and answer.kind != "mixed_model":
        rounded = _restore_coefficients(rounded, answer)

    totals = {name: value for name, value in answer.notes.items() if name in _TOTALS}
    return _attach_exact(replace(rounded, notes=rounded.notes | totals), get_exact(answer), is_fine)


def _restore_coefficients(rounded: Answer, original: Answer) -> Answer:
    """Return a rounded model with the coefficients that it had before."""
    columns = rounded.columns | {"coefficient": original.columns["coefficient"]}
    texts = {**(rounded.texts or {}), "coefficient": original.get_texts("coefficient")}
    nonempty_texts = {name: column for name, column in texts.items() if any(column)}
    return replace(rounded, values=list(columns.values()), texts=nonempty_texts or UNSET, fit=original.fit)


def round_for_clusters(answer: Answer, *, is_fine: bool = False) -> Answer:
    """Round any answer whose variances rest on clusters that the plan chooses."""
    rounded = _round_small_p_values(round_answer(answer, CHOSEN_CLUSTERS, is_fine=is_fine))
    small = [name for name, value in rounded.notes.items() if name.endswith("p_value") and value < _SMALLEST_P_VALUE]
    return replace(rounded, notes=rounded.notes | dict.fromkeys(small, 0.0))


def round_like(table: Answer, models: Collection[Answer]) -> Answer:
    """Return a table that was computed from the exact fits of some models, rounded if one of their answers is."""
    protected = [get_exact(model) for model in models if _EXACT in model.tables]
    is_fine = bool(protected) and all(_FINE in exact.tables for exact in protected)

    if any(CHOSEN_CLUSTERS in remark for model in models for remark in model.sentences):
        return round_for_clusters(table, is_fine=is_fine)
    return round_answer(table, LAST_DIGITS, is_fine=is_fine) if any(map(is_rounded, models)) else table


def _round_small_p_values(table: Answer) -> Answer:
    """Round tiny p-values to zero. With the exact coefficient, two digits of one would give five of its standard error."""
    columns = table.columns
    texts = dict(table.texts or {})
    for name in table.names:
        if name.endswith("p_value") and table.names != table.rows:
            is_small = np.less(columns[name], _SMALLEST_P_VALUE)
            columns[name] = np.where(is_small, 0.0, columns[name]).tolist()
            texts[name] = np.where(is_small, f"{MARK}0.000", table.get_texts(name)).tolist()

    tables = {name: _round_small_p_values(inner) for name, inner in table.tables.items()}
    return replace(table, values=list(columns.values()), texts=texts or UNSET, tables=tables)


def get_exact(answer: Answer) -> Answer:
    """Return a model's answer as it was before :func:`protect`."""
    return answer.tables.get(_EXACT, answer)


def drop_exact(answer: Answer) -> Answer:
    """Return any answer as it may leave the server."""
    tables = {name: drop_exact(table) for name, table in answer.tables.items() if name not in (_EXACT, _FINE)}
    fit = replace(answer.fit, exclusions=[]) if answer.fit else answer.fit
    return replace(answer, tables=tables, fit=fit)


def list_shown(answer: Answer) -> list[str]:
    """Return the names of the coefficients that a model's answer shows."""
    return [name for name, value in answer["coefficient"].items() if not math.isnan(value)]


def is_infinite(answer: Answer, name: str) -> bool:
    """Return whether a hidden coefficient has no finite estimate, because one of its cells has a single outcome."""
    infinite = get_exact(answer).tables.get(_INFINITE)
    return infinite is not None and name in infinite.rows


def hide_further(answer: Answer, names: Collection[str]) -> Answer:
    """Return a model's finished answer without some more coefficients, and without the tests and counts that would give them away."""
    hidden = _hide_coefficients(drop_exact(answer), {INTERCEPT, *names})
    tables = {**hidden.tables, _EXACT: get_exact(answer)}
    tables.pop(LEVEL_COUNTS, None)
    for title, table in hidden.tables.items():
        if title == "likelihood ratio tests":
            tables[title] = hide_lines(table, table.rows)
    return replace(hidden, tables=tables)


def is_rounded(answer: Answer) -> bool:
    """Return whether a model's answer has rounded coefficients or standard errors."""
    has_marks = any(answer.get_texts("coefficient")) or any(answer.get_texts("standard_error"))

    # An answer whose lines are all hidden has only the remark.
    return has_marks or any(LAST_DIGITS in remark for remark in answer.sentences)


def hide_lines(table: Answer, labels: Collection[str]) -> Answer:
    """Return a table with NaN in the rows of these labels, and in a matrix also in their columns."""
    if not table.names:
        return table

    is_hidden = [label in labels for label in table.rows]
    values = np.where(is_hidden, np.nan, table.values)
    if table.names == table.rows:
        values[is_hidden] = np.nan

    texts = {}
    for name, column in (table.texts or {}).items():
        is_hidden_column = table.names == table.rows and name in labels
        texts[name] = np.where(np.logical_or(is_hidden, is_hidden_column), "", column).tolist()
    return replace(table, values=values.tolist(), texts=texts or UNSET)


def _hide_coefficients(answer: Answer, names: set[str]) -> Answer:
    """Hide some coefficients wherever they occur, and the measures of fit, from which they could be recovered."""
    is_hidden = [name in names for name in answer.rows]

    tables = {}
    for title, table in answer.tables.items():
        labels: Collection[str] = table.rows if all(is_hidden) else names
        if title == "contrasts":
            labels = [text for text in table.rows if parse_contrast(text, answer.rows)[:-1][is_hidden].any()]
        tables[title] = hide_lines(table, labels)

    kept_notes = _TOTALS if all(is_hidden) else (*_TOTALS, "concordance")
    notes = {name: value for name, value in answer.notes.items() if name in kept_notes}
    return replace(hide_lines(answer, names), notes=notes, tables=tables, fit=UNSET)


def _remove_sites(answer: Answer, finding: Finding) -> Answer:
    """Remove the lines and remarks with a site's name, since they would tell which sites have too few rows."""
    markers = [
        pattern.format(name) for name in finding.site_names for pattern in ("{}[", "C({})[", "{} = ", "level of {} is ")
    ]

    def names_site(text: str) -> bool:
        return any(f"{start}{marker}" in f" {text}" for marker in markers for start in " :'")

    def remove_lines(table: Answer) -> Answer:
        rows = [label for label in table.rows if not (label in finding.site_lines and names_site(label))]
        names = rows if table.names == table.rows else table.names
        values = [list(map(table[name].__getitem__, rows)) for name in names]
        return replace(table, rows=rows, names=names, values=values)

    remarks = [remark for remark in answer.sentences if not names_site(remark)]
    remarks.append(
        "The model adjusts for site. The sites' terms, the intercept and the measures of fit are hidden, because not every"
        " site's policy has per_site_output = true."
    )
    tables = {title: table if title == "contrasts" else remove_lines(table) for title, table in answer.tables.items()}
    return replace(remove_lines(answer), tables=tables, remarks=remarks)
