"""The form in which a plan reads its data.

==============  =========================================================================================
``features``    float32 arrays, or token IDs: the default
``float64``     the same features unrounded, for a protocol or learner that declares ``reads_float64 = True``
``table``       the source's own typed columns, for a query
==============  =========================================================================================
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Literal, TypeAlias, final

import numpy as np
import numpy.typing as npt
from msgspec import structs

from hansa.core.examples import Examples, Shard
from hansa.core.table import Table
from hansa.data.dataset import Dataset
from hansa.data.federated import FederatedData, Packed
from hansa.data.vertical import Columns
from hansa.errors import DataError
from hansa.plan import Plan

Form: TypeAlias = Literal["features", "float64", "table"]


def choose_form(plan: Plan) -> Form:
    """Return the form that a plan's protocol and learner read."""
    if plan.protocol.question is not None:
        return "table"
    readers = (plan.protocol, plan.learner if "learner" in plan.protocol.uses else None)
    return "float64" if any(getattr(reader, "reads_float64", False) for reader in readers) else "features"


def convert_form(data: FederatedData, form: Form) -> FederatedData:
    """Return ``data`` in a form, or unchanged if it has no such form. The function is idempotent.

    Raises:
        DataError: features are needed, but the table yields none.
    """
    origin = data.origin
    if form == "table":
        return data if origin.tables is None or isinstance(data, Tables) else Tables(data, origin.tables)
    if origin.raw.error:
        raise DataError(origin.raw.error)
    if form == "float64" and isinstance(data, Columns):
        return Columns({name: _unround_dataset(data.table(index)) for index, name in enumerate(data.names)})
    return _unround_packed(data) if form == "float64" and isinstance(data, Packed) else data


def _unround_dataset(dataset: Dataset) -> Dataset:
    if dataset.raw.float64 is None or dataset.standardize != "none":  # standardization already keeps the digits
        return dataset
    return replace(dataset, x=dataset.raw.float64()[0], raw=replace(dataset.raw, float64=None))


def _unround_packed(data: Packed) -> Packed:
    raw = data.origin.raw
    if raw.float64 is None or data.standardize != "none":
        return data
    x, test_x = raw.float64()
    unrounded = data.with_features(x, test_x)
    unrounded.origin = replace(data.origin, raw=replace(raw, float64=None))
    return unrounded


@final
class Tables(FederatedData):
    """Federated data whose shards also hold each party's typed table.

    Args:
        data: the partitioned data.
        tables: maps a party's index to its table.
    """

    def __init__(self, data: FederatedData, tables: Callable[[int], Table]) -> None:
        self._data, self._tables = data, tables
        self.names, self.classes, self.features = data.names, data.classes, data.features
        self.codes, self.recipe, self.origin = data.codes, data.recipe, data.origin
        self.standardize, self.mixed_by = data.standardize, data.mixed_by

    def shard(self, party: int) -> Shard:
        return structs.replace(self._data.shard(party), table=self._tables(party))

    @property
    def sizes(self) -> npt.NDArray[np.int64]:
        return self._data.sizes

    @property
    def central_test(self) -> Examples:
        return self._data.central_test

    @property
    def example(self) -> Examples:
        return self._data.example
