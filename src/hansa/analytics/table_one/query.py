"""Table 1: the characteristics of a cohort, by group, with tests and standardized differences.

Once :class:`~hansa.analytics.factors.query.FactorQuery` has settled the levels, the query has these stages:

    sizes     count the groups' rows, and drop those that are too small
    cells     sum all counts and moments, which :mod:`.suppression` judges jointly
    ranks     search for the quartiles and the pooled ranks, in the rounds of :mod:`hansa.analytics.ranks.search`
    spacing   under a node's policy, check that ``min_rows`` people lie between any two quartiles

The :class:`_Progress` in the public state holds the stage, and the numbers of the answer so far.
"""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Mapping, Sequence
from dataclasses import KW_ONLY, dataclass, field
from functools import partial
from typing import ClassVar, Final, Literal, final

import msgspec
import numpy as np
from msgspec.structs import replace

from hansa.analytics.descriptive.contingency import FRACTIONAL_WEIGHTS, allows_exact_test
from hansa.analytics.disclosure.declarations import QuantileSpacing, declare_means
from hansa.analytics.factors.labels import (
    Label,
    encode_levels,
    format_level,
    normalize_labels,
    read_numeric_covariates,
)
from hansa.analytics.factors.query import PREPARATION_ROUNDS, Design, FactorQuery, describe_rare_values
from hansa.analytics.inference.events import is_coded_as_text
from hansa.analytics.options import Weightable
from hansa.analytics.query import (
    CHECKS_INFERENCE,
    REPEATED_PEOPLE,
    Answer,
    Reveals,
    State,
    Sums,
    declare_table,
    get_min_rows,
    get_suppressed,
    get_weights,
    require_columns,
)
from hansa.analytics.ranks import order_statistics, search
from hansa.analytics.ranks.statistics import format_bound, run_kruskal_wallis_test
from hansa.analytics.row_selection import RowFilter, RowSelection, describe_missing
from hansa.analytics.table import Table
from hansa.analytics.table_one.people import count_people_by_column, read_people
from hansa.analytics.table_one.summaries import QUARTILES, Summary, summarize_levels, summarize_values
from hansa.analytics.table_one.suppression import JointCells, Layout, RelatedVariables, Rows
from hansa.analytics.table_one.tables import build_answer
from hansa.analytics.wide_sums import (
    FLOAT_LIMBS,
    MOMENTS_SHAPE,
    choose_weight_unit,
    encode_moments,
    join_floats,
    split_floats,
)
from hansa.config.settings import coerce_fields
from hansa.core.disclosure import Cells, Support
from hansa.core.privacy.threat_model import ThreatModel
from hansa.core.query_facts.record import QueryFacts, drop_unset
from hansa.core.tensor import Array
from hansa.errors import ConfigError, RunError

THREAT_MODEL: Final = ThreatModel(
    "The server also learns the levels as in a regression, and sees the pooled moments and people by group. With ``min_rows > 1`` it"
    " sees the pooled number of rows for each level in each group and for each pair of levels, even one, from which it chooses"
    " the cells to suppress. The parties receive what the answer holds, and its quartiles before their suppression.",
    extends="hansa.analytics.ranks.search",
)

_OTHER_ROUNDS: Final = 3
"""The rounds of the stages sizes, cells and spacing."""


class _Progress(msgspec.Struct, frozen=True):
    """The public outcome of the query's own rounds so far.

    Args:
        stage: the next round's task.
        sizes: the rows, or their weight, in each column of the table.
        weight_unit: a power of two near the mean sample weight; None if no party has weights.
        dates: the continuous variables that hold dates.
        summaries: those of all variables.
        people: the number of people in each column, with NaN if they are suppressed; empty if each has one row.
    """

    stage: Literal["sizes", "cells", "ranks", "spacing"] = "sizes"
    sizes: list[float] = []
    weight_unit: float | None = None
    dates: list[str] = []
    summaries: list[Summary] = []
    people: list[float] = []

    @staticmethod
    def from_state(state: State) -> _Progress:
        if "progress" not in state:
            return _Progress()
        return msgspec.msgpack.decode(state["progress"].tobytes(), type=_Progress)

    def to_state(self, design: Design, arrays: State | None = None) -> State:
        # Unlike JSON, MessagePack can hold NaN.
        return design.to_state({**(arrays or {}), "progress": np.frombuffer(msgspec.msgpack.encode(self), np.uint8)})

    @property
    def continuous(self) -> list[Summary]:
        """The summaries of the continuous variables."""
        return [summary for summary in self.summaries if summary.means]

    def update(self, summaries: Sequence[Summary]) -> _Progress:
        """Return the progress with new summaries of some variables."""
        by_name = {summary.name: summary for summary in (*self.summaries, *summaries)}
        return replace(self, summaries=list(by_name.values()))


@final
@dataclass(frozen=True)
class TableOne(Weightable, FactorQuery):
    """The table of a cohort's characteristics, for all rows and by group.

    A continuous column gets its missing values, mean, standard deviation and quartiles, and a categorical one its missing
    values and each level's count and percentage. The table ``tests`` compares the groups by Welch's t-test or ANOVA, the
    Kruskal-Wallis test, the tests of :class:`Contingency` and standardized differences. The table ``formatted`` has cells such as
    ``54.4 (9.0)``. Weights count as frequencies. If people have several rows, it gives their number and prints no p-values.

    With ``min_rows > 1`` the query needs secure aggregation. Small cells are then suppressed jointly, so that the table's
    totals, percentages, means and tests do not give one by subtraction. Levels with such cells are merged if that leaves two lines
    to compare. If a few people lack a value, the variable loses its line of missing values, and its numbers are rounded.

    Args:
        columns: the variables, in the table's order. A column of strings is categorical.
        by: the column with the groups, or ``"site"``; None for no groups. A row without a group is left out.
        categorical: the numeric columns that hold codes or flags. Those that ``columns`` does not list are added to it.
        levels: for some categorical columns, the levels to show. Otherwise those with at least ``min_rows`` rows are
            discovered. Any other value counts as missing, unless those values are a small cell.
        groups: the values of ``by`` to include. By default, all with at least ``min_rows`` rows.
    """

    columns: tuple[str, ...]
    by: str | None = None
    _: KW_ONLY
    categorical: tuple[str, ...] = ()
    levels: Mapping[str, tuple[Label, ...]] = field(default_factory=dict, hash=False)
    groups: tuple[Label, ...] = ()

    reveals: ClassVar[Reveals] = "lines"
    cells: ClassVar[frozenset[str]] = frozenset({"level rows", "group rows"})
    can_omit_columns: ClassVar[bool] = True
    searches: ClassVar[bool] = True
    _counts_levels: ClassVar[bool] = False

    def __post_init__(self) -> None:
        coerce_fields(self)
        unlisted = [name for name in dict.fromkeys(self.categorical) if name not in self.columns]
        object.__setattr__(self, "columns", (*self.columns, *unlisted))
        require_columns(self, self.columns)

        if self.by in self.columns:
            raise ConfigError(f"TableOne: by names {self.by!r}, which is also among the columns; remove it there")
        if self.groups and self.by is None:
            raise ConfigError("TableOne: groups needs by, the column that holds them")
        for name in self.levels:
            if name not in self.columns:
                raise ConfigError(f"TableOne: levels names {name!r}, which is not among the columns")

        levels = {name: normalize_labels(f"TableOne: levels of {name}", labels) for name, labels in self.levels.items()}
        object.__setattr__(self, "levels", levels)
        object.__setattr__(self, "groups", normalize_labels("TableOne: groups", self.groups))

    def facts(self) -> QueryFacts:
        return dataclasses.replace(
            super().facts(),
            analysed_columns=drop_unset(*self.columns, self.by),
            listed_columns=self.columns,
            group_column=self.by,
        )

    @property
    def rounds(self) -> int:
        return PREPARATION_ROUNDS + _OTHER_ROUNDS + search.MAX_ROUNDS

    # The preparation of the levels. Unlike a model, the table keeps the rows that lack some values.

    def _declare_levels(self) -> Mapping[str, Sequence[Label]]:
        declared = {*self.categorical, *self.levels}
        levels = {name: self.levels.get(name, ()) for name in self.columns if name in declared}
        return levels if self.by is None else {self.by: self.groups, **levels}

    def _list_covariates(self) -> Sequence[str]:
        return self.columns

    def _holds_text(self, table: Table, name: str) -> bool:
        # A model reads booleans and ordered categories as numbers, but their mean describes no cohort.
        return is_coded_as_text(table, name)

    def _read_numbers(self, table: Table) -> Array:
        return table.columns([])

    def _find_complete_rows(self, table: Table, design: Design) -> Array:
        has_weight: Array = get_weights(table) > 0
        return has_weight if self.by is None else has_weight & table.read_column(self.by).valid

    def _select_rows(self, table: Table, design: Design) -> tuple[Array, dict[str, Array], Array]:
        only_groups = {name: levels for name, levels in design.levels.items() if name == self.by}
        return super()._select_rows(table, replace(design, levels=only_groups))

    def select_rows(self, state: State) -> RowSelection | None:
        if _Progress.from_state(state).stage == "sizes":
            return None
        if self.by is None:
            return RowSelection()

        design = self._read_design(state)
        has_value = RowFilter(describe_missing([self.by]), partial(self._find_complete_rows, design=design))
        has_group = RowFilter(
            f"an unlisted or rare value of {self.by}",
            lambda table: self._select_rows(table, design)[0],
            tests_labels=True,
        )
        return RowSelection([has_value, has_group])

    # The layout of the table, and a party's rows in it.

    def _list_continuous(self, design: Design) -> list[str]:
        return [name for name in self.columns if name not in design.levels]

    def _label_groups(self, design: Design) -> list[str]:
        """Return the groups' labels. Without ``by``, all rows form one group, which the answer does not repeat."""
        if self.by is None:
            return [""]
        return [f"{self.by.removeprefix('@')}={format_level(level)}" for level in design.levels[self.by]]

    def _make_layout(self, design: Design) -> Layout:
        levels = [design.levels.get(name, []) for name in self.columns]

        # After its levels, each variable has one category for all other values, and one for the missing ones.
        return Layout(
            sizes=[len(labels) + 2 for labels in levels],
            continuous=[self.columns.index(name) for name in self._list_continuous(design)],
            n_columns=1 + len(self._label_groups(design)),
            ordered=[index for index, labels in enumerate(levels) if labels and format_level(labels[0])[:1].isdigit()],
        )

    def _find_groups(self, table: Table, design: Design) -> Array:
        """Return each row's group; -1 for a row that is left out."""
        is_used, codes, _ = self._select_rows(table, design)
        groups = np.full(len(table), -1)
        groups[is_used] = 0 if self.by is None else codes[self.by]
        return groups

    def _read_rows(self, table: Table, design: Design, layout: Layout) -> Rows:
        groups = self._find_groups(table, design)
        is_used = groups >= 0
        continuous = self._list_continuous(design)
        values = read_numeric_covariates(table, continuous)[is_used]

        categories = []
        for name, lines in zip(self.columns, layout.lines, strict=True):
            if name in design.levels:
                codes = encode_levels(table, name, design.levels[name])[is_used]
                has_other_value = (codes < 0) & table.read_column(name).valid[is_used]
                codes = np.where(has_other_value, len(design.levels[name]), codes)
            else:
                codes = np.where(np.isnan(values[:, continuous.index(name)]), -1, 0)
            categories.append(np.where(codes < 0, lines.stop - 1, lines.start + codes))

        return Rows(is_used, groups[is_used], np.column_stack(categories), values, get_weights(table)[is_used])

    # The rounds, as the parties and their output checkers see them.

    def _get_shapes(self, design: Design, state: State) -> Mapping[str, tuple[int, ...]]:
        progress = _Progress.from_state(state)
        stage = progress.stage
        layout = self._make_layout(design)
        n_groups = layout.n_columns - 1
        n_continuous = len(layout.continuous)

        if stage == "sizes":
            return {
                "group rows": (n_groups,),
                "sizes": (n_groups, FLOAT_LIMBS),
                "weighted": (),
                "dates": (n_continuous,),
            }
        if stage == "cells":
            return {
                "counts": (layout.n_categories, layout.n_columns, FLOAT_LIMBS),
                "moments": (n_continuous, layout.n_columns, *MOMENTS_SHAPE),
                "people": (3, layout.n_columns),
                FRACTIONAL_WEIGHTS: (),
            }
        return search.list_shapes(state, n_groups) if stage == "ranks" else {}

    def _declare_supports(self, design: Design, state: State) -> Sequence[Support[Table]]:
        progress = _Progress.from_state(state)
        layout = self._make_layout(design)
        if progress.stage == "sizes":
            find_groups = partial(self._find_groups, design=design)
            groups = Cells[Table]("group rows", (layout.n_columns - 1,), find_groups, covers=("group rows", "sizes"))
            return [declare_table(), groups]

        supports: list[Support[Table]] = [self._declare_rows(design)]
        if progress.stage == "cells":
            supports.append(JointCells("cells", layout, partial(self._read_rows, design=design, layout=layout)))
            if self.by is not None:
                supports.append(self._declare_combinations(design))
            supports += declare_means(self._list_continuous(design), partial(self._read_continuous, design=design))
        elif progress.stage == "ranks":
            supports.append(search.declare_counts())
        else:
            supports += _make_spacing(progress).declare(partial(self._split_by_column, design=design))
        return supports

    def _declare_combinations(self, design: Design) -> Support[Table]:
        """Return the support for variables that differ in a few rows, since their counts would tell those rows' groups."""
        layout = self._make_layout(design)
        origins = list(layout.continuous)
        categories = []
        for name, lines in zip(self.columns, layout.lines, strict=True):
            # As in a regression, the first level has no indicator.
            for index in range(1, len(design.levels.get(name, []))):
                origins.append(self.columns.index(name))
                categories.append(lines.start + index)

        def read_variables(table: Table) -> Array:
            rows = self._read_rows(table, design, layout)
            indicators = [(rows.categories == category).any(axis=1) for category in categories]
            variables = np.full((len(table), len(origins)), np.nan)
            variables[rows.is_used] = np.column_stack([np.nan_to_num(rows.values), *indicators])
            return variables

        return RelatedVariables("related", layout, origins, read_variables, guards_inference=True)

    def _read_continuous(self, table: Table, design: Design) -> Array:
        """Return the continuous variables, with NaN in the rows that are left out."""
        values = read_numeric_covariates(table, self._list_continuous(design))
        values[self._find_groups(table, design) < 0] = np.nan
        return values

    def _split_by_column(self, table: Table, design: Design) -> Array:
        """Return each continuous variable once for each column of the table, with NaN in the rows of other groups."""
        groups = self._find_groups(table, design)
        masks = [groups >= 0, *(groups == group for group in range(len(self._label_groups(design))))]
        variables = read_numeric_covariates(table, self._list_continuous(design)).T
        return np.column_stack([np.where(mask, values, np.nan) for values in variables for mask in masks])

    def _compute_sums(self, table: Table, design: Design, state: State) -> Sums:
        progress = _Progress.from_state(state)
        if progress.stage == "sizes":
            return self._sum_sizes(table, design)
        if progress.stage == "cells":
            layout = self._make_layout(design)
            rows = self._read_rows(table, design, layout)
            sums = dict(_sum_cells(rows, layout))
            sums["people"] = count_people_by_column(rows, table.persons, layout.n_columns)
            sums[FRACTIONAL_WEIGHTS] = np.asarray((rows.weights % 1).any())
            return sums
        if progress.stage == "spacing":
            return {}

        groups = self._find_groups(table, design)
        is_shown = [not math.isnan(summary.means[0]) for summary in progress.continuous]
        variables = read_numeric_covariates(table, self._list_continuous(design))
        values = np.where((groups >= 0)[:, None] & is_shown, variables, np.nan)
        return search.count_rows(state, values, groups, len(self._label_groups(design)), get_weights(table))

    def _sum_sizes(self, table: Table, design: Design) -> Sums:
        groups = self._find_groups(table, design)
        is_used = groups >= 0
        n_groups = len(self._label_groups(design))
        return {
            "group rows": np.bincount(groups[is_used], minlength=n_groups),
            "sizes": split_floats(np.bincount(groups[is_used], get_weights(table)[is_used], n_groups)).T,
            "weighted": np.asarray(table.weights is not None),
            "dates": np.array(
                [table.read_column(name).kind == "date" for name in self._list_continuous(design)], float
            ),
        }

    # The rounds, as the server sees them.

    def _advance(self, design: Design, state: State, total: Sums) -> State | Answer:
        progress = _Progress.from_state(state)
        if progress.stage == "sizes":
            return self._settle_groups(design, total)

        if progress.stage == "cells":
            progress = replace(progress, summaries=self._summarize(design, progress, total))
            if REPEATED_PEOPLE in total:
                progress = replace(progress, people=read_people(total["people"], get_min_rows(total)))
            if progress.continuous:
                first_bins = search.start(len(progress.continuous), progress.weight_unit)
                return replace(progress, stage="ranks").to_state(design, first_bins)
        elif progress.stage == "ranks":
            histograms = search.read_histograms(state, total)
            pairs = list(zip(progress.continuous, histograms, strict=True))
            min_rows = get_min_rows(total)
            next_bins = search.advance(state, [_refine(summary, bins, min_rows) for summary, bins in pairs])
            if next_bins is not None:
                return progress.to_state(design, next_bins)

            progress = progress.update([_add_ranks(summary, bins, min_rows) for summary, bins in pairs])
            if CHECKS_INFERENCE in total:
                return replace(progress, stage="spacing").to_state(design)
        else:
            progress = _apply_spacing(progress, total)

        return self._build_answer(design, progress)

    def _settle_groups(self, design: Design, total: Sums) -> State:
        """Drop the groups that are empty or small, and return the state of the stage cells."""
        has_rows = total["group rows"] > 0.5  # also false for a suppressed count, which is NaN
        if not has_rows.any():
            raise RunError("too few rows: no group of the table has min_rows rows", remedy="check by and groups")

        if self.by is not None:
            dropped = np.array(self._label_groups(design))[~has_rows]
            design = design.add_remarks(
                *(f"{label} has no or fewer than min_rows rows and is excluded." for label in dropped)
            )
            groups = [level for level, is_kept in zip(design.levels[self.by], has_rows, strict=True) if is_kept]
            design = replace(design, levels={**design.levels, self.by: groups})

        sizes = join_floats(total["sizes"].T)[has_rows].tolist()
        weight_unit = None
        if total["weighted"] > 0.5:
            weight_unit = choose_weight_unit(sum(sizes), total["group rows"][has_rows].sum())

        dates = [name for name, flag in zip(self._list_continuous(design), total["dates"], strict=True) if flag > 0.5]
        progress = _Progress("cells", [sum(sizes), *sizes], weight_unit, dates)
        return progress.to_state(design)

    def _summarize(self, design: Design, progress: _Progress, total: Sums) -> list[Summary]:
        """Return each variable's summary from the sums of the stage cells."""
        layout = self._make_layout(design)
        finding = get_suppressed(total, "cells", (layout.n_categories + len(layout.continuous), layout.n_columns))
        hidden_counts, hidden_moments = np.split(finding, [layout.n_categories])
        sizes = np.array(progress.sizes)
        counts = np.where(hidden_counts, np.nan, join_floats(np.moveaxis(total["counts"], -1, 0)))
        allows_exact = allows_exact_test(total, is_weighted=progress.weight_unit is not None)

        summaries = []
        for name, lines in zip(self.columns, layout.lines, strict=True):
            if name in design.levels:
                levels = list(map(format_level, design.levels[name]))
                summaries.append(
                    summarize_levels(name, levels, counts[lines], sizes, self._label_groups(design), allows_exact)
                )
                continue

            index = self._list_continuous(design).index(name)
            summary = summarize_values(name, counts[lines], total["moments"][index], hidden_moments[index])
            summaries.append(replace(summary, is_date=name in progress.dates))

        # The digits of a test would undo the rounding of a related variable.
        for position in np.flatnonzero(get_suppressed(total, "related", (len(self.columns),))).tolist():
            summaries[position] = replace(summaries[position], is_related=True, tests={}, remarks=[])
        return summaries

    def _build_answer(self, design: Design, progress: _Progress) -> Answer:
        on_rare_values = set(map(describe_rare_values, self.columns))
        remarks = [remark for remark in design.remarks if remark not in on_rare_values]
        for summary in progress.summaries:
            name = summary.name
            if summary.hides_other_values:
                continue
            if describe_rare_values(name) in design.remarks:
                remarks.append(f"Values of {name} that occur in fewer than min_rows rows count as missing.")
            if self.levels.get(name):
                remarks.append(f"Values of {name} other than the listed levels count as missing.")

        if progress.weight_unit is not None:
            remarks.append("Weights count as frequencies, also in the tests.")
            if min(progress.sizes) <= 1:
                remarks.append("A group's weights sum to at most 1, so it has no standard deviations; scale them up.")

        labels = ["all"] if self.by is None else ["all", *self._label_groups(design)]
        return build_answer(labels, np.array(progress.sizes), progress.people, progress.summaries, remarks)


def _sum_cells(rows: Rows, layout: Layout) -> Sums:
    """Return a party's counts and moments. Those of all rows are sent too, because a suppressed group's are withheld."""
    cells = rows.list_cells(layout.n_columns)
    weights = np.broadcast_to(rows.weights[:, None], cells.shape)
    counts = np.bincount(cells.ravel(), weights.ravel(), layout.n_categories * layout.n_columns)

    moments = np.zeros((len(layout.continuous), layout.n_columns, *MOMENTS_SHAPE))
    for index, values in enumerate(rows.values.T):
        for column, in_column in enumerate(rows.list_masks(layout.n_columns)):
            has_value = in_column & ~np.isnan(values)
            moments[index, column] = encode_moments(values[has_value], rows.weights[has_value])

    return {"counts": split_floats(counts).T.reshape(-1, layout.n_columns, FLOAT_LIMBS), "moments": moments}


def _find_quartiles(summary: Summary, bins: search.Bins) -> dict[int, tuple[search.Bins, order_statistics.Neighbours]]:
    """Return the histogram and the quartiles' bins for each column of the table that shows a mean."""
    quartiles = {}
    for column in np.flatnonzero(~np.isnan(summary.means)).tolist():
        column_bins = bins.select_group(column - 1) if column else bins
        quartiles[column] = (column_bins, order_statistics.find_neighbours(column_bins, QUARTILES))
    return quartiles


def _refine(summary: Summary, bins: search.Bins, min_rows: int) -> Array | None:
    """Return a variable's edges for the next round; None if its quartiles and ranks are known."""
    quartile_bins: list[int] = []
    for _, neighbours in _find_quartiles(summary, bins).values():
        quartile_bins += [*neighbours.lower, *neighbours.upper]
    return bins.refine("all" if summary.tests else "none", min_rows, quartile_bins)


def _add_ranks(summary: Summary, bins: search.Bins, min_rows: int) -> Summary:
    """Return a summary with its quartiles and, if the groups are compared, the Kruskal-Wallis test."""
    quartiles = np.full((len(summary.means), len(QUARTILES)), np.nan)
    for column, (column_bins, neighbours) in _find_quartiles(summary, bins).items():
        quartiles[column] = order_statistics.read_quantiles(column_bins, neighbours, min_rows)

    summary = replace(summary, quartiles=quartiles.tolist())
    if not summary.tests:
        return summary

    test = run_kruskal_wallis_test(bins)
    remarks = []
    if test.lowest < test.highest:
        remarks.append(
            f"{summary.name}: The Kruskal-Wallis test treats the values within small bins as tied. The exact p-value is between"
            f" {format_bound(test.lowest, is_upper=False)} and {format_bound(test.highest)}."
        )
    return replace(summary, tests={**summary.tests, "p_kruskal": test.p_value}, remarks=remarks)


def _make_spacing(progress: _Progress) -> QuantileSpacing:
    """Return the rule for the quartiles of each continuous variable in each column."""
    quartiles = np.concatenate([summary.quartiles for summary in progress.continuous])

    # The rule needs increasing values, so one that is already suppressed repeats the one before.
    return QuantileSpacing(QUARTILES, np.maximum.accumulate(np.nan_to_num(quartiles, nan=-np.inf), axis=1))


def _apply_spacing(progress: _Progress, total: Sums) -> _Progress:
    """Return the progress without the quartiles that are too close to another."""
    masks = np.split(_make_spacing(progress).find_suppressed(total), len(progress.continuous))
    summaries = []
    for summary, is_suppressed in zip(progress.continuous, masks, strict=True):
        summaries.append(replace(summary, quartiles=np.where(is_suppressed, np.nan, summary.quartiles).tolist()))
    return progress.update(summaries)
