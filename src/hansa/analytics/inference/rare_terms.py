"""What a model does with a *rare term*: a flag, a level or a part of an interaction that singles out a few people.

Those people are never left out. A model of flags and factors is a function of a few counts, so comparing it with a table
that has them would give their outcomes. By default the model is therefore refused, with the names of all its rare terms.

With ``rare_terms = "omit"``, the fit does what that refusal advises. It keeps all people, omits each rare column together with
the interactions that contain it, and counts the people of a rare level as the most frequent one. It then starts again with
all checks, so its sums are those of a second submission without these terms.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import Final

import numpy as np
from msgspec.structs import replace

from hansa.analytics.exclusions import ExclusionRule, list_merged_factors, list_omitted_columns
from hansa.analytics.factors.labels import format_level
from hansa.analytics.factors.query import Design, describe_rare_values
from hansa.analytics.formulas.supports import find_subject
from hansa.analytics.formulas.variables import Computed, Lookup
from hansa.analytics.inference.constant_terms import ConstantTermsModel
from hansa.analytics.query import OMITS_RARE_TERMS, Answer, State, Sums
from hansa.analytics.table import SITE, SITE_ALIAS
from hansa.errors import MessageRefused, join_names

_NOT_ADJUSTED: Final = "The model is not adjusted for "
"""Begins the remarks on rare terms, which tables and figures print as footnotes of the estimate."""


class RareTermsModel(ConstantTermsModel):
    """A regression that finds its rare terms, and omits them if the plan says so."""

    # Rare levels, which the count stage finds.

    def _drop_small_levels(self, design: Design, total: Sums) -> Design:
        rare_factors = self._find_rare_factors(design, total)
        if rare_factors and OMITS_RARE_TERMS in total and not self._variant.omitted:
            targets = _find_most_frequent_levels(design, total)
            merged = {name: targets[name] for name in rare_factors if name in targets}
            if merged.keys() - list_merged_factors(design.exclusions or ()).keys():
                # The other factors are counted again, because their levels regain these people.
                return _drop_exclusion_remarks(_extend_rules(design, merged=merged))

        narrowed = _drop_exclusion_remarks(super()._drop_small_levels(design, total))
        if rare_factors:
            narrowed = replace(narrowed, rare_factors=[*dict.fromkeys([*(design.rare_factors or ()), *rare_factors])])

        # A suppressed count may be zero. Only the next count tells whether anybody has a level that was dropped.
        has_small_cell = np.isnan(total["level rows"]).any()
        return replace(narrowed, stage="count") if has_small_cell else narrowed

    def _find_rare_factors(self, design: Design, total: Sums) -> list[str]:
        """Return the factors for which a complete row has a level that the plan allows, but the design lacks."""
        declared = self._declare_levels()

        rare_factors = []
        for (name, levels), sites in zip(design.levels.items(), np.rint(total["unlisted"]), strict=True):
            # If the plan lists the levels, the rows outside them may be those that it excludes itself.
            has_lost_level = any(_is_on_small_level(remark, name) for remark in design.remarks)
            if sites and (not declared.get(name) or (has_lost_level and len(levels) < len(declared[name]))):
                rare_factors.append(name)
        return rare_factors

    def list_rare_factors(self, state: State) -> list[str]:
        """Return the factors whose rare levels refuse the model, once all levels are settled."""
        design = self._read_design(state)
        if design.stage != "query":
            return []

        if not design.rare_factors and design.exclusions and not self._list_design_columns(design):
            # The only term was a factor, such as yes/no, that has one level left after the merge. That refuses the
            # model, unless it is the smaller model of a likelihood-ratio test, which needs no term.
            return [] if self._variant.omitted else list(list_merged_factors(design.exclusions))
        return list(design.rare_factors or ())

    # Rare columns, which the output checker finds.

    def find_column(self, state: State, label: str) -> str | None:
        """Return the column, or part of an interaction, that a support's label stands for; None if it is no covariate's."""
        design = self._read_design(state)
        if design.stage != "query":
            return None

        columns = self._index_columns(design)
        subject = find_subject(label)
        if subject in columns:
            return subject if subject == label or not self._formula.splines else None

        for variable in self._formula.variables:
            is_indicator = isinstance(variable, Lookup) and variable.column == label
            is_arithmetic = isinstance(variable, Computed) and variable.argument.text == label
            if (is_indicator or is_arithmetic) and variable.name in columns:
                return variable.name
        return None

    def omit_columns(self, state: State, names: Sequence[str]) -> State | None:
        """Return the state from which the model starts again without these columns; None if it cannot do without them."""
        if self._variant.omitted:  # the smaller model of a likelihood-ratio test must omit what the full model does
            return None

        narrowed = _extend_rules(self._read_design(state), omitted=names)
        if not self._list_design_columns(narrowed) or any(map(self._is_site_column, names)):
            return None
        return narrowed.to_state()

    def check_omissions(self, state: State, *, is_allowed: bool) -> None:
        """Raise ``MessageRefused`` if the server omits a term although the approved plan does not say so."""
        rules = self._read_design(state).exclusions or ()
        if not is_allowed and (list_omitted_columns(rules) or list_merged_factors(rules)):
            raise MessageRefused('the server omits a term from a model, but the plan does not have rare_terms = "omit"')

    def list_unsummed_covariates(self, state: State) -> list[str]:
        """Return the covariates of which a round only asks whether a row has a value."""
        design = self._read_design(state)
        if design.stage == "query":
            return self.list_omitted_covariates(state)
        return [name for name in self._list_covariates() if name not in design.levels]

    # The answer.

    def _list_merged_lines(self, design: Design) -> list[str]:
        """Return the coefficients of the factors with merged levels, and those whose meaning depends on their reference."""
        merged = list_merged_factors(design.exclusions or ())
        variables = {column.name: {own for own, _ in column.parts} for column in self._list_design_columns(design)}
        containing = [
            outer
            for outer in variables.values()
            if any(self._is_factor(design, own) and own.columns[0] in merged for own in outer)
        ]
        return [name for name, own in variables.items() if any(own <= outer for outer in containing)]

    def describe_omissions(self, state: State) -> list[str]:
        """Return the remarks on what the model omits."""
        design = self._read_design(state)
        merged = list_merged_factors(design.exclusions or ())
        flags = [name for name in merged if len(design.levels[name]) == 1 and name in self._list_covariates()]

        remarks = []
        if names := [*self._list_omitted(design), *flags]:
            subject = "it" if len(names) == 1 else "each"
            remarks.append(f"{_NOT_ADJUSTED}{join_names(names)}, because {subject} sets too few people apart, or none.")

        for name, level in merged.items():
            if name not in flags:
                # A site's name would tell which site is the largest.
                target = "the most frequent one" if name in (SITE, SITE_ALIAS) else format_level(level)
                remarks.append(f"{_NOT_ADJUSTED}the rare levels of {name}, whose people count as {target}.")

        if self._list_merged_lines(design):
            remarks.append(
                "The intercept and the lines of a factor with merged levels are hidden, because a table of that factor"
                " would differ from them by a few people. To see them, merge the levels in the plan."
            )
        return remarks

    def list_omitted_lines(self, state: State) -> list[str]:
        """Return the columns of the design matrix that have no coefficient, because they are or contain a rare term."""
        return self._list_omitted(self._read_design(state))


def describe_omitted_terms(model: Answer, place: str) -> list[str]:
    """Return a model's remarks on its rare terms, for a result that uses it. ``place`` names the model."""
    subject = place[:1].upper() + place[1:]
    return [
        subject + remark.removeprefix("The model") for remark in model.sentences if remark.startswith(_NOT_ADJUSTED)
    ]


def _extend_rules(
    design: Design, *, omitted: Collection[str] = (), merged: Mapping[str, float | str] | None = None
) -> Design:
    """Return the design with further omissions. Consecutive ones share a rule, because the number of rules is limited."""
    rules = list(design.exclusions or ())
    has_open_rule = bool(rules) and bool(rules[-1].omitted or rules[-1].merged)
    rule = rules.pop() if has_open_rule else ExclusionRule(design.levels)

    rule = ExclusionRule(design.levels, omitted=[*rule.omitted, *omitted], merged={**(merged or {}), **rule.merged})
    return replace(design, exclusions=[*rules, rule])


def _find_most_frequent_levels(design: Design, total: Sums) -> dict[str, float | str]:
    """Return each factor's most frequent level, unless all of its counts are suppressed."""
    most_frequent = {}
    start = 0
    for name, levels in design.levels.items():
        counts = np.nan_to_num(np.rint(total["level rows"][start : start + len(levels)]))
        start += len(levels)
        if counts.any():
            most_frequent[name] = levels[int(counts.argmax())]
    return most_frequent


def _is_on_small_level(remark: str, name: str) -> bool:
    return remark.startswith(f"{name} = ") and "fewer than min_rows" in remark


def _drop_exclusion_remarks(design: Design) -> Design:
    """Return the design without the remarks that the people whom it has merged are excluded."""
    remarks = design.remarks
    for name in list_merged_factors(design.exclusions or ()):
        remarks = [
            remark
            for remark in remarks
            if remark != describe_rare_values(name) and not _is_on_small_level(remark, name)
        ]
    return replace(design, remarks=remarks)
