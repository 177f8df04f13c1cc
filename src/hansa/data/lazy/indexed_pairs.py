"""Single (features, target) pairs of a party's lazy data, read by their position, as DP-SGD needs them."""

from __future__ import annotations

from typing import Final, final

import numpy as np
from torch.utils.data import DataLoader, default_collate

from hansa.core.examples import Examples, LocalData
from hansa.core.tensor import Array
from hansa.data.lazy.chat_format import IGNORED
from hansa.data.lazy.samples import batch_to_pair
from hansa.data.lazy.tokens import PadBatch
from hansa.data.lazy.views import is_indexed, list_rows
from hansa.data.readers.randomness import preserve_generators
from hansa.errors import ConfigError

_INSPECTED_EXAMPLES: Final = 3
"""The shape of the data is that of the majority of this many examples, so that one odd example cannot decide it."""
_PLACEHOLDER_TOKENS: Final = 4
_NEEDS_PAIRS: Final = "DP-SGD needs a map-style dataset of (features, target) pairs, such as a text: or folder: source"


@final
class IndexedPairs:
    """The examples of a map-style dataset, or of a loader of one, whose sampler and batch size are not used.

    The features of a text are its tokens, and a language model's target is the next token at each position.

    Raises:
        ConfigError: single examples of the data cannot be addressed.
    """

    def __init__(self, data: LocalData) -> None:
        source = data.open()
        has_batches_as_items = isinstance(source, DataLoader) and source.batch_sampler is None
        if not is_indexed(source) or has_batches_as_items:
            raise ConfigError(f"{_NEEDS_PAIRS}, but this data can be read only as a stream or in whole batches")

        self._dataset = source.dataset if isinstance(source, DataLoader) else source
        self._rows = np.unique(list_rows(source))  # an example that a sampler repeats must contribute only one gradient
        self._collate = getattr(source, "collate_fn", None) or default_collate

    def __len__(self) -> int:
        return len(self._rows)

    @property
    def has_tokens(self) -> bool:
        """Whether the examples are texts, whose lengths differ."""
        return isinstance(self._collate, PadBatch)

    def read(self, position: int) -> tuple[Array, Array]:
        """Return an example as a batch of one. It is collated alone, so that no other example can affect it.

        Raises:
            ConfigError: it is no pair. The dataset's own code may raise anything else.
        """
        sample = self._dataset[int(self._rows[position])]
        if isinstance(self._collate, PadBatch):
            return _pair_tokens(sample["input_ids"], sample["labels"], self._collate.pad_id)

        pair = batch_to_pair(self._collate([sample]))
        if pair is None or any(part.shape[:1] != (1,) for part in pair):
            raise ConfigError(f"{_NEEDS_PAIRS}, but this data has examples of another form")

        features, target = pair
        return features.numpy(force=True), target.numpy(force=True)

    def make_placeholder(self) -> Examples:
        """Return an example of zeros with the shapes and dtypes that most of the first readable ones have.

        The trials of a model need only the shapes, and must not depend on a real example.

        Raises:
            ConfigError: there is none.
        """
        if self.has_tokens and len(self):
            _, target = self.read(0)
            tokens = np.zeros((1, _PLACEHOLDER_TOKENS), np.int64)
            return Examples(tokens, np.zeros_like(tokens if target.ndim > 1 else target))

        failure: Exception | None = None
        pairs = []
        with preserve_generators():
            for position in range(len(self)):
                try:
                    pairs.append(self.read(position))
                except Exception as error:  # one damaged example must not decide whether the run fails
                    failure = error
                if len(pairs) == _INSPECTED_EXAMPLES:
                    break

        # The dataset's own message may name a file, so it is left to the traceback in the party's log.
        if not pairs:
            raise ConfigError(f"{_NEEDS_PAIRS}, but no example of this data can be read as such a pair") from failure

        forms = [(x.shape, x.dtype, y.shape, y.dtype) for x, y in pairs]
        features, target = pairs[forms.index(max(forms, key=forms.count))]
        return Examples(np.zeros_like(features), np.zeros_like(target))


def _pair_tokens(ids: list[int], labels: list[int] | float, pad_id: int) -> tuple[Array, Array]:
    """Return a text as a batch of one; a language model's with its labels shifted, and padded so that texts can share a batch."""
    if not isinstance(labels, list):
        return np.array([ids], np.int64), np.array([labels])

    padding = _round_length(len(ids) - 1) - (len(ids) - 1)
    return np.array([ids[:-1] + [pad_id] * padding], np.int64), np.array([labels[1:] + [IGNORED] * padding], np.int64)


def _round_length(length: int) -> int:
    """Round a length up by at most an eighth.

    Some models scale their positions by the length of the batch. If a text were padded to the longest of its batch, one person
    could therefore change the gradients of all others.

    >>> [_round_length(length) for length in (7, 33, 1000, 1024)]
    [7, 36, 1024, 1024]
    """
    unit = 1 << max(0, length.bit_length() - 4)
    return -(-length // unit) * unit
