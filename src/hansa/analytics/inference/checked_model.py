"""The base of the models, which adds the counts of :mod:`.model_cells` to one of their rounds and protects their answer."""

from __future__ import annotations

import copy
from collections.abc import Mapping
from typing import Final, Self

import numpy as np
from msgspec.structs import replace

from hansa.analytics.cluster_robust import CLUSTERED
from hansa.analytics.disclosure.flags import find_flag_values
from hansa.analytics.disclosure.footprints import FLAG_CODES
from hansa.analytics.disclosure.rounding import allows_fine_rounding
from hansa.analytics.factors.labels import format_level
from hansa.analytics.factors.query import Design
from hansa.analytics.formulas.coding import DesignColumn
from hansa.analytics.formulas.splines import Spline
from hansa.analytics.formulas.variables import Variable
from hansa.analytics.inference import level_counts
from hansa.analytics.inference.model_cells import FLAG_VALUES, Finding, ModelCells, Outcome
from hansa.analytics.inference.model_display import MODELS_RISK, add_risk_ratios, add_term_order
from hansa.analytics.inference.model_output import protect
from hansa.analytics.inference.rare_terms import RareTermsModel
from hansa.analytics.query import Answer, State, Sums, get_min_rows
from hansa.analytics.table import SITE, SITE_ALIAS, Table
from hansa.analytics.wide_sums import decode_moments
from hansa.core.disclosure.suppression import find_small_cells
from hansa.core.privacy.threat_model import THE_SERVER, Harm, Leak, ThreatModel, ThreatStatement
from hansa.core.tensor import Array

THREAT_MODEL: Final = ThreatModel(
    "The server sees a model's two-way counts of factors, flags and events, even small ones, and is trusted to hide the"
    " lines that would imply those. The parties see the people and events per level of a factor without a small count.",
    extends="hansa.analytics.factors.query",
    statements=(
        ThreatStatement(
            "A model that adjusts for site shows the server each site's sums of the outcome and the covariates, and"
            " shows every party each site's coefficient, even where the answer hides them.",
            when=lambda run: run.component._list_site_variables(),
            is_prominent=True,
        ),
    ),
    reveals=(
        Leak(
            f"{THE_SERVER} sees each site's own sums, and all sites see its coefficient, because a model adjusts for"
            " site",
            Harm.SITE,
            when=lambda run: run.component._list_site_variables(),
        ),
    ),
)

_NEGLIGIBLE_SLOPE: Final = 0.01
"""With a smaller slope per standard deviation, a covariate gives all people nearly the same risk."""


class CheckedModel(RareTermsModel):
    """A regression whose answer implies no small count, and shows no site without its consent.

    The subclass's summary round has the sum ``moments``, which begins with the design matrix's columns and the response,
    and adds ``centre`` to the state. Its Newton steps apply :func:`~.model_cells.list_penalties`.
    """

    _always_counts_cells = False

    def tolerate_empty_cells(self) -> Self:
        """Return the model in which a cell without events costs only its own lines, even without disclosure control."""
        tolerant = copy.copy(self)
        object.__setattr__(tolerant, "_always_counts_cells", True)
        return tolerant

    def _describe_outcome(self, is_flag: bool) -> Outcome:
        """Return how the model treats its outcome."""
        model = self.model_settings
        is_penalized = model.ridge or model.firth
        return Outcome(model.family, is_flag, may_diverge=model.family != "linear" and not is_penalized)

    def _find_events(self, table: Table, design: Design, lowest: float) -> Array:
        """Return the mask of the covered rows that have an event, which is a response above ``lowest``."""
        _, numbers, _ = self._build_matrix(table, design)
        return numbers[:, 0] > lowest

    def _list_site_variables(self) -> list[Variable]:
        return [variable for variable in self._list_column_variables() if variable.column in (SITE, SITE_ALIAS)]

    @property
    def adjusts_for_site(self) -> bool:
        # Listed levels or arithmetic would select sites that the answer then describes.
        sites = self._list_site_variables()
        has_levels = any(self._declare_levels().get(name) for name in (SITE, SITE_ALIAS))
        others = [name for arithmetic in self._formula.arguments for name in arithmetic.columns]
        others += [*self._name_numbers(), *self.model_settings.strata, self.by or "", self.weights or ""]
        others.append(self.model_settings.cluster or "")

        reads_site_elsewhere = SITE in others or SITE_ALIAS in others
        return bool(sites) and not has_levels and not reads_site_elsewhere

    def _is_site_column(self, name: str) -> bool:
        prefixes = tuple(f"{variable.name}[" for variable in self._list_site_variables())
        return name.startswith(prefixes) and "]:" not in name

    def shapes(self, state: State) -> Mapping[str, tuple[int, ...]]:
        shapes = super().shapes(state)
        return {**shapes, **self._list_cells(state).shapes} if FLAG_VALUES in state else shapes

    def sums(self, table: Table, state: State) -> Sums:
        sums = super().sums(table, state)
        return {**sums, **self._count_cells(table, state)} if FLAG_VALUES in state else sums

    def next(self, state: State, total: Sums) -> State | Answer:
        """Return the next round's public state, or the answer, from the aggregated sums."""
        if FLAG_VALUES in state:
            state = self._record_level_counts(state, total)
            state = self._judge_cells(state, total).write(state)

        result = self._complete_round(state, total, super().next(state, total))
        if isinstance(result, Answer):
            answer = protect(
                self._add_curves(result, state),
                Finding.read(state),
                is_fine=allows_fine_rounding(total),
                merged_lines=self._list_merged_lines(self._read_design(state)),
            )
            return self._prepare_display(answer, state)

        is_summary_round = "centre" in result and "centre" not in state
        return self._request_counts(self._record_outcome(result, total), total) if is_summary_round else result

    def _complete_round(self, state: State, total: Sums, result: State | Answer) -> State | Answer:
        """Return a round's result with whatever a subclass adds before the answer is protected."""
        return result

    def protect_groups(self, answer: Answer) -> Answer:
        """Return the answer of this model by group without the counts that would give those of a sparse group."""
        return replace(answer, tables=level_counts.hide_complements(answer.tables, len(answer.rows)))

    def compare_groups(self, answer: Answer, levels: Answer | None) -> Answer:
        """Return the answer of this model by group with the tests of interaction."""
        from hansa.analytics.inference.interaction import add_interaction_tests

        return add_interaction_tests(answer, self, levels)

    def _add_curves(self, answer: Answer, state: State) -> Answer:
        """Return the exact answer with the curves of the formula's splines."""
        if not self._formula.splines or self._variant.omitted:
            return answer

        from hansa.analytics.inference.spline_curves import SplineCurves

        design = self._read_design(state)
        finding = Finding.read(state)
        factors = [variable for variable in self._formula.variables if self._is_factor(design, variable)]
        curves = SplineCurves(
            columns=self._list_design_columns(design),
            centre=state["centre"],
            scale=state["scale"],
            knots={spline: self._get_knots(spline) for spline in self._formula.splines},
            levels={factor: list(map(format_level, design.levels[factor.columns[0]])) for factor in factors},
            hidden={*finding.sparse_lines, *finding.site_lines, *self._list_merged_lines(design)},
        )
        return curves.add_to(answer)

    def _prepare_display(self, answer: Answer, state: State) -> Answer:
        """Return a protected answer with what its table and its forest plot show beside the estimates."""
        columns = self._list_design_columns(self._read_design(state))
        if MODELS_RISK in state and (self.model_settings.robust or CLUSTERED in state):
            answer = add_risk_ratios(answer)
        if level_counts.PASSED in state:
            answer = level_counts.add_counts(answer, columns, state[level_counts.PASSED])
        return add_term_order(answer, self._formula.terms, columns)

    def _record_outcome(self, state: State, summary: Sums) -> State:
        """Return the state after the summary round, with what :meth:`_prepare_display` needs to know of the outcome."""
        design = self._read_design(state)
        is_binary = self._find_flags(design, summary)[-1].tolist() == [0, 1]
        has_offset = len(self._name_numbers()) > 1
        if self.model_settings.family == "poisson" and is_binary and not has_offset:
            state = {**state, MODELS_RISK: np.ones(())}

        # Plain counts would not be those of a weighted estimate.
        is_weighted = np.max(summary.get("weighted", 0)) > 0.5
        if is_weighted:
            return state

        moments = decode_moments(summary["moments"])
        rows = moments.weight[0]
        events = summary.get("died", level_counts.ABSENT)
        if is_binary:
            events = rows * moments.mean[len(self._list_design_columns(design))]
        return {**state, level_counts.TOTALS: np.rint(np.array([rows, events]))}

    def _record_level_counts(self, state: State, total: Sums) -> State:
        """Return the state with the people and events per level that may be shown."""
        if level_counts.TOTALS not in state:
            return state

        cells = self._list_cells(state)
        flag_values = dict(zip(self._formula.variables, state[FLAG_VALUES][:-1].tolist(), strict=True))
        variables = []
        for variable in self._list_column_variables():
            low, high = flag_values[variable]
            is_coded_flag = high == low + 1 and {low, high} <= set(FLAG_CODES)
            if (variable in cells.factors or is_coded_flag) and variable not in self._list_site_variables():
                variables.append(variable)

        counts = level_counts.select_counts(cells, variables, state[level_counts.TOTALS], total)
        return {**state, level_counts.PASSED: counts}

    def _needs_judging(self, total: Sums) -> bool:
        return get_min_rows(total) > 1 or self.adjusts_for_site or self._always_counts_cells

    def _list_centred_covariates(self, state: State) -> list[str]:
        """Return the covariates whose sums the slopes of a fitted model of event times or rates do not give.

        Slopes and their variances ignore a shift of a plain covariate. They give no sum of squares and no count either, if
        they weight each person by their follow-up and by the risk from a continuous covariate.
        """
        model = self.model_settings
        is_rate_model = model.family == "poisson" and self._formula.has_intercept and state.get("has offset", False)
        if not (model.family == "cox" or is_rate_model) or model.ridge:
            return []

        # An interaction, a spline or a second term of one column would locate that column's mean.
        columns = self._list_design_columns(self._read_design(state))
        sources = [name for variable in self._formula.variables for name in variable.columns]
        has_interaction = any(len(column.parts) > 1 for column in columns)
        if has_interaction or self._formula.splines or len(set(sources)) < len(sources):
            return []

        slopes = state["at"][1:] if is_rate_model else state["at"]
        for slope, mean, deviation in zip(slopes, state["centre"], state["scale"], strict=False):
            if abs(slope) > _NEGLIGIBLE_SLOPE and find_flag_values(mean, deviation**2) is None:
                return [name for name in sources if name not in model.outcome_columns]
        return []

    def _request_counts(self, state: State, summary: Sums) -> State:
        """Return the state after the summary round, with the request for the counts if the model has cells."""
        if not self._needs_judging(summary) and level_counts.TOTALS not in state:
            return state

        design = self._read_design(state)
        request = {**state, FLAG_VALUES: self._find_flags(design, summary)}
        if not self._list_cells(request).spans and not self.adjusts_for_site:
            return state
        return request

    def _find_flags(self, design: Design, summary: Sums) -> Array:
        """Return the two values of each variable and of the outcome, with zeros for one that is no flag."""
        moments = decode_moments(summary["moments"])
        variances = moments.squares / moments.weight
        values = [find_flag_values(*pair) or (0, 0) for pair in zip(moments.mean, variances, strict=True)]

        # A variable that occurs only in interactions has no moments, so the parties test it for 0 and 1.
        columns = self._list_design_columns(design)
        by_parts = {column.parts: values[index] for index, column in enumerate(columns)}
        flags = [by_parts.get(((variable, 0),), (0, 1)) for variable in self._formula.variables]

        response = values[len(columns)] if len(values) > len(columns) else (0, 0)
        return np.array([*flags, response], np.float64)

    def _list_cells(self, state: State) -> ModelCells:
        design = self._read_design(state)
        *are_flags, is_outcome_flag = (state[FLAG_VALUES][:, 0] < state[FLAG_VALUES][:, 1]).tolist()

        factors = [variable for variable in self._formula.variables if self._is_factor(design, variable)]
        sizes = {variable: len(design.levels[variable.columns[0]]) for variable in factors}
        for variable, is_flag in zip(self._formula.variables, are_flags, strict=True):
            if is_flag and not isinstance(variable, Spline):
                sizes.setdefault(variable, 2)
        return ModelCells(self._list_design_columns(design), sizes, factors, self._describe_outcome(is_outcome_flag))

    def _count_cells(self, table: Table, state: State) -> Sums:
        """Return a party's counts, and whether its policy forbids showing its own terms."""
        design = self._read_design(state)
        cells = self._list_cells(state)
        mask, levels, _ = self._select_rows(table, design)

        codes = {variable: levels[variable.columns[0]] for variable in cells.factors}
        for variable, (low, high) in zip(self._formula.variables, state[FLAG_VALUES][:-1], strict=True):
            if variable in cells.sizes and variable not in codes:
                column = DesignColumn(variable.name, ((variable, 0),))
                values = self._fill_matrix(table, design, [column], mask, levels)[:, 0]
                codes[variable] = np.select([values == low, values == high], [0, 1], -1)

        has_event = self._find_events(table, design, lowest=state[FLAG_VALUES][-1, 0])
        sums = cells.count(codes, has_event, None if table.persons is None else table.persons[mask])

        checker = table.checker
        if checker is not None and checker.rules.scope == "site":  # A lower bound can only hide more.
            sums["cell people"][find_small_cells(sums["cell people"], checker.min_rows)] = 1

        reads_site = any(table.is_site(variable.columns[0]) for variable in self._list_site_variables())
        hides_site = reads_site and checker is not None and not checker.allows_per_site_output
        return {**sums, "hides site": np.asarray(hides_site)}

    def _judge_cells(self, state: State, total: Sums) -> Finding:
        if not self._needs_judging(total):
            return Finding()

        cells = self._list_cells(state)
        hidden_sites = self._list_site_variables() if total["hides site"] > 0.5 else []
        finding = cells.judge(total, hidden_sites)

        # If separation leaves no line and nothing needs protection, its error says more than an empty table.
        has_no_line = len(set(finding.sparse_lines)) == len(cells.columns)
        needs_fit = finding.rounds or hidden_sites or self._variant.omitted
        return Finding() if has_no_line and not needs_fit else finding
