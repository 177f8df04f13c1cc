"""A view of federated data with transformed training examples, such as poisoned ones."""

from __future__ import annotations

from collections.abc import Callable
from typing import final

import numpy as np
import numpy.typing as npt
from msgspec.structs import replace

from hansa.core.examples import Examples, Shard
from hansa.data import FederatedData
from hansa.data.federated import TRAIN, Origin
from hansa.data.forms import detach_tables


@final
class TransformedData(FederatedData):
    """Federated data with a function applied to each party's training examples. Test examples are unchanged.

    >>> from hansa.testing import regression
    >>> TransformedData(regression((6, 8)), lambda party, rows: rows.subset(np.arange(3)), resized=True).sizes.tolist()
    [3, 3]

    Args:
        data: the original data.
        transform: maps a party's index and training examples to its new training examples.
        resized: whether ``transform`` alters the number of examples.
    """

    def __init__(
        self, data: FederatedData, transform: Callable[[int, Examples], Examples], *, resized: bool = False
    ) -> None:
        data = detach_tables(data)
        self.data = data
        self.transform = transform
        self.resized = resized
        self._copy_description(data)
        self.origin = Origin(study=data.origin.study)

    def shard(self, party: int) -> Shard:
        original = self.data.shard(party)
        train = self.transform(party, original.train).named((party, TRAIN))
        return replace(original, train=train)

    @property
    def sizes(self) -> npt.NDArray[np.int64]:
        if not self.resized:
            return self.data.sizes
        return np.array([len(self.shard(party).train) for party in range(len(self))], np.int64)

    @property
    def central_test(self) -> Examples:
        return self.data.central_test

    @property
    def example(self) -> Examples:
        return self.data.example
