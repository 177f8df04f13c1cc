"""A study: all the analyses of a paper as one query, and so as one plan with one approval."""

from __future__ import annotations

import dataclasses
import graphlib
import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import KW_ONLY, dataclass, field
from functools import cached_property, partial
from typing import Any, ClassVar, Final, final

import msgspec
import numpy as np

from hansa.analytics.compound.groups import count_rows_used
from hansa.analytics.compound.query import CompoundQuery, Inputs, Outcomes, Part
from hansa.analytics.fit import Fit
from hansa.analytics.inference.balance import Balance
from hansa.analytics.inference.excluding_model import describe_excluded_people
from hansa.analytics.inference.model_output import get_exact
from hansa.analytics.inference.rare_terms import describe_omitted_terms
from hansa.analytics.inference.regression import Regression
from hansa.analytics.query import Answer, Query
from hansa.analytics.studies.predictions import ModelVariable
from hansa.analytics.table import Table
from hansa.config import schema
from hansa.config.settings import coerce_fields
from hansa.core.privacy.threat_model import ThreatModel
from hansa.core.query_facts.lookup import get_query_facts
from hansa.errors import ConfigError, DataError, RunError, nearest

THREAT_MODEL: Final = ThreatModel(
    "Each analysis of a study passes the output checker on its own. If the sums of two differ in fewer than ``min_rows``"
    " people, the server rounds one of them, but it sees the exact sums itself. The parties receive the exact coefficients"
    " of every model that a variable uses."
)

_NO_ROBUST_ERRORS: Final = (
    "This analysis has no robust standard errors, and counts the propensity weights as repeated rows. Its standard"
    " errors, intervals and p-values are therefore not valid."
)


@final
@dataclass(frozen=True)
class Study(CompoundQuery):
    """Several named analyses of one cohort, which the sites approve together and which share their exchanges.

    The answer's ``tables`` hold the answer of each analysis. One that fails on the data, or that a site's policy does not allow,
    does not end the study: it is listed with the reason. An interrupted study resumes at its last exchange.
    The analyses that need a variable from a failed one are left out too. All analyses must cover the same sites, so with
    ``quorum`` below 1 only a site that is absent from the start is left out.

    The analyses run side by side, so a study takes about as many rounds as its longest chain of them. Between rounds, a site
    keeps their rows and design matrices in memory: about 128 MB at most, or those of four analyses if they are larger.

    Args:
        analyses: the queries, by name.
        variables: further columns that the sites compute from a fitted regression of the study, by name. An analysis that
            names one waits for that regression. If its ``weights`` are propensity weights, its standard errors are robust,
            or a remark says that they are not valid.
    """

    analyses: Mapping[str, Query] = field(hash=False)
    _: KW_ONLY
    variables: Mapping[str, ModelVariable] = field(default_factory=dict, hash=False)

    has_independent_parts: ClassVar[bool] = True

    def __post_init__(self) -> None:
        coerce_fields(self)
        if not self.analyses:
            raise ConfigError("Study: analyses must name at least one query")

        for name in self.variables:
            self._require_valid_variable(name)
        self.list_stages()

    def _require_valid_variable(self, name: str) -> None:
        variable = self.variables[name]
        source = f"Study: the variable '{name}' needs"
        if variable.model not in self.analyses:
            raise ConfigError(f"{source} the analysis '{variable.model}'; {nearest(variable.model, self.analyses)}")

        model = self.analyses[variable.model]
        if not isinstance(model, Regression) or model.by is not None:
            raise ConfigError(f"{source} a single fit, so '{variable.model}' must be a regression without by")
        if variable.is_weight and model.family != "logistic":
            raise ConfigError(f"{source} a propensity score, so '{variable.model}' must have family = 'logistic'")

    def list_stages(self) -> Sequence[Sequence[Query]]:
        sorter = graphlib.TopologicalSorter({name: self._list_models(name) for name in self.analyses})
        try:
            sorter.prepare()
        except graphlib.CycleError as error:
            cycle = " -> ".join(error.args[1])
            raise ConfigError(f"Study: these analyses need a variable from each other: {cycle}") from None

        stages = []
        while sorter.is_active():
            names = sorter.get_ready()
            stages.append([self.analyses[name] for name in names])
            sorter.done(*names)
        return stages

    def check(self, table: Table) -> None:
        with_variables = table.with_columns({name: np.zeros(0) for name in self.variables})
        for name, query in self.analyses.items():
            try:
                query.resolve().check(with_variables)
            except DataError as error:
                error.add_note(f"in the analysis '{name}'")
                raise

    def list_parts(self, outcomes: Outcomes) -> Mapping[str, Inputs]:
        parts = {}
        for name in self.analyses:
            models = self._list_models(name)
            if all(model in outcomes.answers for model in models):
                parts[name] = {model: get_exact(outcomes[model]).fit for model in models}
        return parts

    def make_part(self, name: str, inputs: Inputs) -> Part:
        fits = msgspec.convert(inputs, dict[str, Fit])

        columns = {}
        for variable_name in self.list_variables(name):
            variable = self.variables[variable_name]
            regression = self.analyses[variable.model]
            assert isinstance(regression, Regression)
            is_only_weight = variable.is_weight and _only_weights_by(self.analyses[name], variable_name)
            compute = variable.compute_weights if is_only_weight else variable.compute
            columns[variable_name] = partial(compute, regression=regression, fit=fits[variable.model])

        return Part(self._make_robust(self.analyses[name]), columns=columns)

    def combine(self, outcomes: Outcomes) -> Answer:
        failures = dict(outcomes.failures)
        for name in self.analyses:
            if name not in outcomes:
                model = next(model for model in self._list_models(name) if model not in outcomes.answers)
                failures[name] = RunError(f"it needs a variable from '{model}', which has no answer")

        # The first failure is the study's own if no analysis has an answer, so it must be a cause and not a consequence.
        names = list(self.analyses)
        outcomes = dataclasses.replace(outcomes, failures=failures)
        if not outcomes.answers:
            raise outcomes.summarize_failures(list(failures))

        tables = outcomes.collect(names)
        for name in outcomes.answers:
            for model in self._list_models(name):
                place = f"the model '{model}' and of the variables that it defines"
                tables[name] = tables[name].with_remarks(*describe_excluded_people(outcomes[model], place))
                tables[name] = tables[name].with_remarks(
                    *describe_omitted_terms(outcomes[model], f"the model '{model}'")
                )
            if self._has_invalid_errors(self.analyses[name]):
                tables[name] = tables[name].with_remarks(_NO_ROBUST_ERRORS)

        rows_used = [count_rows_used(table) for table in tables.values()]
        remarks = outcomes.describe_failures(names)
        return Answer.of(names, {"rows": rows_used}, kind="study", tables=tables, remarks=remarks)

    @cached_property
    def _named_variables(self) -> Mapping[str, list[str]]:
        """For each analysis, the variables that it may read."""
        return {
            name: [variable for variable in self.variables if _may_read(query, variable)]
            for name, query in self.analyses.items()
        }

    def list_variables(self, analysis: str) -> list[str]:
        """Return the variables that an analysis needs, each after those from which its own model is computed."""
        ordered = []
        for name in self._named_variables[analysis]:
            ordered += [*self.list_variables(self.variables[name].model), name]
        return list(dict.fromkeys(ordered))

    def _list_models(self, analysis: str) -> list[str]:
        """Return the analyses whose fits an analysis needs, directly or through one of them."""
        models: list[str] = []
        waiting = [analysis]
        while waiting:
            for name in self._named_variables[waiting.pop()]:
                model = self.variables[name].model
                if model not in models:
                    models.append(model)
                    waiting.append(model)
        return models

    def _has_propensity_weights(self, query: Query) -> bool:
        variable = self.variables.get(get_query_facts(query).weight_column or "")
        return variable is not None and variable.is_weight

    def _has_invalid_errors(self, query: Query) -> bool:
        """Return whether a query, or one within it, bases tests on propensity weights without having sandwich errors."""
        has_tests = query.tests and not isinstance(query, Balance)
        if has_tests and self._has_propensity_weights(query) and not get_query_facts(query).has_robust_setting:
            return True
        return any(map(self._has_invalid_errors, _find_inner_queries(query).values()))

    def _make_robust(self, query: Any) -> Query:
        """Return a query with sandwich errors if it has propensity weights, since those are no frequencies."""
        if self._has_propensity_weights(query) and get_query_facts(query).has_robust_setting:
            query = dataclasses.replace(query, robust=True)

        inner_queries = {name: self._make_robust(inner) for name, inner in _find_inner_queries(query).items()}
        robust: Query = dataclasses.replace(query, **inner_queries) if inner_queries else query
        return robust


def _find_inner_queries(query: Any) -> dict[str, Query]:
    """Return the settings of a query that are queries themselves."""
    settings = {setting.name: getattr(query, setting.name) for setting in dataclasses.fields(query)}
    return {name: value for name, value in settings.items() if isinstance(value, Query)}


def _only_weights_by(query: Any, variable: str) -> bool:
    """Return whether a query takes a variable as its weights, and reads it nowhere else."""
    is_weight = get_query_facts(query).weight_column == variable
    return is_weight and not _may_read(dataclasses.replace(query, weights=None), variable)


def _may_read(query: Query, variable: str) -> bool:
    """Return whether a query's settings, which include formulas, name a variable.

    A regression may itself define variables, so a label or a part of a column's name must not count: it would make the
    model wait for itself. For any other query a chance match only adds a wait.
    """
    if not isinstance(query, Regression):
        return _has_word("\n".join(_list_strings(schema.write(query))), variable)

    settings = (query.target, query.offset, query.exposure, query.weights, query.by)
    columns: tuple[str | None, ...] = (*query.columns, *query.formula_columns, *settings)
    if query.where_criterion is not None:
        columns += query.where_criterion.expression.columns
    return any(column is not None and column.casefold() == variable.casefold() for column in columns)


def _list_strings(settings: object) -> Iterator[str]:
    """Yield the strings among a query's settings in their plain form, other than the names of the queries themselves."""
    if isinstance(settings, str):
        yield settings
    elif isinstance(settings, Mapping):
        for key, value in settings.items():
            if key != "name":
                yield from _list_strings(value)
    elif isinstance(settings, list):
        for value in settings:
            yield from _list_strings(value)


def _has_word(text: str, word: str) -> bool:
    """Return whether a word occurs in a text. As in a column's name, its case does not matter.

    >>> _has_word("y ~ Score + age", "score"), _has_word("y ~ score2", "score")
    (True, False)
    """
    return re.search(rf"(?<!\w){re.escape(word)}(?!\w)", text, re.IGNORECASE) is not None
