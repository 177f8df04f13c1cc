"""The methods paragraph of an analysis: its sites and cohort, its estimators, and what was disclosed to whom."""

from __future__ import annotations

from collections.abc import Sequence

from hansa.artifacts import result_table
from hansa.artifacts.saved_run import SavedRun
from hansa.config.toml import tables_of
from hansa.core.plurals import format_count
from hansa.errors import ConfigError
from hansa.presentation.answer_view import AnswerView
from hansa.presentation.plots.choice import get_part_query
from hansa.reporting import facts
from hansa.reporting.methods.disclosure import Analysis, describe_disclosure
from hansa.reporting.methods.estimators import (
    Settings,
    describe_clusters,
    describe_estimator,
    describe_risk_ratios,
    describe_variable,
)
from hansa.reporting.wording import label_query, read_labels


def write_methods(run: SavedRun) -> list[str]:
    """Return the text on the statistical methods and that on disclosure; nothing if the run has no answer or no plan."""
    answer = result_table.read_answer(run.status)
    name, settings = facts.get_query(run)
    if answer is None or not name or run.statement is None:
        return []

    query = {**settings, "name": name}
    analyses = _list_analyses(query, answer)
    labels = read_labels(run)
    variables = facts.get_table(label_query(query, labels), "variables")

    methods = [_describe_setting(run, analyses), *_describe_cohort(run)]
    for analysis in analyses:
        if analysis.answer.kind != "withheld":
            subject = f"The analysis “{analysis.name}”" if analysis.name else "The analysis"
            labelled_query = label_query(analysis.query, labels)
            methods.append(f"{subject} computed {describe_estimator(labelled_query, variables)}.")
            methods += describe_risk_ratios(analysis.answer)
            methods += describe_clusters(labelled_query, analysis.answer)

    answered = {analysis.name for analysis in analyses if analysis.answer.kind != "withheld"}
    for variable in variables:
        definition = facts.get_table(variables, variable)
        if definition.get("model") in answered:
            methods.append(describe_variable(variable, definition))
        elif isinstance(variables[variable], str):
            methods.append(f"Each site computed {variable} as {variables[variable]}.")

    methods.append("The remarks below each table say where a result is approximate, incomplete or did not converge.")
    return [" ".join(methods), " ".join(describe_disclosure(run, run.statement, analyses))]


def _list_analyses(query: Settings, answer: AnswerView) -> list[Analysis]:
    if answer.kind != "study":
        return [Analysis("", query, answer)]
    return [Analysis(name, get_part_query(answer, query, name), table) for name, table in answer.tables.items()]


def _describe_setting(run: SavedRun, analyses: Sequence[Analysis]) -> str:
    """Return the sentence on the software and the sites. Only the accounting says how many of those answered."""
    version = facts.get_table(run.environment, "packages").get("hansa", "")
    software = f"Hansa {version}".strip()

    accountings = [table.accounting for analysis in analyses for _, table in analysis.answer.walk() if table.accounting]
    sites = "several sites"
    if accountings:
        sites = format_count(max(accounting.sites for accounting in accountings), "site")

    if run.virtual:
        return f"The analysis was a simulation of {sites} on one machine, with {software}; what follows describes the simulated sites."
    return f"The analysis was federated over {sites} with {software}, and the records stayed at their sites."


def _describe_cohort(run: SavedRun) -> list[str]:
    # The criteria are ordered. The plan's text keeps their order, which a statement loses on its way from the hub.
    try:
        criteria = facts.get_table(tables_of(run.plan), "cohort")
    except ConfigError:
        criteria = {}

    criteria = criteria or facts.get_table(facts.read_settings(run), "cohort")
    if not criteria:
        return []

    conditions = "; ".join(f"{name} ({condition})" for name, condition in criteria.items())
    return [f"Records were included if they met these criteria: {conditions}."]
