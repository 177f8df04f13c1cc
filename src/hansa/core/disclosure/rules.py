"""The rules of the output checker: those that a node's owner sets, and the criteria that all sites of a run share."""

from __future__ import annotations

import math
from dataclasses import dataclass, replace
from typing import Final, Literal, final

import numpy as np

from hansa.core.disclosure.declarations import (
    comes_later_in,
    is_lower,
    lifts_restriction,
    raises_limit,
    setting,
)
from hansa.core.stated_settings import RecordsSettings, get_stated_names
from hansa.core.tensor import Array
from hansa.errors import ConfigError


@final
@dataclass(frozen=True, kw_only=True)
class DisclosureRules(RecordsSettings):
    """The ``[policy.disclosure]`` table of a node: the rules that its output checker applies in addition to ``min_rows``.

    Wherever a rule speaks of rows, it counts people if the dataset names its ``person`` column.

    Args:
        scope: whose rows the rules count. ``"pooled"`` counts those of all sites in a secure sum, and so trusts the
            server. ``"site"`` counts only this site's, and trusts no one for the counts.

            Under ``"pooled"``, a first secure sum counts the rows, which costs one more exchange. The server sees the
            small counts, omitted quantiles and unrounded sums, and could misreport what is too small. For a driver's
            queries, that server is the coordinator. A rule on cells applies to all sites as soon as one asks for it.

            Under ``"site"``, the node sends zeros for what fails. The answer may then lack this site's rare rows, and
            says so. Quantiles, survival and other iterative queries are refused. Without secure aggregation every node
            uses this scope, and the server sees which site withheld something.
        min_site_rows: a site with fewer rows, before any filter, adds nothing to an exact query that could set it apart;
            0 for no limit.

            By default, such a site still adds its rows to a secure sum, unless the analysis has lines,
            terms or a random intercept per site, in which case its people are only counted. Small sites that add their rows
            count towards ``min_parties`` as one for every ``min_rows`` of their people.
            With ``check_implied_counts`` or ``scope = "site"``, it never adds them.

            Otherwise, the other sites answer if they are enough for the ``min_parties`` of each, and the first line of
            the answer says how many are missing. A query with a small site fails if a ``min_parties`` exceeds 15.
        max_parameters_per_row: the largest number of a model's parameters per row, and of the terms that a plan derives
            from one column; 0 for no limit.
        max_levels: the largest number of levels of a categorical column; 0 for no limit.
        max_levels_per_row: the largest number of levels or bins per row; 0 for no limit.
        hide_empty_cells: whether an empty cell always looks like a small one. If not, a table
            without a small cell shows a zero whose row and column each have ``min_rows`` rows, such as an event that
            only one arm has. Under ``"trusted"``, such a table shows any zero, so a query can test
            whether any row has a given value.
        check_complements: whether the owner is asked if a query's levels or groups make it differ from an earlier one in a
            few people. A second cluster or frequent value is then also suppressed beside a small one.
        check_dominance: whether to suppress a value in which one row may hold more than half of the sample weight.
        check_training: whether test metrics, training tables and boosting histograms are checked too.

            The run goes on, and a note that begins with ``min_rows:`` or ``leverage:`` says what changed.

            **The training table** is checked unless the profile is ``"trusted"`` or the run has DP noise. One round
            reveals the target of a person whom the features single out. So before round 1, each site looks for people
            with a leverage above 0.9 among its own rows, and leaves them out. The note counts them. If they are several,
            and over a tenth of its people, it replaces their values in the responsible columns by those that the other
            people predict, or makes the feature constant at that site. That can bias the model, as the note says.

            - A level that is rare at this site passes if the sites inferred the column's levels, because another site
              has it too. One from a codebook or a variable does not.
            - All features are checked together if there are at most 1,000, and the site has 20 people plus two per
              feature. Otherwise the site checks the numeric columns together and each categorical column alone, as far
              as they fit that bound, and each feature with its most correlated one.
            - A site of 3 to 23 people finds only numeric columns in which one person differs from all others.
            - Arrays, images, data that a script reads itself, and vertical tables are not checked. Nor are sample
              weights, or nonlinear combinations, which a neural network can learn.

            **Metrics** and training losses are withheld if they cover fewer than ``min_rows`` people.
            ``metrics_withheld`` marks such metrics, whereas under secure aggregation the loss is absent without a note.
            A metric that may rest on one class, such as recall or ROC AUC, is also withheld if a class or one of its
            counts is that small. The other sites' values are then not pooled, because the outcome has selected them.
            Scripts and Flower apps are judged by the number of examples that they report.

            **Scores for a pooled AUC or R²** go into the secure sum as they are, even from a site with few rows or
            events, and the server applies ``min_rows`` to the total. Under ``scope = "site"``, or without that sum,
            the site merges its small bins, and sends none if a class is small. This holds without this setting too,
            unless the plan names ``pooled_roc_auc``.

            **Boosted trees** need ``min_rows`` people in each leaf, in place of the check of the table, so a lower
            ``min_samples_leaf`` is refused. The server merges smaller bins, and is trusted with the exact pooled
            histograms and label counts. Under ``scope = "site"``, or without secure aggregation, each site merges its
            own small bins, and leaves out small leaves and classes. In ``bagging`` and ``cyclic``, the site removes
            splits that isolate too few people; with ``subsample``, this holds for an average sample.

            That bounds only the sizes of a model's bins and leaves. A leaf's value can still imply a small count, such
            as 1 death in 21. A cell of a pooled histogram can hold one person, whose outcome the server then reads.

            These are outside the checker:

            - Updates, their weights, and the values with which an algorithm aggregates them, such as FedEx's validation
              losses. FedGKT sends features of single rows by design.
            - What vertical parties exchange: bin counts, information values and SecureBoost's histograms. The receiver
              knows the rows, so no count threshold protects them.
            - Contribution values, which a server computes on its own test set, and the sample weights within one leaf.
        require_declarations: whether a query of another package must declare the rows behind its sums, with
            ``Query.supports``.
        columns: if not empty, the only columns that a query or a plan's definitions may read, with or without noise.
        check_implied_counts: whether a result gives up numbers of its own for a small count that it only implies. A rare
            pair of covariates then rounds a whole model, and a few missing values can hide a variable of a Table 1.
            A site below ``min_site_rows`` also stays out of secure sums, and a model is refused instead of leaving out a
            person with an extreme value.

    Raises:
        ConfigError: a limit is negative or not finite.
    """

    scope: Literal["pooled", "site"] = setting("pooled", comes_later_in("site", "pooled"))
    min_site_rows: int = setting(5, is_lower, risk="this site answers queries even if it has very few rows")
    max_parameters_per_row: float = setting(
        0.33, raises_limit, risk="a fitted model may have enough parameters to reveal rows"
    )
    max_levels: int = setting(40, raises_limit, risk="a query may group by a column that identifies rows")
    max_levels_per_row: float = setting(
        0.33, raises_limit, risk="a query may have almost as many levels or bins as rows"
    )
    hide_empty_cells: bool = setting(False, is_lower)
    check_complements: bool = setting(
        True, is_lower, risk="a query may leave out a few rows, which a total then reveals"
    )
    check_dominance: bool = setting(True, is_lower, risk="one row with a large sample weight may determine a value")
    check_training: bool = setting(True, is_lower, risk="test metrics and boosting histograms leave unchecked")
    require_declarations: bool = setting(True, is_lower, risk="a query of another package may leave unchecked")
    columns: tuple[str, ...] = setting((), lifts_restriction)
    check_implied_counts: bool = setting(False, is_lower)

    def __post_init__(self) -> None:
        for name in ("min_site_rows", "max_parameters_per_row", "max_levels", "max_levels_per_row"):
            limit = getattr(self, name)
            if not (math.isfinite(limit) and limit >= 0):
                raise ConfigError(f"{name} must be 0 (no limit) or more, not {limit:g}")


MIN_ROWS_ONLY: Final = DisclosureRules(
    min_site_rows=0,
    max_parameters_per_row=0.0,
    max_levels=0,
    max_levels_per_row=0.0,
    check_complements=False,
    check_dominance=False,
    check_training=False,
    require_declarations=False,
)
"""The rules that add nothing to ``min_rows``."""

_BEYOND_COUNTS: Final = (
    "max_parameters_per_row",
    "max_levels",
    "max_levels_per_row",
    "check_complements",
    "check_dominance",
)
"""The rules that are on by default, and protect more than small counts."""


def apply_profile(profile: str, rules: DisclosureRules) -> DisclosureRules:
    """Return the rules that hold under a profile, given the policy's ``disclosure`` table.

    ``"trusted"`` lifts the rules that the table leaves open. One that the owner has written holds, even at its default.
    """
    if profile != "trusted":
        return rules

    stated = get_stated_names(rules) or ()
    left_open = [name for name in _BEYOND_COUNTS if name not in stated]
    return replace(rules, **{name: getattr(MIN_ROWS_ONLY, name) for name in left_open})


_FLAGS: Final = (
    "check_inference",
    "hide_empty_cells",
    "check_complements",
    "check_dominance",
    "check_implied_counts",
    "hide_inner_zeros",
)
FLAG_COUNT: Final = len(_FLAGS)
"""The length of :meth:`Criteria.to_flags`."""


@final
@dataclass(frozen=True, kw_only=True)
class Criteria:
    """The criteria by which pooled counts are judged.

    A sum is meaningful only if every site suppresses the same cells. So each site sends its criteria as flags, and one
    applies to all sites as soon as one site asks for it.

    Args:
        min_rows: the minimum number of rows behind a released number.
        check_inference: as in :class:`~hansa.core.disclosure.OutputChecker`.
        hide_empty_cells: whether an empty set of rows looks like a small one.
        check_complements, check_dominance, check_implied_counts: as in :class:`DisclosureRules`.
        hide_inner_zeros: whether ``hide_empty_cells`` covers an *inner zero* too, which is an empty cell of a two-way table
            whose row and column each have ``min_rows`` rows.
    """

    min_rows: int
    check_inference: bool = False
    hide_empty_cells: bool = False
    check_complements: bool = False
    check_dominance: bool = False
    check_implied_counts: bool = True
    hide_inner_zeros: bool = True

    def hides_zeros(self, *, are_inner: bool) -> bool:
        """Return whether a table without a small cell hides its zeros, given whether all of them are inner zeros."""
        return self.hide_empty_cells and (self.hide_inner_zeros or not are_inner)

    def to_flags(self) -> Array:
        """Return the criteria other than ``min_rows`` as a vector of zeros and ones, which sites can add up."""
        return np.array([getattr(self, name) for name in _FLAGS], np.float64)

    def with_flags(self, total: Array) -> Criteria:
        """Return the criteria that any site asked for, given the sum of their :meth:`to_flags`."""
        requested = {name: bool(count > 0.5) for name, count in zip(_FLAGS, total, strict=True)}
        return replace(self, **requested)
