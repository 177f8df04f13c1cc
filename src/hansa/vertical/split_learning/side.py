"""The messages that a party of split learning sends and receives for each batch, and the batches' numbers.

:mod:`hansa.vertical.split_learning.steps` computes their contents.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING

import numpy as np

from hansa.core.examples import Examples
from hansa.core.params import Params
from hansa.core.party import Party
from hansa.core.rng import Key
from hansa.core.tensor import Array, Tensor
from hansa.errors import MessageError
from hansa.learners.metrics import values
from hansa.vertical.engine.aligned_rows import Aligned, Alignment, count_train_rows
from hansa.vertical.engine.masked_scores import aggregate_scores
from hansa.vertical.engine.receive import expect_from_each
from hansa.vertical.split_learning.messages import Representation, Slopes
from hansa.vertical.split_learning.steps import (
    apply_step,
    as_split_model,
    bottom_gradient,
    evaluate_top,
    protect_embeddings,
    top_step,
)

if TYPE_CHECKING:
    from hansa.vertical.split_learning.protocol import NetworkPart, SplitLearning


@dataclass(frozen=True)
class Side:
    """One party's side of the forward and backward passes across the cut layer.

    In all methods, ``number`` is a batch's message number, as :func:`shuffle_batches` assigns it.
    """

    me: Party
    protocol: SplitLearning

    async def run_host_epoch(
        self, part: NetworkPart, x: Array, batches: Mapping[int, Array], epoch: int
    ) -> NetworkPart:
        """Run a host's epoch: send each batch's embeddings, and update the bottom model with the returned gradients."""
        me = self.me
        protocol = self.protocol
        in_flight: deque[tuple[int, Params]] = deque()  # each sent batch's number, and the weights that embedded it

        async def apply_next_gradient(part: NetworkPart) -> NetworkPart:
            """Wait for the gradient of the oldest batch in flight, and update the bottom model with it."""
            number, bottom = in_flight.popleft()
            messages = await expect_from_each(me, Slopes, me.roster["guest"], protocol.deadline, number)
            (guest,) = messages
            rows = x[batches[number]]
            key = me.rng("step", number)
            cut_grad = self._validate(messages[guest].values.array, guest, len(rows))

            # Backpropagate through the weights that produced the embeddings, even if they are now stale.
            gradient = await me.compute(bottom_gradient, protocol, bottom, rows, cut_grad, key)
            return apply_step(protocol, part, [gradient], epoch, _count_earlier_steps(number, epoch))

        for number, batch in batches.items():
            if len(in_flight) > protocol.pipeline_depth:
                part = await apply_next_gradient(part)
            await self.send_embeddings(part, x[batch], number, me.rng("step", number))
            in_flight.append((number, part.bottom))

        while in_flight:
            part = await apply_next_gradient(part)

        return part

    async def send_embeddings(self, part: NetworkPart, x: Array, number: int, key: Key | None = None) -> None:
        """Send a host's embeddings, protected as the plan specifies. A ``key`` selects training mode."""
        me = self.me
        protocol = self.protocol
        embeddings = await me.compute(protect_embeddings, protocol, part.bottom, x, key, me.secret("noise", number))
        if protocol.secure_sum:
            await aggregate_scores(me, embeddings.reshape(-1).astype(np.float64), number, protocol.deadline)
        else:
            await me.send(me.roster["guest"][0], Representation(number, Tensor(embeddings)))

    async def run_guest_step(
        self, part: NetworkPart, x: Array, y: Array, epoch: int, number: int, weights: Array | None = None
    ) -> tuple[NetworkPart, float]:
        """Run the guest's step on a batch: send each host its gradient, and return the updated part and the loss."""
        me = self.me
        protocol = self.protocol
        key = me.rng("step", number)
        host_embeddings = await self.gather_embeddings(part, len(x), number)

        secret = me.secret("slopes", number)
        loss, cut_grads, gradients = await me.compute(
            top_step, protocol, part, x, host_embeddings, y, key, secret, weights
        )

        for index, host in enumerate(me.roster["host"]):
            cut_grad = cut_grads[index % len(cut_grads)]  # with secure_sum there is one, which all hosts share
            await me.send(host, Slopes(number, Tensor(cut_grad)))

        return apply_step(protocol, part, gradients, epoch, _count_earlier_steps(number, epoch)), loss

    async def gather_embeddings(self, part: NetworkPart, rows: int, number: int) -> list[Array]:
        """Receive the hosts' embeddings of a batch in the top model's input order, or only their sum."""
        if self.protocol.secure_sum:
            # The guest takes part in the secure sum with zeros.
            zeros = np.zeros(rows * self.protocol.embedding_dim)
            total = await aggregate_scores(self.me, zeros, number, self.protocol.deadline)
            assert total is not None
            return [total.reshape(rows, -1).astype(np.float32)]

        messages = await expect_from_each(
            self.me, Representation, part.trained_on.hosts, self.protocol.deadline, number
        )
        return [self._validate(message.values.array, host, rows) for host, message in messages.items()]

    async def join_embeddings(self, part: NetworkPart, x: Array, number: int) -> Array:
        """Return all parties' embeddings of the guest's rows in inference mode, shape (rows, parties * width)."""
        host_embeddings = await self.gather_embeddings(part, len(x), number)
        guest_embeddings = await self.me.compute(as_split_model(self.protocol.bottom).predict, part.bottom, x)
        return np.concatenate([guest_embeddings, *host_embeddings], axis=1)

    async def evaluate_if_due(
        self, part: NetworkPart, x: Array, test: Aligned, epoch: int, number: int
    ) -> dict[str, float]:
        """Evaluate on the test rows if this epoch calls for it. A host sends its embeddings and gets no metrics."""
        protocol = self.protocol
        is_last = epoch == protocol.epochs
        is_scheduled = protocol.evaluate_every > 0 and epoch % protocol.evaluate_every == 0
        if not len(x) or not (is_last or is_scheduled):
            return {}

        if part.top is None:  # a host
            await self.send_embeddings(part, x, number)
            return {}

        joined = await self.join_embeddings(part, x, number)
        if test.weights is not None and not test.weights.any():
            return {}

        metrics = await self.me.compute(evaluate_top, protocol, part, Examples(joined, test.y, weights=test.weights))
        return {f"test_{name}": value for name, value in values(metrics).items()}

    def _validate(self, tensor: Array, sender: str, rows: int) -> Array:
        """Return received embeddings or cut-layer gradients, after checking their shape and that they are finite."""
        shape = (rows, self.protocol.embedding_dim)
        if tensor.shape != shape or tensor.dtype.kind != "f" or not np.isfinite(tensor).all():
            raise MessageError(
                f"malformed cut-layer tensor from '{sender}': expected finite floats of shape {shape}, "
                f"got {tensor.dtype} {tensor.shape}"
            )
        return tensor


def shuffle_batches(protocol: SplitLearning, alignment: Alignment, epoch: int) -> dict[int, Array]:
    """Return the row indices of each batch of an epoch, keyed by the batch's message number.

    All parties derive the same batches, which are reshuffled in each epoch. The number after the last batch is reserved
    for the epoch's evaluation.
    """
    n_rows = count_train_rows(alignment.common, protocol.test)
    n_batches = max(1, n_rows // protocol.batch_size)

    # The digest of the aligned rows' order is the same at all parties, so it serves as their shared seed.
    order = Key(alignment.order[:16]).child("batches", epoch).permutation(n_rows)

    first_number = (epoch - 1) * (n_batches + 1) + 1
    return dict(enumerate(np.array_split(order, n_batches), first_number))


def _count_earlier_steps(number: int, epoch: int) -> int:
    """Return how many optimizer steps precede the batch with this message number.

    Numbers start at 1, and each earlier epoch has taken one for its evaluation.
    """
    return number - epoch
