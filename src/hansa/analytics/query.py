"""The query interface: statistics that can be computed from sums over rows, in one or more rounds.

A query is a few pure functions. In each round every party computes sums over its own rows from a public state, and the
server derives the next state, or the answer, from their total. A query therefore needs no protocol of its own, and
secure aggregation and DP noise apply to it as they do to model updates. :class:`~hansa.analytics.Analysis` runs a
:class:`Query` as if by::

    state = query.first()
    while not isinstance(state, Answer):
        total = sum of query.sums(table, state) over all parties' tables
        state = query.next(state, total)

A *small cell* is a pooled count of fewer rows than the plan's ``min_rows``. It is *suppressed*: ``next`` gets NaN in
its place. A query declares the rows behind its sums in :meth:`Query.supports`, and each party's output checker
(:mod:`hansa.core.disclosure`) withholds what rests on too few.

After :class:`Query`, this module has the helpers with which queries check their settings, select
rows and handle sample weights.
"""

from __future__ import annotations

import dataclasses
from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from datetime import datetime, timedelta
from typing import Any, ClassVar, Final, Literal, TypeAlias

import numpy as np

from hansa.analytics.answer import Answer as Answer  # noqa: PLC0414 - queries import it from here
from hansa.analytics.row_selection import RowSelection, has_suppressed_value
from hansa.analytics.table import SITE, SITE_ALIAS, Label, Table
from hansa.core.disclosure import Counts, Subset, Support
from hansa.core.query_facts.record import QueryFacts
from hansa.core.tensor import Array
from hansa.errors import ConfigError, DataError, RunError

State: TypeAlias = Mapping[str, Array]
"""A round's public state, such as bin edges, coefficients or centroids. All parties see it."""
Sums: TypeAlias = Mapping[str, Array]
"""Sums over rows, float64, by name."""
Reveals: TypeAlias = Literal["estimates", "lines", "counts", "group sizes", "no sums"]
"""The values of :attr:`Query.reveals`."""
NOISY: Final = "noisy"
"""An entry of the totals of a query with :meth:`Query.optional_shapes`, present if they carry DP noise."""
NOISE_STD: Final = "@noise_std"
RECORD_LEVEL_NOISE: Final = "@record_level_noise"
"""Entries of noisy totals: the noise's standard deviation on each element, and a flag that is present under
``record_level_dp``. :meth:`hansa.analytics.noise.Noise.of` reads them."""
CHECKS_INFERENCE: Final = "@check_inference"
HIDES_EMPTY_CELLS: Final = "@hide_empty_cells"
CHECKS_IMPLIED_COUNTS: Final = "@check_implied_counts"
CHECKS_COMPLEMENTS: Final = "@check_complements"
"""Entries of the totals, each present if a node asked for that one of the :class:`~hansa.core.disclosure.Criteria`."""
OMITS_RARE_TERMS: Final = "@omits rare terms"
"""An entry of the totals, present if the plan has ``rare_terms = "omit"``."""
MIN_ROWS: Final = "@min_rows"
"""An entry of the totals; see :func:`get_min_rows`."""
MERGES_SPELLINGS: Final = "@merges_spellings"
"""An entry of the totals, present if the parties compare categories by key; see :meth:`Query.list_hashed_columns`."""
REPEATED_PEOPLE: Final = "@repeated people"
"""An entry of the totals, from the first round with :meth:`Query.select_rows`: the number
of people in the used rows, present if they are fewer than the rows. See :mod:`hansa.analytics.cluster_robust`."""
PUBLIC_LABELS: Final = "@public labels"
"""An entry of the totals beside :data:`MERGES_SPELLINGS`; see :mod:`hansa.analytics.factors.level_guesses`."""
FINDING: Final = "@finding/"
"""The prefix of the entries of the totals that hold a support's finding, unless that finding is a mask."""
SUPPRESSED: Final = "@suppressed/"
"""The prefix of the entries of the totals that hold a support's mask; see :func:`get_suppressed`."""
WEIGHTED: Final = "The rows are weighted as frequencies: a count is a sum of weights."
_EPOCH: Final = datetime(1970, 1, 1)


def list_weight_remarks(is_weighted: bool) -> list[str]:
    """Return the remark that explains weighted counts; none if the rows have no weights."""
    return [WEIGHTED] if is_weighted else []


def format_label(value: float) -> str:
    """Format a number with the fewest significant digits, at least six, that round-trip.

    >>> format_label(2.5), format_label(20240100.0), format_label(1e6)
    ('2.5', '20240100', '1e+06')
    """
    is_integer = float(value).is_integer() and abs(value) < 2**63
    is_round = float(f"{value:.2g}") == value  # it has at most two significant digits, so an exponent is shorter
    if is_integer and not is_round:
        return f"{value:.0f}"

    for digits in range(6, 18):
        text = f"{value:.{digits}g}"
        if float(text) == value:
            return text
    return str(value)


def format_date(days: float) -> str:
    """Format days since 1970-01-01 in ISO 8601; return an empty string if they are no date.

    >>> format_date(1.0), format_date(1.5), format_date(float("nan"))
    ('1970-01-02', '1970-01-02T12:00:00', '')
    """
    try:
        # Rounded to 10 microseconds, of which a day has 8,640,000,000.
        moment = _EPOCH + timedelta(microseconds=10 * round(days * 8_640_000_000))
    except OverflowError, ValueError:
        return ""
    return moment.isoformat().removesuffix("T00:00:00")


class Query(ABC):
    """Base class of queries. A query is a frozen dataclass of its settings.

    To add a query, implement the abstract methods. Also implement :meth:`supports`, without which a new node refuses it. If it
    leaves rows out, declare that in :meth:`select_rows`, because its answer otherwise counts the whole study cohort as used.

    A query that consists of other queries derives from ``hansa.analytics.compound.query.CompoundQuery``. The sites build its
    parts themselves from the approved plan, so the server cannot slip in another query.

    Attributes:
        cells: the names of the sums that count rows. :class:`~hansa.analytics.Analysis` suppresses their small cells.
        divided: the subset of ``cells`` whose last axis partitions the rows. These need complementary suppression,
            because the total and the other cells determine a suppressed one.
        tests: whether the answer has p-values or confidence intervals. They ignore DP noise, so a noisy plan is
            rejected.
        searches: whether the counts of several rounds jointly reveal individual rows. If so, the server must not see
            any party's local counts.
        supports_weights: whether the query applies :attr:`Table.weights`. If not, a weighted source is rejected.
        dynamic_range: if positive, secure aggregation encodes the sums from 2^-dynamic_range to 2^dynamic_range, so
            that they need not suit ``Analysis.max_abs_sum``. Messages grow in proportion.
        can_omit_columns: whether the query is of use without some entries of its setting ``columns``.
        reveals: how the answer gives away sums of the columns that the query names, which decides what is rounded if
            another answer has nearly the same rows: as ``"estimates"`` or ``"counts"`` that are rounded together, as
            ``"lines"`` for each column, as ``"group sizes"`` that stay exact, or not at all.
    """

    cells: ClassVar[frozenset[str]] = frozenset()
    divided: ClassVar[frozenset[str]] = frozenset()
    tests: ClassVar[bool] = False
    searches: ClassVar[bool] = False
    supports_weights: ClassVar[bool] = False
    dynamic_range: ClassVar[int] = 0
    can_omit_columns: ClassVar[bool] = False
    reveals: ClassVar[Reveals] = "estimates"
    _fits_columns_jointly: ClassVar[bool] = False
    """Whether omitting a column would change the results for the others, so that only the analyst may do so."""

    @property
    def rounds(self) -> int:
        """The maximum number of rounds."""
        return 1

    @property
    def noisy_rounds(self) -> int:
        """The maximum number of rounds under ``record_level_dp``, for which the noise is calibrated."""
        return self.rounds

    @property
    def fewest(self) -> int:
        """The minimum rows of a party whose local sums are visible. With fewer, its sums could be solved for the rows."""
        return 1

    def facts(self) -> QueryFacts:
        """Return what a node's policy and the output checker need to know about the query's settings.

        An override must at least declare ``analysed_columns``. For a plugin without one, Hansa adds the settings
        that have the names of the built-in queries' settings, such as ``columns`` and ``by``.
        """
        return QueryFacts()

    def get_min_local_rows(self, cell: str, state: State) -> int:
        """Return the minimum rows behind a party's visible count in one of ``cells``."""
        return self.fewest

    @property
    def exposes_rows(self) -> bool:
        """Whether even the pooled sums reveal values of single rows, so that a node must allow ``min_rows = 1``."""
        return False

    @property
    def separates_sites(self) -> bool:
        """Whether the server may be able to work out each site's share even from secure sums."""
        return False

    @property
    def adjusts_for_site(self) -> bool:
        """Whether the query reads the site only as a term of a model, which it hides unless every site allows it."""
        return False

    def reach(self, state: State) -> float | None:
        """Return the L2 sensitivity of a party's sums in a round to one row, or None if it is unbounded.

        Under DP noise, :meth:`hansa.analytics.Table.limited` clips columns to a range.
        """
        return None

    def optional_shapes(self, state: State) -> Mapping[str, tuple[int, ...]]:
        """Return the shapes of further sums, such as those of weights, which a party may omit.

        They are never sent under DP noise, and the totals lack those that are all zero.
        """
        return {}

    def supports(self, state: State) -> Sequence[Support[Table]]:
        """Return the sets of rows behind a round's sums, for the output checker.

        By default, a query declares the sums in ``cells`` as counts, and all others as resting on the whole table. Without
        ``cells`` it declares nothing, and a node with the default policy does not answer it.
        """
        if not self.cells:
            return ()

        supports: list[Support[Table]] = [declare_table()]
        for name in sorted(self.cells):
            min_local_rows = self.get_min_local_rows(name, state)
            supports.append(Counts(name, covers=(name,), min_local_rows=min_local_rows, is_required=True))
        return supports

    def leave_out(self, label: str) -> Query | None:
        """Return the query without a variable that singles out a few people; None if it cannot do without it."""
        return _remove_column(self, label) if self.can_omit_columns and not self._fits_columns_jointly else None

    def restart(self, state: State) -> State | None:
        """Return the state from which the query of :meth:`leave_out` continues; None if it is already complete."""
        return self.first()

    def select_rows(self, state: State) -> RowSelection | None:
        """Return which rows of the cohort the query uses, for its answer's accounting; None until a later round settles that.

        By default a query uses every row with a positive weight, and their number is withheld if its answer lacks a value.
        """
        return RowSelection(is_total_revealing=has_suppressed_value)

    def list_labels(self) -> Sequence[tuple[str, Label]]:
        """Return each (column, value) that a setting names, so that the answer can say how many parties lack it."""
        return ()

    def list_hashed_columns(self) -> Sequence[str]:
        """Return the columns whose values the parties compare by hash, after reading them with :meth:`Table.read_keys`."""
        return ()

    def resolve(self) -> Query:
        """Return the query that runs in place of this one, after the shared settings and :meth:`expand` have been applied."""
        return self.expand()

    def expand(self) -> Query:
        """Return a compound query if this one's own settings need several queries, or else itself."""
        return self

    def adapt_to_noise(self) -> Query:
        """Return the query that runs in place of this one under DP noise: itself, unless noise calls for another algorithm."""
        return self

    def check(self, table: Table) -> None:
        """Check before round 1 that a party's columns suit the query. ``table`` has no rows.

        Raises:
            DataError: a column is absent or has the wrong type.
        """
        self.sums(table, self.first())

    @abstractmethod
    def first(self) -> State:
        """Return the public state of the first round."""

    @abstractmethod
    def shapes(self, state: State) -> Mapping[str, tuple[int, ...]]:
        """Return the shape of each sum of a round."""

    @abstractmethod
    def sums(self, table: Table, state: State) -> Sums:
        """Return a party's local sums, with the names, order and shapes of :meth:`shapes`."""

    @abstractmethod
    def next(self, state: State, total: Sums) -> State | Answer:
        """Return the next round's public state, or the answer, from the sums over all parties.

        Raises:
            RunError: the query has no answer on this data.
        """


def _remove_column(query: Any, label: str) -> Query | None:
    """Return a query without the column that a label, or its form ``COLUMN=LEVEL``, names; None if there is no such query."""
    names = [name for name in query.columns if label == name or label.startswith(f"{name}=")]
    if not names:
        return None

    name = max(names, key=len)
    index = query.columns.index(name)
    changes: dict[str, Any] = {}
    for setting in dataclasses.fields(query):
        value = getattr(query, setting.name)
        if setting.name in ("columns", "low", "high"):
            changes[setting.name] = value[:index] + value[index + 1 :]
        elif setting.name in ("categorical", "factors"):
            changes[setting.name] = tuple(other for other in value if other != name)
        elif isinstance(value, Mapping):
            changes[setting.name] = {other: entry for other, entry in value.items() if other != name}

    try:
        narrowed: Query = dataclasses.replace(query, **changes)
    except ConfigError:  # too few columns remain
        return None
    return narrowed


def drop_site(strata: Sequence[str]) -> tuple[str, ...]:
    """Return the strata that a node must offer as columns. The site is the party itself, and so is not among them."""
    return tuple(name for name in strata if name not in (SITE, SITE_ALIAS))


def declare_table(*, levels: int = 0, bins: int = 0) -> Subset[Table]:
    """Return the support of sums over a whole table. The arguments are those of :class:`~hansa.core.disclosure.Subset`."""
    return Subset(
        "table",
        lambda table: get_weights(table) > 0,
        description="rows",
        levels=levels,
        bins=bins,
        is_fixed=True,
        guards_inference=True,
    )


def get_suppressed(total: Sums, support: str, shape: tuple[int, ...]) -> Array:
    """Return the mask of what the output checker suppressed for the support of this name; all false if it did not run."""
    return total.get(SUPPRESSED + support, np.zeros(shape, bool))


def get_min_rows(total: Sums) -> int:
    """Return the minimum cell size by which the totals were judged."""
    return int(total.get(MIN_ROWS, 1))


def require_columns(query: Query, columns: Sequence[str], minimum: int = 1) -> None:
    """Check that a query names enough columns, none twice: counts of one column in many ranges would reveal rows.

    Raises:
        ConfigError: it names fewer than ``minimum``, or has a duplicate.
    """
    if len(columns) < minimum:
        raise ConfigError(f"{type(query).__name__}: columns must name at least {minimum}, not {len(columns)}")
    if len(set(columns)) < len(columns):
        raise ConfigError(f"{type(query).__name__}: duplicate name in columns {list(columns)}; name each once")


def require_finite(query: Query, *settings: str) -> None:
    """Check that settings are finite. Every comparison with NaN is false, so rows would be dropped silently.

    Raises:
        ConfigError: a setting contains NaN or infinity.
    """
    for setting in settings:
        if not np.isfinite(getattr(query, setting)).all():
            raise ConfigError(f"{type(query).__name__}: {setting} must be finite numbers")


def require_ranges(query: Query, columns: Sequence[str], low: Sequence[float], high: Sequence[float]) -> None:
    """Check that a query has a non-empty range for each of its columns.

    Raises:
        ConfigError: it does not.
    """
    if not len(columns) == len(low) == len(high) or not (np.array(low) < high).all():
        raise ConfigError(f"{type(query).__name__}: low and high need one value per column, with low < high")


def select_weighted_rows(table: Table, names: Sequence[str], complete: bool = False) -> tuple[Array, Array]:
    """Return the rows with a positive weight, with NaN for missing values, and their weights; 1 if there are none.

    Args:
        table, names: the party's table, and the columns to read.
        complete: whether to drop the rows with a missing value.

    Raises:
        DataError: a value is infinite. Under DP noise it counts as missing instead.
    """
    rows = table.columns(names)
    source_weights = table.weights

    infinite = np.isinf(rows)
    if infinite.any():
        if not table.noisy:
            name = names[int(infinite.any(axis=0).argmax())]
            raise DataError(f"the column '{name}' holds an infinite value; correct it, or add it to na_values")
        rows[infinite] = np.nan

    weights = np.ones(len(rows)) if source_weights is None else source_weights
    if source_weights is None and not complete:
        return rows, weights

    is_used = weights > 0
    if complete:
        is_used &= ~np.isnan(rows).any(axis=1)
    if is_used.all():
        return rows, weights.copy()
    return rows[is_used], weights[is_used]


def get_weights(table: Table) -> Array:
    """Return each row's weight; 1 if the source has none."""
    weights = table.weights
    return np.ones(len(table)) if weights is None else weights


def if_weighted(table: Table, weights: Array, name: str = "weight") -> dict[str, Array]:
    """Return sums of weights as an optional sum; nothing if the source has no weights."""
    return {} if table.weights is None else {name: np.asarray(weights, np.float64)}


def get_weighted(total: Sums, cell: str = "count", name: str = "weight") -> Array:
    """Return the sums of weights in place of the row counts ``cell``, suppressed wherever those are."""
    return np.where(np.isnan(total[cell]), np.nan, total.get(name, total[cell]))


def flag_dates(table: Table, names: Sequence[str]) -> dict[str, Array]:
    """Return the optional sum ``dates``, which is 1 for each date column."""
    is_date = table.find_dates(names)
    return {"dates": is_date.astype(np.float64)} if np.count_nonzero(is_date) else {}


def require_rows(count: float, minimum: int = 1) -> None:
    """Check that the parties have enough complete rows.

    Raises:
        RunError: they have fewer than ``minimum``.
    """
    if round(count) < minimum:
        raise RunError(f"the sites have {round(count)} complete rows in total, but the query needs {minimum}")
