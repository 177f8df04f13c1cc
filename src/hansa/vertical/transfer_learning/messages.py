"""The messages of transfer learning. :mod:`hansa.vertical.transfer_learning.protocol` describes their order."""

from __future__ import annotations

from hansa.core.message import Message
from hansa.core.protocol import Numbered
from hansa.core.tensor import Tensor


class HostOutline(Message, frozen=True):
    """The host's table: its number of features, whether it has labels, and the features that it might share."""

    tag = "hansa.transfer.host-outline/1"
    discloses = "the host's number of features, whether it has labels, and digests of its features' names"
    plain_contents = ("its number of features, digests of their names, and whether it has labels",)

    features: int
    has_labels: bool
    names: list[bytes]


class GuestOutline(Message, frozen=True):
    """The guest's class names, and those of :attr:`HostOutline.names` that it has too."""

    tag = "hansa.transfer.guest-outline/1"
    discloses = "the names of the classes, and which of the host's feature names the guest has too"
    plain_contents = ("the names of its classes, and which of the receiver's feature names it has too",)

    classes: list[str]
    names: list[bytes]


class SharedColumns(Message, frozen=True):
    """For each of :attr:`GuestOutline.names`, whether both parties' values agree."""

    tag = "hansa.transfer.shared-columns/1"
    discloses = "which features of the same name have similar values at both parties"

    is_shared: list[bool]


class SharedModel(Message, frozen=True):
    """The guest's regression on the shared features.

    Args:
        weights: of the features as standardized over the aligned training rows, shape (features + 1, classes).
        dispersion: the variance of the guest's noisy targets of the aligned rows, relative to that of true labels.
    """

    tag = "hansa.transfer.shared-model/1"
    discloses = "the class frequencies and a regression on the shared features, over all of the guest's training rows"
    plain_contents = ("its classes' frequencies, and a regression on the features that both have",)

    weights: Tensor
    dispersion: float


class EncryptedRepresentations(Numbered, frozen=True):
    """Columns of the guest for the aligned rows, encrypted under its key.

    Args:
        key: the guest's serialized public key.
        values: the ciphertexts.
    """

    tag = "hansa.transfer.representations/1"
    discloses = "nothing: a public key, and ciphertexts that only the sender can decrypt"
    content_kind = "control"
    plain_contents = ("its labels, predictions and shared features, encrypted",)

    key: list[bytes]
    values: Tensor


class HiddenSums(Numbered, frozen=True):
    """The products of these columns with the host's, masked and still encrypted."""

    tag = "hansa.transfer.hidden-sums/1"
    discloses = "nothing: the sums are masked"
    content_kind = "control"
    plain_contents = ("sums of its features times the encrypted values, masked",)

    values: Tensor


class DecryptedSums(Numbered, frozen=True):
    """The products, decrypted but still masked."""

    tag = "hansa.transfer.decrypted-sums/1"
    discloses = (
        "to the host, the correlation of features of the same name, and the sums of its features times the guest's labels"
        " and predictions"
    )
    plain_contents = (
        "the sums of the receiver's features times its labels and predictions, and the correlations of shared features",
    )

    values: Tensor


class HostScores(Message, frozen=True):
    """The host's predictions for the test rows."""

    tag = "hansa.transfer.scores/1"
    discloses = "a score of the host's model for each test row, to the guest"
    plain_contents = ("its model's score of each test row",)

    values: Tensor
