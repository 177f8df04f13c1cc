"""Lossless Zstandard compression of encoded updates.

Source: Collet and Kucherawy, "Zstandard Compression and the 'application/zstd' Media Type", RFC 8878, 2021.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from types import ModuleType
from typing import Any, ClassVar, Final, final

import numpy as np

from hansa.config.settings import coerce_fields
from hansa.core.message import Message, decode, encode
from hansa.core.pipeline import Packing, StageContext
from hansa.core.privacy.threat_model import ThreatModel
from hansa.core.protocol import NOTHING, StageState
from hansa.core.tensor import Tensor
from hansa.core.update import Encoded, V
from hansa.errors import ConfigError, MessageError, MissingExtra

THREAT_MODEL: Final = ThreatModel(
    "Compression gives no privacy. The compressed size leaks some information about the content, so use it only before"
    " an aggregation that reveals every update to the aggregator anyway."
)


class Parts(Message, frozen=True):
    """The tensors of an encoded update, serialized together before compression."""

    tag = "hansa.parts/1"
    discloses = "one party's encoded update, to the aggregator"

    parts: dict[str, Tensor]


@final
@dataclass(frozen=True)
class Zstd(Packing[V]):
    """Lossless Zstandard compression of an encoded update. See :func:`zstd`."""

    level: int = 3

    ordering_hint: ClassVar[str] = "raw floats barely compress; put 'quantize' or another codec first"
    effect: ClassVar[str] = "the encoded update is compressed losslessly with Zstandard"

    def __post_init__(self) -> None:
        coerce_fields(self)
        if not 1 <= self.level <= 22:
            raise ConfigError(f"zstd: level must be from 1 to 22, not {self.level}")
        _import_zstandard()

    def on_client(self, value: Encoded[V], context: StageContext, state: StageState) -> tuple[Encoded[V], StageState]:
        compressor = _import_zstandard().ZstdCompressor(level=self.level)
        packed = compressor.compress(encode(Parts(dict(value.parts))))
        return Encoded({"zstd": Tensor(np.frombuffer(packed, np.uint8))}, value.weight, value.scalars), NOTHING

    def unpack(self, parts: Mapping[str, Tensor], most: int) -> Mapping[str, Tensor]:
        library = _import_zstandard()
        packed = parts.get("zstd")
        if packed is None or packed.dtype != np.uint8:
            raise ValueError("missing zstd frame: expected a uint8 tensor named 'zstd'")

        frame = packed.array.tobytes()
        try:
            # Guard against decompression bombs: the library would allocate the declared size, up to its own limit.
            size = library.get_frame_parameters(frame).content_size
            if size > most:
                raise ValueError(f"zstd frame too large: it declares {size} bytes, expected at most {most}")
            return decode(library.ZstdDecompressor().decompress(frame, allow_extra_data=False), Parts).parts
        except (library.ZstdError, MessageError) as error:
            raise ValueError(f"zstd frame cannot be decompressed: {error}") from None


def _import_zstandard() -> ModuleType:
    try:
        import zstandard
    except ModuleNotFoundError:
        raise MissingExtra("zstd", "site") from None
    return zstandard


def zstd(level: int = 3) -> Packing[Any]:
    """Compress each encoded update losslessly with Zstandard.

    *Guarantees*: the aggregator recovers the encoding bit for bit. It rejects a frame that declares a larger size than
    any honest encoding, before allocating memory for it.

    The stage follows a codec such as :func:`~hansa.aggregation.quantize`, and gains most when many values are zero or
    small.

    >>> import hansa as hs
    >>> pipeline = hs.quantize(4) | hs.zstd() | hs.mean()

    Args:
        level: the compression level, from 1 (fastest) to 22 (smallest).

    Raises:
        ConfigError: ``level`` is out of range.
        MissingExtra: the extra ``site`` is not installed.
    """
    return Zstd(level)
