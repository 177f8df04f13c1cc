"""A study: all the analyses of a paper as one query, and so as one plan with one approval."""

from __future__ import annotations

import dataclasses
import graphlib
import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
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
from hansa.analytics.studies.expression_variables import compute_expression, is_product, parse_variable
from hansa.analytics.studies.predictions import ModelVariable
from hansa.analytics.table import Table
from hansa.config import schema
from hansa.config.settings import coerce_fields
from hansa.core.privacy.threat_model import ThreatModel
from hansa.core.query_facts.lookup import get_query_facts
from hansa.core.query_facts.record import QueryFacts
from hansa.core.study import Definition
from hansa.core.study.definitions import fold_name
from hansa.core.tensor import Array
from hansa.errors import ConfigError, DataError, RunError, nearest
from hansa.presentation.effects import MODEL_KINDS
from hansa.presentation.exposure_terms import is_term_of, list_stated_terms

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
            or a remark says that they are not valid. A variable may also be a SQL expression of other variables and of
            columns, such as ``"ipw * censoring"``, whose value is a number. As ``weights``, it counts as a propensity weight.
        exposure: the variable whose effect the study estimates. The report then opens with one table and one forest plot of
            its estimates in all models and subgroups, for each outcome. It changes no number.
    """

    analyses: Mapping[str, Query] = field(hash=False)
    _: KW_ONLY
    variables: Mapping[str, ModelVariable | str] = field(default_factory=dict, hash=False)
    exposure: str | None = None

    has_independent_parts: ClassVar[bool] = True

    def __post_init__(self) -> None:
        coerce_fields(self)
        if not self.analyses:
            raise ConfigError("Study: analyses must name at least one query")

        for name in self.model_variables:
            self._require_valid_variable(name)
        self._require_valid_expressions()
        self._require_valid_exposure()
        self.list_stages()

    @cached_property
    def model_variables(self) -> Mapping[str, ModelVariable]:
        """The variables that come straight from a model."""
        return {name: variable for name, variable in self.variables.items() if not isinstance(variable, str)}

    @cached_property
    def expressions(self) -> Mapping[str, Definition]:
        """The variables that are expressions."""
        return {name: parse_variable(name, text) for name, text in self.variables.items() if isinstance(text, str)}

    def facts(self) -> QueryFacts:
        # The owners approve an expression as they do a plan's variable, and the policy judges the columns that it reads.
        expressions = {
            f"{name} = {each.expression.text}": self.trace_columns(name) for name, each in self.expressions.items()
        }
        columns = tuple(dict.fromkeys(column for columns in expressions.values() for column in columns))

        # The exposure only chooses what the report shows first, so the query does not read it.
        settings = () if self.exposure is None else ("exposure",)
        return QueryFacts(non_column_settings=settings, further_columns=columns, expressions=expressions)

    def _require_valid_exposure(self) -> None:
        if self.exposure is None:
            return

        models = [schema.write(model) for query in self.analyses.values() for model in _list_fitted_models(query)]
        terms = [term for model in models for term in list_stated_terms(model)]
        if not any(is_term_of(self.exposure, term) for term in terms):
            raise ConfigError(
                f"Study: the exposure '{self.exposure}' is a covariate of none of the models; {nearest(self.exposure, terms)}"
            )

    def _require_valid_expressions(self) -> None:
        for name in self.expressions:
            if not self._list_operands(name):
                raise ConfigError(
                    f"Study: the variable '{name}' reads none of the study's variables; correct their names, or define it"
                    " under the plan's [variables]"
                )

        try:
            graphlib.TopologicalSorter({name: self._list_operands(name) for name in self.expressions}).prepare()
        except graphlib.CycleError as error:
            raise ConfigError(f"Study: these variables need each other: {' -> '.join(error.args[1])}") from None

    def _list_operands(self, name: str) -> list[str]:
        """Return the study's variables that a variable's expression names; none if it comes from a model."""
        if name not in self.expressions:
            return []

        keys = set(map(fold_name, self.expressions[name].expression.columns))
        return [variable for variable in self.variables if fold_name(variable) in keys]

    def _expand(self, names: Iterable[str]) -> list[str]:
        """Return some variables, each after those that its expression reads, directly or through others."""
        ordered: dict[str, None] = {}

        def visit(name: str) -> None:
            if name not in ordered:
                for operand in self._list_operands(name):
                    visit(operand)
                ordered[name] = None

        for name in names:
            visit(name)
        return list(ordered)

    def trace_columns(self, name: str) -> list[str]:
        """Return the columns and the plan's variables that an expression reads, directly or through other expressions."""
        definitions = [self.expressions[each] for each in self._expand([name]) if each in self.expressions]
        columns = dict.fromkeys(column for definition in definitions for column in definition.expression.columns)
        own_keys = set(map(fold_name, self.variables))
        return [column for column in columns if fold_name(column) not in own_keys]

    def list_weight_factors(self, analysis: str) -> list[str]:
        """Return the propensity weights whose product or quotient weights an analysis; none if it reads anything more.

        Such a product treats all people by the same formula, and so is as safe as a single weight. Any other expression
        could make an exception of one person.
        """
        named = self._named_variables[analysis]
        if len(named) != 1 or named[0] not in self.expressions or self.trace_columns(named[0]):
            return []

        parts = self._expand(named)
        factors = [name for name in parts if name in self.model_variables]
        are_weights = all(self.model_variables[name].is_weight for name in factors)
        are_products = all(is_product(self.expressions[name]) for name in parts if name in self.expressions)
        return factors if are_weights and are_products and _only_weights_by(self.analyses[analysis], named[0]) else []

    def add_placeholders(self, table: Table) -> Table:
        """Return a table with the study's variables before any model is fitted. A constant stands for each model's value."""
        table = table.with_columns(dict.fromkeys(self.model_variables, np.full(len(table), 0.5)))
        for name in self._expand(self.expressions):
            if name in self.expressions:
                table = table.with_columns({name: compute_expression(table, self.expressions[name])})
        return table

    def _require_valid_variable(self, name: str) -> None:
        variable = self.model_variables[name]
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
        with_variables = self.add_placeholders(table)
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

        factors = self.list_weight_factors(name)
        operands = {operand for variable in self.list_variables(name) for operand in self._list_operands(variable)}

        columns: dict[str, Callable[[Table], Array]] = {}
        definitions = []
        for variable_name in self.list_variables(name):
            if variable_name in self.expressions:
                definitions.append(self.expressions[variable_name])
                columns[variable_name] = partial(compute_expression, definition=definitions[-1])
                continue

            variable = self.model_variables[variable_name]
            regression = self.analyses[variable.model]
            assert isinstance(regression, Regression)
            is_only_weight = variable.is_weight and _only_weights_by(self.analyses[name], variable_name)
            if variable_name in operands:
                is_only_weight = variable_name in factors
            compute = variable.compute_weights if is_only_weight else variable.compute
            columns[variable_name] = partial(compute, regression=regression, fit=fits[variable.model])

        return Part(self._make_robust(self.analyses[name]), columns=columns, definitions=definitions)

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
        for name in self._expand(self._named_variables[analysis]):
            if name in self.model_variables:
                ordered += self.list_variables(self.model_variables[name].model)
            ordered.append(name)
        return list(dict.fromkeys(ordered))

    def _list_models(self, analysis: str) -> list[str]:
        """Return the analyses whose fits an analysis needs, directly or through one of them."""
        models: list[str] = []
        waiting = [analysis]
        while waiting:
            for name in self._expand(self._named_variables[waiting.pop()]):
                variable = self.model_variables.get(name)
                if variable is not None and variable.model not in models:
                    models.append(variable.model)
                    waiting.append(variable.model)
        return models

    def _has_propensity_weights(self, query: Query) -> bool:
        variable = self.variables.get(get_query_facts(query).weight_column or "")
        return variable is not None and (isinstance(variable, str) or variable.is_weight)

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


def _list_fitted_models(query: Query) -> list[Query]:
    """Return the models whose coefficients a query reports. A validation reports none."""
    name = schema.display_name(type(query))
    if name in MODEL_KINDS:
        return [query]

    inner_queries = () if name == "validation" else _find_inner_queries(query).values()
    return [model for inner in inner_queries for model in _list_fitted_models(inner)]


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
