"""The bands of each column: groups of its bins, in which the gradients for an additive model are summed.

A band's total outcome tells the more about each of its people the fewer they are, so there are far fewer bands than bins.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Final, NamedTuple, final

import numpy as np

from hansa.core.disclosure.microaggregation import group_cells
from hansa.core.tensor import Array
from hansa.learners.boosting.binning import choose_cuts, stress_tails
from hansa.learners.boosting.grower import Tree

_PEOPLE_PER_BAND: Final = 150
_MIN_BANDS: Final = 4
_MAX_BANDS: Final = 32


class ReferenceLevel(NamedTuple):
    """The level of a categorical column whose bands are withheld. It stands for all people who have no other level's band.

    Args:
        column: its indicator.
        others: the indicators of the column's other levels, whose band 1 holds their people.
    """

    column: int
    others: Array


@final
@dataclass(frozen=True, eq=False)
class Bands:
    """The band of each bin.

    A column's values have its first bands, in ascending order. Its missing values have the next one if enough people lack
    a value, and otherwise share the band of the median.

    Args:
        of_bin: the band of each bin, shape (columns, bins). The last bin holds the missing values.
        references: the levels whose bands :meth:`choose` has withheld. Only the server needs them.
    """

    of_bin: Array
    references: tuple[ReferenceLevel, ...] = ()

    @staticmethod
    def choose(bin_people: Array, min_people: int, *, indicator_groups: Iterable[Sequence[int]] = ()) -> Bands:
        """Return bands of at least ``min_people``.

        Args:
            bin_people: the pooled people in each bin, shape (columns, bins).
            min_people: the fewest people in a band, and in any difference of the bands of one categorical column.
            indicator_groups: the first column and the number of columns of each one-hot encoded categorical column.
        """
        n_bands = int(np.clip(bin_people[0].sum() // _PEOPLE_PER_BAND, _MIN_BANDS, _MAX_BANDS))
        of_bin = np.array([_group_bins(people, n_bands, min_people) for people in bin_people], np.uint8)

        references = []
        for first, width in indicator_groups:
            group = slice(first, first + width)
            had_level_band = of_bin[group, -2] > 0
            _hide_small_remainder(of_bin[group], bin_people[group], min_people)

            withheld = first + np.flatnonzero(had_level_band & (of_bin[group, -2] == 0))
            others = first + np.flatnonzero(of_bin[group, -2] == 1)
            if len(withheld) and len(others):
                references.append(ReferenceLevel(int(withheld[0]), others))
        return Bands(of_bin, tuple(references))

    def refine(self, bin_people: Array) -> Bands:
        """Return a band for each bin of values that anyone has. The missing values stay apart, or with the median."""
        is_filled = bin_people[:, :-1] > 0
        is_filled[self.counts == 1] = False
        value_bands = np.maximum(is_filled.cumsum(axis=1) - 1, 0)

        median_bands = [
            bands[_find_median_bin(people[:-1])] for bands, people in zip(value_bands, bin_people, strict=True)
        ]
        is_apart = self.of_bin[:, -1] > self.of_bin[:, -2]
        missing_bands = np.where(is_apart, value_bands[:, -1] + 1, median_bands)
        return Bands(np.column_stack([value_bands, missing_bands]).astype(np.uint8))

    @cached_property
    def counts(self) -> Array:
        """The number of bands of each column."""
        counts: Array = self.of_bin.max(axis=1).astype(np.intp) + 1
        return counts

    @cached_property
    def exists(self) -> Array:
        """Whether each column has each band, shape (columns, the most bands of a column)."""
        exists: Array = np.arange(self.counts.max()) < self.counts[:, None]
        return exists

    @cached_property
    def numbers(self) -> Array:
        """The number of each bin's band among the bands of all columns, shape (columns, bins)."""
        first_numbers = self.counts.cumsum() - self.counts
        numbers: Array = first_numbers[:, None] + self.of_bin
        return numbers

    @cached_property
    def missing_bins(self) -> Array:
        """For each column, the bin whose direction missing values follow: their own, or the lowest of the band that they share.

        If a few people without a value went left in one tree and right in another, two leaves would differ only by them.
        """
        missing_bins = np.full(len(self.of_bin), self.of_bin.shape[1] - 1)
        for column, of_bin in enumerate(self.of_bin):
            bins_in_band = np.flatnonzero(of_bin[:-1] == of_bin[-1])
            if len(bins_in_band):
                missing_bins[column] = bins_in_band[0]
        return missing_bins

    def route_missing_values(self, tree: Tree, has_missing: Array) -> Tree:
        """Return a tree in which missing values follow the :attr:`missing_bins`, in the columns that have any."""
        splits = np.flatnonzero(tree.column >= 0)
        splits = splits[has_missing[tree.column[splits]]]

        left = tree.left.copy()
        left[splits, -1] = left[splits, self.missing_bins[tree.column[splits]]]
        return replace(tree, left=left)

    @property
    def size(self) -> int:
        """The number of bands of all columns."""
        return int(self.counts.sum())

    def add_up(self, by_bin: Array) -> Array:
        """Return the total of each band, shape (size,), given that of each bin, shape (columns, bins)."""
        return np.bincount(self.numbers.ravel(), by_bin.ravel(), self.size)

    def look_up(self, by_band: Array, codes: Array) -> Array:
        """Return each row's sum of its bands' values, shape (rows, outputs), given values of shape (outputs, size)."""
        totals = np.zeros((len(by_band), codes.shape[1]))
        for total, by_bin in zip(totals, by_band[:, self.numbers], strict=True):
            for column_values, column_codes in zip(by_bin, codes, strict=True):
                total += column_values.take(column_codes)
        return np.ascontiguousarray(totals.T)

    def split_by_column(self, by_band: Array) -> Array:
        """Return values of shape (..., size) in the shape (..., columns, bands), with 0 for a band that does not exist."""
        by_column = np.zeros((*by_band.shape[:-1], *self.exists.shape))
        by_column[..., self.exists] = by_band
        return by_column


def _group_bins(bin_people: Array, n_bands: int, min_people: int) -> Array:
    """Return the band of each bin of one column."""
    value_people = bin_people[:-1]
    missing_people = bin_people[-1]
    if value_people.sum() < min_people:
        return np.zeros(len(bin_people))

    filled_bins = np.flatnonzero(value_people)
    masses = stress_tails(value_people[filled_bins], value_people[filled_bins], n_bands, min_people)
    last_bins = filled_bins[choose_cuts(masses, n_bands)]
    bands = np.searchsorted(last_bins, np.arange(len(value_people)))

    merged_bands = group_cells(np.bincount(bands, value_people), min_people)
    bands = merged_bands[bands]

    if missing_people >= min_people:
        return np.append(bands, bands[-1] + 1)

    return np.append(bands, bands[_find_median_bin(value_people)])


def _hide_small_remainder(of_bin: Array, bin_people: Array, min_people: int) -> None:
    """Merge the bands of the commonest level's indicator, in place, if a categorical column's remainder is too small.

    The remainder is the people whose level has no band of its own, because it is rare or they have none. Subtracting the
    levels' totals from the total of all people reveals theirs. Once its indicator has a single band, the commonest level is
    part of the remainder, which is then large enough.

    A remainder that seems empty gets the same treatment, because the counts can miss its people: they have only one row of
    each person, and a site may have counted its few people in another bin.

    Args:
        of_bin, bin_people: the band and the people of each bin, for the column's indicators alone.
        min_people: the fewest people whose total may be revealed.
    """
    # An indicator's 0 is in band 0, and its 1 is in the band of the last bin of values, which precedes the missing values' bin.
    # If that is band 0 too, the level has no band of its own.
    level_bands = of_bin[:, -2:-1]
    level_people = (bin_people * (of_bin == level_bands) * (level_bands > 0)).sum(axis=1)

    # Many missing values have a band of their own, which is the same in each indicator and can be subtracted too.
    has_missing_band = of_bin[:, -1] > of_bin[:, -2]
    missing_people = (bin_people[:, -1] * has_missing_band).max()

    remainder = bin_people[0].sum() - level_people.sum() - missing_people
    if remainder < min_people:
        of_bin[level_people.argmax()] = 0


def _find_median_bin(value_people: Array) -> int:
    return int(np.searchsorted(value_people.cumsum(), value_people.sum() / 2))


@final
class StepTrees:
    """Writes a function of one column's bands as a tree, so that a model consists of trees alone.

    The root separates the missing values, and below it a balanced tree halves the bands of the values.

    Args:
        bands: the bands.
        bin_people: the pooled people in each bin, shape (columns, bins).
    """

    def __init__(self, bands: Bands, bin_people: Array) -> None:
        self._bands = bands
        self._bin_people = bin_people
        self._shapes: dict[int, tuple[Tree, Array, Array]] = {}

    def make(self, column: int, values: Array, hessians: Array) -> Tree:
        """Return the tree that adds ``values[band]``. The sum of the Hessians in each band gives its covers and its gain."""
        if column not in self._shapes:
            self._shapes[column] = self._build_shape(column)
        shape, leaf_bands, people_by_band = self._shapes[column]

        band_people = people_by_band[0]
        n_bands = len(band_people)
        values = values[:n_bands]
        hessians = hessians[:n_bands]

        # Rare missing values share a band, so a node gets its people's part of the band's Hessian.
        hessian_per_person = hessians / np.maximum(band_people, 1.0)
        cover = np.column_stack([people_by_band @ hessian_per_person, people_by_band.sum(axis=1)])

        is_leaf = shape.column < 0
        gain = np.zeros(len(is_leaf))
        if not is_leaf[0] and hessians.sum() > 0:
            gain[0] = hessians @ (values - np.average(values, weights=hessians)) ** 2 / 2

        leaf_values = np.where(is_leaf, values[leaf_bands], 0.0)
        return Tree(shape.column, shape.left, shape.child, leaf_values, gain, cover)

    def _build_shape(self, column: int) -> tuple[Tree, Array, Array]:
        """Return a column's tree without values, a band of each node, and each node's people in each band."""
        of_bin = self._bands.of_bin[column].astype(np.intp)
        bin_people = self._bin_people[column]
        is_value = np.arange(len(of_bin)) < len(of_bin) - 1

        # Each node is the mask of the bins that reach it. The list grows while it is read.
        nodes = [np.ones(len(of_bin), bool)]
        directions = []
        children = []
        for number, reaches in enumerate(nodes):
            lowest = int(of_bin[reaches].min())
            highest = int(of_bin[reaches].max())
            if lowest == highest:
                directions.append(np.zeros(len(of_bin), bool))
                children.append(number)
                continue

            if number == 0:
                goes_left = is_value
            else:
                # No missing value gets here. Its direction still tells a reader of the model whether training had any.
                goes_left = np.where(is_value, of_bin <= (lowest + highest) // 2, bin_people[-1] > 0)

            directions.append(goes_left)
            children.append(len(nodes))
            nodes += [reaches & goes_left, reaches & ~goes_left]

        is_split = np.array(children) != np.arange(len(nodes))
        shape = Tree(
            column=np.where(is_split, column, -1).astype(np.int32),
            left=np.array(directions),
            child=np.array(children, np.int32),
            value=np.zeros(len(nodes)),
            gain=np.zeros(len(nodes)),
        )

        masks = np.array(nodes)
        is_in_band = of_bin[:, None] == np.arange(self._bands.counts[column])
        return shape, of_bin[masks.argmax(axis=1)], (masks * bin_people) @ is_in_band
