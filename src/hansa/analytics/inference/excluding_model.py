"""How a model goes on after a finding of the output checker: without a few people, and with all of its terms.

Removing a covariate would change what the other coefficients mean. So if someone has too much leverage, the server makes
an :class:`~hansa.analytics.exclusions.ExclusionRule`, and the model starts again, with all checks, on the remaining rows.
A column that is then constant, or a combination of the others, has no coefficient, as in R.

The few people with a rare flag or level are never left out; see :mod:`.rare_terms`. Any other finding refuses the model.
"""

from __future__ import annotations

import dataclasses
from abc import abstractmethod
from collections.abc import Mapping, Sequence
from typing import Final

import numpy as np
from msgspec.structs import replace

from hansa.analytics.disclosure.leverage_checks import HighLeverage, select_designs
from hansa.analytics.exclusions import ExclusionRule
from hansa.analytics.factors.query import Design
from hansa.analytics.fit import Fit
from hansa.analytics.formulas.arithmetic import Arithmetic
from hansa.analytics.formulas.coding import DesignColumn
from hansa.analytics.formulas.supports import FORMULA_EXTREMES, find_subject
from hansa.analytics.inference.design_matrix import RegressionQuery
from hansa.analytics.query import Answer, State, Sums, get_min_rows
from hansa.analytics.row_selection import RowFilter, RowSelection
from hansa.analytics.table import TARGET, Table
from hansa.core.disclosure.leverage import find_dependencies
from hansa.core.disclosure.study_supports import Extremes
from hansa.core.disclosure.supports import DisclosureError, LinearIdentity, Support
from hansa.core.disclosure.tallies import count_people
from hansa.core.study.definitions import fold_name
from hansa.core.table import StudyOutline
from hansa.core.tensor import Array
from hansa.errors import MessageRefused

_MAX_RULES: Final = 6
"""Each costs up to four of the rounds that are set aside for the output checker."""
_MAX_LEVERAGE_RULES: Final = 3
"""Without one extreme person the next may stand out. If that goes on, the column needs another scale."""
_MAX_SHARE: Final = 0.1
"""The largest share of its people that a model leaves out, unless they are fewer than ``min_rows``."""
_LEFT_OUT: Final = "left out of this model"
_PEOPLE: Final = "people left out and used"
SMALL_SITES_REMEDY: Final = (
    "fit a model without a term or a random intercept per site, such as a Regression, or a Cox model with"
    ' strata = "site"'
)


class ExcludingModel(RegressionQuery):
    """A regression that leaves out the few people whose values it would reveal."""

    # The server's side. Each method returns the state from which the model starts again, or None if it does not.

    def exclude_people(self, state: State, finding: HighLeverage) -> State | None:
        """Leave out the people who have too much leverage."""
        design = self._read_design(state)
        if design.stage != "query":
            return None

        # The outcome is no such column, so that nobody is selected by it.
        columns = self._index_columns(design)
        labels = list(map(find_subject, finding.choices[0]))
        if not labels:
            return None

        covariates = [name for label in labels for variable, _ in columns[label].parts for name in variable.columns]
        grams = {finding.support: finding.gram.tolist()}
        return self._add_rule(design, ExclusionRule(design.levels, covariates=covariates, grams=grams))

    def exclude_small_sites(self, state: State, min_rows: int) -> State | None:
        """Leave out the people of each site that has too few for sums of its own, so that they are counted."""
        design = self._read_design(state)
        return self._add_rule(design, ExclusionRule(design.levels, min_site_people=min_rows))

    def drop_redundant_columns(self, state: State, gram: Array) -> State | None:
        """Go on without the columns that the pooled Gram matrix shows to carry no information."""
        design = self._read_design(state)
        names = self._name_coefficients(design)

        # Columns that are collinear in all rows are the plan's mistake, which the fit reports.
        has_lost_people = any(rule.covariates for rule in design.exclusions or ())
        identities = []
        for coefficients in find_dependencies(gram):
            identity = LinearIdentity.of(names, coefficients)
            is_constant_flag = len(identity.labels) == 1 and round(identity.constant, 9) in (0, 1)
            if (has_lost_people or is_constant_flag) and self._is_redundant(identity):
                identities.append(identity)

        return self._add_rule(design, ExclusionRule(design.levels, identities=identities)) if identities else None

    def _add_rule(self, design: Design, rule: ExclusionRule) -> State | None:
        rule = replace(rule, identities=list(map(self._put_sites_first, rule.identities)))
        earlier_rules = design.exclusions or []
        rules = [*earlier_rules, rule]
        leverage_rules = sum(bool(each.grams) for each in rules)
        if rule in earlier_rules or _count_exclusions(rules) > _MAX_RULES or leverage_rules > _MAX_LEVERAGE_RULES:
            return None
        if self._variant.omitted:  # the smaller model of a test must have the full model's rows
            return None

        narrowed = replace(design, exclusions=rules)
        if any(map(self._is_site_column, self._list_redundant(narrowed))):
            return None
        if self._list_design_columns(design) and not self._list_design_columns(narrowed):
            return None

        # Without these people, a level may have become rare.
        return self._start_counting(narrowed).to_state()

    def _put_sites_first(self, identity: LinearIdentity) -> LinearIdentity:
        """Make a covariate the redundant column. In place of a site's column, its coefficient would describe that site."""
        coefficients = dict(zip(identity.labels, identity.coefficients, strict=True))
        labels = sorted(coefficients, key=lambda label: not self._is_site_column(label))
        return LinearIdentity(labels, [coefficients[label] for label in labels], identity.constant)

    @abstractmethod
    def _is_site_column(self, name: str) -> bool:
        """Return whether a column of the design matrix is the indicator of a site."""

    def list_redundant_columns(self, state: State) -> list[str]:
        """Return the columns of the design matrix that have no coefficient, because the others determine them."""
        design = self._read_design(state)
        return self._list_redundant(design) if design.stage == "query" else []

    def exempt_monomials(self, support: Support[Table], study: StudyOutline) -> Support[Table]:
        """Return a support under which a covariate that is a unit conversion or a ratio counts as a stored column.

        The dominance rule would refuse the model for one extreme person, whom the check of leverage leaves out instead.
        That check does not cover the outcome or an offset.
        """
        if not isinstance(support, Extremes):
            return support

        formula = self._formula
        outcomes = [number for number in (formula.response, *formula.offsets) if number is not None]
        outcome_columns = [*self._name_numbers(), *self.model_settings.outcome_columns]
        outcome_columns += [name for number in outcomes for name in number.columns]
        unchecked = {fold_name(name) for name in outcome_columns if name}

        # A plan's variable may be named like a term, so each support is matched with its own kind of label.
        if support.name == FORMULA_EXTREMES:
            covariates = [number for number in formula.arguments if not number.is_column]
        else:
            covariates = [Arithmetic.of_column(name) for variable in formula.variables for name in variable.columns]

        forms = {**dict(study.monomials), TARGET: None}  # the alias may stand for any variable
        exempt = frozenset(
            number.text
            for number in covariates
            if number.is_monomial(forms) and unchecked.isdisjoint(map(fold_name, number.columns))
        )
        return dataclasses.replace(support, exempt=exempt)

    # Counting the people.

    def first(self) -> State:
        """Return the initial public state."""
        state = super().first()
        if not self._variant.exclusions:
            return state
        return replace(self._read_design(state), exclusions=list(self._variant.exclusions)).to_state()

    def select_rows(self, state: State) -> RowSelection | None:
        design = self._read_design(state)
        selection = super().select_rows(_keep_everyone(design).to_state(state))
        if selection is None or not design.exclusions:
            return selection

        row_filter = RowFilter(_describe(design.exclusions), lambda table: self._select_rows(table, design)[0])
        return dataclasses.replace(selection, filters=[*selection.filters, row_filter])

    def _counts_people(self, state: State) -> bool:
        """Return whether this is the first of the model's own rounds, and some rule applies."""
        if len(state) > 1:
            return False

        design = self._read_design(state)
        return design.stage == "query" and bool(design.exclusions)

    def shapes(self, state: State) -> Mapping[str, tuple[int, ...]]:
        shapes = super().shapes(state)
        return {**shapes, _PEOPLE: (2,)} if self._counts_people(state) else shapes

    def sums(self, table: Table, state: State) -> Sums:
        sums = super().sums(table, state)
        if not self._counts_people(state):
            return sums

        design = self._read_design(state)
        is_used, _, _ = self._select_rows(table, design)
        is_eligible, _, _ = self._select_rows(table, _keep_everyone(design))
        people = [count_people(table.persons, mask) for mask in (is_eligible & ~is_used, is_used)]
        return {**sums, _PEOPLE: np.array(people, np.float64)}

    def next(self, state: State, total: Sums) -> State | Answer:
        """Return the next round's public state, or the answer, from the aggregated sums."""
        if self._counts_people(state):
            state = _report_people(self._read_design(state), total).to_state()

        return super().next(state, total)

    # A party's side.

    def check_exclusions(self, state: State, *, allows_extreme_values: bool) -> None:
        """Check that a party may leave out the people whom the server's rules name.

        Raises:
            MessageRefused: a rule concerns a rare flag, or an extreme value that the party's own rules do not leave out.
        """
        for rule in self._read_design(state).exclusions or ():
            is_allowed = allows_extreme_values and not rule.identities
            if rule.covariates and not is_allowed:
                raise MessageRefused(
                    f"the server would leave a few people out of the model for '{rule.covariates[0]}', which can reveal"
                    " their outcomes; remove that term from the plan, and upgrade the hub"
                )

    def sum_without_isolated(self, table: Table, state: State, grams: Mapping[str, Array]) -> Sums:
        """Return a round's sums without the people who have too much leverage in these Gram matrices."""
        design = self._read_design(state)
        rule = ExclusionRule(design.levels, grams={name: gram.tolist() for name, gram in grams.items()})
        return self.sums(table, replace(design, exclusions=[*(design.exclusions or ()), rule]).to_state(state))

    def find_excluded_rows(self, table: Table, fit: Fit, weights: Array | None = None) -> Array:
        """Return the mask of the rows whose person a fit has left out. ``weights`` replace the table's."""
        return self._apply_rules(table, fit.exclusions, fit.knots, weights)

    def _select_rows(self, table: Table, design: Design) -> tuple[Array, dict[str, Array], Array]:
        rules = design.exclusions
        if not rules or all(map(_is_omission, rules)):
            return super()._select_rows(table, design)

        is_excluded = table.remember(
            "excluded rows", (self, self._variant, rules), lambda: self._apply_rules(table, rules, self._variant.knots)
        )
        mask, codes, weights = super()._select_rows(table, _keep_everyone(design))
        remains = ~is_excluded[mask]
        return mask & ~is_excluded, {name: column[remains] for name, column in codes.items()}, weights[remains]

    def _apply_rules(
        self,
        table: Table,
        rules: Sequence[ExclusionRule],
        knots: Mapping[str, list[float]] | None,
        weights: Array | None = None,
    ) -> Array:
        """Return the mask of all rows of the people whom the rules exclude.

        Raises:
            MessageRefused: the rules do not suit this model.
        """
        # Rules that omit rare terms may stand between the others, and sum_without_isolated adds one.
        if _count_exclusions(rules) > _MAX_RULES + 1 or len(rules) > 2 * _MAX_RULES + 2:
            raise MessageRefused("the server leaves people out of a model too often")

        full_model = self.vary(knots=knots, omitted=frozenset())
        is_excluded = np.zeros(len(table), bool)
        for index, rule in enumerate(rules):
            if _is_omission(rule):
                continue
            design = Design(stage="query", levels=rule.levels, exclusions=list(rules[:index]))
            is_excluded |= full_model._apply_rule(table, design, rule, weights)

        persons = table.persons
        return is_excluded if persons is None else np.isin(persons, persons[is_excluded])

    def _apply_rule(self, table: Table, design: Design, rule: ExclusionRule, weights: Array | None) -> Array:
        """Return the mask of the rows that a rule finds in the design for which it was made."""
        mask, _, _ = self._select_rows(table, design)
        if count_people(table.persons, mask) < rule.min_site_people:
            return mask

        is_found = np.zeros(len(table), bool)
        for support in select_designs(self._declare_supports(design, design.to_state())):
            if support.name in rule.grams:
                is_found |= support.find_isolated_rows(table, np.array(rule.grams[support.name]), weights)
        return is_found

    def _index_columns(self, design: Design) -> dict[str, DesignColumn]:
        """Return the columns that the output checker judges, other than the outcome, by name."""
        return {column.name: column for column in (*self._list_design_columns(design), *self._list_margins(design))}


def _is_omission(rule: ExclusionRule) -> bool:
    """Return whether a rule omits rare terms, and so leaves out nobody."""
    return bool(rule.omitted or rule.merged)


def _count_exclusions(rules: Sequence[ExclusionRule]) -> int:
    return sum(not _is_omission(rule) for rule in rules)


def _keep_everyone(design: Design) -> Design:
    """Return the design without the rules that leave people out."""
    return replace(design, exclusions=list(filter(_is_omission, design.exclusions or ())))


def describe_excluded_people(model: Answer, place: str) -> list[str]:
    """Return a model's remark on whom it leaves out, for a result that uses it. ``place`` completes "left out of"."""
    return [remark.replace(_LEFT_OUT, f"left out of {place}") for remark in model.sentences if _LEFT_OUT in remark]


def require_small_share(share: float, reason: str, remedy: str) -> None:
    """Raise ``DisclosureError`` if a model may not leave out this share of its people."""
    if share > _MAX_SHARE:
        raise DisclosureError(
            f"more than {_MAX_SHARE:.0%} of the people would have to be left out for {reason}", remedy=remedy
        )


def _describe(rules: Sequence[ExclusionRule]) -> str:
    """Return the phrase that completes "left out for"."""
    covariates = dict.fromkeys(name for rule in rules for name in rule.covariates)
    reasons = []
    if covariates:
        reasons.append(f"an extreme value of {' or '.join(covariates)}")
    if any(rule.min_site_people for rule in rules):
        reasons.append("being at a very small site")
    return ", or for ".join(reasons) or "an extreme value"


def _report_people(design: Design, total: Sums) -> Design:
    """Return the design with a first remark on the people who are left out.

    Raises:
        DisclosureError: they are more than a few.
    """
    excluded, used = np.rint(total[_PEOPLE]).astype(int).tolist()
    if not excluded:
        return design

    reason = _describe(design.exclusions or ())
    remedy = "take the logarithm of a skewed covariate, and merge or remove rare ones"
    if any(rule.min_site_people for rule in design.exclusions or ()):
        remedy = SMALL_SITES_REMEDY
    if excluded >= get_min_rows(total):
        require_small_share(excluded / (excluded + used), reason, remedy)

    # A number here could be subtracted from the step of the accounting that these people are merged into.
    remark = f"Some people are {_LEFT_OUT} for {reason}, because the estimates would reveal their data."
    return replace(design, remarks=[remark, *design.remarks])
