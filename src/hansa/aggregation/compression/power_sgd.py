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
from dataclasses import dataclass
from typing import ClassVar, Final, Literal, TypeAlias, final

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

Matrices: TypeAlias = Sequence[tuple[slice, int, int]]
"""The matrices in a flat vector, each as (slice, rows, columns)."""


@final
@dataclass(frozen=True)
class PowerSGD(Codec[V, Encoded[V]]):
    """PowerSGD: a low-rank factorization of each weight matrix's update. See :func:`powersgd`."""

    rank: int = 2

    ordering_hint: ClassVar[str] = "it factorizes the weight matrices of an individual party's update"
    effect: ClassVar[str] = "each weight matrix's update is sent as a rank-{rank} approximation, with error feedback"
    is_stateful: ClassVar[bool] = True
    shaped: ClassVar[bool] = True

    biased: ClassVar[bool] = True

    def __post_init__(self) -> None:
        coerce_fields(self)
        if self.rank < 1:
            raise ConfigError(f"powersgd: rank must be at least 1, not {self.rank}")

    def bound_after(self, before: float | None) -> float | None:
        """Return the L2 bound on the output, given that on the input."""
        return bound_after(before)

    def on_client(self, value: V, context: StageContext, state: StageState) -> tuple[Encoded[V], StageState]:
        vector, statistics = split_update(value, context, state)
        clipped = clip_to_bound(vector, value)

        matrices, rest = _find_matrices(context.occasion.params.layout, vector.size, self.rank)
        if "q" in state:
            q_init = state["q"].array
        else:
            count = self.rank * sum(columns for _, _, columns in matrices)
            q_init = context.draws.public.generator().standard_normal(count).astype(vector.dtype)

        factors: list[tuple[Array, Array]] = []
        for (span, rows, columns), q_start in zip(
            matrices, _split_factors(q_init, matrices, 2, self.rank), strict=True
        ):
            matrix = clipped[span].reshape(rows, columns)
            left = cast_to_model_dtype(np.linalg.qr(matrix @ q_start)[0], context).array
            factors.append((left.ravel(), cast_to_model_dtype(matrix.T @ left, context).array.ravel()))

        p = np.concatenate([vector[:0], *(left for left, _ in factors)])
        q = np.concatenate([vector[:0], *(right for _, right in factors)])
        parts = {
            name: cast_to_model_dtype(array, context) for name, array in (("p", p), ("q", q), ("rest", clipped[rest]))
        }
        sent = self._reconstruct(p, q, parts["rest"].array, matrices, rest)

        return build_encoded(value, parts, statistics, context), {
            **compute_residual(vector, sent, context),
            "q": Tensor(q),
        }

    def decode(self, parts: Mapping[str, Tensor], expected: Expected) -> Tensor:
        if expected.layout is None:
            raise ValueError("cannot decode PowerSGD factors without the model's layout")

        dtype = dtype_of(expected.dtype)
        matrices, rest = _find_matrices(expected.layout, expected.trained, self.rank)
        p = read_part(parts, "p", dtype, self.rank * sum(rows for _, rows, _ in matrices))
        q = read_part(parts, "q", dtype, self.rank * sum(columns for _, _, columns in matrices))
        plain = read_part(parts, "rest", dtype, int(rest.sum()))

        return finish_decoding(self._reconstruct(p, q, plain, matrices, rest), parts, expected)

    def _reconstruct(self, p: Array, q: Array, plain: Array, matrices: Matrices, rest: Array) -> Array:
        """Return the flat vector made of each matrix's P Q^T and the uncompressed coordinates."""
        vector = np.empty(rest.size, plain.dtype)
        vector[rest] = plain
        pairs = zip(_split_factors(p, matrices, 1, self.rank), _split_factors(q, matrices, 2, self.rank), strict=True)
        for (span, _, _), (left, right) in zip(matrices, pairs, strict=True):
            vector[span] = (left @ right.T).ravel()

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


def _find_matrices(layout: Layout, size: int, rank: int) -> tuple[Matrices, Array]:
    """Return the matrices to factorize and a mask of the other coordinates, for a vector of length ``size``.

    The vector may hold several copies of the trainable tensors, as with SCAFFOLD's control variates.
    """
    matrices = []
    rest = np.ones(size, bool)
    for begin in range(0, size, max(1, layout.trained)):
        for shape, offset in zip(layout.shapes, layout.offsets, strict=False):
            rows, columns = (shape[0], math.prod(shape[1:])) if len(shape) > 1 else (1, 1)
            if offset < layout.trained and rank * (rows + columns) < rows * columns:
                span = slice(begin + offset, begin + offset + rows * columns)
                matrices.append((span, rows, columns))
                rest[span] = False

    return matrices, rest


def _split_factors(factors: Array, matrices: Matrices, side: Literal[1, 2], rank: int) -> Iterator[Array]:
    """Yield each matrix's factor: P, shape (rows, rank), if ``side`` is 1, or Q, shape (columns, rank), if it is 2."""
    begin = 0
    for matrix in matrices:
        end = begin + rank * matrix[side]
        yield factors[begin:end].reshape(-1, rank)
        begin = end
