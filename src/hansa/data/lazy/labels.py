"""The labels and a first batch of a party's lazy data, for algorithms that adapt to its label distribution."""

from __future__ import annotations

from typing import Any, Final

import numpy as np
from torch.utils.data import DataLoader, Dataset

from hansa.core.tensor import Array
from hansa.data.lazy.samples import get_label, read_labels
from hansa.data.lazy.views import is_indexed
from hansa.data.readers.randomness import preserve_generators
from hansa.errors import DataError

_MAX_STREAM_LABELS: Final = 1_000_000
"""A stream may be endless, so reading stops with an error after this many labels."""


def read_source_labels(source: Any) -> Array:
    """Return the labels of a dataset, a loader or an iterable of batches; empty unless each example has one scalar label.

    Raises:
        DataError: the source is a stream that does not seem to end.
    """
    if isinstance(source, Dataset | DataLoader) and is_indexed(source):
        return read_labels(source)

    parts = []
    count = 0
    with preserve_generators():
        for batch in _as_batches(source):
            labels = np.asarray(get_label(batch))
            if labels.ndim == 0 or labels.size != len(labels):
                return np.zeros(0)

            parts.append(labels.ravel())
            count += labels.size
            if count > _MAX_STREAM_LABELS:
                raise DataError(
                    f"the party's labels cannot be counted, because its stream has more than {_MAX_STREAM_LABELS:,}"
                    " examples; use a map-style dataset"
                )

    return np.concatenate(parts) if parts else np.zeros(0)


def take_first_batch(source: Any) -> list[Any]:
    """Return a source that consists of the first batch of ``source``."""
    with preserve_generators():
        return [next(iter(_as_batches(source)))]


def _as_batches(source: Any) -> Any:
    if not isinstance(source, Dataset):
        return source
    return DataLoader(source, batch_size=32, collate_fn=getattr(source, "collate_fn", None))
