"""The design matrix of a regression, from a list of covariates or from a formula.

A *factor* is a categorical covariate, and its values are its *levels*. In treatment coding one level is the reference,
and each other level gets a 0/1 column. A list of covariates is the formula that has a term for each, so both take the same
path; :mod:`hansa.analytics.formulas` has the syntax and the coding of interactions.
"""

from __future__ import annotations

import copy
import dataclasses
import re
from abc import abstractmethod
from collections.abc import Mapping, Sequence
from functools import partial
from typing import ClassVar, NamedTuple, Self

import numpy as np

from hansa.analytics.disclosure.declarations import declare_products
from hansa.analytics.exclusions import ExclusionRule, list_merged_factors, list_omitted_columns
from hansa.analytics.factors.labels import (
    Label,
    find_level,
    format_level,
    normalize_label,
    normalize_labels,
    read_numeric_covariates,
)
from hansa.analytics.factors.query import Design, FactorQuery
from hansa.analytics.fit import Fit
from hansa.analytics.formulas import supports as formula_supports
from hansa.analytics.formulas.arithmetic import Arithmetic
from hansa.analytics.formulas.coding import Coding, DesignColumn, list_design_columns, list_margins
from hansa.analytics.formulas.parser import Formula, Term, name_term, parse_formula
from hansa.analytics.formulas.splines import Spline
from hansa.analytics.formulas.variables import Categorical, Computed, Lookup, Variable
from hansa.analytics.inference.coefficients import Estimates
from hansa.analytics.inference.contrasts import parse_contrast
from hansa.analytics.inference.knot_search import KnotSearch
from hansa.analytics.inference.nested_models import NestedModels
from hansa.analytics.inference.newton import INTERCEPT
from hansa.analytics.inference.refitting import Refittable
from hansa.analytics.options import Groupable, Weightable
from hansa.analytics.query import Answer, Query, State, drop_site
from hansa.analytics.table import TARGET, Table
from hansa.core.disclosure import Support
from hansa.core.disclosure.supports import LinearIdentity
from hansa.core.query_facts.record import QueryFacts, drop_unset
from hansa.core.tensor import Array
from hansa.errors import ConfigError, RunError, nearest


class _Variant(NamedTuple):
    """How one of the fits that a regression expands to differs from the plan's settings.

    Args:
        knots: all knots of each spline that leaves some open; None before the search for them.
        omitted: the terms that the fit leaves out, although it requires their values; None outside a likelihood-ratio test.
        exclusions: those of the full model, for the smaller model of such a test.
    """

    knots: Mapping[str, list[float]] | None = None
    omitted: frozenset[Term] | None = None
    exclusions: Sequence[ExclusionRule] = ()


class ModelSettings(NamedTuple):
    """The settings that only some regressions have, as the code that they share reads them.

    Args:
        family: ``"linear"``, ``"logistic"``, ``"poisson"`` or ``"cox"``.
        outcome_columns: the settings that name the outcome and its exposure, with None for one that is unset.
        target: the response; None if the model has no such setting.
        has_event_value: whether the plan says which value of the outcome is the event.
        ridge, firth: the strength of the ridge penalty, and whether Firth's penalty applies.
        robust: whether the plan asks for sandwich standard errors; None if the model has no such setting.
        cluster: the column with the clusters; None if the plan names none.
        strata: the columns with the strata.
    """

    family: str
    outcome_columns: tuple[str | None, ...]
    target: str | None = None
    has_event_value: bool = False
    ridge: float = 0.0
    firth: bool = False
    robust: bool | None = None
    cluster: str | None = None
    strata: tuple[str, ...] = ()


class RegressionQuery(Groupable, Weightable, FactorQuery, Refittable):
    """The base of regressions, which build their design matrix from these settings.

    A subclass takes formulas if it declares the field ``formula``, and calls :meth:`_normalize_factors` in
    ``__post_init__``. A formula's left side then sets the field ``target``; a subclass without that field takes none.
    Likewise it may declare ``contrasts``, if it reports with :meth:`_build_answer`, and ``likelihood_ratio_tests``, if its
    notes have ``log_likelihood`` and, for a model without an intercept, ``null_log_likelihood``.

    Attributes:
        columns: the covariates; empty if there is a formula.
        formula: the model formula; empty for none.
        factors: the numeric covariates to treat as factors. A column of strings always is one.
        levels: for some factors, the levels to use.
        reference: for some factors, the reference level. Otherwise it is the first in the declared or sorted order.
        contrasts: linear combinations of the coefficients.
        likelihood_ratio_tests: the terms to test.
    """

    columns: tuple[str, ...]
    formula: str = ""
    factors: tuple[str, ...]
    levels: Mapping[str, tuple[Label, ...]]
    reference: Mapping[str, Label]
    contrasts: tuple[str, ...] = ()
    likelihood_ratio_tests: tuple[str, ...] = ()

    _variant = _Variant()  # It is no setting, so neither a plan nor dataclasses.replace can give it.

    formula_settings: ClassVar[tuple[str, ...]] = ("formula", "contrasts", "likelihood_ratio_tests")
    """The settings whose text is no column's name. :attr:`formula_columns` has the columns that they read."""
    _supports_offset: ClassVar[bool] = False
    """Whether the subclass adds :meth:`_read_offset` to its linear predictor."""
    _supports_computed_response: ClassVar[bool] = False
    """Whether the subclass evaluates a left side such as ``log(cost)``."""
    _may_omit_intercept: ClassVar[bool] = False
    """Whether the subclass fits a formula with ``0 +``."""
    _has_intercept: ClassVar[bool] = True
    """Whether the subclass estimates an intercept, unless the formula removes it."""

    # Settings.

    @property
    @abstractmethod
    def model_settings(self) -> ModelSettings:
        """The settings that only some regressions have."""

    def facts(self) -> QueryFacts:
        model = self.model_settings
        in_settings = drop_unset(*self.columns, self.by, *model.outcome_columns, *model.strata)
        only_in_formula = [name for name in self.formula_columns if name not in in_settings]

        return dataclasses.replace(
            super().facts(),
            analysed_columns=(*in_settings, *only_in_formula),
            listed_columns=self.columns,
            non_column_settings=self.formula_settings,
            further_columns=(*self.formula_columns, *drop_site(model.strata)),
            expressions=self.formula_expressions,
            list_covariates=self.list_covariates,
            is_linear_model=model.family == "linear",
            has_robust_setting=model.robust is not None,
        )

    def _normalize_factors(self) -> None:
        """Check the formula, take ``target`` from it, and normalize the labels of ``levels`` and ``reference``.

        Raises:
            ConfigError: the formula is invalid, a factor is no covariate, or a reference level is not among the levels.
        """
        owner = type(self).__name__
        if self.formula:
            try:
                self._apply_formula()
            except ConfigError as error:
                raise ConfigError(f"{owner}: the formula {self.formula[:200]!r}: {error}") from None

        if self.computed_response is not None and self.model_settings.has_event_value:
            raise ConfigError(f"{owner}: event_value needs a column as the left side of the formula; remove one")

        covariates = self._list_covariates()
        for name in (*self.factors, *self.levels, *self.reference):
            if name not in covariates:
                place = "the formula" if self.formula else "columns"
                raise ConfigError(f"{owner}: the factor '{name}' is not in {place}; {nearest(name, covariates)}")

        levels = {name: normalize_labels(f"{owner}: levels", values, minimum=2) for name, values in self.levels.items()}
        reference = {name: normalize_label(f"{owner}: reference", value) for name, value in self.reference.items()}
        object.__setattr__(self, "levels", levels)
        object.__setattr__(self, "reference", reference)
        self._require_consistent_levels()
        self._require_valid_tests()

    def _apply_formula(self) -> None:
        """Check that the query can fit its formula, and set ``target`` to the column of the left side."""
        formula = parse_formula(self.formula)
        if self.columns:
            raise ConfigError("it names the covariates, so remove columns")
        if formula.offsets and not self._supports_offset:
            raise ConfigError("this model takes no offset")
        if not formula.has_intercept and not self._may_omit_intercept:
            raise ConfigError("this model cannot do without an intercept or a baseline; remove '0 +' or '- 1'")
        if not formula.has_intercept and not formula.terms:
            raise ConfigError("it has no coefficient")
        if formula.response is None:
            return

        target = self.model_settings.target
        if target is None:
            raise ConfigError("the left side must be Surv(TIME, EVENT), or absent if other settings name the outcome")
        if not formula.response.is_column and not self._supports_computed_response:
            raise ConfigError("the left side must be a column; define it among the plan's variables")

        column = formula.response.columns[0]
        if target not in (TARGET, column):
            raise ConfigError(f"it names the response, so remove target={target!r}")
        object.__setattr__(self, "target", column)

    def _require_consistent_levels(self) -> None:
        """Raise ``ConfigError`` if the formula and the settings contradict each other on levels or references."""
        owner = type(self).__name__
        declared = self._declare_levels()
        for variable in self._formula.variables:
            if isinstance(variable, Categorical):
                has_other_levels = variable.levels and _read_levels(variable) != declared[variable.column]
                setting = self.reference.get(variable.column)
                has_other_reference = setting is not None and self._get_reference(variable) != setting
                if has_other_levels or has_other_reference:
                    raise ConfigError(f"{owner}: {variable.name} contradicts another setting of '{variable.column}'")

        for name, value in self.list_references():
            if declared[name] and find_level(value, declared[name]) is None:
                raise ConfigError(f"{owner}: the reference {format_level(value)!r} is not among the levels of '{name}'")

    def _require_valid_tests(self) -> None:
        """Raise ``ConfigError`` if a contrast or a likelihood-ratio test cannot apply to this model."""
        owner = type(self).__name__
        names = [INTERCEPT, "Intercept", *(variable.name for variable in self._formula.variables)]
        for contrast in self.contrasts:
            # The names of the coefficients are known only once the levels are, but each contains that of a variable.
            if not any(name in contrast for name in names):
                raise ConfigError(
                    f"{owner}: the contrast {contrast!r} names no coefficient; {nearest(contrast, names)}"
                )

        model = self.model_settings
        has_wald_tests = model.cluster is not None
        conflicts = {
            "robust": model.robust and not has_wald_tests,
            "ridge": model.ridge != 0,
            "firth": model.firth and not has_wald_tests,
        }
        for setting, is_conflict in conflicts.items():
            if self.likelihood_ratio_tests and is_conflict:
                raise ConfigError(
                    f"{owner}: likelihood_ratio_tests are not valid with {setting}; use contrasts, which are Wald tests"
                )

        for test in self.likelihood_ratio_tests:
            try:
                omitted = self.find_tested_terms(test)
            except ConfigError as error:
                raise ConfigError(f"{owner}: likelihood_ratio_tests has {test!r}: {error}") from None
            if not self._formula.has_intercept and omitted == set(self._formula.terms):
                raise ConfigError(f"{owner}: likelihood_ratio_tests has {test!r}, which leaves no coefficient")

    def find_tested_terms(self, test: str) -> frozenset[Term]:
        named = Formula.of_columns([test]) if test in self.list_covariates() else parse_formula(test)
        if not named.terms or named.response or named.offsets or not named.has_intercept:
            raise ConfigError("it must be a term, or several joined by +")

        omitted: list[Term] = []
        for pattern in named.terms:
            matches = self._formula.find_terms(pattern)
            if not matches:
                hint = nearest(name_term(pattern), list(map(name_term, self._formula.terms)))
                raise ConfigError(f"the model has no term {name_term(pattern)}; {hint}")
            omitted += matches
        return frozenset(omitted)

    @property
    def _formula(self) -> Formula:
        """The parsed formula, or the one that ``columns`` stands for."""
        return parse_formula(self.formula) if self.formula else Formula.of_columns(self.columns)

    @property
    def computed_response(self) -> Arithmetic | None:
        """The formula's left side, unless it has none or that is a column as it stands."""
        response = self._formula.response
        return None if response is None or response.is_column else response

    @property
    def formula_columns(self) -> list[str]:
        """The columns that the formula reads on either side; none if there is no formula."""
        return list(self._formula.columns) if self.formula else []

    @property
    def formula_expressions(self) -> dict[str, list[str]]:
        """The formula's arithmetic and splines, each with its columns. A node's policy treats them like a plan's variables."""
        formula = self._formula
        computed = {arithmetic.text: arithmetic.columns for arithmetic in formula.computed}
        return computed | {spline.name: spline.columns for spline in formula.splines}

    def list_covariates(self) -> list[str]:
        """Return the columns that the terms read, whether ``columns`` or the formula names them."""
        return list(dict.fromkeys(name for variable in self._formula.variables for name in variable.columns))

    def _list_column_variables(self) -> list[Lookup | Categorical]:
        """Return the variables that are a column as it stands, and so may be factors."""
        return [variable for variable in self._formula.variables if isinstance(variable, Lookup | Categorical)]

    def _list_covariates(self) -> Sequence[str]:
        return list(dict.fromkeys(variable.column for variable in self._list_column_variables()))

    def _declare_levels(self) -> Mapping[str, Sequence[Label]]:
        """Return the factors that any setting names, each with its levels; none if these are to be discovered."""
        declared: dict[str, Sequence[Label]] = {}
        for variable in self._list_column_variables():
            name = variable.column
            if isinstance(variable, Categorical):
                declared[name] = self.levels.get(name) or declared.get(name) or _read_levels(variable)
            elif self._is_set_as_factor(name):
                declared.setdefault(name, self.levels.get(name, ()))
        return declared

    def _is_set_as_factor(self, name: str) -> bool:
        return name in self.factors or name in self.levels or name in self.reference

    def _get_reference(self, variable: Lookup | Categorical) -> Label | None:
        """Return the reference level that the plan chooses for a factor; None if it chooses none."""
        if isinstance(variable, Categorical) and variable.reference is not None:
            return normalize_label(f"the reference of {variable.name}", variable.reference)
        return self.reference.get(variable.column)

    def list_references(self) -> list[tuple[str, Label]]:
        """Return each reference level that the plan chooses, with its column."""
        pairs = [(variable.column, self._get_reference(variable)) for variable in self._list_column_variables()]
        return list(dict.fromkeys((name, label) for name, label in pairs if label is not None))

    def list_labels(self) -> Sequence[tuple[str, Label]]:
        # A reference is one of its factor's levels, if the plan lists those.
        declared = self._declare_levels()
        references = [(name, label) for name, label in self.list_references() if not declared[name]]
        return [*super().list_labels(), *references]

    # Settings that need several fits.

    def expand(self) -> Query:
        if self._variant.knots is None and self.list_open_splines():
            return KnotSearch(self)

        if self._variant.omitted is None and self.likelihood_ratio_tests:
            return NestedModels(self)

        return super().expand()

    def vary(
        self,
        *,
        knots: Mapping[str, list[float]] | None = None,
        omitted: frozenset[Term] | None = None,
        exclusions: Sequence[ExclusionRule] = (),
    ) -> Self:
        variant = self._variant
        if knots is not None:
            variant = variant._replace(knots=knots)
        if omitted is not None:
            variant = variant._replace(omitted=omitted, exclusions=exclusions)

        varied = copy.copy(self)
        object.__setattr__(varied, "_variant", variant)
        if omitted:
            object.__setattr__(varied, "contrasts", ())  # they may name a coefficient that is gone
        return varied

    def list_open_splines(self) -> list[Spline]:
        return [spline for spline in self._formula.splines if None in spline.knots]

    def accepts_knots(self, knots: Mapping[str, Sequence[float]]) -> bool:
        return all(spline.accepts(knots.get(spline.name, ())) for spline in self.list_open_splines())

    @property
    def _fitted_formula(self) -> Formula:
        """The formula without the terms that this fit leaves out."""
        formula = self._formula
        omitted = self._variant.omitted
        if not omitted:
            return formula
        return dataclasses.replace(formula, terms=tuple(term for term in formula.terms if term not in omitted))

    @property
    def has_coefficients(self) -> bool:
        formula = self._fitted_formula
        has_columns = bool(formula.terms)
        if rules := self._variant.exclusions:
            design = Design(stage="query", levels=rules[-1].levels, exclusions=list(rules))
            has_columns = bool(self._list_design_columns(design))
        return has_columns or (self._has_intercept and formula.has_intercept)

    # Columns that the others determine, once a few people are left out.

    def _is_redundant(self, identity: LinearIdentity) -> bool:
        """Return whether the fit is the same without the last column of an identity that all rows satisfy."""
        needs_intercept = identity.constant != 0 and not self._formula.has_intercept
        shares_penalty = self.model_settings.ridge != 0 and len(identity.labels) > 1
        return not needs_intercept and not shares_penalty

    def _list_redundant(self, design: Design) -> list[str]:
        """Return the names of the formula's columns that are omitted, or add nothing to the others in the rows used."""
        if not design.exclusions:
            return []

        names = {column.name for column in list_design_columns(self._fitted_formula, self._code_variables(design))}
        identities = [identity for identity in _list_identities(design) if set(identity.labels) <= names]
        determined = [identity.labels[-1] for identity in identities if self._is_redundant(identity)]
        return [*determined, *self._list_omitted(design)]

    def _list_omitted(self, design: Design) -> list[str]:
        """Return the names of the formula's columns that are or contain one that a rule omits as rare."""
        labels = list_omitted_columns(design.exclusions or ())
        if not labels:
            return []

        # The rules are those of the full model, even in the smaller model of a test.
        codings = {variable: self._code_variable(design, variable) for variable in self._formula.variables}
        all_columns = list_design_columns(self._formula, codings)
        judged = (*all_columns, *list_margins(all_columns, codings))
        rare_parts = [set(column.parts) for column in judged if column.name in labels]

        columns = list_design_columns(self._fitted_formula, codings)
        return [column.name for column in columns if any(parts <= set(column.parts) for parts in rare_parts)]

    def _list_omitted_variables(self, design: Design) -> list[Variable]:
        """Return the variables that remain in no column, because they are rare or occur only with a rare one."""
        omitted = self._list_omitted(design)
        if not omitted:
            return []

        columns = list_design_columns(self._fitted_formula, self._code_variables(design))
        remaining = {variable for column in columns if column.name not in omitted for variable, _ in column.parts}
        affected = [variable for column in columns if column.name in omitted for variable, _ in column.parts]
        return [variable for variable in dict.fromkeys(affected) if variable not in remaining]

    def list_omitted_covariates(self, state: State) -> list[str]:
        design = self._read_design(state)
        omitted = self._list_omitted_variables(design) if design.stage == "query" else []
        read = {name for variable in self._formula.variables if variable not in omitted for name in variable.columns}
        read |= {name for offset in self._formula.offsets for name in offset.columns}
        return [name for name in self.list_covariates() if name not in read]

    def list_omitted_interactions(self, fit: Fit, name: str) -> list[str]:
        """Return the rare interactions that a fit omits, and without which a coefficient has another meaning."""
        design = Design(stage="query", levels=fit.levels, exclusions=fit.exclusions)
        variables = self.find_variables(fit, name)
        return [other for other in self._list_omitted(design) if variables < self.find_variables(fit, other)]

    def _list_contrasts(self, design: Design) -> list[str]:
        """Return the contrasts that name no redundant column."""
        mentions = [re.compile(rf"(?<!\w){re.escape(name)}(?!\w)") for name in self._list_redundant(design)]
        return [text for text in self.contrasts if not any(mention.search(text) for mention in mentions)]

    # The columns of the design matrix.

    def _is_factor(self, design: Design, variable: Variable) -> bool:
        if not isinstance(variable, Lookup):
            return isinstance(variable, Categorical)
        if variable.column not in design.levels:
            return False

        # A column of numbers stays a number although another term has it in C().
        name = variable.column
        is_factor_elsewhere = not self._is_set_as_factor(name) and name in self._declare_levels()
        return not (is_factor_elsewhere and _are_numbers(design.levels[name]))

    def _find_reference(self, design: Design, variable: Lookup | Categorical) -> int | None:
        """Return the index of a factor's reference level; None if the plan's is not among its levels."""
        reference = self._get_reference(variable)
        if reference is None:
            return 0

        # No line shows the reference of a factor that has a single level, or whose levels are merged.
        levels = design.levels[variable.column]
        index = find_level(reference, levels)
        has_no_lines = len(levels) == 1 or variable.column in list_merged_factors(design.exclusions or ())
        return 0 if index is None and has_no_lines else index

    def _code_variable(self, design: Design, variable: Variable) -> Coding:
        """Return a variable's columns, named as in statsmodels: ``arm[T.drug]``, ``C(ward)[T.2]``, ``bs(age, df=4)[0]``."""
        if isinstance(variable, Spline):
            names = {index: f"{variable.name}[{index}]" for index in range(variable.size)}
            spans_constant = variable.kind == "cr"
            return Coding(names, dict(list(names.items())[1:]) if spans_constant else None)
        if isinstance(variable, Computed) or not self._is_factor(design, variable):
            return Coding({0: variable.name})

        levels = design.levels[variable.column]
        prefix = f"C({variable.name})" if isinstance(variable, Lookup) and _are_numbers(levels) else variable.name
        reference = self._find_reference(design, variable)
        labels = dict(enumerate(map(format_level, levels)))
        return Coding(
            full={index: f"{prefix}[{label}]" for index, label in labels.items()},
            reduced={index: f"{prefix}[T.{label}]" for index, label in labels.items() if index != reference},
        )

    def _list_design_columns(self, design: Design) -> list[DesignColumn]:
        codings = self._code_variables(design)
        columns = list_design_columns(self._fitted_formula, codings)
        redundant = self._list_redundant(design)
        return [column for column in columns if column.name not in redundant]

    def _list_margins(self, design: Design) -> list[DesignColumn]:
        """Return the parts of interactions that are no columns themselves, and that no identity has settled."""
        margins = list_margins(self._list_design_columns(design), self._code_variables(design))
        settled = [identity.labels[-1] for identity in _list_identities(design)]
        return [margin for margin in margins if margin.name not in settled]

    def _code_variables(self, design: Design) -> dict[Variable, Coding]:
        return {variable: self._code_variable(design, variable) for variable in self._fitted_formula.variables}

    def _name_coefficients(self, design: Design) -> list[str]:
        """Return the names of the design matrix's columns, without the intercept."""
        return [column.name for column in self._list_design_columns(design)]

    def _describe_factors(self, design: Design) -> list[str]:
        """Return the remarks that state the reference levels.

        Raises:
            RunError: a reference level has too few rows.
        """
        factors = [variable for variable in self._list_column_variables() if self._is_factor(design, variable)]
        factors.sort(key=lambda variable: list(design.levels).index(variable.column))

        remarks = []
        for variable in factors:
            name = variable.column
            labels = list(map(format_level, design.levels[name]))
            reference = self._find_reference(design, variable)
            if reference is None:
                label = format_level(self._get_reference(variable) or 0.0)
                raise RunError(
                    f"the reference level {label!r} of '{name}' has too few rows or does not occur",
                    remedy=f"choose one of {', '.join(labels[:10])}",
                )

            suffix = ", its only level, so it has no coefficient" if len(labels) == 1 else ""
            remarks.append(f"The reference level of {name} is {labels[reference]}{suffix}.")

        return remarks

    def _get_knots(self, spline: Spline) -> list[float]:
        planned = [knot for knot in spline.knots if knot is not None]
        return planned if len(planned) == len(spline.knots) else (self._variant.knots or {})[spline.name]

    def _require_contrasts(self, design: Design, names: Sequence[str]) -> None:
        """Raise ``RunError`` if a contrast is no combination of these coefficients, so that no fit is wasted."""
        for contrast in self._list_contrasts(design):
            parse_contrast(contrast, names)

    # A party's rows.

    def check(self, table: Table) -> None:
        super().check(table)
        for arithmetic in self._formula.arguments:
            arithmetic.evaluate(table)

    def supports(self, state: State) -> Sequence[Support[Table]]:
        formula = self._formula
        supports = [*super().supports(state), *formula_supports.declare_domain(formula.computed)]
        design = self._read_design(state)
        if design.stage != "query":
            return supports

        def find_rows(table: Table) -> Array:
            mask, _, _ = self._select_rows(table, design)
            return mask

        constant = [identity.labels[0] for identity in _list_identities(design) if len(identity.labels) == 1]
        constant += [variable.name for variable in self._list_omitted_variables(design)]
        settled = [term.argument for term in formula.variables if isinstance(term, Computed) and term.name in constant]
        computed = [number for number in formula.computed if number not in settled]
        knots = {spline: self._get_knots(spline) for spline in formula.splines}
        for support in (
            *formula_supports.declare_values(computed, find_rows),
            *formula_supports.declare_intervals(knots, find_rows),
        ):
            supports.append(dataclasses.replace(support, tally_key=self._identify(design)))
        return supports

    def _name_incomplete_columns(self) -> Sequence[str]:
        return [*super()._name_incomplete_columns(), *(arithmetic.text for arithmetic in self._formula.arguments)]

    def _find_complete_rows(self, table: Table, design: Design) -> Array:
        find_rows_with_columns = partial(super()._find_complete_rows, table, design)

        def find_rows() -> Array:
            complete = find_rows_with_columns()
            for arithmetic in self._formula.arguments:
                complete &= np.isfinite(arithmetic.evaluate(table))
            return complete

        return table.remember("complete rows", self._identify(design), find_rows).copy()

    def _select_rows(self, table: Table, design: Design) -> tuple[Array, dict[str, Array], Array]:
        select_rows = partial(super()._select_rows, table, design)
        mask, codes, weights = table.remember("selected rows", self._identify(design), select_rows)
        return mask.copy(), dict(codes), weights.copy()

    def _identify(self, design: Design) -> object:
        """Return what determines the rows and the design matrix, so that a party computes them only once."""
        return (self, self._variant, design.levels, design.exclusions or [])

    def _read_offset(self, table: Table) -> Array:
        """Return each row's offset: the sum of the formula's, and 0 if it has none."""
        return sum((offset.evaluate(table) for offset in self._formula.offsets), np.zeros(len(table)))

    def _declare_matrix(self, design: Design, outcome: str, outcome_index: int) -> list[Support[Table]]:
        """Return the supports of the products of the design matrix's columns and the outcome.

        Args:
            design: the factors' levels.
            outcome, outcome_index: the outcome's name, and its position among the columns of ``_read_numbers``.
        """
        # The parts of interactions are judged too: age and age:flag differ only in the rows without the flag.
        columns = self._list_design_columns(design)
        margins = self._list_margins(design)
        labels = [*(column.name for column in (*columns, *margins)), outcome]

        def read_variables(table: Table) -> Array:
            mask, codes, _ = self._select_rows(table, design)
            x, numbers, _ = self._build_matrix(table, design)
            margin_values = self._fill_matrix(table, design, margins, mask, codes)

            variables = np.full((len(table), len(labels)), np.nan, order="F")
            for column, values in zip(variables.T, (*x.T, *margin_values.T, numbers[:, outcome_index]), strict=True):
                column[mask] = values
            return variables

        supports = declare_products(labels, read_variables, design=slice(len(columns)))
        return [dataclasses.replace(support, tally_key=(self._identify(design), outcome_index)) for support in supports]

    def _build_matrix(self, table: Table, design: Design) -> tuple[Array, Array, Array]:
        """Return three arrays for the rows that the query covers.

        Returns:
            The design matrix without an intercept, shape (rows, coefficients); the columns of ``_read_numbers``, such
            as the outcome; and the weights. They are read-only, because later rounds get the same ones.
        """

        def build() -> tuple[Array, Array, Array]:
            mask, codes, weights = self._select_rows(table, design)
            x = self._fill_matrix(table, design, self._list_design_columns(design), mask, codes)
            arrays = x, self._read_numbers(table).compress(mask, axis=0), weights
            for array in arrays:
                array.flags.writeable = False
            return arrays

        return table.remember("design matrix", self._identify(design), build)

    def _fill_matrix(
        self, table: Table, design: Design, columns: Sequence[DesignColumn], mask: Array, codes: Mapping[str, Array]
    ) -> Array:
        """Return some columns for the rows in ``mask``. ``codes`` has the index of their level in each factor."""
        values: dict[Variable, Array] = {}  # one row per column of the variable
        for variable in {variable for column in columns for variable, _ in column.parts}:
            if isinstance(variable, Spline):
                argument = variable.argument.evaluate(table)[mask]
                values[variable] = variable.evaluate(argument, self._get_knots(variable)).T
            elif isinstance(variable, Computed):
                values[variable] = variable.argument.evaluate(table)[mask][None]
            elif self._is_factor(design, variable):
                n_levels = len(design.levels[variable.column])
                values[variable] = np.arange(n_levels)[:, None] == codes[variable.column]
            else:
                values[variable] = read_numeric_covariates(table, [variable.column])[:, 0][mask][None]

        transposed = np.ones((len(columns), np.count_nonzero(mask)))
        for products, column in zip(transposed, columns, strict=True):
            for variable, index in column.parts:
                products *= values[variable][index]
        return transposed.T

    # The fitted model.

    def _record_fit(self, design: Design, names: Sequence[str], coefficients: Array) -> Fit:
        """Return the answer's ``fit``. ``names`` are those of :meth:`_name_coefficients`, after the intercept if any."""
        return Fit(
            list(names),
            coefficients.tolist(),
            design.levels,
            dict(self._variant.knots or {}),
            left_out=self._list_redundant(design),
            exclusions=design.exclusions or [],
        )

    def _build_answer(
        self, design: Design, estimates: Estimates, kind: str, notes: Mapping[str, float], remarks: Sequence[str]
    ) -> Answer:
        """Return the table of coefficients, with the covariance matrix, the contrasts and the fit."""
        return Answer.of(
            estimates.names,
            estimates.tabulate(),
            notes,
            remarks=[*remarks, *self._formula.remarks, *estimates.describe_perfect_fit()],
            kind=kind,
            tables=estimates.list_tables(self._list_contrasts(design)),
            fit=self._record_fit(design, estimates.names, estimates.values),
        )

    def list_reference_levels(self, fit: Fit) -> dict[str, str]:
        """Return the reference level that each factor has in one of this query's fits."""
        design = Design(stage="query", levels=fit.levels)
        return {
            variable.column: format_level(fit.levels[variable.column][self._find_reference(design, variable) or 0])
            for variable in self._list_column_variables()
            if self._is_factor(design, variable)
        }

    def find_variables(self, fit: Fit, name: str) -> set[Variable]:
        """Return the variables of a coefficient's term. The intercept has none."""
        columns = self._list_design_columns(Design(stage="query", levels=fit.levels))
        return {variable for column in columns if column.name == name for variable, _ in column.parts}

    def list_coding_dependencies(self, fit: Fit, name: str) -> tuple[list[str], list[str]]:
        """Return the factors whose reference levels, and the splines whose fitted knots, decide what a coefficient means.

        They are those in the coefficient's own term, and in every interaction that contains that term.
        """
        design = Design(stage="query", levels=fit.levels)
        variables = self.find_variables(fit, name)
        related = [variable for term in self._formula.terms if variables <= set(term) for variable in term]

        factors = [variable.columns[0] for variable in related if self._is_factor(design, variable)]
        splines = [variable.name for variable in related if isinstance(variable, Spline) and None in variable.knots]
        return factors, splines

    def predict(self, table: Table, fit: Fit) -> Array:
        """Return each row's linear predictor, including the offset. The response is not read.

        Args:
            table: a party's rows, which need not be those of the fit.
            fit: the ``fit`` of this query's answer.

        Returns:
            Shape (rows,), with NaN for a row that has a missing value, or a level that the fit lacks.

        Raises:
            RunError: the fit belongs to another query.
        """
        omissions = [rule for rule in fit.exclusions if rule.merged]
        design = Design(stage="query", levels=fit.levels, exclusions=omissions)
        has_intercept = fit.names[:1] == [INTERCEPT]
        n_intercepts = int(has_intercept)

        has_own_factors = set(self._declare_levels()) <= set(fit.levels) <= set(self._list_covariates())
        is_consistent = has_own_factors and len(fit.names) == len(fit.coefficients) and self.accepts_knots(fit.knots)
        columns = self._list_design_columns(design) if is_consistent else []
        if fit.left_out:
            columns = [column for column in columns if column.name in fit.names]
        if not is_consistent or fit.names[n_intercepts:] != [column.name for column in columns]:
            raise RunError(f"the fitted coefficients do not belong to this {type(self).__name__}")

        codes = {name: self._encode_factor(table, design, name) for name in fit.levels}
        x = self.vary(knots=fit.knots)._fill_matrix(table, design, columns, np.ones(len(table), bool), codes)

        intercept = fit.coefficients[0] if has_intercept else 0.0
        with np.errstate(all="ignore"):
            predictor = intercept + x @ np.array(fit.coefficients[n_intercepts:]) + self._read_offset(table)

        is_known = np.all([np.isfinite(predictor), *(column_codes >= 0 for column_codes in codes.values())], axis=0)
        return np.where(is_known, predictor, np.nan)


def _list_identities(design: Design) -> list[LinearIdentity]:
    """Return the identities that all rows used satisfy."""
    return [identity for rule in design.exclusions or () for identity in rule.identities]


def _read_levels(variable: Categorical) -> Sequence[Label]:
    return normalize_labels(f"the levels of {variable.name}", variable.levels, minimum=2)


def _are_numbers(levels: Sequence[Label]) -> bool:
    return all(format_level(level).removeprefix("-").replace(".", "", 1).isdecimal() for level in levels)


def flag_weights(table: Table, weights: Array) -> Array:
    """Return whether a party has sample weights, and whether one of them is fractional."""
    has_weights = table.weights is not None
    has_fractional_weights = (weights != np.rint(weights)).any()
    return np.array([has_weights, has_fractional_weights], float)


def describe_errors(flags: Array, robust: bool) -> list[str]:
    """Return the remark on how the standard errors treat the weights, from the sum of :func:`flag_weights`."""
    weighted_parties = flags[0]
    is_weighted = weighted_parties > 0.5  # The count of parties is summed as a float, so this means "at least one".
    if robust and is_weighted:
        return ["Standard errors are robust (sandwich, HC0), with the weights as sampling weights."]
    if robust:
        return ["Standard errors are robust (sandwich, HC0)."]
    if is_weighted:
        return ["Weights count as frequencies; for sampling weights, set robust to correct the standard errors."]
    return []
