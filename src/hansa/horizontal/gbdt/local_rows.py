"""A client's rows in horizontal GBDT: the state that it stores, and the values that it only keeps in memory."""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import replace
from functools import lru_cache
from typing import Any, Final, TypeAlias, TypeVar, final

import numpy as np
from msgspec import UNSET, UnsetType, field

from hansa.core.examples import Examples
from hansa.core.message import Message
from hansa.core.params import Layout, Params
from hansa.core.party import Party
from hansa.core.party.interface import Brief
from hansa.core.tensor import Array, Tensor
from hansa.learners.boosting import kernels
from hansa.learners.boosting.boosted_trees import BoostedTrees
from hansa.learners.boosting.encoding import decode_trees
from hansa.learners.boosting.gradient_boosting import Trees
from hansa.learners.boosting.grower import Tree, route_rows
from hansa.learners.boosting.losses import HorizontalLossName

_Value = TypeVar("_Value")
_CACHE_KEY: Final = "boosting/rows"
_TEST_CACHE_KEY: Final = "boosting/test rows"
SORTED_COLUMNS: Final = "sorted columns"
"""The name in the memo of what only the search for bins needs."""
GRADIENTS: Final = "gradients"
"""The name in the memo of what only the current boosting round needs."""
_MAX_BRIEF_VALUES: Final = 1 << 18
"""The size of a table up to which a pass over it takes only milliseconds."""
_MAX_SHARED_SIZE: Final = 1 << 17
"""The number of parameters up to which decoded trees are kept for the next client."""
_MAX_ROUTE_BYTES: Final = 64 << 20
"""The memory for the rows' leaves in a round's trees after the first, of which a forest has hundreds."""


class BoostingState(Message, frozen=True, omit_defaults=True):
    """A client's persistent state.

    Args:
        number: the boosting round.
        base_model: the model without trees, whose edges bin the rows again after a restart.
        scores: its rows' raw scores under the trees of earlier rounds, shape (rows, outputs).
        answered: the sequence number of the last request that it answered with DP noise.
        test_scores: with proposed trees, the raw scores of its held-out rows.
    """

    tag = "hansa.row-scores/2"
    discloses = "nothing: it stays with the party"

    number: int
    base_model: Params
    scores: Tensor
    answered: int = field(default_factory=int)  # stored states have this field, so it must be written even if it is 0
    test_scores: Tensor | UnsetType = UNSET


class RowScores(Message, frozen=True):
    """A state with the bin indices, shape (columns, rows), in place of the edges, such as that of a subset of the rows."""

    tag = "hansa.row-scores/1"
    discloses = "nothing: it stays with the party"

    number: int
    codes: Tensor
    scores: Tensor
    answered: int = 0


ClientState: TypeAlias = BoostingState | RowScores


@final
class LocalRows:
    """A client's training rows, with a memo of values that several requests need.

    The memo changes no result, so a function that uses it is still pure, and a replay takes the same steps without it.

    Attributes:
        data: the rows with a positive weight; the others count neither in a bin nor in a leaf.
    """

    def __init__(self, train: Examples) -> None:
        weights = train.weights
        self.data = train if weights is None or weights.all() else train.subset(np.flatnonzero(weights))
        self._train = train
        self._memo: dict[str, tuple[tuple[Any, ...], Any]] = {}
        self._routes: dict[int, tuple[Array, Tree, Array]] = {}  # the arguments and the result of ``route``

    @staticmethod
    def of(me: Party) -> LocalRows:
        """Return the party's training rows, with the memo of its earlier requests if the runtime has kept it."""
        return LocalRows._load(me, _CACHE_KEY, me.data.train)

    @staticmethod
    def of_test(me: Party) -> LocalRows:
        """Return the party's held-out rows likewise."""
        return LocalRows._load(me, _TEST_CACHE_KEY, me.data.test)

    @staticmethod
    def _load(me: Party, key: str, examples: Examples) -> LocalRows:
        rows: LocalRows | None = me.cache.get(key)
        if rows is None or rows._train is not examples:
            rows = me.cache[key] = LocalRows(examples)
        return rows

    async def compute(self, me: Party, function: Callable[..., _Value], *arguments: object) -> _Value:
        """Run a function that uses the memo, as ``me.compute`` does."""

        # A simulation sends no closure to its worker processes, and takes the virtual duration from the examples.
        def call(_: Examples) -> _Value:
            return function(*arguments)

        is_small = len(self.data) * math.prod(self.data.shape) <= _MAX_BRIEF_VALUES
        return await me.compute(Brief(call) if is_small else call, self.data)

    def recall(self, name: str, inputs: tuple[Any, ...], compute: Callable[[], _Value]) -> _Value:
        """Return ``compute()``, or its last result if that had the same ``inputs``: all that it reads besides the rows."""
        if name not in self._memo or not all(map(_are_equal, self._memo[name][0], inputs, strict=False)):
            self.forget(name)  # free the old value before its successor is allocated
            self._memo[name] = (inputs, compute())

        _, value = self._memo[name]
        return value

    def forget(self, name: str) -> None:
        """Free a value of the memo."""
        self._memo.pop(name, None)

    def bin(self, state: ClientState) -> Array:
        """Return the bin indices, uint8 of shape (columns, rows)."""
        if isinstance(state, RowScores):
            n_columns, n_rows = state.codes.array.shape
            kernels.expect_table(n_rows, n_columns)
            return state.codes.array

        def compute() -> Array:
            self.forget(SORTED_COLUMNS)  # the search for bins has ended

            table, _ = self.data.base
            kernels.expect_table(len(self.data), table.shape[1])
            return decode_trees(state.base_model, "log_loss").bins.codes(table, rows=self.data.rows)

        return self.recall("codes", (state.base_model.flat,), compute)

    def route(self, codes: Array, number: int, tree: Tree) -> Array:
        """Return each row's leaf in tree ``number`` of a round, as an array that must not be changed.

        From one request to the next a tree grows by a level, so its rows need only one more step.
        """
        known = self._routes.get(number)
        earlier = known[1:] if known is not None and known[0] is codes else None
        row_leaves = route_rows(tree, codes, earlier=earlier)
        if number * row_leaves.nbytes <= _MAX_ROUTE_BYTES:
            self._routes[number] = (codes, tree, row_leaves)
        return row_leaves


def _are_equal(first: Any, second: Any) -> bool:
    return first is second or np.array_equal(first, second)


def decode_request(learner: BoostedTrees, trees: Params) -> Trees:
    """Decode the trees of a request, which has no edges in the compact form."""
    if trees.size > _MAX_SHARED_SIZE:
        return decode_trees(trees, learner.loss, bins=learner.max_bins)
    return _decode_shared(trees.flat.tobytes(), trees.flat.dtype, trees.layout, learner.loss, learner.max_bins)


@lru_cache(maxsize=2)
def _decode_shared(values: bytes, dtype: np.dtype[Any], layout: Layout, loss: HorizontalLossName, bins: int) -> Trees:
    """Decode a request's new and growing trees once for all simulated clients; on small tables that is much of their work."""
    model = decode_trees(Params(np.frombuffer(values, dtype), layout), loss, bins=bins)
    return replace(model, trees=tuple(model.trees))
