"""SecureBoost's messages; :mod:`hansa.vertical.secureboost.protocol` describes their order."""

from __future__ import annotations

from hansa.core.message import Message
from hansa.core.protocol import Numbered
from hansa.core.tensor import Tensor


class HostColumns(Message, frozen=True):
    """The layout of a host's features.

    Args:
        categorical: whether each feature is categorical; bool of shape (columns,).
        filled: whether each bin holds a training row; bool of shape (columns, bins).
    """

    tag = "hansa.host-columns/2"
    discloses = "the number of a host's features, which are categorical, and which of their bins are non-empty"
    plain_contents = ("its number of features, which are categorical, and which of their bins have rows",)

    categorical: Tensor
    filled: Tensor


class Next(Numbered, frozen=True):
    """The base class of the guest's messages between trees."""


class Derivatives(Next, frozen=True):
    """The encrypted or masked gradient and Hessian of each row sampled for the next tree.

    Args:
        key: the guest's serialized public key; empty with the OT backend.
        rows: the indices of the sampled rows, ascending.
        values: one ciphertext per row (HE), or one masked pair of integers per row and host feature (OT).
    """

    tag = "hansa.derivatives/1"
    discloses = "which rows are sampled for the next tree; only the guest can read their gradients and Hessians"
    plain_contents = ("which rows each tree uses, and their gradients, encrypted",)

    key: list[bytes]
    rows: Tensor
    values: Tensor


class SplitDerivatives(Derivatives, frozen=True):
    """Encrypted :class:`Derivatives` in the split layout of :mod:`hansa.vertical.secureboost.he_histograms`."""

    tag = "hansa.split-derivatives/1"


class Trained(Next, frozen=True):
    """The end of training.

    Args:
        kept: the number of leading trees that the model keeps.
    """

    tag = "hansa.trained/2"
    discloses = "how many trees the model has"
    content_kind = "sizes"

    kept: int


class Order(Numbered, frozen=True):
    """The base class of the guest's messages while a tree grows."""


class Leaves(Order, frozen=True):
    """A request for the histograms of some leaves.

    Args:
        rows: the sampled rows of all these leaves, concatenated.
        ends: the end offset of each leaf in ``rows``.
    """

    tag = "hansa.leaves/1"
    discloses = "which rows share a leaf"
    plain_contents = ("the splits on the receiver's features, and which rows share a leaf",)

    rows: Tensor
    ends: Tensor


class HostSplits(Order, frozen=True):
    """Splits on the receiver's features, and the rows to partition by them.

    Args:
        places: the (tree, node) of each split, int32 of shape (splits, 2).
        columns: the feature index of each split, int32 of shape (splits,).
        left: whether the rows of each bin go left; bool of shape (splits, bins).
        rows, ends: the rows of each node, encoded as in :class:`Leaves`.
    """

    tag = "hansa.host-splits/1"
    discloses = "the splits on the receiving host's features, and the rows of each node that is split"
    plain_contents = ("the splits on the receiver's features, and which rows share a leaf",)

    places: Tensor
    columns: Tensor
    left: Tensor
    rows: Tensor
    ends: Tensor


class TreeDone(Order, frozen=True):
    """The end of a tree. ``last`` is whether it also ends a boosting round, which has one tree per output."""

    tag = "hansa.tree-done/2"
    discloses = "that the tree is complete, and how many trees a round has"
    content_kind = "control"

    last: bool


class BinSums(Numbered, frozen=True):
    """A host's encrypted or masked gradient histograms.

    Args:
        counts: the number of rows in each bin, int32 of shape (leaves, columns, bins).
        values: with HE, the packed, encrypted sums of the non-empty bins except the fullest of each feature; with OT,
            the masked sums of all bins that hold a training row.
    """

    tag = "hansa.bin-sums/1"
    discloses = "the histograms of a host's features: per leaf and bin, the row count and the gradient and Hessian sums"
    plain_contents = ("histograms of its features: the rows and gradients in each leaf and bin",)

    counts: Tensor
    values: Tensor


class SplitBinSums(BinSums, frozen=True):
    """The :class:`BinSums` of :class:`SplitDerivatives`, in the same layout."""

    tag = "hansa.split-bin-sums/1"


class Sides(Numbered, frozen=True):
    """The direction of each row at a host's splits, as packed bits: 1 for left."""

    tag = "hansa.sides/1"
    discloses = "the direction of each row of a node at a host's split"
    plain_contents = ("which way each row goes at its splits",)

    left: Tensor
