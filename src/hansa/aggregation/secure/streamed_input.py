"""A client's masked input as a stream, which a node encodes and masks while it writes the message to its spool.

With 64-bit codes, the masked vector is twice as large as a float32 model. As a stream it is never in memory, and each
block passes through rounding and masking while it is in the CPU cache. The bytes equal those of the whole vector.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import Final, TypeGuard, final

import numpy as np

from hansa.aggregation.secure.fixed_point import FixedPoint, pack
from hansa.core.lazy_vectors import StreamedVector
from hansa.core.party import Party
from hansa.core.tensor import Array, Tensor
from hansa.core.update import Bounded
from hansa.crypto.primitives.prg import Masks

MIN_STREAMED_SIZE: Final = 1 << 20
"""The fewest coordinates of a streamed update. The extra pass that checks for NaN is worthwhile only for a large one."""


@final
@dataclass(frozen=True, repr=False)
class StreamedInput:
    """An :class:`~hansa.aggregation.secure.secure_sum_base.EncodedInput` whose codes are computed on demand.

    Args:
        words: the uint64 values that are summed beside the update: the count, the weight and the scalars.
        size, encoding: the number of codes, and their fixed-point encoding.
        iterate_codes: yields the codes in new arrays, with the same values in every call.
    """

    words: Array
    size: int
    encoding: FixedPoint
    iterate_codes: Callable[[], Iterator[Array]]

    def mask(self, seeds: Sequence[tuple[bytes, bool]]) -> tuple[Tensor, bytes]:
        """Return the packed codes and the words, masked with one keystream for each (seed, subtract). The codes are lazy."""
        bits = self.encoding.bits

        def start_masking() -> tuple[Masks, Array]:
            masks = Masks(seeds)
            words = self.words.copy()
            masks.add_to(words)
            return masks, words

        def iterate_masked() -> Iterator[Array]:
            masks, _ = start_masking()  # the codes continue each keystream where the words end
            for codes in self.iterate_codes():
                masks.add_to(codes)
                yield pack(codes, bits)

        dtype = pack(np.zeros(0, self.encoding.dtype), bits).dtype
        vector = StreamedVector(self.size * bits // 8 // dtype.itemsize, dtype, iterate_masked)
        _, masked_words = start_masking()
        return Tensor(None, vector), masked_words.tobytes()


def can_stream(value: object, me: Party) -> TypeGuard[Bounded]:
    """Return whether an input is a large update, and the party writes its messages to files."""
    if not isinstance(value, Bounded) or value.update.delta.shape[0] < MIN_STREAMED_SIZE:
        return False
    return getattr(me, "spools_messages", False) is True  # a user's stand-in for a party may lack the attribute
