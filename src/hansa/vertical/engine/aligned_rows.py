"""Holds the rows that all parties have in common. A vertical protocol trains only on these aligned rows."""

from __future__ import annotations

from functools import cached_property
from hashlib import blake2b
from typing import Final, final

import msgspec
import numpy as np

from hansa.core.examples import Examples
from hansa.core.tensor import Array, Tensor
from hansa.data.readers.persons import hash_identifiers
from hansa.errors import DataError
from hansa.vertical.engine.checkpoint import Resumable

_CHUNK: Final = 1 << 16
"""The number of IDs that are copied at a time."""


@final
class SplitRecord(msgspec.Struct, frozen=True):
    """The settings of a :class:`~hansa.vertical.Split`, as a party stores them for later runs."""

    test: float
    stratify: bool
    folds: int | None
    fold: int
    seed: int


class Alignment(Resumable, frozen=True):
    """A party's PSI result: which of its rows are in the intersection, in the order that all parties share.

    Args:
        common: the size of the intersection.
        rows: the local index of each aligned row, int64 of shape (common,); empty if this party gets no PSI output.
        order: a 32-byte digest of the ordered intersection; parties are aligned if and only if theirs are equal.
        ids: a digest of the party's own ids, to detect that its table has changed.
        positions: the aligned rows' indices in the source table, if ``missing=drop`` made them differ from ``rows``.
        is_test: whether each aligned row is held out, bool of shape (common,). None if no split was asked for; a
            training then holds out the last rows of the shared order.
        split: the settings under which those test rows were chosen.
        is_validation: whether each aligned row is a training row that early stopping holds out, if the parties have
            agreed on those. A training otherwise takes the last ones.
    """

    tag = "hansa.alignment/1"
    discloses = "nothing: it stays with the party"
    holds = "PSI result"

    common: int
    rows: Tensor
    order: bytes
    ids: bytes
    positions: Tensor | None = None
    is_test: Tensor | None = None
    split: SplitRecord | None = None
    is_validation: Tensor | msgspec.UnsetType = msgspec.UNSET

    def table(self) -> dict[str, Array]:
        """Return the aligned rows' indices in the party's table, in the shared order, and which of them are held out."""
        indices = self.rows if self.positions is None else self.positions
        if self.is_test is None:
            return {"row": indices.array}
        return {"row": indices.array, "test": self.is_test.array}

    def sort_training_first(self) -> Array:
        """Return the local index of each aligned row: the training rows, of which any validation rows are the last, and
        then the test rows. Each of these parts is in the shared order.
        """
        if self.is_test is None:
            return self.rows.array

        parts = 2 * self.is_test.array
        if self.is_validation is not msgspec.UNSET:
            parts += self.is_validation.array
        rows: Array = self.rows.array[np.argsort(parts, kind="stable")]
        return rows

    def count_fitted_rows(self, test: float, validation: float) -> int:
        """Return the number of training rows that are not validation rows; the arguments are the fractions of both."""
        n_train = self.count_training_rows(test)
        if self.is_validation is msgspec.UNSET:
            return count_train_rows(n_train, validation)
        return n_train - int(self.is_validation.array.sum())

    def with_validation(self, is_validation: Array, test: float) -> Alignment:
        """Return the alignment with a mask of the validation rows among its training rows, which are in the shared order."""
        is_test = self.mask_test_rows(test)
        mask = np.zeros(self.common, np.bool_)
        mask[~is_test] = is_validation
        return msgspec.structs.replace(self, is_test=Tensor(is_test), is_validation=Tensor(mask))

    def mask_test_rows(self, test: float) -> Array:
        """Return the mask of the test rows; the last fraction ``test`` is held out unless the alignment has a split."""
        if self.is_test is None:
            return np.arange(self.common) >= count_train_rows(self.common, test)
        return self.is_test.array

    def count_training_rows(self, test: float) -> int:
        """Return the number of training rows; the fraction ``test`` is held out unless the alignment has a split."""
        if self.is_test is None:
            return count_train_rows(self.common, test)
        return self.common - int(self.is_test.array.sum())


def fingerprint_ids(ids: Array) -> bytes:
    """Return a digest of a party's ids in row order, equal for NumPy's fixed-width and variable-width string dtypes.

    >>> fingerprint_ids(np.array(["ada", "evelyn"])[:1]) == fingerprint_ids(np.array(["ada"], np.dtypes.StringDType()))
    True
    """
    dtype = ids.dtype
    if dtype.kind in "TU":  # strings are hashed at the width of the longest one
        longest = max(1, np.strings.str_len(ids).max(initial=1))
        dtype = np.dtype(f"<U{longest}")

    hasher = blake2b(f"{dtype.str} {ids.shape}".encode(), digest_size=32, person=b"hansa.ids")
    for start in range(0, len(ids), _CHUNK):
        hasher.update(ids[start : start + _CHUNK].astype(dtype).tobytes())

    return hasher.digest()


@final
class Aligned:
    """A party's features of the aligned rows: row ``i`` refers to the same entity at every party.

    It can only be built from an :class:`Alignment`, so a program cannot train on unaligned rows.

    Args:
        alignment: the party's PSI result.
        own: the examples on which it ran PSI.
        part: a slice of the aligned rows, of which the training rows come first; all rows by default.

    Raises:
        DataError: the party got no PSI output, or its ids have changed since.

    >>> table = Examples(np.array([[1.0], [2.0], [3.0]]), ids=np.array(["ada", "bob", "eve"]))
    >>> known = Alignment(2, Tensor(np.array([2, 0])), bytes(32), fingerprint_ids(table.ids))
    >>> Aligned(known, table).x.tolist()
    [[3.0], [1.0]]
    """

    __slots__ = ("__dict__", "alignment", "own", "part")

    def __init__(self, alignment: Alignment, own: Examples, part: slice = slice(None)) -> None:
        if fingerprint_ids(own.ids) != alignment.ids:
            raise DataError(
                "this site's ids have changed since the alignment; use its study cohort, or align the sites again"
            )
        if alignment.rows.shape != (alignment.common,):
            raise DataError("this site did not receive the intersection; align with output='all'")

        self.alignment = alignment
        self.own = own
        self.part = part

    def __len__(self) -> int:
        return len(self.rows)

    @cached_property
    def rows(self) -> Array:
        """The local index of each aligned row, shape (n,)."""
        return self.alignment.sort_training_first()[self.part]

    @property
    def later_rows(self) -> Array:
        """The local index of each aligned row after these; for the training rows, those are the test rows."""
        end = range(self.alignment.common)[self.part].stop
        return self.alignment.sort_training_first()[end:]

    @cached_property
    def x(self) -> Array:
        """The party's features, shape (n, ...)."""
        return self.own.x[self.rows]

    @cached_property
    def y(self) -> Array:
        """The labels, shape (n, ...).

        Raises:
            DataError: this party has no labels.
        """
        return self.own.y[self.rows]

    @cached_property
    def weights(self) -> Array | None:
        """The row weights as float64, shape (n,); None if this party has none."""
        weights = self.own.weights
        return None if weights is None else weights[self.rows].astype(np.float64)

    @property
    def labelled(self) -> bool:
        """Whether this party has the labels."""
        return self.own.labelled

    def count_ids(self) -> int:
        """Return the number of distinct IDs. There are fewer IDs than rows if the guest has several rows for one ID."""
        return len(np.unique(hash_identifiers(self.own.ids[self.rows])))

    def divided(self, test: float = 0.0) -> tuple[Aligned, Aligned]:
        """Split into training and test rows, which are the same at all parties.

        The test rows are those of the alignment's split. If it has none, or if these rows are only a part of the
        alignment, the last fraction ``test`` of the shared, pseudorandom order is held out.
        """
        if len(range(self.alignment.common)[self.part]) == self.alignment.common:
            return self._cut(self.alignment.count_training_rows(test))
        return self.hold_out_last(test)

    def split_validation(self, fraction: float) -> tuple[Aligned, Aligned]:
        """Split the training rows into those to fit and those to validate on, which are the same at all parties."""
        is_validation = self.alignment.is_validation
        if is_validation is msgspec.UNSET:
            return self.hold_out_last(fraction)
        return self._cut(len(self) - int(is_validation.array.sum()))

    def hold_out_last(self, fraction: float) -> tuple[Aligned, Aligned]:
        """Split off the last fraction of these rows, whatever the alignment's split."""
        return self._cut(count_train_rows(len(self), fraction))

    def _cut(self, n_first: int) -> tuple[Aligned, Aligned]:
        span = range(self.alignment.common)[self.part]
        boundary = span.start + n_first
        return (
            Aligned(self.alignment, self.own, slice(span.start, boundary)),
            Aligned(self.alignment, self.own, slice(boundary, span.stop)),
        )


def count_train_rows(rows: int, test: float) -> int:
    """Return the number of training rows when the fraction ``test`` is held out: at least one, unless ``rows`` is 0."""
    max_test_rows = max(rows - 1, 0)
    return rows - min(round(rows * test), max_test_rows)
