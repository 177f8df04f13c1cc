"""The messages that cross the cut layer in split learning."""

from __future__ import annotations

from hansa.core.protocol import Numbered
from hansa.core.tensor import Tensor
from hansa.vertical.engine.masked_scores import ROW_OUTPUTS


class Representation(Numbered, frozen=True):
    """A host's cut-layer embeddings of a batch, shape (rows, width)."""

    tag = "hansa.representation/1"
    discloses = "an embedding of each aligned row, which can reveal much of the host's features"
    plain_contents = (ROW_OUTPUTS,)

    values: Tensor


class Slopes(Numbered, frozen=True):
    """The gradient of the loss with respect to a host's embeddings, shape (rows, width)."""

    tag = "hansa.slopes/1"
    discloses = "a gradient for each row of a batch, which can reveal the guest's labels and row weights"

    values: Tensor


class EpochVerdict(Numbered, frozen=True):
    """Whether the epoch with this number has the lowest validation loss so far."""

    tag = "hansa.epoch-verdict/1"
    discloses = "whether each epoch lowered the loss on the validation rows: one bit that depends on their labels"

    is_best: bool
