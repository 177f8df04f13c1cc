"""The messages of :class:`~hansa.vertical.MPCRegression`.

The *offline* phase gives the parties correlated randomness, such as Beaver triples, which does not depend on the data.
The *online* phase uses it to train on secret shares; :mod:`hansa.vertical.linear.mpc_exchange` has the order of its messages.
"""

from __future__ import annotations

from typing import Final

from hansa.core.message import Message
from hansa.core.protocol import Numbered
from hansa.core.tensor import Tensor

_MASKED: Final = "its features and the training's intermediate values, masked"
_COEFFICIENTS: Final = "shares from which the receiver learns its own coefficients"


class OwnColumns(Message, frozen=True, omit_defaults=True):
    """A party's number of features, and their Lipschitz constant: the top eigenvalue of X^T X / n over all batches.

    Args:
        count, steepness: the number and the eigenvalue.
        is_weighted: whether the guest has row weights.
        max_weight: the guest's bound on the factor by which row weights and exposures raise a host's eigenvalue.
    """

    tag = "hansa.shared-regression.columns/1"
    discloses = (
        "a party's number of features, one eigenvalue that measures their correlation and tails and, from the guest, the ratio of"
        " the largest row weight or exposure to the mean"
    )
    plain_contents = (
        "its number of features, and any figures on their correlation and row weights that the step size needs",
    )

    count: int
    steepness: float
    is_weighted: bool = False
    max_weight: float = 1.0


class DealerTask(Numbered, frozen=True, omit_defaults=True):
    """The guest's request for one epoch of correlated randomness.

    Args:
        rows: the number of training rows.
        columns: each party's number of features, the guest first.
        rate, accumulates, is_weighted: as in :class:`~hansa.vertical.linear.mpc_epoch.EpochParams`.
    """

    tag = "hansa.shared-regression.task/1"
    discloses = (
        "the number of aligned rows, each party's number of features, the learning rate, and whether rows have weights"
    )
    plain_contents = ("the numbers of rows and features, and the training's settings",)

    rows: int
    columns: list[int]
    rate: float
    accumulates: bool = False
    is_weighted: bool = False


class DealtNumbers(Numbered, frozen=True):
    """The dealer's correlated randomness for one party and epoch.

    Args:
        deal: an id that all parties receive with this epoch's randomness.
        seed: expands to the party's masks and shares.
        corrections: the fields of :class:`~hansa.vertical.linear.mpc_epoch.Corrections`, in order.
    """

    tag = "hansa.shared-regression.dealt/1"
    discloses = "correlated randomness, independent of the data"

    deal: bytes
    seed: bytes
    corrections: list[Tensor]


class EncryptedNumbers(Numbered, frozen=True):
    """A triple request: a party's encrypted masks. See :mod:`hansa.vertical.linear.he_beaver_triples`."""

    tag = "hansa.shared-regression.encrypted/1"
    discloses = "nothing: encrypted random masks"
    content_kind = "control"

    key: list[bytes]
    weights: Tensor
    residuals: Tensor
    cuts: Tensor


class ProductNumbers(Numbered, frozen=True):
    """A triple response: the receiver's encrypted shares of the products of both parties' masks."""

    tag = "hansa.shared-regression.products/1"
    discloses = "correlated randomness, independent of the data"

    weights: Tensor
    residuals: Tensor
    cuts: Tensor


class SharedNumbers(Numbered, frozen=True):
    """Base class of the online phase's messages.

    Args:
        deal: identifies the dealer's randomness that the sender uses.
        values: integers modulo 2^64.
    """

    deal: bytes
    values: Tensor


class HiddenColumns(SharedNumbers, frozen=True):
    """A party's masked feature matrix."""

    tag = "hansa.shared-regression.matrix/1"
    discloses = "the number of rows and features; the values are masked"
    content_kind = "sizes"
    plain_contents = (_MASKED,)


class HiddenWeights(SharedNumbers, frozen=True):
    """A party's masked share of the receiver's weights."""

    tag = "hansa.shared-regression.weights/1"
    discloses = "masked shares"
    content_kind = "control"


class HiddenScores(SharedNumbers, frozen=True):
    """A party's masked share of a batch's scores."""

    tag = "hansa.shared-regression.scores/1"
    discloses = "masked shares"
    content_kind = "control"


class HiddenResiduals(SharedNumbers, frozen=True):
    """A party's masked share of a batch's residuals."""

    tag = "hansa.shared-regression.residuals/1"
    discloses = "masked shares; in Poisson regression, also whether a prediction is out of range, which aborts the run"
    plain_contents = (_MASKED,)


class WeightedResiduals(SharedNumbers, frozen=True):
    """A party's masked share of a batch's residuals, or the guest's masked row weights."""

    tag = "hansa.shared-regression.row-weights/1"
    discloses = "masked shares"
    content_kind = "control"


class HiddenStep(SharedNumbers, frozen=True):
    """A party's masked share of a step, for truncation."""

    tag = "hansa.shared-regression.step/1"
    discloses = "masked shares"
    content_kind = "control"


class ComparedWeights(SharedNumbers, frozen=True):
    """A party's masked share of the updated weights, for soft thresholding."""

    tag = "hansa.shared-regression.compared/1"
    discloses = "masked shares"
    content_kind = "control"


class ComparisonSums(SharedNumbers, frozen=True):
    """A party's share of the comparison sums modulo 251. See :mod:`hansa.crypto.mpc.secure_comparison`."""

    tag = "hansa.shared-regression.sums/1"
    discloses = "masked shares"
    content_kind = "control"


class FinalWeights(SharedNumbers, frozen=True):
    """A party's share of the receiver's weights, after the last epoch."""

    tag = "hansa.shared-regression.final/1"
    discloses = "together with the other shares, the weights of the receiver's own features"
    plain_contents = (_COEFFICIENTS,)


class FinalStatistics(SharedNumbers, frozen=True):
    """A party's share of the drift of the receiver's weights."""

    tag = "hansa.shared-regression.statistics/1"
    discloses = (
        "together with the other shares, the change of the receiver's weights over the last quarter of the epochs"
    )
    plain_contents = (_COEFFICIENTS,)


class GradientProductShares(SharedNumbers, frozen=True):
    """A host's share of the inner products of the latest gradient with each gradient so far, for BFGS."""

    tag = "hansa.shared-regression.gradient-products/1"
    discloses = (
        "together with the other shares, the inner products of the gradients of all weights, which determine them up"
        " to a rotation"
    )
    plain_contents = ("shares from which the receiver learns the inner products of the gradients",)
