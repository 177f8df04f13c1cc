"""Expands each of a party's columns into bands, so that a vertical linear model can fit a curve for each column.

A *band* is one bin of a column: an interval of numbers, a category, a special code or the missing values. The regression does
not see the column, but features of 0 and 1 that depend only on a row's band. These are the column's *indicators*::

    band of age     age >= 30   age >= 50   age=missing
    (-inf, 30)          0           0           0
    [30, 50)            1           0           0           the median band
    [50, inf)           1           1           0
    missing             1           0           1

A numeric column is cut at its quantiles c_k among the training rows, without labels, and adds f(x) = sum_k w_k [x >= c_k] to
the score. We call such an indicator a *step*: its weight is the difference between two neighbouring bands, so a ridge penalty
smooths the curve instead of pulling each band to zero. That is the first-order P-spline of Eilers and Marx (Statistical
Science 11, 1996), with constant pieces. A category, a special code and a missing number each get a one-hot indicator.

The weight of an indicator that sets a few rows apart would reveal their labels. A band with fewer than :data:`MIN_ROWS` is
therefore *rare*, and gets the indicators of another: a neighbouring interval, the median band or the largest category. That
holds for each column by itself: two columns that differ in one row still set that row apart.

:mod:`.mpc_regression` and :mod:`.own_model` call :func:`fit_bands` and :func:`expand_rows` before they train. For a scorecard,
:mod:`.points` afterwards replaces each band's indicators by one number, its *term*: what the band adds to the log odds. A rare
band that has no neighbours then gets its column's average term; see :func:`neutralize_rare_bands`.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Final, final

import numpy as np
from msgspec import structs

from hansa.core.examples import Examples, Shard
from hansa.core.tensor import Array
from hansa.errors import DataError
from hansa.vertical.engine.aligned_rows import Aligned
from hansa.vertical.engine.feature_bins import FeatureBins, encode_woe, locate_all
from hansa.vertical.engine.training_schema import TrainedOn
from hansa.vertical.feature_selection.binning import Binning
from hansa.vertical.feature_selection.prebinning import Prebins, prebin_categories, prebin_numbers
from hansa.vertical.feature_selection.source_columns import list_source_columns
from hansa.vertical.feature_selection.weight_of_evidence import Trend
from hansa.vertical.linear.shapes import fit_shape

MIN_ROWS: Final = 10
"""The fewest training rows that an indicator may set apart from the others."""
_ROWS_PER_BAND: Final = 60
"""Each trained weight tells the column's owner something about the labels, so a small table gets fewer bands."""


@final
@dataclass(frozen=True, eq=False)
class IndicatorBins:
    """The bands of one column, each with its row of indicators.

    Args:
        bins: the bands as a model file stores them. That record was made for a feature selection, so its field ``woe``
            holds the indicators, although they are no weights of evidence.
    """

    bins: FeatureBins

    @property
    def indicators(self) -> Array:
        """The indicators of each band, shape (bands, indicators)."""
        return self.bins.woe.array


def get_indicator_bins(schema: TrainedOn) -> list[IndicatorBins]:
    """Return the bands that :func:`add_bands` has put into a schema. A finished scorecard has terms in their place."""
    return [IndicatorBins(bins) for bins in schema.bins]


# Choosing the bands and their indicators


def fit_bands(
    shard: Shard, train: Aligned, test: Aligned, max_bands: int, binning: Mapping[str, Binning]
) -> list[IndicatorBins]:
    """Return the bands of each of a party's columns. A column that varies too little for any indicator is left out.

    Args:
        shard: the party's data, which describes its columns.
        train, test: the rows that choose the bands, and the held-out rows, which are only counted.
        max_bands: the most intervals into which quantiles cut a numeric column.
        binning: the cuts, groups and special codes that the plan states, by column.

    Raises:
        DataError: the party has columns, but none varies enough for an indicator; or ``binning`` does not suit a column.
    """
    x = train.own.x[np.unique(train.rows)]  # a host's row counts once, however many of the guest's refer to it
    n_bands = min(max(len(x) // _ROWS_PER_BAND, 2), max_bands)

    columns = []
    for column in list_source_columns(shard):
        stated = binning.get(column.name, Binning())
        if column.categories:
            prebins = prebin_categories(column, x, stated, min_rows=MIN_ROWS)
        else:
            prebins = prebin_numbers(column, x, stated, default_trend="none", intervals=n_bands)

        row_counts = np.bincount(prebins.locate(x), minlength=len(prebins))
        indicators = _make_indicators(prebins, row_counts)
        if indicators.shape[1] > 0:
            columns.append(_store_bands(prebins, indicators, train, test))

    has_columns = x.shape[1] > 0  # a guest may have only labels
    if has_columns and not columns:
        raise DataError(f"no column has two values that each occur in {MIN_ROWS} shared training rows; set bands = 0")
    return columns


def _store_bands(prebins: Prebins, indicators: Array, train: Aligned, test: Aligned) -> IndicatorBins:
    """Return the record of a column's bands. A feature selection would merge the prebins, but here each stays a band."""
    n_bands = len(prebins)
    unknown_class_weights = np.full((n_bands, 2), np.nan)

    record = prebins.merge(
        groups=np.arange(n_bands), class_weights=unknown_class_weights, woe=indicators, x=train.x, test_x=test.x
    )
    return IndicatorBins(record)


def _make_indicators(prebins: Prebins, row_counts: Array) -> Array:
    """Return the indicators of a column's bands, shape (bands, indicators), given the number of rows in each band."""
    # The intervals come first among the bands. A categorical column has none.
    n_intervals = max(len(prebins.bounds) - 1, 0)
    interval_counts = row_counts[:n_intervals]
    bands = np.arange(len(row_counts))
    is_interval = bands < n_intervals

    # The usual band stands in for others: it is the median interval, or else the largest band.
    has_enough_numbers = interval_counts.sum() >= MIN_ROWS
    if has_enough_numbers:
        usual_band = np.searchsorted(np.cumsum(interval_counts), interval_counts.sum() / 2)
    else:
        usual_band = row_counts.argmax()

    # A missing number or a special code has no place among the intervals, so it takes the steps of the usual band.
    positions = np.where(is_interval, bands, usual_band)
    steps = positions[:, None] >= _choose_steps(interval_counts)

    # A rare band takes the one-hot row of the usual band. If it had no indicator at all, it would be the only band whose
    # indicators are all 0, and so still be set apart. Rare intervals need no such care, since they share their steps.
    shares_steps = is_interval & has_enough_numbers
    is_rare = (row_counts < MIN_ROWS) & ~shares_steps
    encoded_as = np.where(is_rare, usual_band, bands)
    one_hot = np.eye(len(bands))[encoded_as, n_intervals:]

    return _drop_revealing_indicators(np.hstack([steps, one_hot]), row_counts)


def _choose_steps(interval_counts: Array) -> list[int]:
    """Return the intervals at which a step begins, given the number of rows in each interval.

    Two steps differ only in the rows between them, so those must number :data:`MIN_ROWS` too.

    >>> _choose_steps(np.array([40, 3, 40, 40, 3]))
    [1, 3]
    """
    steps = []
    previous_step = 0
    for interval in range(1, len(interval_counts)):
        rows_since_previous = interval_counts[previous_step:interval].sum()
        rows_above = interval_counts[interval:].sum()
        if rows_since_previous >= MIN_ROWS and rows_above >= MIN_ROWS:
            steps.append(interval)
            previous_step = interval
    return steps


def _drop_revealing_indicators(indicators: Array, row_counts: Array) -> Array:
    """Keep the indicators that are 1 in at least :data:`MIN_ROWS` rows, and 0 in at least as many."""
    rows_with = row_counts @ indicators
    rows_without = row_counts.sum() - rows_with

    kept: Array = indicators[:, (rows_with >= MIN_ROWS) & (rows_without >= MIN_ROWS)]
    return kept


# Training on the indicators


def add_bands(schema: TrainedOn, columns: Sequence[IndicatorBins]) -> TrainedOn:
    """Return the schema of a model that reads these bands, given that of the party's whole table."""
    digest_by_input = dict(zip(schema.names, schema.columns, strict=True))

    input_digests = []
    indicator_names = []
    for column in columns:
        input_digests += [digest_by_input[name] for name in column.bins.inputs if name in digest_by_input]
        indicator_names += [_name_indicator(column.bins, indicator) for indicator in column.indicators.T]

    bins = [column.bins for column in columns]
    return structs.replace(schema, columns=input_digests, names=indicator_names, bins=bins)


def _name_indicator(column: FeatureBins, indicator: Array) -> str:
    """Return a name such as ``age >= 30`` or ``city=Oslo``, given the indicator's value in each of the column's bands."""
    first_band = indicator.argmax()  # the first in which the indicator is 1

    last_interval = len(column.bin_map.cuts)
    is_step = indicator[0] < indicator[last_interval]
    if is_step:
        interval_label = column.labels[first_band]  # such as "[30, 50)"
        lower_bound, _, _ = interval_label[1:].partition(",")
        return f"{column.name} >= {lower_bound}"

    # Rare bands may share the indicator, but it is named after the band to which it belongs.
    is_frequent = np.array(column.rows) >= MIN_ROWS
    frequent_bands = np.flatnonzero((indicator > 0) & is_frequent)
    own_band = frequent_bands[0] if len(frequent_bands) else first_band
    return f"{column.name}={column.labels[own_band]}"


def expand_rows(rows: Aligned, columns: Sequence[IndicatorBins], inputs: Sequence[str]) -> Aligned:
    """Return the same rows with the bands' indicators as their features; ``inputs`` names the features before that."""
    table = rows.own
    shared_rows = rows.alignment.rows.array

    bins = [column.bins for column in columns]
    row_bands = locate_bands(bins, table.x[shared_rows], inputs)
    indicators = encode_woe(bins, row_bands)  # looks up what each band holds, here its indicators

    # A host may have millions of rows that it shares with nobody. They stay zero, in the smallest type.
    x = np.zeros((len(table), indicators.shape[1]), np.int8)
    x[shared_rows] = indicators

    y = table.y if table.labelled else None
    expanded = Examples(x, y, ids=table.ids, weights=table.weights, persons=table.persons)
    return Aligned(rows.alignment, expanded, rows.part)


def locate_bands(columns: Sequence[FeatureBins], x: Array, inputs: Sequence[str]) -> Array:
    """Return each row's band in each column, shape (rows, columns).

    Args:
        columns: the bands, whether they hold indicators, terms or points.
        x: all of the party's features.
        inputs: the names of those features; empty if they have none, and so are named by their positions.
    """
    names = inputs or [str(position) for position in range(x.shape[1])]
    position_by_name = {name: position for position, name in enumerate(names)}

    positions = []
    for column in columns:
        positions += [position_by_name[name] for name in column.inputs]
    return locate_all(columns, x[:, positions])


# Reporting the parts of a plan's `binning` that have no effect


def list_merged_bins(column: IndicatorBins, binning: Binning) -> list[str]:
    """Describe the stated cuts, groups and codes of a column that have too few rows for an indicator."""
    indicators = column.indicators

    merged = []
    for band_below, cut in enumerate(binning.cuts):
        if np.array_equal(indicators[band_below], indicators[band_below + 1]):
            merged.append(f"the cut at {cut:.12g}")

    first_code = _count_ordered_bands(column.bins, binning)
    group_bands = range(len(binning.groups))
    code_bands = range(first_code, first_code + len(binning.special))
    for band in [*group_bands, *code_bands]:
        if _has_joined_another(column, band):
            merged.append(column.bins.labels[band])

    return merged


def _has_joined_another(column: IndicatorBins, band: int) -> bool:
    """Return whether a band was too rare for an indicator of its own."""
    row_counts = np.array(column.bins.rows)
    if row_counts[band] < MIN_ROWS:
        return True

    # These counts include repeated IDs, which fit_bands counts once. A band can therefore be rare despite its count, and
    # then shows it by having the indicators of a larger band.
    indicators = column.indicators
    has_same_indicators = (indicators == indicators[band]).all(axis=1)
    return bool((row_counts[has_same_indicators] > row_counts[band]).any())


def _is_categorical(column: FeatureBins) -> bool:
    """Return whether a column has categories.

    The first interval of a numeric column is band 0. A categorical column's map has one interval, which catches the unlisted
    categories, and whose band comes after those of the listed ones.
    """
    return column.bin_map.interval_bins[0] > 0


def _count_ordered_bands(column: FeatureBins, binning: Binning) -> int:
    """Return the number of a column's intervals or groups of categories. They come first, and the special codes follow."""
    if _is_categorical(column):
        unlisted_band = column.bin_map.interval_bins[0]
        return unlisted_band - len(binning.special)
    return len(column.bin_map.interval_bins)


# Turning trained weights into one term for each band


def sum_by_band(columns: Sequence[IndicatorBins], weights: Array, centers: Array) -> list[Array]:
    """Return, for each column, the term of each band: the weighted sum of the band's centred indicators.

    Args:
        columns: the bands.
        weights, centers: the weight and the mean of each indicator, for all columns one after another.
    """
    terms = []
    start = 0
    for column in columns:
        indicators = column.indicators
        end = start + indicators.shape[1]
        terms.append((indicators - centers[start:end]) @ weights[start:end])
        start = end
    return terms


def shape_bands(column: IndicatorBins, terms: Array, binning: Binning, default_trend: Trend) -> Array:
    """Return the terms that follow a trend, such as ascending, and are closest to the trained ones.

    Missing values and special codes have no place in the order, so they keep their terms.

    Args:
        column: the column's bands.
        terms: each band's term of the log odds.
        binning, default_trend: the column's settings, and the trend of a number if they state none.
    """
    if _is_categorical(column.bins) and binning.trend not in ("ascending", "descending", "peak", "valley"):
        return terms  # only a stated direction gives categories an order

    trend = binning.trend or default_trend
    if trend == "none":
        return terms

    # A rare band has the indicators of another, and must keep that one's term. Such bands are shaped as one group.
    _, group_of_band = np.unique(column.indicators, axis=0, return_inverse=True)
    group_of_band = group_of_band.ravel()
    group_rows = np.bincount(group_of_band, weights=column.bins.rows)
    group_terms = np.zeros(group_of_band.max() + 1)
    group_terms[group_of_band] = terms

    n_ordered_bands = _count_ordered_bands(column.bins, binning)
    ordered_groups = list(dict.fromkeys(group_of_band[:n_ordered_bands].tolist()))
    group_terms[ordered_groups] = fit_shape(group_terms[ordered_groups], group_rows[ordered_groups], trend)

    shaped: Array = group_terms[group_of_band]
    return shaped


def neutralize_rare_bands(column: IndicatorBins, terms: Array) -> Array:
    """Return the terms in which each rare or empty band has the average over the training rows of the other bands.

    Such a band was trained as the median band or the largest category, which is often the best one, such as no arrears.
    Nothing in the data says that a blank or an unknown category deserves those points. The average depends only on the other
    bands' terms, so it reveals nothing more about the labels of a rare band.

    A rare interval keeps the term of its neighbour, because the average would break the trend and reward an extreme value.
    """
    row_counts = np.array(column.bins.rows)
    is_rare = np.array([_has_joined_another(column, band) for band in range(len(terms))])

    n_intervals = 0 if _is_categorical(column.bins) else len(column.bins.bin_map.interval_bins)
    has_enough_numbers = row_counts[:n_intervals].sum() >= MIN_ROWS
    if has_enough_numbers:
        is_rare[:n_intervals] = False

    average = np.average(terms[~is_rare], weights=row_counts[~is_rare])
    return np.where(is_rare, average, terms)
