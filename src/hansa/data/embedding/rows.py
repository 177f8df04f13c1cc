"""Streams rows through an encoder, in batches, and asks the cache first."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import islice
from typing import Any, Final, final

import numpy as np

from hansa.core.embedding_progress import report_progress
from hansa.core.tensor import Array
from hansa.data.embedding.cache import FeatureCache
from hansa.data.embedding.encoder import Encoder, Prepared
from hansa.errors import DataError

_ROWS_PER_FILE: Final = 256
"""The cache is written this often, so that an interrupted run keeps most of its work."""
_MAX_OPEN_BATCHES: Final = 64
"""Bounds the memory where a processor gives nearly every image another shape."""


@final
@dataclass(frozen=True, kw_only=True)
class Embedded:
    """The features of a column. All but ``features`` is for the data's owner only.

    Args:
        features: float32, of shape (rows, width). The row of an empty or damaged cell is NaN.
        reasons: why each of those rows has no features, by its index.
        truncated: the number of images that were cropped, or of texts of which the backbone read only the beginning.
        computed: the number of distinct cells that went through the backbone, since the cache did not have them.
    """

    features: Array
    reasons: Mapping[int, str]
    truncated: int
    computed: int


@final
@dataclass(frozen=True, kw_only=True)
class Cells:
    """The inputs of a backbone, read one at a time. Both functions raise a ``DataError`` for an unusable cell.

    Args:
        count: the number of rows.
        digest: returns the digest of a row's content.
        read: returns a row's content, for :meth:`Encoder.prepare`.
    """

    count: int
    digest: Callable[[int], bytes]
    read: Callable[[int], Any]


def embed_rows(
    cells: Cells,
    load_encoder: Callable[[], Encoder],
    *,
    width: int,
    scope: str,
    cache: FeatureCache | None,
    independent_rows: bool,
) -> Embedded:
    """Return the features of ``cells``.

    Args:
        cells: the inputs.
        load_encoder: called only if the cache lacks a row.
        width: the number of features.
        scope: everything besides a cell's content that determines its features.
        cache: where features are kept between runs.
        independent_rows: whether each row goes through the encoder alone.
    """
    features = np.full((cells.count, width), np.nan, np.float32)
    is_truncated = np.zeros(cells.count, bool)
    reasons: dict[int, str] = {}
    scope = f"{scope} independent_rows={independent_rows}"

    pending: dict[bytes, list[int]] = {}
    for row in range(cells.count):
        try:
            pending.setdefault(cells.digest(row), []).append(row)
        except DataError as error:
            reasons[row] = str(error)

    def accept(digest: bytes, record: bytes) -> None:
        rows = pending.pop(digest)
        values = np.frombuffer(record[1:], "<f4")
        if np.isfinite(values).all():
            features[rows] = values
            is_truncated[rows] = record[0]
        else:
            reasons.update(dict.fromkeys(rows, "the backbone's features are not finite"))

    def prepare_pending(encoder: Encoder) -> Iterator[tuple[bytes, Prepared]]:
        # The share counts only these cells, so that it does not tell how many the cache had.
        missing = list(pending.items())
        for index, (digest, rows) in enumerate(missing):
            report_progress(index / len(missing))
            try:
                yield digest, encoder.prepare(_read_unchanged(cells, rows[0], digest))
            except DataError as error:
                reasons.update(dict.fromkeys(rows, str(error)))

    if cache is not None:
        for digest, record in cache.read(scope, list(pending)):
            accept(digest, record)

    computed = 0
    if pending:
        encoder = load_encoder()
        stream = _encode_all(encoder, prepare_pending(encoder), independent_rows)
        while records := dict(islice(stream, _ROWS_PER_FILE)):
            computed += len(records)
            for digest, record in records.items():
                accept(digest, record)
            if cache is not None:
                cache.write(scope, records)

    return Embedded(
        features=features, reasons=dict(sorted(reasons.items())), truncated=int(is_truncated.sum()), computed=computed
    )


def _read_unchanged(cells: Cells, row: int, digest: bytes) -> Any:
    """Read a cell. Its digest may be hours old, and the cache must not get another image's features under it."""
    content = cells.read(row)
    if cells.digest(row) != digest:
        raise DataError("the file changed while the data was being read")
    return content


def _encode_all(
    encoder: Encoder, inputs: Iterator[tuple[bytes, Prepared]], independent_rows: bool
) -> Iterator[tuple[bytes, bytes]]:
    """Yield each input's digest and record, in any order. Inputs of equal shape share a batch."""

    def get_size(shape: tuple[int, ...]) -> int:
        return 1 if independent_rows else encoder.get_batch_size(shape)

    batches: dict[tuple[int, ...], list[tuple[bytes, Prepared]]] = {}
    for digest, prepared in inputs:
        shape = prepared.values.shape
        batches.setdefault(shape, []).append((digest, prepared))
        if len(batches[shape]) == get_size(shape) or len(batches) > _MAX_OPEN_BATCHES:
            yield from _encode_batch(encoder, batches.pop(shape), get_size(shape))

    for shape, batch in batches.items():
        yield from _encode_batch(encoder, batch, get_size(shape))


def _encode_batch(
    encoder: Encoder, batch: Sequence[tuple[bytes, Prepared]], size: int
) -> Iterator[tuple[bytes, bytes]]:
    """Yield each input's digest and record, which is one byte for its truncation, followed by its features."""
    # The last bits of a matrix product depend on its shape. Copies fill a short batch, so that a row's features do not
    # depend on how many other rows the cache had.
    inputs = [prepared.values for _, prepared in batch]
    inputs += [inputs[0]] * (size - len(batch))

    features = encoder.encode(np.stack(inputs))[: len(batch)]
    for (digest, prepared), values in zip(batch, features, strict=True):
        yield digest, bytes([prepared.is_truncated]) + values.astype("<f4").tobytes()
