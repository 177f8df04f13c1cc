"""A fully linear proof (FLP) of a sum of products, which two verifiers check on their additive shares.

A *gadget* sums the products of pairs of its input wires, or their squares. It is called several times. With w a root of unity,
the polynomial f_j of wire j has a random blind at w^0, and its input of call k at w^k. The proof holds the blinds, and the
polynomial p = gadget(f_1, f_2, ...), whose value at w^k is the output of call k. The verifiers read the outputs from p, and
test p at one random point t. The blinds make every f_j(t) uniform, but only as long as no second point is revealed.

The functions take several proofs at once, along the first axis.

Source: Boneh, Boyle, Corrigan-Gibbs, Gilboa and Ishai, "Zero-Knowledge Proofs on Secret-Shared Data via Fully Linear PCPs",
CRYPTO 2019, theorem 4.3, in the encoding of draft-irtf-cfrg-vdaf-11, section 7.3.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Final, final

import numpy as np

from hansa.core.tensor import Array
from hansa.crypto.zk import field32
from hansa.crypto.zk.field32 import dot, reduce

_BLOCK: Final = 15_000
"""The prover transforms about this many elements at a time, so that they stay in the cache."""


@final
@dataclass(frozen=True)
class Gadget:
    """The draft's ``ParallelSum`` of squares or of products, with ``arity`` wires and ``n_calls`` calls in each proof."""

    arity: int
    n_calls: int
    n_proofs: int
    is_squares: bool

    @property
    def n_points(self) -> int:
        """The number of roots of unity through which a wire's polynomial goes."""
        return 1 << self.n_calls.bit_length()

    @property
    def proof_length(self) -> int:
        """The number of elements of one proof."""
        return self.arity + 2 * self.n_points - 1

    def prove(self, inputs: Array, blinds: Array) -> Array:
        """Return the proofs, given ``inputs`` of shape (proofs, calls, arity) and ``blinds`` of shape (proofs, arity)."""
        wires = np.zeros((self.n_proofs, self.arity, self.n_points), np.uint64)
        wires[:, :, 0] = blinds
        wires[:, :, 1 : self.n_calls + 1] = inputs.swapaxes(1, 2)

        # p has twice the degree of a wire, so it also needs the wires' values halfway between the roots.
        shifts = field32.list_roots(2 * self.n_points)[: self.n_points]
        outputs = np.zeros((self.n_proofs, self.n_points, 2), np.uint64)
        step = 2 * math.ceil(_BLOCK / (2 * self.n_proofs * self.n_points))
        for start in range(0, self.arity, step):
            block = wires[:, start : start + step]
            halfway = field32.evaluate(reduce(field32.interpolate(block) * shifts))
            outputs += np.concatenate([self._apply(values.swapaxes(1, 2)) for values in (block, halfway)], axis=2)

        polynomial = field32.interpolate(reduce(outputs).reshape(self.n_proofs, -1))
        return np.concatenate([blinds, polynomial[:, :-1]], axis=1)

    def query(self, inputs: Array, proofs: Array, points: Array) -> tuple[Array, Array]:
        """Return shares of each call's output, and of (f_1(t), f_2(t), ..., p(t)), for ``points`` t of shape (proofs, 1).

        Raises:
            ValueError: a point is a root of unity, at which the wires' values would be their inputs.
        """
        blinds, polynomial = np.split(proofs, [self.arity], axis=1)
        powers = field32.list_powers(points, polynomial.shape[1])
        if (powers[:, self.n_points] == 1).any():
            raise ValueError("the query point is a root of unity")

        # At the roots of unity, x^(n + i) equals x^i.
        folded = polynomial[:, : self.n_points].copy()
        folded[:, :-1] += polynomial[:, self.n_points :]
        outputs = field32.evaluate(reduce(folded))[:, 1 : self.n_calls + 1]

        lagrange_weights = field32.interpolate(powers[:, : self.n_points])[:, : self.n_calls + 1, None]
        wires = np.concatenate([blinds[:, None], inputs], axis=1)
        wire_values = reduce(reduce(wires * lagrange_weights).sum(axis=1))
        return outputs, np.concatenate([wire_values, dot(polynomial, powers)], axis=1)

    def decide(self, verifiers: Array) -> bool:
        """Return whether all proofs hold, given for each the circuit's output, the wires' values and p(t)."""
        is_well_formed = self._apply(verifiers[:, 1:-1]) == verifiers[:, -1:]
        return bool(is_well_formed.all() and not verifiers[:, 0].any())

    def _apply(self, wires: Array) -> Array:
        return dot(wires, wires) if self.is_squares else dot(wires[..., ::2], wires[..., 1::2])
