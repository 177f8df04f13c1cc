"""The partitioned SecureBoost model: what each party saves, and how the guest combines the parties' split decisions.

Each party holds the splits on its own features. Only the guest holds the tree structure and the leaf values. A
host's part therefore contains no labels, and the guest's part no thresholds or values of a host's features.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Final

import msgspec
import numpy as np

from hansa.core.tensor import Array, Tensor
from hansa.errors import MessageError
from hansa.learners.boosting.binning import Bins
from hansa.learners.boosting.gradient_boosting import Training
from hansa.learners.boosting.grower import Tree
from hansa.learners.boosting.losses import LOSSES
from hansa.vertical.engine.aligned_rows import Alignment
from hansa.vertical.engine.checkpoint import Resumable
from hansa.vertical.engine.metrics import Targets
from hansa.vertical.engine.training_schema import TrainedOn
from hansa.vertical.secureboost.messages import HostColumns

TARGETS: Final[Mapping[str, Targets]] = {
    "squared_error": "numbers",
    "absolute_error": "medians",
    "poisson": "counts",
    "cox": "times",
}
_GUEST: Final = 0
"""The guest's number in :attr:`GuestTrees.owners`."""
_LEAF: Final = -1
"""The owner and the column of a node that has no split."""


class OwnSplits(Resumable, frozen=True):
    """The splits on one party's features.

    Args:
        done: whether training has ended.
        round: the sequence number of the last message that this state reflects.
        bins: the number of bins per feature.
        edges: the bin edges of each feature, as in :class:`hansa.learners.boosting.binning.Bins`.
        categorical: the indices of the categorical features.
        places: the (tree, node) of each split, sorted; int32 of shape (splits, 2).
        columns: the feature index of each split; int32 of shape (splits,).
        left: whether the rows of each bin go left; bool of shape (splits, bins).
        alignment: the PSI result for the training data.
        trained_on: the hosts and the party's features.
        before: a host's previous checkpoint; see :class:`~hansa.vertical.engine.checkpoint.Resumable`.
        numbers, salt: with the OT backend, a host's punctured PRF keys and their salt; dropped when training ends.
        float64: true if the bins were fitted to unrounded features; unset in a stored part that reads float32.
    """

    tag = "hansa.own-splits/2"
    discloses = "nothing: it stays with the party"
    holds = "model part"

    done: bool
    round: int
    bins: int
    edges: list[Tensor]
    categorical: list[int]
    places: Tensor
    columns: Tensor
    left: Tensor
    alignment: Alignment
    trained_on: TrainedOn
    before: OwnSplits | None = None
    numbers: Tensor | None = None
    salt: bytes = b""
    float64: bool | msgspec.UnsetType = msgspec.UNSET

    def table(self) -> dict[str, Array]:
        """Return the number of splits on each of the party's features."""
        names = self.trained_on.names or [str(number) for number in range(len(self.edges))]
        return {"column": np.array(names), "splits": np.bincount(self.columns.array, minlength=len(self.edges))}

    def codes(self, x: Array) -> Array:
        """Return the bin index of each value in ``x``, shape (columns, rows)."""
        edges = tuple(column.array for column in self.edges)
        return Bins(self.bins, edges, tuple(self.categorical), float32=not self.float64).codes(x)

    def sides(self, x: Array) -> Array:
        """Return whether each row goes left at each split, bool of shape (splits, rows)."""
        split_codes = self.codes(x)[self.columns.array]  # each row's bin in each split's feature
        split_indices = np.arange(len(self.columns.array))[:, None]
        return self.left.array[split_indices, split_codes]

    def with_splits(self, places: Array, columns: Array, left: Array) -> OwnSplits:
        """Return a copy with these splits added.

        Raises:
            MessageError: the splits are malformed, or name a feature that the party does not have.
        """
        if not (
            places.dtype == columns.dtype == np.int32
            and places.shape == (len(columns), 2)
            and left.dtype == np.bool_
            and left.shape == (len(columns), self.bins)
            and (columns >= 0).all()
            and (columns < len(self.edges)).all()
        ):
            raise MessageError(
                f"invalid splits: expected splits on this party's {len(self.edges)} features with {self.bins} bins each"
            )

        places = np.concatenate([self.places.array, places])
        trees, nodes = places.T
        order = np.lexsort((nodes, trees))  # by tree, and then by node

        return msgspec.structs.replace(
            self,
            places=Tensor(places[order]),
            columns=Tensor(np.concatenate([self.columns.array, columns])[order]),
            left=Tensor(np.concatenate([self.left.array, left])[order]),
        )

    def with_numbers(self, numbers: Tensor | None, salt: bytes = b"") -> OwnSplits:
        """Return a copy with a host's punctured PRF keys set, or removed if None."""
        return msgspec.structs.replace(self, numbers=numbers, salt=salt)

    def complete(self, trees: int) -> OwnSplits:
        """Return the final part, with only the splits of the first ``trees`` trees."""
        retained = self.places.array[:, 0] < trees
        return msgspec.structs.replace(
            self.with_numbers(None),
            done=True,
            places=Tensor(self.places.array[retained]),
            columns=Tensor(self.columns.array[retained]),
            left=Tensor(self.left.array[retained]),
        )


def init_splits(bins: Bins, alignment: Alignment, trained_on: TrainedOn) -> OwnSplits:
    """Return a party's state before the first tree."""
    return OwnSplits(
        done=False,
        round=0,
        bins=bins.count,
        edges=[Tensor(edges) for edges in bins.edges],
        categorical=list(bins.categorical),
        places=Tensor(np.zeros((0, 2), np.int32)),
        columns=Tensor(np.zeros(0, np.int32)),
        left=Tensor(np.zeros((0, bins.count), np.bool_)),
        alignment=alignment,
        trained_on=trained_on,
        float64=True,
    )


class GuestTrees(Resumable, frozen=True):
    """The guest's part of the model, and its training checkpoint.

    Args:
        loss: a name in :data:`hansa.learners.boosting.losses.LOSSES`.
        start: the base score of each output.
        ends: the end offset of each tree in the node arrays.
        owners: the party that splits each node: 0 for the guest, hosts from 1, and -1 at a leaf.
        columns: the index of each node's feature among its owner's features.
        children, values, gains: as in :class:`hansa.learners.boosting.grower.Tree`, concatenated over all trees.
        own: the splits on the guest's features.
        labels: the training labels as used, after any randomized response.
        scores: the raw scores of all aligned rows, shape (rows, outputs).
        history: the mean validation loss after each round.
        hosts: the feature layout of each host.
        before: the previous checkpoint; see :class:`~hansa.vertical.engine.checkpoint.Resumable`.
        numbers: with the OT backend, the seeds of the guest's masks and salts; dropped when training ends.
        best_test_scores: with early stopping, the test rows' raw scores after the round that is kept.
        is_validation: the mask of the validation rows among the training rows, unless they were drawn singly.
    """

    tag = "hansa.guest-trees/2"
    discloses = "nothing: it stays with the party"
    holds = "model part"

    loss: str
    start: Tensor
    ends: Tensor
    owners: Tensor
    columns: Tensor
    children: Tensor
    values: Tensor
    gains: Tensor
    own: OwnSplits
    labels: Tensor
    scores: Tensor
    history: list[float]
    hosts: list[HostColumns]
    before: GuestTrees | None = None
    numbers: bytes = b""
    best_test_scores: Tensor | msgspec.UnsetType = msgspec.UNSET
    is_validation: Tensor | msgspec.UnsetType = msgspec.UNSET

    @property
    def rounds(self) -> int:
        """The number of complete boosting rounds, each of which has one tree per output."""
        return len(self.ends.array) // len(self.start.array)

    @property
    def test_scores(self) -> Array:
        """The raw scores of the test rows, which follow the training rows."""
        return self.scores.array[len(self.labels.array) :]

    @property
    def predicts(self) -> Targets:
        """The kind of target that the model predicts."""
        return TARGETS.get(self.loss, "classes")

    def table(self) -> dict[str, Array]:
        """Return the party, the local index and the fraction of the total gain of each feature that a split uses."""
        is_split = self.owners.array >= 0
        pairs = np.stack([self.owners.array, self.columns.array], axis=1)[is_split]
        features, feature_of_split = np.unique(pairs, axis=0, return_inverse=True)
        gains = np.bincount(feature_of_split.ravel(), self.gains.array[is_split], len(features))
        names = np.array(["guest", *self.own.trained_on.hosts])

        return {
            "party": names[features[:, 0]],
            "column": features[:, 1],
            "importance": gains / max(gains.sum(), 1e-300),
        }

    def with_tree(self, tree: Tree, firsts: Sequence[int]) -> GuestTrees:
        """Return a copy with one more tree; ``firsts`` is the index of each party's first feature in the joined table."""
        # The tree names features of the joined table. The model stores the owner and its own index of each.
        is_split = tree.column >= 0
        owners = np.where(is_split, np.searchsorted(firsts, tree.column, side="right") - 1, _LEAF)
        columns = np.where(is_split, tree.column - np.asarray(firsts)[owners], _LEAF)

        tree_index = len(self.ends.array)
        guest_nodes = np.flatnonzero(owners == _GUEST)
        places = np.stack([np.full(len(guest_nodes), tree_index), guest_nodes], axis=1).astype(np.int32)
        own = self.own.with_splits(places, columns[guest_nodes].astype(np.int32), tree.left[guest_nodes])

        end = len(self.owners.array) + len(owners)
        return msgspec.structs.replace(
            self,
            ends=Tensor(np.append(self.ends.array, end).astype(np.int32)),
            owners=_append(self.owners, owners),
            columns=_append(self.columns, columns),
            children=_append(self.children, tree.child),
            values=_append(self.values, tree.value),
            gains=_append(self.gains, tree.gain),
            own=own,
        )

    def after_round(self, state: Training, number: int, numbers: bytes) -> GuestTrees:
        """Return a copy with the scores and losses after a round, whose last message had sequence number ``number``."""
        best_test_scores = self.best_test_scores
        if state.history and state.best_tree_count == len(state.trees):
            best_test_scores = Tensor(state.scores[len(state.y) :].copy())

        return msgspec.structs.replace(
            self,
            own=msgspec.structs.replace(self.own, round=number),
            scores=Tensor(state.scores.copy()),
            history=list(state.history),
            numbers=numbers,
            best_test_scores=best_test_scores,
        )

    def complete(self, trees: int) -> GuestTrees:
        """Return the final part, with only the first ``trees`` trees."""
        n_nodes = int(self.ends.array[trees - 1]) if trees else 0
        return msgspec.structs.replace(
            self,
            ends=Tensor(self.ends.array[:trees]),
            owners=Tensor(self.owners.array[:n_nodes]),
            columns=Tensor(self.columns.array[:n_nodes]),
            children=Tensor(self.children.array[:n_nodes]),
            values=Tensor(self.values.array[:n_nodes]),
            gains=Tensor(self.gains.array[:n_nodes]),
            own=self.own.complete(trees),
            numbers=b"",
        )

    def trees(self) -> list[Tree]:
        """Return the trees over split decisions: node i tests a binary feature i, which is 1 for left and 0 for right."""
        ends = self.ends.array.tolist()
        return [self._tree(start, end) for start, end in zip([0, *ends], ends, strict=False)]

    def _tree(self, start: int, end: int) -> Tree:
        span = slice(start, end)
        nodes = np.arange(end - start, dtype=np.int32)
        column = np.where(self.owners.array[span] < 0, np.int32(_LEAF), nodes)
        left = np.tile([False, True], (end - start, 1))

        return Tree(
            column=column,
            left=left,
            child=self.children.array[span],
            value=self.values.array[span],
            gain=self.gains.array[span],
        )

    def predict(self, sides: Sequence[Array]) -> Array:
        """Return predictions as :meth:`hansa.learners.boosting.Trees.predict` does.

        Args:
            sides: the result of :meth:`OwnSplits.sides` at the guest, then at each host.
        """
        goes_left = np.zeros((len(self.owners.array), sides[0].shape[1]), np.uint8)
        for party, party_directions in enumerate(sides):
            goes_left[self.owners.array == party] = party_directions

        scores = np.tile(self.start.array, (goes_left.shape[1], 1))
        n_outputs = scores.shape[1]
        start = 0
        for index, (tree, end) in enumerate(zip(self.trees(), self.ends.array.tolist(), strict=True)):
            leaves = tree.leaves(goes_left[start:end])
            scores[:, index % n_outputs] += tree.value[leaves]  # a round has one tree for each output
            start = end

        return LOSSES[self.loss].inverse_link(scores)


def _append(tensor: Tensor, values: Array) -> Tensor:
    """Return ``tensor`` followed by ``values``, in its own dtype."""
    return Tensor(np.concatenate([tensor.array, values.astype(tensor.array.dtype)]))


def init_trees(state: Training, labels: Array, splits: OwnSplits, hosts: Sequence[HostColumns]) -> GuestTrees:
    """Return the guest's state before the first tree."""
    no_ints = Tensor(np.zeros(0, np.int32))
    no_floats = Tensor(np.zeros(0))

    return GuestTrees(
        loss=state.loss,
        start=Tensor(state.start),
        ends=no_ints,
        owners=no_ints,
        columns=no_ints,
        children=no_ints,
        values=no_floats,
        gains=no_floats,
        own=splits,
        labels=Tensor(labels),
        scores=Tensor(state.scores.copy()),
        history=[],
        hosts=list(hosts),
    )
