"""Digests of lazy data, which only the learner opens.

No example is read. Reading one runs the user's transforms, which may be random, and would advance their generators and so
change the run. A digest instead covers what a dataset object holds: its arrays, its labels, its indices and its files.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Mapping
from typing import Any, Final, final

import numpy as np

from hansa.core.examples import LocalData
from hansa.data.lazy.parties import LocalDataset
from hansa.simulation.recording.code import digest_with_source
from hansa.simulation.recording.hashing import digest, digest_array, digest_files, digest_path

_PARTS: Final = (
    "dataset",
    "datasets",
    "tensors",
    "indices",
    "sampler",
    "_records",
    "_selected",
    "_dataset",
    "_source",
    "_stream",
)
"""The attributes in which loaders, subsets and wrappers hold other data."""
_LISTS: Final = ("data", "targets", "labels", "samples", "paths", "files", "texts", "_paths")
"""The usual names of lists with an entry per example. A list of another name may be a cache."""
_MAX_DEPTH: Final = 8


@final
class LazyDigests:
    """The digests of lazy datasets. A source that many parties share is inspected once.

    ``sources`` collects the portable digests of their code, and ``options`` those of their other options and files.
    """

    def __init__(self) -> None:
        self._digests: dict[int, tuple[str, object]] = {}  # the objects stay alive, since Python may reuse an id
        self._paths: dict[str, str] = {}
        self.sources: set[str] = set()
        self.options: list[str] = []

    def digest_source(self, dataset: LocalDataset) -> str:
        """Return the digest of a dataset that is no selection of another."""
        try:
            return self._inspect_source(dataset)
        except Exception:  # The attributes of a user's object may raise anything, and must not stop the run.
            return digest(dataset.identity)

    def _inspect_source(self, dataset: LocalDataset) -> str:
        if dataset.loader is not None or not dataset.train.has_loader:
            return digest(
                self._digest_once(dataset.loader, self._digest_code), self._digest_options(dataset.train.options)
            )

        def inspect(whole: LocalDataset) -> str:
            sets: list[LocalData | None] = [whole.train, whole.test]
            return digest([None if part is None else self._describe(part.open(), 0) for part in sets], whole.classes)

        return self._digest_once(dataset, inspect)

    def _digest_once(self, value: Any, compute: Callable[[Any], str]) -> str:
        if id(value) not in self._digests:
            self._digests[id(value)] = (compute(value), value)
        return self._digests[id(value)][0]

    def _digest_options(self, options: Mapping[str, Any]) -> str:
        """Return the digest of a party's options, in which the files at ``path`` stand for that path."""
        values = dict(options)
        path = values.get("path")
        if isinstance(path, str | os.PathLike) and os.path.exists(path):
            location = os.path.abspath(path)
            if location not in self._paths:
                self._paths[location] = digest_path(location)
            values["path"] = self._paths[location]

        self.options.append(digest(sorted(item for item in values.items() if isinstance(item[1], str | int | float))))
        return self._digest_code(sorted(values.items()))

    def _digest_code(self, value: Any) -> str:
        exact, portable = digest_with_source(value)
        self.sources.add(portable)
        return exact

    def _describe(self, value: Any, depth: int) -> object:
        """Describe a dataset, a loader or a list of batches by the data that it holds."""
        torch = sys.modules.get("torch")
        if isinstance(value, np.ndarray) or (torch is not None and isinstance(value, torch.Tensor)):
            return self._digest_once(value, digest_array)
        if value is None or isinstance(value, str | bytes | int | float | range):
            return value
        if depth > _MAX_DEPTH:
            return None
        if isinstance(value, Mapping):
            return [(str(key), self._describe(item, depth + 1)) for key, item in value.items()]
        if isinstance(value, list | tuple):
            return self._digest_once(value, lambda items: self._digest_list(items, depth))

        # A Hugging Face dataset identifies its own content.
        attributes = getattr(value, "__dict__", {})
        description = [attributes.get("_fingerprint"), attributes.get("batch_size")]
        for name, item in attributes.items():
            is_array = hasattr(item, "dtype") and hasattr(item, "shape") and not name.startswith("_")
            if is_array or name in _PARTS or name in _LISTS:
                description.append((name, self._describe(item, depth + 1)))
        return description

    def _digest_list(self, items: list[Any] | tuple[Any, ...], depth: int) -> str:
        """Return the digest of a list. File paths, alone or paired with a label, stand for their files."""
        if items and _is_file(items[0]):
            return digest_files(items)
        if items and isinstance(items[0], tuple) and items[0] and _is_file(items[0][0]):
            labels = [self._describe(item[1:], depth + 1) for item in items]
            return digest(digest_files([item[0] for item in items]), labels)
        return digest([self._describe(item, depth + 1) for item in items])


def _is_file(value: object) -> bool:
    return isinstance(value, str | os.PathLike) and os.path.isfile(value)
