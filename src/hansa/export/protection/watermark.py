"""White-box watermarking: embed a keyed 256-bit mark in a model's weights to prove ownership of a stolen copy.

**Experimental**: supported for compatibility, but not under further development.

The key assigns each weight w_i a group and a sign s_i. With r_i the RMS of its tensor and n_j the size of group j,

    z_j = sum_{i in group j} s_i w_i / r_i / sqrt(n_j)

Embedding raises every z_j to at least 2, and verification counts the groups with z_j > 0. Unlike in the paper, no two
projections share a weight. A model is therefore marked in one pass without training data, and the false-positive
probability is an exact binomial tail.

Source: Uchida et al., "Embedding Watermarks into Deep Neural Networks", ICMR 2017.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from typing import Final, final

import numpy as np

from hansa.core.params import Params
from hansa.core.tensor import Array
from hansa.crypto.primitives.prg import keystream, subkey
from hansa.errors import ConfigError

BITS: Final = 256
"""Number of bits in a watermark."""
P_VALUE_THRESHOLD: Final = 1e-40
"""The p-value threshold for detection, low enough that a forger cannot reach it by brute-forcing secrets."""
_MARGIN: Final = 2.0
"""The embedding margin of each projection, in standard deviations over the choice of secret."""
_MIN_WEIGHTS: Final = 64 * BITS
"""The minimum number of weights needed to carry a watermark."""


@final
@dataclass(frozen=True)
class Watermark:
    """A watermark key and the tensors that it marks.

    *Guarantees*: in weights that are independent of the secret, each bit matches independently with probability at most
    1/2. :func:`watermark_p_value` therefore bounds the false-positive probability for any such model.

    The mark is removed by permuting hidden units, by distillation, or by three colluding recipients who average their
    copies. An attacker can also add a second mark; the owner's model lacks that mark, which shows that it came first.

    >>> model = Params.of({"weight": np.random.default_rng(0).normal(size=(200, 100))})
    >>> mark = Watermark.over(model, secret=bytes(32))  # in practice: secrets.token_bytes(32)
    >>> mark.matches(mark.embed(model).tensors()), watermark_p_value(256) < 1e-76
    (256, True)

    Args:
        secret: 32 random bytes, not used for anything else.
        tensors: the names of the marked tensors.
    """

    secret: bytes = field(repr=False)
    tensors: tuple[str, ...]

    @staticmethod
    def over(params: Params, secret: bytes) -> Watermark:
        """Create a watermark over all trainable tensors with at least two dimensions, which excludes biases and scales."""
        layout = params.layout
        chosen = [name for name, shape in zip(layout.names, layout.shapes, strict=True) if len(shape) > 1]
        return Watermark(secret, tuple(name for name in chosen if name not in layout.buffers))

    def embed(self, params: Params) -> Params:
        """Return the watermarked model, with every projection raised to at least two standard deviations above zero.

        The perturbation shrinks with model size: about 11% of the weights' L2 norm at 100,000 weights and 4% at a million.

        Raises:
            ConfigError: the marked tensors have fewer than 16,384 weights or non-finite ones, or the dtype is too coarse to
                preserve the mark.
        """
        tensors = params.tensors()
        size = sum(tensors[name].size for name in self.tensors)
        if size < _MIN_WEIGHTS:
            raise ConfigError(f"a watermark needs {_MIN_WEIGHTS:,} weights in matrices, and this model has {size:,}")

        sums, counts = self._project(tensors)
        sqrt_counts = np.sqrt(np.maximum(counts, 1))
        shortfall = np.maximum(0.0, _MARGIN - sums / sqrt_counts)  # of each z_j
        shift = shortfall / sqrt_counts  # spread evenly over the weights of group j

        marked = params.replaced(params.flat.copy())
        views = marked.tensors()
        for name, groups, signs, scale in self._iter_keyed_tensors(tensors):
            views[name][...] += (shift[groups] * signs * scale).reshape(views[name].shape).astype(marked.flat.dtype)

        marked = marked.replaced(marked.flat)  # This rounds a 16-bit model's values to its dtype again.
        matched = self.matches(marked.tensors())
        if matched < BITS:
            raise ConfigError(
                f"only {matched} of {BITS} watermark bits survive: the weights are zero, or their dtype is too coarse"
            )

        return marked

    def matches(self, tensors: Mapping[str, Array]) -> int:
        """Count the matching bits out of 256. An unmarked model matches about half.

        Args:
            tensors: the model's tensors, named as when it was marked. Extra and missing tensors are ignored.

        Raises:
            ConfigError: the model has none of the marked tensors, or has non-finite weights.
        """
        sums, _ = self._project(tensors)
        return int((sums > 0).sum())

    def _project(self, tensors: Mapping[str, Array]) -> tuple[Array, Array]:
        """Return each group's sum of signed weights, and its number of weights."""
        if not any(name in tensors for name in self.tensors):
            raise ConfigError(f"the model has none of the marked tensors: {', '.join(self.tensors)}")

        sums = np.zeros(BITS)
        counts = np.zeros(BITS, np.int64)
        for name, groups, signs, scale in self._iter_keyed_tensors(tensors):
            values = tensors[name].astype(np.float64).ravel()
            sums += np.bincount(groups, signs * values / scale, BITS)
            counts += np.bincount(groups, minlength=BITS)

        return sums, counts

    def _iter_keyed_tensors(self, tensors: Mapping[str, Array]) -> Iterator[tuple[str, Array, Array, float]]:
        """Yield (name, group indices, signs, RMS) for each marked tensor, skipping all-zero ones."""
        for name in self.tensors:
            if name not in tensors:
                continue

            scale = math.sqrt(np.square(tensors[name], dtype=np.float64).sum() / max(tensors[name].size, 1))
            if not math.isfinite(scale):
                raise ConfigError(f"the tensor {name!r} has non-finite weights")
            if scale == 0:
                continue

            # Each weight takes two bytes of the key stream: one is its group, and the other gives its sign.
            stream = keystream(subkey(self.secret, name), 2 * tensors[name].size)
            key_bytes = np.frombuffer(stream, np.uint8).reshape(-1, 2)
            groups = key_bytes[:, 0]
            signs = 1.0 - 2.0 * (key_bytes[:, 1] & 1)
            yield name, groups, signs, scale


def watermark_p_value(matches: int) -> float:
    """Return the p-value of ``matches`` matching bits: P[X >= matches] for X ~ Binomial(256, 1/2).

    >>> watermark_p_value(0), watermark_p_value(128) > 0.5, watermark_p_value(231) < 1e-40
    (1.0, True, True)
    """
    return math.ldexp(sum(math.comb(BITS, k) for k in range(matches, BITS + 1)), -BITS)
