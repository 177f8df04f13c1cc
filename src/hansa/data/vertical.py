"""Vertically partitioned data: parties hold different features for overlapping sets of rows."""

from __future__ import annotations

from collections.abc import Mapping
from functools import cached_property
from typing import final

import numpy as np
import numpy.typing as npt

from hansa.core.examples import Examples, Shard
from hansa.core.tensor import Array
from hansa.data.dataset import Assignment, Dataset
from hansa.data.federated import FederatedData
from hansa.data.standardization import build_recipe, moments, standardize_features
from hansa.errors import DataError


@final
class Columns(FederatedData):
    """The tables of one role's parties in vertical FL, each with its own features and an id per row.

    All rows are training rows here. The vertical protocol computes the intersection and splits it into training and test
    sets, which no party can do alone.

    Args:
        parties: maps each name to a dataset with ids; only the label holder's has targets.

    Raises:
        DataError: a table has no ids, or has a predefined test set.

    >>> from hansa.data import arrays
    >>> shop = arrays([[0.5], [2.0]], None, ids=["ada", "bob"])
    >>> hosts = Columns({"shop": shop})
    >>> hosts.shard(0).train.ids.tolist(), hosts.shard(0).train.labelled
    (['ada', 'bob'], False)
    """

    def __init__(self, parties: Mapping[str, Dataset]) -> None:
        if not parties:
            raise DataError("Columns needs at least one party")

        for name, table in parties.items():
            if table.ids is None:
                raise DataError(
                    f"the rows of '{name}' have no ids, which the intersection needs; set the id columns, as in ids=customer"
                )
            if table.test is not None:
                raise DataError(
                    f"'{name}' has a predefined test set, but a vertical protocol splits the intersection itself; remove test="
                )

        self._tables = tuple(parties.values())
        self.names = tuple(parties)

        # The attributes that describe a single encoding are those of the first table. Each shard has its own.
        first = self._tables[0]
        self.classes = first.classes
        self.features = first.features
        self.codes = tuple(filter(None, first.codes.values()))
        self.standardize = first.standardize
        self.mixed_by = next((table.mixed_by for table in self._tables if table.mixed_by), "")
        rows, assignment, train = self._as_single_party(first)
        self.recipe = build_recipe(first, rows, assignment, train)

    def table(self, party: int) -> Dataset:
        """Return the table of one party."""
        return self._tables[party]

    def shard(self, party: int) -> Shard:
        if not 0 <= party < len(self):
            raise DataError(f"party index {party} is out of range for {len(self)} parties")

        table = self._tables[party]
        x, y = self._arrays[party]
        rows = Examples(x, y, ids=table.ids, weights=table.weights, persons=table.persons)
        no_rows = Examples(x, y, np.zeros(0, np.int64), ids=table.ids, weights=table.weights)

        codes = _identify_encodings(table)

        return Shard(
            train=rows,
            test=no_rows,
            features=table.features,
            codes=codes,
            classes=table.classes,
            mixed_by=table.mixed_by,
            scaling=_find_scaling(table),
            dataset=table,
        )

    @property
    def sizes(self) -> npt.NDArray[np.int64]:
        return np.array([len(table) for table in self._tables], np.int64)

    @property
    def central_test(self) -> Examples:
        return Examples(*self.example.base, np.zeros(0, np.int64))

    @cached_property
    def example(self) -> Examples:
        x, y = self._arrays[0]
        sample_rows = np.arange(min(8, len(self._tables[0])))
        return Examples(x, np.zeros(len(x), np.float32) if y is None else y, sample_rows)

    @cached_property
    def _arrays(self) -> list[tuple[npt.NDArray[np.generic], npt.NDArray[np.generic] | None]]:
        """Each party's features, standardized if its table requests it, and its targets."""
        arrays: list[tuple[npt.NDArray[np.generic], npt.NDArray[np.generic] | None]] = []
        for table in self._tables:
            x, _ = standardize_features(table, *self._as_single_party(table))
            has_targets = table.y.shape[1:] != (0,)  # A table without labels has targets of width 0.
            arrays.append((x, table.y if has_targets else None))
        return arrays

    @staticmethod
    def _as_single_party(table: Dataset) -> tuple[npt.NDArray[np.int64], Assignment, npt.NDArray[np.int64]]:
        """Return the rows, assignment and training count of one party that trains on the whole table."""
        rows = np.arange(len(table))
        return rows, Assignment(rows, np.array([0, len(table)])), np.array([len(table)])


def _identify_encodings(table: Dataset) -> tuple[str, ...]:
    """Return :attr:`Shard.codes`: a string for each feature that identifies its encoding."""
    # A one-hot feature needs no code, because its name includes the category.
    codes = [table.codes.get(name, "") for name in table.features]
    if table.standardize == "none":
        return tuple(codes)

    # The moments are table-specific, so they are part of the encoding.
    means, stds = _compute_moments(table)
    return tuple(f"{code} {mean} {std}" for code, mean, std in zip(codes, means, stds, strict=True))


def _compute_moments(table: Dataset) -> tuple[Array, Array]:
    """Return the mean and the standard deviation of each feature, over all of a table's rows."""
    x, _ = table.raw.restore_offsets(table.x)
    return moments(x)


def _find_scaling(table: Dataset) -> tuple[tuple[float, float], ...]:
    """Return :attr:`Shard.scaling`: ``standardize=`` composed with a codebook's scales, or with ``scale=``.

    It has a pair (center, scale) per feature, with feature = (value - center) / scale. It is empty if nothing is scaled.
    """
    codebook = table.recipe.get("reading", {}).get("codebook", {})
    entries = [codebook.get(name, {}) for name in table.features]
    center = np.array([entry.get("mean", 0.0) for entry in entries])
    scale = np.array([entry.get("deviation", 1.0) for entry in entries]) * table.recipe.get("scale", 1.0)
    if table.standardize != "none" and entries:
        mean, std = _compute_moments(table)
        center = center + mean * scale
        scale = std * scale

    if center.any() or (scale != 1).any():
        return tuple(zip(center.tolist(), scale.tolist(), strict=True))
    return ()
