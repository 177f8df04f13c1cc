"""Partitions a file or a folder, and writes each client's share in the same format to a temporary folder.

A share holds nothing that refers to the source, so a sandbox that shows only the share hides the other clients' data.
"""

from __future__ import annotations

import json
import logging
import os
import tempfile
from collections.abc import Mapping, Sequence
from dataclasses import replace
from hashlib import sha256
from multiprocessing.util import Finalize
from pathlib import Path
from typing import Any, Final

import numpy as np
import numpy.typing as npt

from hansa.config.source_strings import TABLE_SCHEMES
from hansa.core.platforms import remove_tree
from hansa.core.rng import Key
from hansa.data.dataset import Dataset, Partitioner
from hansa.data.federated import FederatedData
from hansa.data.images.listing import find_files
from hansa.data.lazy.parties import LocalParties
from hansa.data.local_data import read_site
from hansa.data.partitioners import IID, ByColumn, FeatureSkew, QuantitySkew, top_up_parties
from hansa.data.raw import Address
from hansa.data.shares import archives, folders, tables
from hansa.data.shares.divisible import OWN_DIVISION, Divisible, ExampleSet, Rows
from hansa.errors import DataError

_EMPTY_CLASSES: Final = (
    "some clients have no example of a class, so their folder of that class is empty; torchvision's ImageFolder then"
    " needs allow_empty=True"
)

_written: dict[str, Path] = {}
"""The folders of shares that this process has written, by a digest of their source and partition. A run loads its data
several times."""

_log = logging.getLogger(__name__)


def divide_among_programs(address: Address, how: Partitioner, parties: int | None, seed: int) -> FederatedData:
    """Return parties whose option ``path`` is their own share of a ``folder:`` or ``site:`` source.

    Raises:
        DataError: the data cannot be divided, or not by this partitioner.
    """
    # As at a node, a program gets only the path of a folder.
    options = dict(address.all_options)
    location = address.source.location or options.get("path")
    if address.source.scheme == "folder":
        options = {}
    if not location:
        raise DataError('[data] has a partition, but no path; name the data, as in source = "site:data.npz"')

    path = Path(os.path.abspath(location))
    if not path.exists():
        raise DataError(f"{path} does not exist; correct the source under [data]")

    try:
        source = _open(path, options)
        assigned = _make_stand_in(source, how).partition(how, parties=parties, seed=seed, test=0)
        shares = _list_shares(source.sets, assigned, seed)
        key = _identify(path, options, shares)
        if key not in _written or not _written[key].exists():
            _written[key] = _write_shares(source, shares, path)
    except OSError as error:
        raise DataError(
            f"{path} cannot be partitioned: {error}. The clients' shares are written to {tempfile.gettempdir()}, which"
            " TMPDIR changes"
        ) from None

    datasets = {}
    for index, name in enumerate(assigned.names):
        dataset = read_site("", **{**options, "path": str(_written[key] / str(index) / path.name)})
        # A resumed run compares this identity, so it names the source. The share's temporary path differs between runs.
        datasets[name] = replace(dataset, identity=json.dumps([str(path), options], default=str, sort_keys=True))

    return LocalParties(datasets, partition=assigned.origin.partition)


def _identify(path: Path, options: Mapping[str, Any], shares: Sequence[Sequence[Rows]]) -> str:
    """Return a digest that changes with the source's files and with the partition."""
    files = [path / file.path for file in find_files(path, labelled=False).files] if path.is_dir() else [path]
    versions = [(str(file), file.stat().st_size, file.stat().st_mtime_ns) for file in files]
    positions = [[rows.tolist() for rows in share] for share in shares]
    return sha256(ascii((versions, options, positions)).encode()).hexdigest()


def _open(path: Path, options: Mapping[str, Any]) -> Divisible:
    """Open a data set in the format that its suffix names."""
    if path.is_dir():
        return folders.open_folder(path)

    target = str(options.get("target", ""))
    suffix = path.suffix.lower()
    text_suffix = Path(path.stem).suffix.lower() if suffix in tables.COMPRESSORS else suffix
    if suffix in (".npz", ".npy"):
        return archives.open_numpy(path, target)
    if text_suffix in TABLE_SCHEMES["csv"].suffixes:
        return tables.open_delimited(path, target, options.get("header"))
    if text_suffix in TABLE_SCHEMES["jsonl"].suffixes:
        return tables.open_json_lines(path, target)
    if suffix in TABLE_SCHEMES["parquet"].suffixes:
        return tables.open_arrow(path, target, is_parquet=True)
    if suffix in TABLE_SCHEMES["feather"].suffixes:
        return tables.open_arrow(path, target, is_parquet=False)

    raise DataError(
        f"Hansa cannot partition {path}; convert it to a folder of classes, or to npz, npy, CSV, JSON Lines, Parquet or"
        f" Feather, or {OWN_DIVISION}"
    )


def _make_stand_in(source: Divisible, how: Partitioner) -> Dataset:
    """Return a dataset with a row for each training example, which has only what the partitioner reads."""
    name, size, labels = source.sets[0]
    empty = np.zeros((size, 0), np.float32)
    if isinstance(how, IID | QuantitySkew):
        return Dataset(empty, empty, name=name)
    if isinstance(how, FeatureSkew):
        raise DataError(f"FeatureSkew needs features, but only your program reads those of {name}; partition by label")

    if isinstance(how, ByColumn):
        column = None if source.read_column is None else source.read_column(how.column)
        if column is None or column.shape != (size,):
            raise DataError(f"{name} has no column '{how.column}' with a value for each example; {OWN_DIVISION}")
        return Dataset(empty, empty, columns={how.column: column}, name=name)

    if labels is None:
        remedy = "sort the files into a subfolder for each class"
        if source.read_column is not None:
            remedy = 'name their column or array under [data], as in options = { target = "label" }'
        elif os.path.isfile(name):
            remedy = "save the examples and their labels y in one npz file"
        raise DataError(f'{type(how).__name__} needs the labels of {name}; {remedy}, or use partition = "iid"')

    values = _convert_labels(labels, name)
    if values.dtype.kind == "f" and not np.array_equal(values, values.round(), equal_nan=True):
        return Dataset(empty, values, name=name)  # regression targets, by which Shards can sort

    classes, indices = np.unique(values, return_inverse=True)
    return Dataset(empty, indices, classes=tuple(map(str, classes.tolist())), name=name)


def _convert_labels(labels: npt.NDArray[Any], name: str) -> npt.NDArray[Any]:
    """Return one value for each example: a number if all are numbers, and the index of a one-hot row."""
    flat = labels.reshape(len(labels), -1)
    if flat.shape[1] > 1:
        is_one_hot = flat.dtype.kind in "biuf" and np.isin(flat, (0, 1)).all() and (flat.sum(axis=1) == 1).all()
        if not is_one_hot:
            raise DataError(f'{name} has several targets for each example; name one label, or use partition = "iid"')
        return np.asarray(flat.argmax(axis=1))

    # A folder's name is a class even if it reads as a number such as 0.5.
    if os.path.isdir(name):
        return flat[:, 0]
    try:
        return flat[:, 0].astype(np.float64)
    except ValueError:
        return flat[:, 0]


def _list_shares(sets: Sequence[ExampleSet], assigned: FederatedData, seed: int) -> list[list[Rows]]:
    """Return each client's positions in each of the sets, in the order of the source."""
    training = [np.sort(np.asarray(assigned.shard(party).train.rows)) for party in range(len(assigned))]
    shares = [[rows] for rows in training]
    for index, held_out in enumerate(sets[1:]):
        generator = Key.root(seed).child("partition").child(f"held out {index}").generator()
        owner = _assign_held_out(held_out, sets[0], training, generator)
        for party, share in enumerate(shares):
            share.append(np.flatnonzero(owner == party))

    return shares


def _assign_held_out(
    held_out: ExampleSet, training_set: ExampleSet, training: Sequence[Rows], generator: np.random.Generator
) -> npt.NDArray[np.int64]:
    """Return the client of each example of a test set. A client gets about the part of a class that it has for training."""
    if held_out.size < len(training):
        raise DataError(
            f"{held_out.name} has {held_out.size} examples, but each of the {len(training)} clients needs one; use fewer"
            " parties, or remove that set"
        )

    training_labels = np.zeros(training_set.size)
    labels = np.zeros(held_out.size)
    if _has_single_labels(training_set) and _has_single_labels(held_out):
        assert training_set.labels is not None and held_out.labels is not None
        training_labels = _convert_labels(training_set.labels, training_set.name)
        labels = _convert_labels(held_out.labels, held_out.name)

    # A held-out example goes to the client of a training example of its class. These are picked at even intervals.
    owners = np.repeat(np.arange(len(training)), [len(rows) for rows in training])
    owned_labels = training_labels[np.concatenate(training)]

    # A class that no client trains on, like a regression target, is divided by the clients' sizes.
    is_known = np.isin(labels, owned_labels)
    groups = [(np.flatnonzero(~is_known), owners)]
    groups += [
        (np.flatnonzero(labels == label), owners[owned_labels == label]) for label in np.unique(labels[is_known])
    ]

    owner = np.empty(held_out.size, np.int64)
    for rows, candidates in groups:
        evenly_spaced = (np.arange(len(rows)) + generator.random()) * len(candidates) / max(len(rows), 1)
        owner[generator.permutation(rows)] = candidates[evenly_spaced.astype(np.int64)]

    return top_up_parties(owner, len(training), 1, generator)


def _has_single_labels(examples: ExampleSet) -> bool:
    """Return whether each example has a single label."""
    if examples.labels is None:
        return False

    try:
        _convert_labels(examples.labels, examples.name)
    except DataError:
        return False
    return True


def _write_shares(source: Divisible, shares: Sequence[Sequence[Rows]], path: Path) -> Path:
    """Write the shares to a new folder that lasts as long as this process, as ``INDEX/NAME``, and return that folder."""
    root = Path(tempfile.mkdtemp(prefix="hansa-shares-"))

    # Unlike atexit, this also runs in a worker of a search, and not when a forked child of this process ends.
    Finalize(None, remove_tree, args=(root,), exitpriority=0)

    for index, share in enumerate(shares):
        (root / str(index)).mkdir()
        source.write(share, root / str(index) / path.name)

    if any(not subfolders and not files for _, subfolders, files in os.walk(root)):
        _log.warning(_EMPTY_CLASSES)
    return root
