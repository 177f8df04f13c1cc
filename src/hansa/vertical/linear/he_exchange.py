"""The exchange of messages by which each party obtains the gradient of its own weights under homomorphic encryption.

:mod:`hansa.vertical.linear.he_regression` lists the messages and defines the symbols. The hosts add their terms along a
chain that ends at the guest. The guest completes the residuals and sends them to all hosts. Each party then multiplies
them by its features, and has the coordinator decrypt the masked result.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, TypeVar

import numpy as np

from hansa.core.party import Party, broadcast
from hansa.core.tensor import Array, Tensor
from hansa.errors import MessageError
from hansa.vertical.engine.aligned_rows import Aligned
from hansa.vertical.engine.receive import expect
from hansa.vertical.linear.conclusion import make_probes
from hansa.vertical.linear.design import (
    Response,
)
from hansa.vertical.linear.glm import FEATURE_FRAC_BITS, Family, residual_term
from hansa.vertical.linear.he_messages import (
    EncryptedParts,
    EncryptedResiduals,
    MaskedGradient,
    OpenedGradient,
)
from hansa.vertical.linear.model import RegressionPart

if TYPE_CHECKING:
    from hansa.vertical.linear.he_gradients import EncryptedGLM

_Ciphertexts = TypeVar("_Ciphertexts", EncryptedParts, EncryptedResiduals)


def compute_partial_scores(columns: Array, weights: Array) -> Array:
    """Return this party's partial scores X_k w_k, from its features in fixed point."""
    scores: Array = columns @ weights.T / 2**FEATURE_FRAC_BITS
    return scores


@dataclass(frozen=True)
class GradientExchange:
    """One party's side of the encrypted gradient computation.

    In all methods, ``step`` numbers the messages and derives the step's secrets, so no two gradients may share one.
    ``scores`` has the shape (rows,), or (rows, classes) if multiclass; it is flattened class by class for encryption.
    """

    me: Party
    encryption: EncryptedGLM
    family: Family
    deadline: float

    async def gradient(
        self, columns: Array, scores: Array, response: Response | None, noise: Array, step: int
    ) -> Array:
        """Return ``columns.T @ d / n`` for a batch's weighted residuals d; if multiclass, concatenated over the classes.

        ``scores`` are this party's partial scores. ``response`` and the ``noise`` on its targets are the guest's.
        """
        if response is None:
            residuals = await self._contribute_terms(scores, step)
        else:
            residuals = await self._complete_residuals(scores, response, noise, step)

        gradient = await self._open_gradient(columns, residuals, step)
        classes = scores.size // len(scores)
        if gradient.size != classes * columns.shape[1]:
            raise MessageError(
                f"gradient size mismatch: expected {classes * columns.shape[1]} values, got {gradient.size}"
            )

        return gradient

    async def _contribute_terms(self, scores: Array, step: int) -> EncryptedResiduals:
        """At a host, add its terms to those of the hosts before it, pass them on, and return the guest's residuals."""
        me = self.me
        (guest,) = me.roster["guest"]
        chain = [*me.roster["host"], guest]
        position = chain.index(me.name)
        term = residual_term(self.family, scores.T.ravel())
        coins = me.secret("part", step)

        accumulated = None
        if position > 0:
            earlier = await self._receive(EncryptedParts, chain[position - 1], len(term), step)
            accumulated = earlier.values.array
        terms = await me.compute(self.encryption.accumulate, accumulated, term, coins)
        await me.send(chain[position + 1], EncryptedParts(step, Tensor(terms)))

        residuals = await self._receive(EncryptedResiduals, guest, scores.size, step)
        if residuals.weight_bits not in (0, self.encryption.weight_bits):
            raise MessageError(f"invalid scale of the residuals from '{guest}': {residuals.weight_bits} bits")
        return residuals

    async def _complete_residuals(
        self, scores: Array, response: Response, noise: Array, step: int
    ) -> EncryptedResiduals:
        """At the guest, combine the hosts' terms with its own and the targets, and broadcast the residuals."""
        me = self.me
        hosts = me.roster["host"]
        term = residual_term(self.family, (scores.T + response.offset).ravel())
        coins = me.secret("part", step)
        host_terms = await self._receive(EncryptedParts, hosts[-1], len(term), step)

        weights = None
        weight_bits = 0
        if response.weights is not None:
            classes = scores.size // len(scores)
            weights = np.tile(response.weights, classes)
            weight_bits = self.encryption.weight_bits

        y = response.y.T.ravel()
        values = await me.compute(
            self.encryption.residuals, host_terms.values.array, term, y, noise.T.ravel(), coins, weights
        )
        residuals = EncryptedResiduals(step, Tensor(values), weight_bits)
        await broadcast(me, hosts, residuals)
        return residuals

    async def _open_gradient(self, columns: Array, residuals: EncryptedResiduals, step: int) -> Array:
        """Compute this party's encrypted gradient, and have the coordinator decrypt it under a mask."""
        me = self.me
        coordinator = me.roster["coordinator"]
        mask = me.secret("mask", step)
        coins = me.secret("gradient", step)

        masked = await me.compute(self.encryption.masked_gradient, columns, residuals.values.array, mask, coins)
        await me.send(coordinator[0], MaskedGradient(step, Tensor(masked)))
        _, decrypted = await expect(me, OpenedGradient, coordinator, self.deadline, step)

        # Dividing by more rows also removes the fractional bits of the row weights.
        return self.encryption.gradient(decrypted.values.array, mask, rows=len(columns) << residuals.weight_bits)

    async def probe(self, part: RegressionPart, train: Aligned, response: Response | None, step: int) -> Array | None:
        """Return :attr:`Outcome.moments`, from which a logistic model is calibrated; None for the other families.

        The moments are the means of h, the hosts' summed score, times each of this party's probe columns (see
        :func:`~hansa.vertical.linear.conclusion.make_probes`). They are computed as one more gradient, with the probes as
        the features and h / 4 as the residual.
        """
        if part.family != "logistic":
            return None

        probes, norms = make_probes(part, train.x, response)
        columns = np.rint(np.hstack(list(probes)) * 2**FEATURE_FRAC_BITS).astype(np.int64)

        scores = part.scores(train.x)
        if response is not None:
            # With a score of 0 and targets of 1/2, the guest adds nothing to the residual v / 4 + 1 / 2 - y.
            response = Response(np.full_like(scores, 0.5), response.weights, response.offset)
            scores = np.zeros_like(scores)

        # The gradient has the products of each model's residual with every model's probes. Keep those with its own.
        products = await self.gradient(columns, scores, response, np.zeros_like(scores), step)
        by_model_pair = products.reshape(len(norms), *norms.shape)
        moments: Array = 4 * norms * np.einsum("kkc->kc", by_model_pair)
        return moments

    async def _receive(self, kind: type[_Ciphertexts], sender: str, rows: int, step: int) -> _Ciphertexts:
        """Receive a step's ciphertexts from ``sender``, and check that there are ``rows`` of them."""
        _, message = await expect(self.me, kind, [sender], self.deadline, step)
        count = len(message.values.array)
        if count != rows:
            raise MessageError(f"batch size mismatch: expected {rows} ciphertexts from '{sender}', got {count}")
        return message
