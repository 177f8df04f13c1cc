"""Computes the version of the data that a worker has read, and compares it with the approved one.

The fingerprint is HMAC-SHA256 over digests of the content and of the binding's settings, truncated to 64 bits. Only the
machine has the key, so nobody can search for a second table with the same fingerprint.
"""

from __future__ import annotations

import hashlib
import hmac
import json
import os
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, Final, final

import msgspec

from hansa.config.plan_files import LAZY_PATHS
from hansa.config.source_strings import Source
from hansa.core.platforms import is_desktop_file, open_shared
from hansa.core.tensor import Array
from hansa.data import Dataset
from hansa.data.lazy.parties import LocalDataset
from hansa.data.readers.table_digest import digest_array
from hansa.data.site.binding import Binding
from hansa.deployment.wire.data_shape import DataShape
from hansa.deployment.wire.data_version import DataVersion, Scope, VersionCheck
from hansa.deployment.worker.data.binding import VERSION_CHECK
from hansa.errors import DataError

_FINGERPRINT_DIGITS: Final = 16


@final
class DataChangedError(DataError):
    """The data is not the one that the run was approved for. ``found`` is its version."""

    def __init__(self, difference: str, found: DataVersion) -> None:
        super().__init__(difference)
        self.found = found


def read_check(entries: Mapping[str, Any]) -> VersionCheck | None:
    """Return the version check among the entries of a serialized binding; None if the data is read outside a run."""
    if VERSION_CHECK not in entries:
        return None
    return msgspec.convert(entries[VERSION_CHECK], VersionCheck)


def make_version(
    check: VersionCheck, label: str, content: Sequence[str], scope: Scope, columns: Sequence[str]
) -> DataVersion:
    """Return the version of data whose parts have the digests in ``content``."""
    message = json.dumps([check.settings, label, list(content)]).encode()
    fingerprint = hmac.digest(bytes.fromhex(check.key), message, "sha256").hex()[:_FINGERPRINT_DIGITS]
    return DataVersion(fingerprint, label, scope, check.settings, tuple(columns))


def is_approved(check: VersionCheck, version: DataVersion) -> bool:
    """Return whether the run is bound to this version."""
    return check.approved is not None and check.approved.fingerprint == version.fingerprint


def require_approved(check: VersionCheck, version: DataVersion, *, may_change: bool) -> None:
    """Check that a run may use this version. With ``may_change`` it may use other rows, but no other settings.

    No program is handed its checkpoint or its journal before its data has passed this check.

    Raises:
        DataChangedError: it may not.
    """
    if check.required not in (None, version.fingerprint):
        raise DataChangedError(f"the run's saved state stems from other data than version {version}", version)

    approved = check.approved
    if approved is None or is_approved(check, version):
        return

    if version.settings != approved.settings:
        raise DataChangedError(f"the settings of its binding differ from those of version {approved}", version)
    if not may_change:
        raise DataChangedError(f"the run is bound to version {approved}, but the source has {version}", version)


def require_reported_shape(check: VersionCheck, version: DataVersion, shape: DataShape) -> None:
    """Check that data which the node has not reviewed still has the shape that it reported to the hub.

    Raises:
        DataChangedError: its features or classes would mean something else than those of the other parties.
    """
    if check.shape is None:
        return

    try:
        shape.without_spelling().require_same(check.shape.without_spelling())
    except DataError:
        raise DataChangedError("its columns, categories or classes differ from those of the run", version) from None


def digest_dataset(source: Source, dataset: Dataset, table_digests: Sequence[str]) -> list[str]:
    """Return the digests of a dataset in memory, given those of the tables that were read for it."""
    if source.is_table:  # the arrays follow from the cells, the settings and the plan
        return list(table_digests)

    arrays: list[Array | None] = [dataset.x, dataset.y, dataset.weights, dataset.ids]
    arrays += [dataset.columns[name] for name in sorted(dataset.columns)]
    if dataset.test is not None:
        arrays += [dataset.test.x, dataset.test.y, dataset.test.weights]
    for read_unrounded in (dataset.raw.float64, dataset.raw.targets):
        if read_unrounded is not None:
            arrays += read_unrounded()

    description = json.dumps([dataset.features, dataset.classes, dataset.standardize, dataset.split_by])
    return [*table_digests, description, *("" if array is None else digest_array(array) for array in arrays)]


def digest_lazy(source: Source, dataset: LocalDataset) -> tuple[list[str], Scope]:
    """Return the digests of what can be known about lazy data without running the learner's reader, and their scope."""
    sizes = [len(part) if part is not None and part.has_size else None for part in (dataset.train, dataset.test)]

    # Texts that are too long are left out only once the approval has brought the tokenizer. The identity covers them all.
    if source.scheme == "text":
        sizes = []
    digests = [dataset.identity, json.dumps([sizes, dataset.classes])]

    location = source.location
    if source.scheme not in LAZY_PATHS:
        return digests, "settings"
    if os.path.isfile(location):
        return [*digests, _digest_file(location)], "file"

    # A site's own program may write into its folder, for example a cache, and that is no change of the data.
    if source.scheme != "site" and os.path.isdir(location):
        return [*digests, _digest_listing(Path(location))], "listing"
    return digests, "settings"


def digest_codebooks(binding: Binding) -> list[str]:
    """Return the digests of the files that say how a binding's cells are encoded."""
    paths = [binding.source_options.get(option) for option in ("codebook", "catalog")]
    return [_digest_file(path) for path in paths if isinstance(path, str) and os.path.isfile(path)]


def _digest_file(path: str) -> str:
    with open_shared(path) as file:
        return hashlib.file_digest(file, "sha256").hexdigest()


def _digest_listing(folder: Path) -> str:
    """Return the digest of the names and sizes of the files below a folder, without the hidden ones, which no source reads."""
    sizes = {}
    for path in folder.rglob("*"):
        relative = path.relative_to(folder)
        is_hidden = any(part.startswith(".") or is_desktop_file(part) for part in relative.parts)
        if not is_hidden and path.is_file():
            sizes[relative.as_posix()] = path.stat().st_size
    return hashlib.sha256(json.dumps(sizes, sort_keys=True).encode()).hexdigest()
