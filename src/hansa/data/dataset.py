"""The in-memory dataset, and its partitioning into per-party training and test rows.

:func:`arrays` validates a user's arrays and builds a :class:`Dataset`. :meth:`Dataset.partition` then asks a
:class:`Partitioner` for an :class:`Assignment` of rows to parties, orders each party's rows so that its training rows
come first, and standardizes the features if the dataset says so. The result refers to the dataset's rows by index, so
no example is copied per party.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any, Final, Protocol, final, runtime_checkable

import numpy as np
import numpy.typing as npt

from hansa.config.settings import shown
from hansa.core import fitted_steps
from hansa.core.examples import Examples, has_index_names
from hansa.core.party import Roster
from hansa.core.rng import Key, mix_bits
from hansa.core.study import Study
from hansa.data import conversion
from hansa.data.entry_points import get_caller_context
from hansa.data.federated import FederatedData, Origin, Packed, Partition
from hansa.data.raw import (
    PartyTables,
    RawData,
    can_keep_float64,
    keep_source,
)
from hansa.data.read_context import ReadContext
from hansa.data.row_hash import hash_names
from hansa.data.standardization import build_recipe, standardize_features
from hansa.data.train_test_split import (
    count_test_rows,
    get_split_column,
    mask_test_rows,
    split_at_random,
    split_by_keys,
    split_party_rows,
)
from hansa.errors import DataError, nearest

Array = npt.NDArray[Any]
IntArray = npt.NDArray[np.int64]
STANDARDIZE = ("none", "global", "party")
_PARTIES_PER_BLOCK = 65_536


@dataclass(frozen=True, slots=True, eq=False, repr=False)
class Dataset:
    """Features, targets and their metadata. Create and validate one with :func:`load` or :func:`arrays`.

    >>> arrays([[0.5, 1.0], [0.25, 2.0]], ["ill", "well"])
    <Dataset arrays: 2 rows of shape (2,), 2 classes>

    Args:
        x: features, shape (n, ...), float32 or an integer type (token ids).
        y: int64 class indices of shape (n,), or float32 regression targets of shape (n, ...). The shape is (n, 0) if
            another party holds the targets.
        features: the column names of ``x``; empty if ``x`` is not tabular.
        classes: the class names; empty for regression.
        test: the source's predefined test set, or None.
        columns: auxiliary columns of n values, on which :class:`ByColumn` can partition.
        mappings: for each encoded categorical column, its categories in code order.
        codes: for each table column, a string that identifies its encoding; it differs between tables in which equal
            feature values have different meanings.
        recipe: the preprocessing that turns new rows into the same features; see
            :mod:`hansa.data.readers.inference_rows`.
        split_by: how each party's test rows are chosen: ``"random"``; ``"time"``, the last rows; ``"time:COLUMN"``,
            the rows with the largest values in a column; ``"group:COLUMN"``, keeping equal values together; or
            ``"column:COLUMN"``, by a column that holds ``train`` or ``test``. The column must be in ``columns``.
        weights: non-negative sample weights for training and evaluation, float64 of shape (n,); None for equal weights.
        name: the dataset's name in error messages.
        standardize: ``"global"`` or ``"party"`` scales each feature to zero mean and unit variance at partitioning. The
            moments come from training rows only, pooled over all parties or computed per party.
        mixed_by: the option, such as ``standardize``, that makes a row's features depend on other rows; empty if none.
        ids: row identifiers for vertical FL, shape (n,), or (n, k) for a composite key; otherwise None.
        party: the entry of ``columns`` that names each row's party, if any; a plan without a partitioner uses it.
        inferred_categories: each column whose categories were collected from the rows, with the start and end of its
            features in ``x``.
        inferred_classes: ``"distinct"`` if the classes are the labels that occur, ``"largest"`` if they are numbered up
            to the largest label, and empty if they were declared or there are none.
        pooled_by: the option that fits a statistic on all rows of a table without a party column; empty if none.
        raw: the typed table and the unrounded features.
        options: the entries of :data:`hansa.core.capabilities.OPTIONS` that no other field shows.
    """

    x: Array
    y: Array
    features: tuple[str, ...] = ()
    classes: tuple[str, ...] = ()
    test: Examples | None = None
    columns: Mapping[str, Array] = field(default_factory=dict)
    mappings: Mapping[str, tuple[str, ...]] = field(default_factory=dict)
    name: str = "arrays"
    standardize: str = "none"
    codes: Mapping[str, str] = field(default_factory=dict)
    split_by: str = "random"
    recipe: Mapping[str, Any] = field(default_factory=dict)
    weights: Array | None = None
    ids: Array | None = None
    mixed_by: str = ""
    party: str = ""
    inferred_categories: tuple[tuple[str, int, int], ...] = field(default=(), kw_only=True)
    inferred_classes: str = field(default="", kw_only=True)
    pooled_by: str = field(default="", kw_only=True)
    raw: RawData = field(default=RawData(), kw_only=True)
    options: tuple[str, ...] = field(default=(), kw_only=True)

    def __post_init__(self) -> None:
        if self.standardize != "none":
            object.__setattr__(self, "mixed_by", f"standardize={self.standardize}")

        # Remember the arrays that were derived from the table, so that has_table notices if a caller replaces them.
        if self.raw.has_table and self.raw.derived is None:
            object.__setattr__(self, "raw", replace(self.raw, derived=(self.x, self.y)))

    @property
    def has_table(self) -> bool:
        """Whether ``raw`` has a table that describes these rows."""
        x, y = self.raw.derived or (None, None)
        return self.raw.has_table and x is self.x and y is self.y

    @property
    def persons(self) -> Array | None:
        """A number per row that identifies its person; None unless the source is a table with the option ``person``."""
        table = self.raw.table if self.has_table else None
        persons = None if table is None else table.persons
        if persons is None or self.raw.kept is None:
            return persons
        return persons[self.raw.kept]

    def __len__(self) -> int:
        return len(self.y)

    def __repr__(self) -> str:
        targets = f"{len(self.classes)} classes" if self.classes else f"targets of shape {self.y.shape[1:]}"
        return f"<Dataset {self.name}: {len(self):,} rows of shape {self.x.shape[1:]}, {targets}>"

    @property
    def all_rows(self) -> Examples:
        """All rows as one set of examples, without partitioning."""
        return Examples(self.x, self.y, weights=self.weights)

    @property
    def labels(self) -> npt.NDArray[np.int64]:
        """The class index of each row.

        Raises:
            DataError: the targets are not class labels.
        """
        if not self.classes:
            raise DataError(
                self.raw.error
                or f"{self.name} has no class labels, so it cannot be partitioned by label; use IID or QuantitySkew"
            )
        return self.y

    def partition(
        self, how: Partitioner, *, parties: int | None = None, seed: int = 0, test: float = 0.2
    ) -> FederatedData:
        """Partition the rows among parties, and split each party's rows into training and test sets.

        *Guarantees*: the same arguments give the same partition on any machine, and every party keeps a training row.

        Args:
            how: a partitioner, such as ``Dirichlet(alpha=0.3)``.
            parties: the number of parties; None if the data determines it, as with :class:`ByColumn`.
            seed: the random seed; any integer.
            test: the fraction of each party's rows held out for testing, in [0, 1). The count is rounded, so small parties
                may have none. The dataset's ``split_by`` selects the rows.

        Raises:
            DataError: the partitioner cannot be applied to this data.

        >>> from hansa.data import IID, arrays
        >>> fed = arrays([[0.0], [1.0], [2.0], [3.0]], [0, 1, 0, 1]).partition(IID(), parties=2, test=0.5)
        >>> len(fed), fed.names[0], len(fed.shard(0).train), len(fed.shard(0).test)
        (2, 'client-0', 1, 1)
        """
        if parties is not None and (isinstance(parties, bool) or not isinstance(parties, int) or parties < 1):
            raise DataError(f"parties must be a positive integer, not {parties!r}")

        check_test_fraction(test)
        if isinstance(how, type) or not isinstance(how, Partitioner):
            raise DataError(f"expected a partitioner such as IID() or Dirichlet(alpha=0.3), got {shown(how)}")

        rng = Key.root(seed).child("partition")
        assignment = how.assign(self, parties, rng)
        sizes = _validate_assignment(assignment, self, parties, how)
        rows, train = self._split_rows(assignment, sizes, test, seed, rng)
        rows = rows.astype(np.int32 if len(self) < 2**31 else np.int64, copy=False)
        x, central_test = standardize_features(self, rows, assignment, train)

        origin = self._describe_origin(assignment, rows, seed, test)
        partition = Partition(how, seed, origin.test, self.split_by, is_drawn=assignment.names is None)
        origin = replace(origin, partition=partition)
        if self.has_table and self.raw.read_again is not None:
            read_again = partial(_partition_again, self.raw.read_again, how, parties=parties, seed=seed, test=test)
            origin = replace(origin, read_again=read_again)
        if self.has_table and tuple(self.raw.addresses) == assignment.names:
            origin = replace(origin, addresses=self.raw.addresses)
        if get_person_hashes(self) is not None:
            origin = replace(origin, groups=get_person_hashes(self), is_split_by_person=True)

        return Packed(
            x,
            self.y,
            rows,
            assignment.offsets,
            train.astype(np.int32),
            names=Roster("client", len(sizes)) if assignment.names is None else assignment.names,
            classes=self.classes,
            features=self.features,
            codes=tuple(self.codes.values()),
            standardize=self.standardize,
            mixed_by=self.mixed_by,
            central=central_test,
            recipe=build_recipe(self, rows, assignment, train),
            weights=self.weights,
            origin=origin,
        )

    def _split_rows(
        self, assignment: Assignment, sizes: IntArray, test: float, seed: int, rng: Key
    ) -> tuple[Array, IntArray]:
        """Return the rows with each party's training rows first, and each party's number of training rows."""
        row_keys = get_row_keys(self, keeps_sites=assignment.names is not None)
        if row_keys is not None and not assignment.drawn:
            return split_by_keys(assignment.rows, assignment.offsets, row_keys, test, seed)

        if self.split_by == "random":
            persons = get_person_hashes(self)
            if assignment.drawn and persons is None:
                train = sizes - count_test_rows(sizes, test)
                return _resample_disjoint_splits(assignment, len(self), train, test, rng.child("test")), train

            shuffled = shuffle_within_parties(assignment, rng.child("order"))
            return split_at_random(shuffled, assignment.offsets, persons, test, seed)

        if assignment.drawn:
            raise DataError(
                f"split_by={self.split_by} needs disjoint parties, but rows of {self.name} are sampled with replacement"
            )
        return split_party_rows(
            assignment.rows,
            assignment.offsets,
            split=self.split_by,
            columns=self.columns,
            test_fraction=test,
            key=rng.child("groups"),
        )

    def _describe_origin(self, assignment: Assignment, rows: Array, seed: int, test: float) -> Origin:
        """Record how the data was split and preprocessed, so that DP checks and queries can refer to it."""
        kind, _, column = self.split_by.partition(":")
        return Origin(
            test=0.0 if kind == "column" else test,
            seed=seed,
            groups=self.columns[column] if kind == "group" else None,
            row_keys=None if assignment.drawn else get_row_keys(self, keeps_sites=assignment.names is not None),
            unstable_split=f"{fitted_steps.SPLIT_BY}={self.split_by}" if kind == "time" else "",
            natural=assignment.names is not None and kind == "random",
            pooled_by=self.pooled_by,
            inferred_categories=self.inferred_categories,
            inferred_classes=self.inferred_classes,
            unscaled=None if self.standardize == "none" else self,
            raw=self.raw,
            options=self.options if self.test is None else (*self.options, "test"),
            tables=PartyTables(self.raw, rows, assignment.offsets, assignment.names) if self.has_table else None,
            persons=self.persons,
            study=self.raw.study,
            test_persons=None if self.test is None else self.test.persons,
        )


def get_person_hashes(dataset: Dataset) -> Array | None:
    """Return the persons whose rows a dataset's split keeps together; None if it has none, or is not split at random."""
    return dataset.raw.person_hashes if dataset.has_table and dataset.split_by == "random" else None


def get_row_keys(dataset: Dataset, *, keeps_sites: bool = True) -> Array | None:
    """Return the keys that decide which of a dataset's rows are held out; None if it has none.

    Without ``keeps_sites``, a simulation deals the rows to new parties, so the sites that the table names play no part.
    """
    if not dataset.has_table or dataset.raw.row_keys is None:
        return None

    # The equal rows of a single table have different keys already, however a simulation divides that table.
    if not (dataset.raw.keys_need_site and dataset.party and keeps_sites):
        return dataset.raw.row_keys

    sites, site_of_row = np.unique(dataset.columns[dataset.party], return_inverse=True)
    return _mix_in_sites(dataset.raw.row_keys, hash_names(b"site", map(str, sites))[site_of_row])


def bind_keys_to_site(dataset: Dataset, site: str) -> Dataset:
    """Return one site's dataset with that site's name in its rows' keys, if the plan's ``split_key`` asks for it."""
    if not (site and dataset.has_table and dataset.raw.keys_need_site and dataset.raw.row_keys is not None):
        return dataset

    row_keys = _mix_in_sites(dataset.raw.row_keys, hash_names(b"site", [site]))
    return replace(dataset, raw=replace(dataset.raw, row_keys=row_keys, keys_need_site=False))


def _mix_in_sites(row_keys: Array, site_hashes: Array) -> Array:
    return mix_bits(np.bitwise_xor(row_keys, site_hashes))


def _partition_again(
    read: Callable[[Study, ReadContext], Dataset], how: Partitioner, study: Study, context: ReadContext, **split: Any
) -> FederatedData:
    """Read a table source with a study, and partition it as it was partitioned without."""
    return read(study, context).partition(how, **split)


@final
@dataclass(frozen=True, slots=True, eq=False)
class Assignment:
    """An assignment of a dataset's rows to parties, in compressed sparse row layout.

    Args:
        rows: row indices, concatenated in party order; any integer type.
        offsets: party ``i`` holds ``rows[offsets[i]:offsets[i + 1]]``; shape (parties + 1,).
        names: the parties' names; None numbers them.
        drawn: whether rows were sampled with replacement, in random order, so that several parties may hold one row.
    """

    rows: npt.NDArray[np.integer]
    offsets: IntArray
    names: tuple[str, ...] | None = None
    drawn: bool = False

    @staticmethod
    def of(rows: Sequence[npt.ArrayLike], names: Sequence[str] | None = None) -> Assignment:
        """Build an assignment from one list of row indices per party.

        >>> Assignment.of([[2, 0], [1]]).offsets.tolist()
        [0, 2, 3]
        """
        lists = [np.asarray(part, dtype=np.int64).reshape(-1) for part in rows]
        offsets = np.cumsum([0, *(len(part) for part in lists)])
        packed = np.concatenate(lists) if lists else np.zeros(0, np.int64)
        return Assignment(packed, offsets, None if names is None else tuple(names))

    @staticmethod
    def by_owner(owner: npt.NDArray[np.integer], parties: int, names: Sequence[str] | None = None) -> Assignment:
        """Build an assignment from ``owner``, the party index of each row.

        >>> Assignment.by_owner(np.array([1, 0, 1]), 2).rows.tolist()
        [1, 0, 2]
        """
        offsets = np.concatenate([[0], np.cumsum(np.bincount(owner, minlength=parties))])
        return Assignment(np.argsort(owner, kind="stable"), offsets, None if names is None else tuple(names))


@runtime_checkable
class Partitioner(Protocol):
    """An extension point that assigns rows to parties.

    *Laws*: the result depends on the arguments only; exactly one party holds each row unless the class documents
    otherwise.
    """

    def assign(self, dataset: Dataset, parties: int | None, rng: Key) -> Assignment:
        """Assign rows to ``parties`` parties; ``parties`` is None if the data determines their number."""
        ...


NO_TARGETS: Final = np.zeros(0)
"""What a reader passes to :func:`arrays` as ``y`` once it has checked that the rows need no targets."""


def arrays(
    x: npt.ArrayLike,
    y: npt.ArrayLike | None,
    *,
    ids: npt.ArrayLike | None = None,
    test: tuple[npt.ArrayLike, npt.ArrayLike] | None = None,
    features: Sequence[str] = (),
    classes: Sequence[str] = (),
    columns: Mapping[str, npt.ArrayLike] | None = None,
    weights: npt.ArrayLike | None = None,
    scale: float | None = None,
    shape: Sequence[int] = (),
    standardize: str = "none",
    split_by: str = "random",
    missing: str = "error",
    name: str = "arrays",
) -> Dataset:
    """Create a dataset from arrays.

    Floating-point features become float32, ``uint8`` features are treated as pixels and divided by 255, and other integer
    features are kept. Integer targets are class indices, string targets are label-encoded in sorted order, and
    floating-point targets become float32 regression targets. A data frame supplies the feature names, and its integer
    columns are treated as quantities, not as pixels or tokens. A sparse matrix is densified.

    Args:
        x, y: features (n, ...) and targets (n, ...); ``y`` is None if the rows have ids and another party has the targets.
        ids: row identifiers, on which a vertical protocol computes the intersection of the parties' rows.
        test: a predefined test set, as (x, y).
        features, classes: feature and class names; numbered if empty.
        columns: auxiliary columns of n values, for :class:`ByColumn`.
        weights: n non-negative sample weights for training and evaluation; None for equal weights.
        scale: the divisor for all features; None means 255 for ``uint8`` and 1 otherwise.
        shape: reshape each example to this, such as (1, 28, 28); empty keeps the shape.
        standardize, split_by: as in :class:`Dataset`.
        missing: ``"error"`` rejects missing values; ``"keep"`` keeps them as NaN, which trees and queries support.
        name: the dataset's name in error messages.

    Raises:
        DataError: lengths differ, a value is NaN or infinite, or a label is out of range.

    >>> data = arrays([[0.5, 1.0], [2.0, 4.0]], ["no", "yes"])
    >>> data.classes, data.y.tolist(), data.features
    (('no', 'yes'), [0, 1], ('0', '1'))
    """
    _check_settings(name, standardize, missing, scale)
    features = features or conversion.get_column_names(x)

    # Standardization reads the unrounded features if they are kept, so values beyond float32 need not be rejected.
    saturate = standardize != "none" and scale is None and can_keep_float64(x)
    converted = conversion.convert_features(x, features, name, scale, missing=missing == "keep", saturate=saturate)
    inputs = _reshape_examples(converted, shape, name)
    if len(inputs) == 0:
        raise DataError(f"{name} has no rows")

    row_ids = None if ids is None else validate_ids(ids, len(inputs), name)
    if y is NO_TARGETS:
        y = None
    elif y is None and row_ids is None and not get_caller_context().allows_unlabelled:
        raise DataError(f"{name}: rows without targets need ids= to align them with the label holder's rows")

    target, class_names = _encode_targets(y, tuple(classes), len(inputs), name)

    extra_columns = _convert_columns(columns or {}, len(inputs), split_by, name)
    test_set = None
    if test is not None:
        where = f"{name} (test)"
        raw_test_x = test[0]
        raw_test_y = test[1]
        require_same_columns(features, raw_test_x, where)
        test_x = conversion.convert_features(raw_test_x, features, where, scale, saturate=saturate)
        test_x = _reshape_examples(test_x, shape, name)
        test_set, class_names = _encode_test_set(
            test_x, raw_test_y, x=inputs, y=target, classes=class_names, where=where
        )

    feature_names: tuple[str, ...] = ()
    if inputs.ndim == 2:
        feature_names = tuple(features) or tuple(str(i) for i in range(inputs.shape[1]))

    divisor = scale or _get_default_scale(x)
    sample_weights = None if weights is None else validate_weights(weights, len(inputs), name)

    # Keep the user's own values beside the converted ones, for queries and for components that read float64.
    rows = (x, y, Examples(inputs, target, weights=sample_weights))
    raw = keep_source(rows, test, test_set, features=feature_names, classes=class_names, scale=scale, divisor=divisor)

    has_kept_gaps = missing == "keep" and np.isnan(inputs).any()
    return Dataset(
        x=inputs,
        y=target,
        features=feature_names,
        classes=class_names,
        test=test_set,
        columns=extra_columns,
        mappings={},
        name=name,
        standardize=standardize,
        split_by=split_by,
        weights=sample_weights,
        ids=row_ids,
        recipe={"columns": feature_names, "scale": divisor} if feature_names else {},
        inferred_classes="" if len(classes) else _describe_inferred_classes(class_names),
        raw=raw,
        options=("missing",) if has_kept_gaps else (),
    )


def _encode_targets(
    y: npt.ArrayLike | None, classes: tuple[str, ...], rows: int, name: str
) -> tuple[Array, tuple[str, ...]]:
    """Return the encoded targets of ``rows`` rows, and the class names. Without ``y``, the targets have shape (rows, 0)."""
    if y is None:
        return np.zeros((rows, 0), np.float32), classes

    targets, class_names = conversion.encode_labels(conversion.convert_targets(y, name), classes, name)
    if len(targets) != rows:
        raise DataError(f"{name}: x has {rows} rows and y has {len(targets)}; they must be equal")
    return targets, class_names


def _get_default_scale(x: npt.ArrayLike) -> float:
    """Return the divisor of features for which no scale is set: ``uint8`` values are pixels."""
    return 255.0 if np.asarray(x).dtype == np.uint8 else 1.0


def _describe_inferred_classes(classes: tuple[str, ...]) -> str:
    """Return :attr:`Dataset.inferred_classes` for classes that the user did not declare."""
    if not classes:
        return ""
    return "largest" if has_index_names(classes) else "distinct"


def _convert_columns(columns: Mapping[str, npt.ArrayLike], rows: int, split_by: str, name: str) -> dict[str, Array]:
    """Convert the auxiliary columns to arrays, and check their lengths and that they include the one of ``split_by``."""
    converted = {key: conversion.to_column(values) for key, values in columns.items()}
    for key, values in converted.items():
        if len(values) != rows:
            raise DataError(f"{name}: column '{key}' has {len(values)} values for {rows} rows")

    column = get_split_column(split_by)
    if column and column not in converted:
        raise DataError(
            f"{name}: split_by={split_by} needs the column '{column}' in columns=; {nearest(column, converted)}"
        )

    return converted


def _check_settings(name: str, standardize: str, missing: str, scale: float | None) -> None:
    if standardize not in STANDARDIZE:
        raise DataError(f"{name}: standardize must be one of {', '.join(STANDARDIZE)}, not {standardize!r}")
    if missing not in ("error", "keep"):
        raise DataError(f"{name}: invalid missing={missing!r}; {nearest(str(missing), ('error', 'keep'))}")
    if missing == "keep" and standardize != "none":
        raise DataError(f"{name}: missing='keep' cannot be combined with standardize={standardize!r}; remove one")
    if scale is not None and not (np.isfinite(scale) and scale > 0):
        raise DataError(f"{name}: scale must be positive, not {scale!r}")


def validate_ids(ids: npt.ArrayLike, rows: int, name: str) -> Array:
    """Validate and return row ids: strings or integers, shape (rows,) or (rows, k).

    Raises:
        DataError: their number or type is wrong.
    """
    values = np.asarray(ids)
    if values.dtype.kind == "O":
        values = values.astype(str)

    if values.dtype.kind not in "iuUT" or values.ndim not in (1, 2) or len(values) != rows:
        raise DataError(f"{name}: ids must be {rows} strings or integers, not {values.dtype} of shape {values.shape}")
    return values


def validate_weights(weights: npt.ArrayLike, rows: int, name: str) -> Array:
    """Validate sample weights and return them as float64, shape (rows,).

    Raises:
        DataError: their number is wrong, one is negative or not finite, or all are zero.
    """
    raw = np.asarray(weights)
    if raw.shape != (rows,) or raw.dtype.kind not in "iufb":
        raise DataError(f"{name}: weights must be {rows} numbers, one per row, not {raw.dtype} of shape {raw.shape}")

    values: Array = raw.astype(np.float64)
    invalid = np.flatnonzero(~(np.isfinite(values) & (values >= 0)))
    if len(invalid):
        raise DataError(
            f"{name}: the weight of row {invalid[0]} is {values[invalid[0]]:g}; weights must be finite and non-negative"
        )
    if not values.any():
        raise DataError(f"{name}: all weights are 0; at least one must be positive")

    return values


def require_same_columns(features: Sequence[str], x: object, where: str) -> None:
    """Raise if ``x`` is a data frame whose columns differ from ``features`` in name or order."""
    columns = conversion.get_column_names(x)
    if columns and columns != tuple(features):
        difference = ", ".join(sorted(set(columns) ^ set(features))[:5]) or "their order"
        raise DataError(f"{where}: columns differ from the training features: {difference}")


def _encode_test_set(
    test_x: Array, test_y: npt.ArrayLike, x: Array, y: Array, classes: tuple[str, ...], where: str
) -> tuple[Examples, tuple[str, ...]]:
    """Encode a predefined test set like the training rows; return it with the classes of both sets."""
    raw = conversion.convert_targets(test_y, where)
    is_regression = y.dtype.kind == "f"
    targets = raw.astype(np.float32) if is_regression and raw.dtype.kind in "iu" else raw
    if is_regression != (targets.dtype.kind == "f"):
        raise DataError(f"{where}: test targets are {raw.dtype} but training targets are {y.dtype}")

    # If the classes are only numbered, the test set may have a larger label than the training set.
    are_numbered = classes == tuple(str(i) for i in range(len(classes)))
    declared_classes = () if are_numbered and raw.dtype.kind == "i" else classes
    encoded, test_classes = conversion.encode_labels(targets, declared_classes, where)
    if len(test_x) != len(encoded):
        raise DataError(f"{where}: x has {len(test_x)} rows and y has {len(encoded)}; they must be equal")
    if test_x.shape[1:] != x.shape[1:] or encoded.shape[1:] != y.shape[1:]:
        raise DataError(f"{where}: test rows have shape {test_x.shape[1:]} but training rows have {x.shape[1:]}")

    all_classes = max(classes, test_classes, key=len)
    return Examples(test_x.astype(x.dtype, copy=False), encoded), all_classes


def _reshape_examples(x: Array, shape: Sequence[int], name: str) -> Array:
    if not shape:
        return x
    if any(isinstance(size, bool) or not isinstance(size, int) or size < 1 for size in shape):
        raise DataError(f"{name}: shape must consist of positive integers, not {tuple(shape)}")
    if int(np.prod(shape)) != int(np.prod(x.shape[1:])):
        raise DataError(f"{name}: rows of shape {x.shape[1:]} cannot be reshaped to {tuple(shape)}")
    return x.reshape(len(x), *shape)


def check_test_fraction(test: float) -> None:
    """Raise unless the test fraction is in [0, 1)."""
    if isinstance(test, bool) or not isinstance(test, int | float) or not 0 <= test < 1:
        raise DataError(f"test must be a fraction in [0, 1), not {test!r}")


def _validate_assignment(
    assignment: Assignment, dataset: Dataset, parties: int | None, partitioner: Partitioner
) -> IntArray:
    """Check an assignment and return the parties' sizes."""
    partitioner_name = type(partitioner).__name__
    sizes: IntArray = np.diff(assignment.offsets)
    if parties is not None and len(sizes) != parties:
        raise DataError(
            f"{partitioner_name} partitions {dataset.name} into {len(sizes)} parties, not {parties}; omit parties="
        )
    if len(assignment.rows) != assignment.offsets[-1] or assignment.offsets[0] != 0:
        raise DataError(
            f"{partitioner_name} returned {len(assignment.rows)} rows but offsets that end at {assignment.offsets[-1]}"
        )

    empty = np.flatnonzero(sizes < 1)
    if len(empty):
        raise DataError(
            f"{partitioner_name} leaves {len(empty)} of {len(sizes)} parties empty (the first is party {empty[0]}); "
            f"use fewer parties or less skew: {dataset.name} has {len(dataset)} rows"
        )
    if assignment.rows.min() < 0 or assignment.rows.max() >= len(dataset):
        raise DataError(
            f"{partitioner_name} returned row indices out of range: {assignment.rows.min()} to {assignment.rows.max()}, "
            f"but {dataset.name} has {len(dataset)} rows"
        )
    if assignment.names is not None and len(assignment.names) != len(sizes):
        raise DataError(f"{partitioner_name} returned {len(assignment.names)} names for {len(sizes)} parties")
    if not assignment.drawn and np.bincount(assignment.rows, minlength=len(dataset)).max() > 1:
        raise DataError(
            f"{partitioner_name} assigned one row to two parties; set drawn=True on its Assignment if that is intended"
        )

    return sizes


def shuffle_within_parties(assignment: Assignment, rng: Key) -> npt.NDArray[np.integer]:
    """Shuffle the rows within each party."""
    order = rng.generator().permutation(len(assignment.rows))
    if len(assignment.offsets) == 2:
        return assignment.rows[order]

    owner = np.repeat(np.arange(len(assignment.offsets) - 1), np.diff(assignment.offsets))
    # A stable sort by party keeps the random order within each one.
    return assignment.rows[order[np.argsort(owner[order], kind="stable")]]


def _resample_disjoint_splits(
    assignment: Assignment, n: int, train: IntArray, test_fraction: float, rng: Key
) -> npt.NDArray[np.integer]:
    """Resample rows drawn with replacement so that no row is a training row at one party and a test row at another.

    The dataset is split into a test pool and a training pool. A draw from the wrong pool is replaced by one from the right
    pool, which keeps both uniform. Parties are processed in blocks to bound temporary memory.
    """
    if n < 2 or not np.any(train < np.diff(assignment.offsets)):
        return assignment.rows

    generator = rng.generator()
    test_pool_size = min(max(int(n * test_fraction + 0.5), 1), n - 1)  # neither pool is empty
    test_pool, train_pool = np.split(generator.permutation(n), [test_pool_size])
    in_test_pool = np.zeros(n, bool)
    in_test_pool[test_pool] = True

    rows = assignment.rows.copy()
    for first in range(0, len(train), _PARTIES_PER_BLOCK):
        offsets = assignment.offsets[first : first + _PARTIES_PER_BLOCK + 1]
        needs_test = mask_test_rows(offsets, train[first : first + _PARTIES_PER_BLOCK])
        block = rows[offsets[0] : offsets[-1]]  # a view, through which ``rows`` is changed
        for pool, is_test in ((test_pool, True), (train_pool, False)):
            misplaced = np.flatnonzero((needs_test == is_test) & (in_test_pool[block] != is_test))
            block[misplaced] = pool[generator.integers(0, len(pool), len(misplaced))]

    return rows
