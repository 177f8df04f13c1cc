"""The record that :meth:`hansa.analytics.Query.facts` returns."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, final

if TYPE_CHECKING:
    from hansa.core.tensor import Array


@final
@dataclass(frozen=True, kw_only=True)
class QueryFacts:
    """What a node's policy and the output checker need to know about a query's settings.

    So that no column escapes the policy, it takes every setting of type ``str``, ``str | None`` or ``tuple[str, ...]`` for
    names of columns. ``non_column_settings`` and ``further_columns`` correct that assumption.

    Args:
        analysed_columns: the columns and variables whose values enter the answer, other than weights and clusters. The output
            checker tests that none of them singles out a few people. Its sums follow this order, so all sites need the same.
        listed_columns: those that the query treats alike, such as the variables of a table of means.
        block_settings: the settings that name strata or clusters. If those are the sites, no sum has a slot for each.
        non_column_settings: the settings whose text is not the name of a column, such as a formula.
        further_columns: the columns that the query names in those settings, or in settings of another type.
        expressions: the text of each term that the query computes from columns, with those columns. The policy treats such
            a term like a variable of the plan.
        group_column: the column by whose values the answer is divided; None if there is none.
        treatment_column: the column whose arms the query compares; None if there is none.
        weight_column: the column that the query's setting ``weights`` names; None if there is none.
        criterion: the canonical text of the query's ``where``; None if there is none. The policy treats it like one of the cohort.
        list_covariates: returns the columns that a model's terms read; None if the query fits no model.
        list_centred_covariates: returns, for the last state of a fit, those whose sums only an intercept gives away.
        is_linear_model: whether that model is linear, so that its coefficients can be solved for the sums behind them.
        may_cluster: whether the query may need further rounds for cluster-robust standard errors.
        has_robust_setting: whether setting ``robust=True`` gives sandwich standard errors, which propensity weights need.
        is_pairwise: whether the answer has a value for each pair of ``listed_columns``, from the rows that have both.
        counts_only_missing: whether the answer says nothing about values, so that it may cover a column of a single site.
        privacy_warnings: the sentences that a user should read before running or approving it.
    """

    analysed_columns: tuple[str, ...] = ()
    listed_columns: tuple[str, ...] = ()
    block_settings: tuple[str, ...] = ()
    non_column_settings: tuple[str, ...] = ()
    further_columns: tuple[str, ...] = ()
    expressions: Mapping[str, Sequence[str]] = field(default_factory=dict)
    group_column: str | None = None
    treatment_column: str | None = None
    weight_column: str | None = None
    criterion: str | None = None
    list_covariates: Callable[[], Sequence[str]] | None = None
    list_centred_covariates: Callable[[Mapping[str, Array]], Sequence[str]] | None = None
    is_linear_model: bool = False
    may_cluster: bool = False
    has_robust_setting: bool = False
    is_pairwise: bool = False
    counts_only_missing: bool = False
    privacy_warnings: tuple[str, ...] = ()


def drop_unset(*names: str | None) -> tuple[str, ...]:
    """Return the names of columns without those of optional settings that are None or empty."""
    return tuple(name for name in names if name)
