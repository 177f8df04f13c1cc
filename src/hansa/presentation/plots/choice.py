"""Which plots suit an answer. That follows from its kind, or else from its query's name, or else from its columns."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any, Final

from hansa.presentation.accounting import Accounting
from hansa.presentation.answer_view import COLLECTIONS, CURVE, AnswerView, TablePath
from hansa.presentation.effects import MODEL_KINDS, format_term
from hansa.presentation.labels import Labels
from hansa.presentation.plots import descriptive
from hansa.presentation.plots.attrition import plot_attrition, plot_cohort
from hansa.presentation.plots.balance import plot_balance
from hansa.presentation.plots.calibration import plot_calibration
from hansa.presentation.plots.chart import Chart, Plot
from hansa.presentation.plots.forest import plot_meta_analysis, plot_model, plot_subgroups
from hansa.presentation.plots.splines import plot_curve, plot_splines
from hansa.presentation.plots.survival import plot_survival

_MAX_PLOTS: Final = 12
"""The maximum number of plots of one table."""
_GROUP_MODEL: Final = "model of a group"
"""Stands for the query of one group's model, whose coefficients are in the forest plot of all groups."""
_DRAWINGS: Final[ContextVar[dict[str, list[str]]]] = ContextVar("drawings")
"""The SVG of each table that has been drawn within :func:`reuse_drawings`."""


def _plot_nothing(_: AnswerView, __: Mapping[str, Any]) -> list[Chart]:
    return []


PLOTS: Final[Mapping[str, Callable[[AnswerView, Mapping[str, Any]], list[Chart]]]] = {
    "statistics": descriptive.plot_statistics,
    "histogram": descriptive.plot_histogram,
    "drift": descriptive.plot_histogram,
    "quantiles": descriptive.plot_quantiles,
    "quantile_sketch": descriptive.plot_quantiles,
    "correlation": descriptive.plot_correlation,
    "quality": descriptive.plot_quality,
    "contingency": descriptive.plot_contingency,
    "comparison": descriptive.plot_comparison,
    "principal_components": descriptive.plot_components,
    "kmeans": descriptive.plot_columns,
    "gaussian_mixture": descriptive.plot_columns,
    "frequent_values": descriptive.plot_counts,
    "frequency_sketch": descriptive.plot_counts,
    "distinct_values": descriptive.plot_distinct,
    "attrition": plot_attrition,
    **dict.fromkeys(MODEL_KINDS, plot_model),
    "groups": plot_subgroups,
    _GROUP_MODEL: lambda model, _: plot_splines(model),
    CURVE: plot_curve,
    "meta_analysis": plot_meta_analysis,
    "survival": plot_survival,
    "balance": plot_balance,
    "performance": plot_calibration,
    "validation": plot_calibration,
    **dict.fromkeys(("table_one", "withheld", "study"), _plot_nothing),
}
"""The plots by kind of answer or name of query. Any other answer gets one bar chart per column."""


def get_kind(answer: AnswerView, query: Mapping[str, Any]) -> str:
    """Return an answer's kind, as far as it is known. ``query`` has the name and the settings of its query, if available."""
    if query.get("name") == _GROUP_MODEL:
        return _GROUP_MODEL
    if answer.kind:
        return answer.kind

    name = str(query.get("name", ""))
    if name in PLOTS:
        return name

    columns = set(answer.names)
    if {"coefficient", "ci_lower", "ci_upper"} <= columns:
        return "regression"
    if any(column.endswith("at_risk") for column in columns):
        return "survival"
    if {"mean", "std"} <= columns:
        return "statistics"
    if (
        len(answer.rows) > 1
        and answer.rows == answer.names
        and all(_is_correlation(*row) for row in enumerate(answer.values))
    ):
        return "correlation"
    return ""


def _is_correlation(index: int, column: list[float]) -> bool:
    return abs(column[index] - 1) < 1e-9


def get_part_query(answer: AnswerView, query: Mapping[str, Any], name: str) -> Mapping[str, Any]:
    """Return the query of one of a study's analyses, of one group, or of one pooled term; empty if it is unknown."""
    if answer.kind == "study":
        analyses = query.get("analyses")
        part = analyses.get(name) if isinstance(analyses, Mapping) else None
    elif answer.kind == "groups" and answer.tables[name].kind in MODEL_KINDS:
        part = {"name": _GROUP_MODEL}
    elif answer.kind == "meta_analysis":
        part = {"terms": [name]}
    else:
        part = query.get("query", query)  # A query per site names the query that it repeats.
    return part if isinstance(part, Mapping) else {}


@contextmanager
def reuse_drawings() -> Iterator[None]:
    """Draw each table only once within this context. A run's report and its figure files show the same plots."""
    token = _DRAWINGS.set({})
    try:
        yield
    finally:
        _DRAWINGS.reset(token)


def draw_table(answer: AnswerView, query: Mapping[str, Any]) -> list[str]:
    """Return the plots of an answer's own table as inline SVG."""
    from hansa.presentation.plots.rendering import render_svg

    charts = _list_charts(answer, query)
    if not charts:
        return []

    # The key is text, because a table with a NaN does not equal its copy.
    key = repr((answer, query))
    drawings = _DRAWINGS.get({})
    if key not in drawings:
        drawings[key] = [render_svg([Plot((), chart)]) for chart in charts]
    return drawings[key]


def _list_charts(answer: AnswerView, query: Mapping[str, Any]) -> list[Chart]:
    """Return the plots of an answer's own table. A study without an attrition table gets the diagram of its cohort."""
    if answer.kind == "study":
        return _plot_study(answer, query)
    if not answer.rows or repeats_first_table(answer):
        return []

    plot = PLOTS.get(get_kind(answer, query), descriptive.plot_columns)
    return plot(answer, _label_titles(query, answer.labels))[:_MAX_PLOTS]


def _label_titles(query: Mapping[str, Any], labels: Labels) -> Mapping[str, Any]:
    """Return a query with labels in the settings from which plots take their titles and the names of their axes."""
    titles: dict[str, Any] = {key: labels.name_line(str(query[key])) for key in ("time", "column") if key in query}
    if isinstance(query.get("terms"), list):
        titles["terms"] = [labels.name_term(format_term(str(term))) for term in query["terms"]]
    return {**query, **titles}


def _plot_study(study: AnswerView, query: Mapping[str, Any]) -> list[Chart]:
    for name, analysis in study.tables.items():
        if get_kind(analysis, get_part_query(study, query, name)) == "attrition":
            return []

    accountings = [answer.accounting for answer in study.tables.values() if answer.accounting is not None]
    if not accountings:
        return []

    # All analyses share the cohort's criteria, but one may add a step of its own, or withhold more counts than another.
    accounting = min(accountings, key=lambda accounting: (len(accounting.excluded), _count_withheld(accounting)))
    return [plot_cohort(accounting)] if accounting.excluded else []


def _count_withheld(accounting: Accounting) -> int:
    return sum(count is None for _, count in accounting.list_counts())


def repeats_first_table(answer: AnswerView) -> bool:
    """Return whether an answer's own table is also among its further ones, as in a meta-analysis of several terms."""
    return answer.kind == "meta_analysis" and any(table.kind == "meta_analysis" for table in answer.tables.values())


def has_plots(answer: AnswerView, table: AnswerView) -> bool:
    """Return whether a further table of an answer is plotted. A model's tests and its covariance matrix are not."""
    return answer.kind in COLLECTIONS or table.kind == "meta_analysis"


def walk_plotted_tables(
    answer: AnswerView, query: Mapping[str, Any], path: TablePath = ()
) -> Iterator[tuple[TablePath, AnswerView, Mapping[str, Any]]]:
    """Yield the path, the table and the query of an answer, and of each of its analyses or groups."""
    yield path, answer, query
    for name, table in answer.tables.items():
        if has_plots(answer, table):
            yield from walk_plotted_tables(table, get_part_query(answer, query, name), (*path, name))


def list_plots(answer: AnswerView, query: Mapping[str, Any]) -> list[Plot]:
    """Return the plots of an answer, and of its analyses or groups."""
    plots = []
    for path, table, table_query in walk_plotted_tables(answer, query):
        plots += [Plot(path, chart) for chart in _list_charts(table, table_query)]
    return plots
