"""The sampled examples of a DP-SGD step as tensors, from arrays or by index from lazy data.

An example that is invalid or cannot be read is left out of its batch, because an error would reveal it.
"""

from __future__ import annotations

import logging
from collections import defaultdict
from collections.abc import Callable
from functools import partial
from typing import Protocol, TypeAlias, final

import numpy as np
import torch

from hansa.core.examples import Examples, LocalData
from hansa.core.tensor import Array
from hansa.data.lazy.indexed_pairs import IndexedPairs
from hansa.errors import DataError
from hansa.learners.torch.losses.named import Loss, prepare_target
from hansa.learners.torch.model.module import CachedModule, tensor_of
from hansa.learners.training.global_rng import Seeding
from hansa.privacy.dp_sgd import log_invalid_examples

Group: TypeAlias = tuple[torch.Tensor, torch.Tensor]
"""The features and the targets of examples that have the same shapes."""

_log = logging.getLogger(__name__)


class BatchReader(Protocol):
    """A party's training examples.

    Attributes:
        example: examples of which only the shapes and dtypes may be read.
    """

    example: Examples

    def __len__(self) -> int: ...

    def read(self, rows: Array, seed: Seeding, derive_seed: Callable[[int], int]) -> list[Group]:
        """Return the valid examples among ``rows``.

        Args:
            rows: the sampled examples.
            seed: seeds the global generators, from which a dataset's random transforms draw.
            derive_seed: returns the secret seed for a row.
        """
        ...

    def log_skipped(self) -> None:
        """Tell the party's owner, and nobody else, which examples were left out."""
        ...


def open_reader(cached: CachedModule, loss: Loss, data: Examples) -> BatchReader:
    """Return the reader for this kind of data."""
    return _LazyReader(cached, loss, data) if isinstance(data, LocalData) else _ArrayReader(cached, loss, data)


@final
class _ArrayReader:
    """Converts all examples once."""

    def __init__(self, cached: CachedModule, loss: Loss, data: Examples) -> None:
        self.example = data
        self._device = cached.device
        self._x, valid_features = _convert_valid_rows(cached.features, data.x)
        self._y, valid_targets = _convert_valid_rows(partial(cached.targets, loss, data.shape), data.y)
        self._valid = valid_features & valid_targets

    def __len__(self) -> int:
        return len(self._valid)

    def read(self, rows: Array, seed: Seeding, derive_seed: Callable[[int], int]) -> list[Group]:
        batch = torch.from_numpy(rows[self._valid[rows]]).to(self._device)
        return [(self._x[batch], self._y[batch])]

    def log_skipped(self) -> None:
        if not self._valid.all():
            log_invalid_examples(self._valid)


@final
class _LazyReader:
    """Reads, augments and converts an example each time that it is sampled."""

    def __init__(self, cached: CachedModule, loss: Loss, data: LocalData) -> None:
        self._pairs = IndexedPairs(data)
        self.example = self._pairs.make_placeholder()
        self._cached = cached
        self._loss = loss
        self._errors: dict[int, str] = {}

    def __len__(self) -> int:
        return len(self._pairs)

    def read(self, rows: Array, seed: Seeding, derive_seed: Callable[[int], int]) -> list[Group]:
        by_form: dict[object, list[Group]] = defaultdict(list)
        for row in rows.tolist():
            # With a seed of its own, an example's augmentation does not depend on what the others have drawn.
            seed(derive_seed(row))
            try:
                x, y = self._convert(*self._pairs.read(row))
            except MemoryError, torch.OutOfMemoryError:
                raise
            except Exception as error:  # the dataset and its transforms are the user's code
                self._errors[row] = f"{type(error).__name__}: {error}"
            else:
                by_form[x.shape, x.dtype, y.shape, y.dtype].append((x, y))

        return [(torch.cat([x for x, _ in group]), torch.cat([y for _, y in group])) for group in by_form.values()]

    def _convert(self, features: Array, target: Array) -> Group:
        cached = self._cached
        if not self._pairs.has_tokens:
            return cached.features(features), cached.targets(self._loss, self.example.shape, target)

        # The module would try a forward pass for each new length.
        tokens = tensor_of(features).to(cached.device)
        if target.ndim == 1:
            return tokens, cached.targets(self._loss, self.example.shape, target)

        vocabulary_size = cached.output_shape(self.example.shape)[0]
        labels = prepare_target(self._loss, tensor_of(target), (vocabulary_size, target.shape[1]), cached.loss_dtype)
        return tokens, labels.to(cached.device)

    def log_skipped(self) -> None:
        if self._errors:
            first = min(self._errors)
            message = "DP-SGD skips %d sampled examples that are invalid or cannot be read (first: example %d, %s)"
            _log.warning(message, len(self._errors), first, self._errors[first])


def _convert_valid_rows(convert: Callable[[Array], torch.Tensor], array: Array) -> tuple[torch.Tensor, Array]:
    """Convert ``array``, with zeros for the rows that ``convert`` rejects; also return the mask of the other rows.

    Raises:
        DataError: ``convert`` rejects zeros too, so the shape or dtype is wrong, whatever the values.
    """
    try:
        return convert(array), np.ones(len(array), bool)
    except DataError:
        pass

    if len(array) == 1:
        return convert(np.zeros_like(array)), np.zeros(1, bool)

    # Bisection finds the invalid rows without converting every row on its own.
    halves = [_convert_valid_rows(convert, half) for half in np.array_split(array, 2)]
    tensors, masks = zip(*halves, strict=True)
    return torch.cat(tensors), np.concatenate(masks)
