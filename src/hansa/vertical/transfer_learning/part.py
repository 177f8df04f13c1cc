"""A party's network in federated transfer learning, which is both its checkpoint and its result."""

from __future__ import annotations

import numpy as np

from hansa.core.tensor import Array, Tensor
from hansa.errors import DataError
from hansa.vertical.engine.aligned_rows import Alignment
from hansa.vertical.engine.checkpoint import Resumable
from hansa.vertical.linear.glm import inverse_link


class TransferPart(Resumable, frozen=True):
    """A party's network, with the state needed to resume training.

    Args:
        epoch: the number of completed steps.
        weights: from the standardized features and a bias to the representation, shape (features + 1, width).
        slots: the optimizer's state.
        center, scale: each feature's mean and standard deviation over this party's table.
        alignment: the alignment of the overlapping rows.
        labels: the guest's labels, -1 or 1 for each row of its table; None at the host.
        translator: shape (width,); None until training ends.
        scores: this party's prediction for each row of its table; None until training ends.
        positions: the table row of each score, if ``missing=drop`` removed rows.
        before: the checkpoint of the previous step; see :class:`~hansa.vertical.engine.checkpoint.Resumable`.
    """

    tag = "hansa.transfer.part/1"
    discloses = "nothing: it stays with the party"
    holds = "transfer learning result"

    epoch: int
    weights: Tensor
    slots: list[Tensor]
    center: Tensor
    scale: Tensor
    alignment: Alignment
    labels: Tensor | None = None
    translator: Tensor | None = None
    scores: Tensor | None = None
    before: TransferPart | None = None
    positions: Tensor | None = None

    def columns(self, x: Array) -> Array:
        """Return the network's input: the standardized features, with a final bias column."""
        return np.concatenate([(x - self.center.array) / self.scale.array, np.ones((len(x), 1))], axis=1)

    def represent(self, x: Array) -> Array:
        """Return the hidden representations, shape (n, width), with values in (-1, 1)."""
        return np.tanh(self.columns(x) @ self.weights.array)

    def predict(self, x: Array) -> Array:
        """Return P(y = 1) for rows of this party's features, shape (n,).

        Raises:
            DataError: training has not finished.
        """
        if self.translator is None:
            raise DataError("the host can predict only after the last step, when it has the translator")
        return inverse_link("logistic", self.represent(x) @ self.translator.array)

    def table(self) -> dict[str, Array]:
        """Return the index and P(y = 1) of each row of this party's table."""
        scores = np.zeros(0) if self.scores is None else self.scores.array
        return {
            "row": np.arange(len(scores)) if self.positions is None else self.positions.array,
            "probability": scores,
        }
