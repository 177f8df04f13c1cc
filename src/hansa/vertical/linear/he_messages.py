"""The messages of :class:`~hansa.vertical.VerticalRegression`."""

from __future__ import annotations

from hansa.core.message import Message
from hansa.core.protocol import Numbered
from hansa.core.tensor import Tensor


class Begin(Message, frozen=True):
    """The guest's invitation to the coordinator."""

    tag = "hansa.regression-begin/2"
    discloses = "that the training begins"
    content_kind = "control"


class FeatureCount(Message, frozen=True):
    """A host's number of features, from which the guest calibrates the noise on its targets."""

    tag = "hansa.regression-feature-count/1"
    discloses = "a host's number of features"
    content_kind = "sizes"

    count: int


class CoordinatorKey(Message, frozen=True):
    """The coordinator's public key. Only the coordinator can decrypt."""

    tag = "hansa.coordinator-key/2"
    discloses = "nothing: a public key"
    content_kind = "control"

    numbers: list[bytes]


class EncryptedParts(Numbered, frozen=True):
    """The encrypted residual terms of a batch, accumulated over the hosts so far."""

    tag = "hansa.encrypted-parts/1"
    discloses = "the batch size; only the coordinator could decrypt the values, and it does not receive them"

    values: Tensor


class EncryptedResiduals(Numbered, frozen=True, omit_defaults=True):
    """The encrypted residuals of a batch."""

    tag = "hansa.encrypted-residuals/1"
    discloses = (
        "the batch size, and whether the rows have weights; only the coordinator could decrypt the values, and it does"
        " not receive them"
    )

    values: Tensor
    weight_bits: int = 0  # the fractional bits that row weights have added


class MaskedGradient(Numbered, frozen=True):
    """A party's gradient, masked and encrypted."""

    tag = "hansa.masked-gradient/1"
    discloses = "a party's number of features; the gradient is masked"
    content_kind = "sizes"

    values: Tensor


class OpenedGradient(Numbered, frozen=True):
    """A party's gradient, decrypted but still masked."""

    tag = "hansa.opened-gradient/1"
    discloses = "the gradient of the receiver's own features, to the receiver"

    values: Tensor


class GradientProducts(Numbered, frozen=True):
    """The inner products of a host's latest gradient with each of its gradients so far, for BFGS."""

    tag = "hansa.gradient-products/1"
    discloses = "the inner products of a host's gradients, which determine them up to a rotation"

    values: Tensor


class NextPoint(Numbered, frozen=True):
    """The next weights of BFGS, as coefficients of the gradients so far."""

    tag = "hansa.next-point/1"
    discloses = "functions of the inner products of all parties' gradients, and whether training has converged"
    plain_contents = ("the coefficients of each step, which give the inner products of the gradients",)

    coefficients: Tensor
    is_optimal: bool
