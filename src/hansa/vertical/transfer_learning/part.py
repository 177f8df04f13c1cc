"""A party's model in federated transfer learning, which is both its checkpoint and its result."""

from __future__ import annotations

import json
from typing import final

import msgspec
import numpy as np

from hansa.core.learner import Learner
from hansa.core.params import Params
from hansa.core.party import Party
from hansa.core.tensor import Array, Tensor, softmax
from hansa.data.signature.signature import Signature, describe
from hansa.data.vertical import Columns
from hansa.errors import DataError
from hansa.learners import Softmax
from hansa.vertical.engine.aligned_rows import Aligned, Alignment
from hansa.vertical.engine.checkpoint import Resumable
from hansa.vertical.engine.training_schema import TrainedOn
from hansa.vertical.linear.glm import inverse_link
from hansa.vertical.transfer_learning.estimator import add_intercept


@final
class TableSchema(msgspec.Struct, frozen=True):
    """What turns a party's weights into a result table and a model file.

    Args:
        classes: the guest's class names.
        ids: the values of each id column of the party's table.
        signature: the signature of the host's table as JSON; empty if it gets no model file.
        features: the index of each of the model's features among those of the signature.
    """

    classes: list[str]
    ids: list[list[str]]
    signature: str
    features: list[int]

    @classmethod
    def of(cls, me: Party, train: Aligned, classes: list[str]) -> TableSchema:
        """Describe a party's table, given its aligned training rows."""
        id_columns = train.own.ids.reshape(len(train.own), -1).T.tolist()
        ids = [list(map(str, column)) for column in id_columns]

        # The preprocessor of a model file cannot compute the weights of evidence of a feature selection.
        trained_on = TrainedOn.of(me, train)
        preprocessor = trained_on.preprocessor
        if me.name in me.roster["guest"] or preprocessor is None or trained_on.is_woe_encoded:
            return cls(classes, ids, signature="", features=[])

        # The preprocessor's options impute what the training did, which is the mean without the test rows.
        table = describe(Columns({me.name: me.data.dataset}))
        recipe = {**table.recipe, "reading": json.loads(preprocessor.recipe)["reading"]}
        signature = Signature(classes, table.shape, table.features, recipe, codes=table.codes)

        indices = {name: index for index, name in enumerate(table.features)}
        features = [indices[name] for name in trained_on.names]
        return cls(classes, ids, msgspec.json.encode(signature).decode(), features)

    def to_tensor(self) -> Tensor:
        """Return the stored form, which is MessagePack."""
        return Tensor(np.frombuffer(msgspec.msgpack.encode(self), np.uint8))


class TransferPart(Resumable, frozen=True):
    """A party's logistic regression on its own features. A stored part may instead be a network with a hidden layer.

    Args:
        epoch: 1, or the number of steps that the network has completed.
        weights: from the standardized features and a bias to the logits, shape (features + 1, classes), or to the
            network's hidden layer.
        slots: the :class:`TableSchema` in its stored form, or the state of the network's optimizer.
        center, scale: each feature's mean and standard deviation over this party's table, without the test rows.
        alignment: the alignment of the overlapping rows.
        labels: the guest's label of each of its rows: -1 or 1, or the index of one of three or more classes. None at the host.
        translator: maps :meth:`represent` to the log odds of two classes; None for more, and in an unfinished network.
        scores: this party's :meth:`predict` for each row of its table.
        positions: the table row of each score, if some rows were excluded.
        before: the network's checkpoint of the previous step.
    """

    tag = "hansa.transfer.part/1"
    discloses = "nothing: it stays with the party"
    holds = "transfer learning result"

    # A further field would be the sixteenth, which changes the MessagePack header and so the digests of stored parts.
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

    @property
    def _is_network(self) -> bool:
        return not self.slots or self.slots[0].array.dtype != np.uint8

    def _read_schema(self) -> TableSchema:
        return msgspec.msgpack.decode(self.slots[0].array.tobytes(), type=TableSchema)

    def columns(self, x: Array) -> Array:
        """Return the model's input: the standardized features, with a final bias column."""
        return add_intercept((x - self.center.array) / self.scale.array)

    def represent(self, x: Array) -> Array:
        """Return the logits, shape (n, classes), or the network's hidden representations."""
        output: Array = self.columns(x) @ self.weights.array
        return np.tanh(output) if self._is_network else output

    def predict(self, x: Array) -> Array:
        """Return P(y = 1) for rows of this party's features, shape (n,); of three or more classes, shape (n, classes).

        Raises:
            DataError: training has not finished.
        """
        if self.translator is not None:
            return inverse_link("logistic", self.represent(x) @ self.translator.array)
        if self._is_network:
            raise DataError("this part cannot predict, because its training has not finished")
        return softmax(self.represent(x))

    def table(self) -> dict[str, Array]:
        """Return the index, the id and the predicted probabilities of each row of this party's table."""
        scores = np.zeros(0) if self.scores is None else self.scores.array
        table: dict[str, Array] = {"row": np.arange(len(scores)) if self.positions is None else self.positions.array}
        if self._is_network:
            return table | {"probability": scores}

        schema = self._read_schema()
        id_columns = np.array(schema.ids, object)
        if len(id_columns) == 1:
            table["id"] = id_columns[0]
        else:
            table |= {f"id_{index}": column for index, column in enumerate(id_columns)}

        if scores.ndim == 1:
            return table | {"probability": scores}
        return table | {f"probability_{name}": scores[:, index] for index, name in enumerate(schema.classes)}

    def to_model(self) -> tuple[Learner, Params, Signature] | None:
        """Return the host's regression as an ordinary model of its raw table; None if this part gives none."""
        schema = None if self._is_network else self._read_schema()
        if schema is None or not schema.signature:
            return None

        signature = msgspec.json.decode(schema.signature, type=Signature)
        count = len(signature.features)
        used = schema.features

        # This part's standardization follows the source's own, if that has one.
        mean = np.array(signature.recipe.get("mean", np.zeros(count)))
        deviation = np.array(signature.recipe.get("deviation", np.ones(count)))
        mean[used] += deviation[used] * self.center.array
        deviation[used] *= self.scale.array
        recipe = {**signature.recipe, "mean": mean.tolist(), "deviation": deviation.tolist()}

        classes = len(schema.classes)
        weight = np.zeros((classes, count))  # a feature selection leaves some features without weight
        weight[:, used] = self.weights.array[:-1].T
        params = Params.of({"weight": weight, "bias": self.weights.array[-1]}, dtype="float32")
        return Softmax(classes=classes), params, msgspec.structs.replace(signature, recipe=recipe)
