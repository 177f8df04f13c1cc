"""Comparison of group means: Welch's t-test for two groups, and one-way ANOVA for more.

Once the groups are settled, one round sums each group's weights, values and squares exactly. If people have several rows, a
second round pools the cluster-robust covariance of the means, for a Wald test; see :mod:`hansa.analytics.cluster_robust`.

References: Welch, "The generalization of 'Student's' problem when several different population variances are involved",
Biometrika 34, 1947; Fisher, "Statistical Methods for Research Workers", 1925 (the analysis of variance).
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import ClassVar, Final, final

import numpy as np

from hansa.analytics.cluster_robust import CLUSTERED, describe_person_clusters, sum_by_cluster
from hansa.analytics.disclosure.flags import find_flag_share, has_small_count
from hansa.analytics.factors.labels import Label, format_level, normalize_labels
from hansa.analytics.factors.query import PREPARATION_ROUNDS, Design, FactorQuery
from hansa.analytics.options import Weightable
from hansa.analytics.p_values import compute_t_p_values, import_scipy_special, run_chi_squared_test
from hansa.analytics.query import CHECKS_INFERENCE, REPEATED_PEOPLE, Answer, State, Sums, get_min_rows, get_suppressed
from hansa.analytics.table import Table
from hansa.analytics.wide_sums import (
    FLOAT_LIMBS,
    MOMENTS_SHAPE,
    Moments,
    decode_moments,
    encode_moments,
    join_floats,
    split_floats,
)
from hansa.config.settings import coerce_fields
from hansa.core.disclosure import Cells, Support, Variation
from hansa.core.privacy.threat_model import ThreatModel
from hansa.core.query_facts.record import QueryFacts, drop_unset
from hansa.core.tensor import Array
from hansa.errors import RunError

THREAT_MODEL: Final = ThreatModel(
    "If people have several rows, the parties receive the groups' means. The server then also sees their clustered covariance,"
    " and how many people have several rows or lie on either side of a mean.",
    extends="hansa.analytics.factors.query",
)


@final
@dataclass(frozen=True)
class GroupComparison(Weightable, FactorQuery):
    """A column's count, mean and standard deviation by group, with Welch's t-test for two groups or ANOVA for more.

    Weights count as frequencies. A group with fewer than ``min_rows`` rows is excluded, and the answer says so. If people
    have several rows, the test is a Wald test that is clustered by person. For other clusters, use :class:`Regression`.

    Args:
        column: the column to compare.
        by: the grouping column.
        groups: the values of ``by`` to include. By default, all with at least ``min_rows`` rows.
    """

    column: str
    by: str
    groups: tuple[Label, ...] = ()

    cells: ClassVar[frozenset[str]] = frozenset({"level rows"})

    def __post_init__(self) -> None:
        coerce_fields(self)
        object.__setattr__(self, "groups", normalize_labels("GroupComparison: groups", self.groups, minimum=2))

    def facts(self) -> QueryFacts:
        return replace(super().facts(), analysed_columns=drop_unset(self.column, self.by), group_column=self.by)

    @property
    def rounds(self) -> int:
        return 2 if self.groups else PREPARATION_ROUNDS + 1

    def _declare_levels(self) -> Mapping[str, Sequence[Label]]:
        return {self.by: self.groups}

    def _name_numbers(self) -> Sequence[str]:
        return (self.column,)

    def _read_numbers(self, table: Table) -> Array:
        return table.columns([self.column])

    def _get_shapes(self, design: Design, state: State) -> Mapping[str, tuple[int, ...]]:
        n_groups = len(design.levels[self.by])
        shapes: dict[str, tuple[int, ...]] = {"moments": (n_groups, *MOMENTS_SHAPE), "weighted": ()}
        if CLUSTERED in state:
            shapes |= {"covariance": (FLOAT_LIMBS, n_groups, n_groups), "repeating people": ()}
        return shapes

    def _declare_supports(self, design: Design, state: State) -> Sequence[Support[Table]]:
        levels = design.levels[self.by]

        def split_by_group(table: Table) -> Array:
            mask, codes, _ = self._select_rows(table, design)
            values = np.full((len(table), len(levels)), np.nan)
            values[mask, codes[self.by]] = self._read_numbers(table)[mask, 0]
            return values

        def find_sides(table: Table) -> Array:
            values = split_by_group(table)
            return np.hstack([values <= state["centre"], values > state["centre"]])

        # A group's mean of a flag is a cell of their contingency table. An error must not name the group, because that
        # would tell which one holds the few rows that stand out.
        labels = [f"{self.column} within a group of {self.by}"] * len(levels)
        supports: list[Support[Table]] = [
            self._declare_rows(design),
            Variation("variation", labels, split_by_group, guards_inference=True, n_groups=len(levels)),
        ]
        if CLUSTERED in state:
            supports.append(Cells("sides", (2, len(levels)), find_sides, are_categories=False))
        return supports

    def _compute_sums(self, table: Table, design: Design, state: State) -> Sums:
        """Return the moments of the column in each group, and whether this party has sample weights."""
        mask, codes, weights = self._select_rows(table, design)
        values = self._read_numbers(table)[mask, 0]

        moments = []
        for index in range(len(design.levels[self.by])):
            in_group = codes[self.by] == index
            moments.append(encode_moments(values[in_group], weights[in_group]))

        sums: dict[str, Array] = {"moments": np.array(moments), "weighted": np.asarray(table.weights is not None)}
        if CLUSTERED in state:
            groups = codes[self.by]
            influence = np.zeros((len(values), len(moments)))
            influence[np.arange(len(values)), groups] = (
                weights * (values - state["centre"][groups]) / state["divisor"][groups]
            )

            persons = np.arange(len(values)) if table.persons is None else table.persons[mask]
            by_person = sum_by_cluster(influence, persons)
            sums["covariance"] = split_floats(by_person.T @ by_person)
            sums["repeating people"] = np.asarray(np.count_nonzero(np.bincount(persons) > 1))
        return sums

    def _advance(self, design: Design, state: State, total: Sums) -> State | Answer:
        """Return the answer from the pooled moments: each group's statistics, and the test."""
        levels = design.levels[self.by]
        remarks = list(design.remarks)
        if len(levels) < 2:
            raise RunError(
                f"GroupComparison: a group has too few rows, and only one is left. {' '.join(remarks)}".rstrip(" .")
            )

        moments = decode_moments(total["moments"])
        count, mean, squares, shifted_mean = moments
        is_hidden = _find_revealing_means(count, mean, squares, total)
        if REPEATED_PEOPLE in total and CLUSTERED not in state and squares.any():
            # The parties must not receive a hidden mean. There is then no test, but the round still counts a flag's people.
            centre = np.where(is_hidden.any(), np.average(mean, weights=count), mean)
            return design.to_state({CLUSTERED: np.ones(()), "centre": centre, "divisor": count * _choose_unit(moments)})

        # The tests depend only on the differences between the means, which the shifted means keep more precisely.
        has_two_groups = len(levels) == 2
        test = run_welch_test if has_two_groups else run_anova
        with np.errstate(divide="ignore", invalid="ignore"):
            deviation = np.sqrt(squares / np.where(count > 1, count - 1, np.nan))
            notes = test(count, shifted_mean, squares)

        some_party_has_weights = total["weighted"] > 0.5
        if some_party_has_weights:
            remarks.append("Weights count as frequencies, also in the test.")

        is_undefined = (count <= 1).any() if has_two_groups else count.sum() <= len(levels)
        is_clustered = CLUSTERED in state and not is_hidden.any() and not _singles_out_repeating_people(total)
        if is_clustered:
            notes = _run_wald_test(shifted_mean / _choose_unit(moments), join_floats(total["covariance"]))
            subject = "the variances in the Wald test of the means"
            remarks += describe_person_clusters(total[REPEATED_PEOPLE].item(), subject, parameters=len(levels))
            if np.isnan(notes["p_value"]):
                remarks.append("The test is undefined, because a difference of the means does not vary between people.")
        elif is_undefined:
            notes = dict.fromkeys(notes, np.nan)
            remarks.append("The test is undefined, because a group's count is at most 1.")
        elif not squares.any():
            notes["p_value"] = 0.0 if shifted_mean.any() else np.nan
            remarks.append(f"{self.column} is constant within every group, so the test is degenerate.")

        if has_two_groups and len(self.groups) > 2 and not is_clustered:
            remarks.append("Two groups are left, so the test is Welch's t-test.")

        if is_hidden.any():
            mean, deviation = np.where(is_hidden, np.nan, [mean, deviation])
            notes = dict.fromkeys(notes, np.nan)
            remarks.append(
                f"Some means of {self.column} and the test are hidden, because they give a count below min_rows."
            )

        columns = {"count": count.tolist(), "mean": mean.tolist(), "std": deviation.tolist()}
        return Answer.of([f"{self.by} {format_level(level)}" for level in levels], columns, notes, remarks=remarks)


def _choose_unit(moments: Moments) -> float:
    """Return the unit in which the means' covariance is summed: a power of two near the standard deviation within the groups."""
    return float(2 ** np.rint(np.log2(moments.squares.sum() / moments.weight.sum()) / 2))


def _singles_out_repeating_people(total: Sums) -> bool:
    """Return whether few people have several rows. The clustered variance, less the plain one, then gives their residuals."""
    return CHECKS_INFERENCE in total and round(total["repeating people"].item()) < get_min_rows(total)


def _find_revealing_means(count: Array, mean: Array, squares: Array, total: Sums) -> Array:
    """Return the mask of the groups in which few people have one value of a flag, and of another that hides a single one."""
    with np.errstate(divide="ignore", invalid="ignore"):
        shares = np.array(list(map(find_flag_share, mean, squares / count, strict=True)))
    cells = count[:, None] * np.column_stack([shares, 1 - shares])

    is_flag = (np.isfinite(shares) | (squares == 0)).all()
    has_few_rows = np.array([has_small_count(group, get_min_rows(total)) for group in cells])
    has_few_people = get_suppressed(total, "sides", (2, len(count))).any(axis=0)

    is_hidden: Array = is_flag & (has_few_rows | has_few_people)
    if is_hidden.sum() == 1:
        is_hidden[np.where(is_hidden, np.inf, count).argmin()] = True
    return is_hidden


def _run_wald_test(mean: Array, covariance: Array) -> dict[str, float]:
    """Test that all means are equal by W = d^T Var(d)^-1 d, where d has the first mean minus each other one.

    The notes are those of the classical tests with infinite residual degrees of freedom: t^2 = W, and F = W / (groups - 1).
    """
    dof = len(mean) - 1
    contrasts = np.column_stack([np.ones(dof), -np.eye(dof)])
    differences = contrasts @ mean
    variance = contrasts @ covariance @ contrasts.T

    rounding_error = max(1e-13 * np.trace(covariance), 1e-22)
    is_singular = np.linalg.eigvalsh(variance)[0] <= rounding_error
    statistic = np.nan if is_singular else float(differences @ np.linalg.solve(variance, differences))

    p_value = run_chi_squared_test(statistic, dof)["p_value"]
    if dof == 1:
        t = float(np.sign(differences[0]) * np.sqrt(statistic))
        return {"t": t, "degrees_of_freedom": np.inf, "p_value": p_value}
    return {"f": statistic / dof, "degrees_of_freedom": float(dof), "p_value": p_value}


def run_welch_test(count: Array, mean: Array, squares: Array) -> dict[str, float]:
    """Run Welch's two-sided test, t = (m_1 - m_2) / sqrt(s_1^2 / n_1 + s_2^2 / n_2).

    Each argument has one entry per group: its size n, its mean m, and its sum of squares about that mean, (n - 1) s^2.
    """
    mean_variances = squares / (count - 1) / count
    statistic = float((mean[0] - mean[1]) / np.sqrt(mean_variances.sum()))
    dof = float(mean_variances.sum() ** 2 / (mean_variances**2 / (count - 1)).sum())  # Welch-Satterthwaite
    p_value = float(compute_t_p_values(statistic, dof))
    return {"t": statistic, "degrees_of_freedom": dof, "p_value": p_value}


def run_anova(count: Array, mean: Array, squares: Array) -> dict[str, float]:
    """Run the F-test of one-way ANOVA: the variance between the groups' means over the variance within the groups.

    The arguments are those of :func:`run_welch_test`.
    """
    rows = float(count.sum())
    groups = len(count)
    grand_mean = count @ mean / rows
    between_squares = float((count * (mean - grand_mean) ** 2).sum())
    within_variance = squares.sum() / (rows - groups)

    statistic = float(between_squares / (groups - 1) / within_variance)
    p_value = float(import_scipy_special().fdtrc(groups - 1, rows - groups, np.maximum(statistic, 0)))
    return {"f": statistic, "degrees_of_freedom": groups - 1.0, "p_value": p_value}
