"""PowerSGD: low-rank compression of each weight matrix's update M, with error feedback.

One step of power iteration is warm-started from the previous round's Q:

    P = orthonormalize(M Q),    Q = M^T P,    M ~ P Q^T

The paper all-reduces P and then Q. Here each client has its own factors, so a round needs one upload instead of two.

Source: Vogels, Karimireddy and Jaggi, "PowerSGD: Practical Low-Rank Gradient Compression for Distributed
Optimization", NeurIPS 2019, algorithm 1 (compression) and algorithm 2 (error feedback).
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import ClassVar, Final, NamedTuple, final

import numpy as np

from hansa.aggregation.compression.error_feedback import (
    bound_after,
    build_encoded,
    cast_to_model_dtype,
    clip_to_bound,
    compute_residual,
    finish_decoding,
    read_part,
    split_update,
)
from hansa.config.settings import coerce_fields
from hansa.core.capabilities import Requirements, StageFacts, UpdateHandling
from hansa.core.params import Layout
from hansa.core.pipeline import Codec, Expected, StageContext
from hansa.core.privacy.threat_model import ThreatModel
from hansa.core.protocol import StageState
from hansa.core.tensor import Array, Tensor, dtype_of
from hansa.core.update import Encoded, V
from hansa.errors import ConfigError

THREAT_MODEL: Final = ThreatModel(
    "The factors give no privacy. The aggregator multiplies each party's factors and reads its update."
)


class _Matrix(NamedTuple):
    """A weight matrix whose update is factorized, and the ``span`` of the flat vector that holds it."""

    span: slice
    rows: int
    columns: int


@final
@dataclass(frozen=True)
class PowerSGD(Codec[V, Encoded[V]]):
    """PowerSGD: a low-rank factorization of each weight matrix's update. See :func:`powersgd`."""

    rank: int = 2

    called: ClassVar[str] = "powersgd"
    ordering_hint: ClassVar[str] = "it factorizes the weight matrices of an individual party's update"
    effect: ClassVar[str] = "each weight matrix's update is sent as a rank-{rank} approximation, with error feedback"
    is_stateful: ClassVar[bool] = True
    shaped: ClassVar[bool] = True

    def __post_init__(self) -> None:
        coerce_fields(self)
        if self.rank < 1:
            raise ConfigError(f"powersgd: rank must be at least 1, not {self.rank}")

    def requirements(self) -> Requirements:
        return Requirements(update_handling=UpdateHandling("delayed"))

    def facts(self) -> StageFacts:
        return replace(super().facts(), is_biased=True)

    def bound_after(self, before: float | None) -> float | None:
        """Return the L2 bound on the output, given that on the input."""
        return bound_after(before)

    def on_client(self, value: V, context: StageContext, state: StageState) -> tuple[Encoded[V], StageState]:
        vector, statistics = split_update(value, context, state)
        clipped = clip_to_bound(vector, value)

        matrices, rest = _find_matrices(context.occasion.params.layout, vector.size, self.rank)
        if "q" in state:
            previous_q = state["q"].array
        else:
            rng = context.draws.public.generator()
            q_size = self.rank * sum(matrix.columns for matrix in matrices)
            previous_q = rng.standard_normal(q_size).astype(vector.dtype)

        p, q = self._factorize(clipped, matrices, previous_q, context)
        parts = {
            "p": cast_to_model_dtype(p, context),
            "q": cast_to_model_dtype(q, context),
            "rest": cast_to_model_dtype(clipped[rest], context),
        }
        encoded = build_encoded(value, parts, statistics, context)

        sent = self._reconstruct(p, q, parts["rest"].array, matrices, rest)
        next_state = {**compute_residual(vector, sent, context), "q": Tensor(q)}
        return encoded, next_state

    def decode(self, parts: Mapping[str, Tensor], expected: Expected) -> Tensor:
        if expected.layout is None:
            raise ValueError("cannot decode PowerSGD factors without the model's layout")

        dtype = dtype_of(expected.dtype)
        matrices, rest = _find_matrices(expected.layout, expected.trained, self.rank)
        p = read_part(parts, "p", dtype, self.rank * sum(matrix.rows for matrix in matrices))
        q = read_part(parts, "q", dtype, self.rank * sum(matrix.columns for matrix in matrices))
        plain = read_part(parts, "rest", dtype, int(rest.sum()))

        return finish_decoding(self._reconstruct(p, q, plain, matrices, rest), parts, expected)

    def _factorize(
        self, vector: Array, matrices: Sequence[_Matrix], previous_q: Array, context: StageContext
    ) -> tuple[Array, Array]:
        """Take one step of power iteration for each matrix; return all P and all Q, flattened and concatenated."""
        q_starts = _split_factors(previous_q, [matrix.columns for matrix in matrices], self.rank)

        # The empty first entries make the concatenation work for a model without matrices.
        p_factors = [vector[:0]]
        q_factors = [vector[:0]]
        for matrix, q_start in zip(matrices, q_starts, strict=True):
            values = vector[matrix.span].reshape(matrix.rows, matrix.columns)
            orthonormal, _ = np.linalg.qr(values @ q_start)
            left = cast_to_model_dtype(orthonormal, context).array
            right = cast_to_model_dtype(values.T @ left, context).array
            p_factors.append(left.ravel())
            q_factors.append(right.ravel())

        return np.concatenate(p_factors), np.concatenate(q_factors)

    def _reconstruct(self, p: Array, q: Array, plain: Array, matrices: Sequence[_Matrix], rest: Array) -> Array:
        """Return the flat vector made of each matrix's P Q^T and the uncompressed coordinates."""
        vector = np.empty(rest.size, plain.dtype)
        vector[rest] = plain

        p_factors = _split_factors(p, [matrix.rows for matrix in matrices], self.rank)
        q_factors = _split_factors(q, [matrix.columns for matrix in matrices], self.rank)
        for matrix, left, right in zip(matrices, p_factors, q_factors, strict=True):
            vector[matrix.span] = (left @ right.T).ravel()

        return vector


def powersgd(rank: int = 2) -> Codec[V, Encoded[V]]:
    """Send each weight matrix's update as a low-rank product P Q^T (PowerSGD), with error feedback.

    *Guarantees*: nothing is lost: if the round counts, the party adds the residual to its next update. A preceding clip
    bound holds, within 1%, for everything that the party sends.

    =========================================  ========================================
    tensors                                    sent as
    =========================================  ========================================
    matrices and convolution kernels           ``rank * (rows + columns)`` values
    vectors, and matrices too small to gain    uncompressed
    running statistics                         uncompressed
    =========================================  ========================================

    It suits large models and parties that take part often.

    >>> import hansa as hs
    >>> pipeline = hs.powersgd(2) | hs.mean()

    Args:
        rank: the rank of the approximation, at least 1.

    Raises:
        ConfigError: ``rank`` is below 1.
    """
    return PowerSGD(rank)


def _find_matrices(layout: Layout, size: int, rank: int) -> tuple[list[_Matrix], Array]:
    """Return the matrices to factorize and a mask of the other coordinates, for a vector of length ``size``.

    The vector may hold several copies of the trainable tensors, as with SCAFFOLD's control variates.
    """
    matrices = []
    rest = np.ones(size, bool)
    for begin in range(0, size, max(1, layout.trained)):
        for shape, offset in zip(layout.shapes, layout.offsets, strict=False):
            if len(shape) < 2 or offset >= layout.trained:
                continue

            rows = shape[0]
            columns = math.prod(shape[1:])
            factors_are_smaller = rank * (rows + columns) < rows * columns
            if factors_are_smaller:
                span = slice(begin + offset, begin + offset + rows * columns)
                matrices.append(_Matrix(span, rows, columns))
                rest[span] = False

    return matrices, rest


def _split_factors(factors: Array, lengths: Sequence[int], rank: int) -> Iterator[Array]:
    """Split concatenated factors into one matrix of shape (length, rank) for each of ``lengths``."""
    begin = 0
    for length in lengths:
        end = begin + rank * length
        yield factors[begin:end].reshape(-1, rank)
        begin = end
