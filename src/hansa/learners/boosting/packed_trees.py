"""The trees of an encoded ensemble, unpacked on demand, so that a boosting round does not pay for all earlier ones."""

from __future__ import annotations

import threading
from collections import OrderedDict
from collections.abc import Sequence
from functools import cached_property
from typing import Final, NamedTuple, final, overload

import numpy as np
from blake3 import blake3

from hansa.core.examples import Examples
from hansa.core.params import Params
from hansa.core.tensor import Array
from hansa.learners.boosting.binning import Bins, iterate_blocks
from hansa.learners.boosting.grower import Tree, route_rows

_CACHE_BYTES: Final = 256 << 20
_CACHE_ENTRIES: Final = 1024


class _Routes(NamedTuple):
    """The nodes of all trees in one numbering. A leaf leads to itself, so that every path can take ``depth`` steps."""

    column: Array
    right_child: Array
    goes_left: Array
    depth: int


@final
class PackedTrees(Sequence[Tree]):
    """A view of the trees in the result of :func:`~hansa.learners.boosting.encoding.encode_trees`."""

    def __init__(self, params: Params, bins: int) -> None:
        self._bins = bins
        self._offsets = np.concatenate([[0], params["ends"].astype(np.int64)])
        self._column = params["column"].astype(np.int32)
        self._child = params["child"].astype(np.int32)
        self._left = params["left"]
        self._value = params["value"]
        self._gain = params["gain"]
        self._cover = params["cover"] if "cover" in params.layout.names else np.zeros((0, 2))

    def __len__(self) -> int:
        return len(self._offsets) - 1

    @overload
    def __getitem__(self, index: int) -> Tree: ...
    @overload
    def __getitem__(self, index: slice) -> list[Tree]: ...
    def __getitem__(self, index: int | slice) -> Tree | list[Tree]:
        if isinstance(index, slice):
            return [self[number] for number in range(len(self))[index]]

        number = range(len(self))[index]  # resolves a negative index, and raises IndexError
        nodes = slice(self._offsets[number], self._offsets[number + 1])
        left = np.unpackbits(self._left[nodes].astype(np.uint8), axis=1, count=self._bins).view(np.bool_)
        cover = self._cover[nodes] if self._cover[nodes].any() else None

        return Tree(
            column=self._column[nodes],
            left=left,
            child=self._child[nodes],
            value=self._value[nodes],
            gain=self._gain[nodes],
            cover=cover,
        )

    @cached_property
    def _routes(self) -> _Routes:
        is_split = self._column >= 0
        roots = self._offsets[:-1]
        left_child = roots.repeat(np.diff(self._offsets)) + self._child
        goes_left = np.unpackbits(self._left.astype(np.uint8), axis=1, count=self._bins)
        goes_left[~is_split] = 0

        depth = 0
        splits = roots[is_split[roots]]
        while len(splits):
            depth += 1
            is_child = np.zeros(len(is_split), bool)
            is_child[left_child[splits]] = True
            is_child[left_child[splits] + 1] = True
            splits = np.flatnonzero(is_child & is_split)

        right_child = np.where(is_split, left_child + 1, np.arange(len(is_split)))
        return _Routes(np.maximum(self._column, 0).astype(np.intp), right_child, goes_left, depth)

    def score_together(self, codes: Array, start: Array) -> Array:
        """Return the raw scores, shape (rows, outputs), by descending all trees at once, which is faster for few rows.

        Args:
            codes: the bin indices, shape (columns, rows).
            start: the base score of each output. Each output must have the same number of trees.
        """
        routes = self._routes
        n_outputs = len(start)

        # The first term is the base score, and each further one is a round's leaves.
        terms = np.empty((1 + len(self) // n_outputs, n_outputs), start.dtype)
        terms[0] = start
        scores = np.empty((codes.shape[1], n_outputs), start.dtype)
        for row, row_codes in enumerate(np.minimum(codes.T.astype(np.intp), self._bins - 1)):
            nodes = self._offsets[:-1]
            for _ in range(routes.depth):
                bins = row_codes.take(routes.column.take(nodes))
                nodes = routes.right_child.take(nodes) - routes.goes_left.take(nodes * self._bins + bins)

            # Unlike `sum`, a cumulative sum adds the trees in order, so a score has the same bits as in a large table.
            terms[1:] = self._value.take(nodes).reshape(-1, n_outputs)
            scores[row] = terms.cumsum(axis=0)[-1]

        return scores

    def is_well_formed(self, columns: int) -> bool:
        """Return whether every path reaches a leaf: each split tests an existing feature and points to later nodes."""
        sizes = self._offsets[1:] - self._offsets[:-1]
        if self._offsets[-1] != len(self._column) or ((sizes <= 0) | (sizes > len(self._column))).any():
            return False

        node_in_tree = np.arange(len(self._column)) - self._offsets[:-1].repeat(sizes)
        last_in_tree = sizes.repeat(sizes) - 1

        # `child` is the first of a split's two adjacent children, so it cannot be the tree's last node.
        has_later_children = (self._child > node_in_tree) & (self._child < last_in_tree)
        is_valid = has_later_children & (self._column < columns)
        is_split = self._column >= 0
        return bool(is_valid[is_split].all())

    def digest(self, count: int) -> bytes:
        """Return a hash of all that determines the predictions of the first ``count`` trees."""
        end = self._offsets[count]
        digest = blake3(self._offsets[: count + 1].tobytes())
        for array in (self._column[:end], self._child[:end], self._value[:end], self._left[:end].astype(np.uint8)):
            digest.update(array.tobytes())
        return digest.digest()


class _CachedScores(NamedTuple):
    """The raw scores after the first ``tree_count`` trees, whose hash is ``digest``, and the rows' bin indices."""

    tree_count: int
    digest: bytes
    scores: Array
    codes: Array

    @property
    def nbytes(self) -> int:
        return self.scores.nbytes + self.codes.nbytes


@final
class ScoreCache:
    """The raw scores of recently evaluated rows, to which the next evaluation adds only the new trees.

    Rows and trees are recognized by their content, and trees are added in order, so a hit changes no bit of the result.
    """

    def __init__(self) -> None:
        self._entries = OrderedDict[bytes, _CachedScores]()
        self._lock = threading.Lock()

    def score(self, trees: PackedTrees, start: Array, bins: Bins, data: Examples) -> Array:
        """Return the raw scores of examples, shape (rows, outputs), given a model's trees, base scores and bins."""
        table, _ = data.base
        hasher = blake3(
            repr((start.tolist(), len(data), data.shape, table.dtype.str, bins.count, bins.float32)).encode()
        )
        hasher.update(np.concatenate(bins.edges).tobytes())
        for block in iterate_blocks(table, data.rows):
            hasher.update(block.tobytes())

        key = hasher.digest()
        with self._lock:
            cached = self._entries.pop(key, None)
        count, digest, scores, codes = cached or _CachedScores(0, b"", start, bins.codes(table, rows=data.rows))

        # A miss has an empty digest, so it starts from the base scores, like an entry for other trees.
        if count > len(trees) or digest != trees.digest(count):
            count = 0
            scores = np.tile(start, (codes.shape[1], 1))

        for index, tree in enumerate(trees[count:], count):
            scores[:, index % len(start)] += tree.value.take(route_rows(tree, codes))

        with self._lock:
            self._entries[key] = _CachedScores(len(trees), trees.digest(len(trees)), scores.copy(), codes)
            cached_bytes = sum(entry.nbytes for entry in self._entries.values())
            while len(self._entries) > _CACHE_ENTRIES or (cached_bytes > _CACHE_BYTES and len(self._entries) > 1):
                _, oldest = self._entries.popitem(last=False)
                cached_bytes -= oldest.nbytes

        return scores
