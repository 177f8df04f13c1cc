"""The shape of a party's dataset, which the model must fit and on which all parties of a run must agree.

Each node sends its shape with its acceptance, and the hub compares them. A shape holds digests in place of the names of
columns, categories and classes, so it does not disclose them. Data is *lazy* if only the learner opens it, and a *folded*
digest is one of names in lower case, by which parties match whose names differ only in case.
"""

from __future__ import annotations

import json
import math
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from hashlib import sha256
from typing import TYPE_CHECKING, Annotated, final

import msgspec
import numpy as np

from hansa.core.examples import Examples, LocalData
from hansa.core.table import Reading
from hansa.core.tensor import Array
from hansa.errors import DataError

if TYPE_CHECKING:
    from hansa.data import FederatedData

MAX_CLASSES = 1 << 20
"""Maximum number of classes. The server allocates one dummy example per class."""
MAX_CODES = 1 << 10
"""Maximum number of per-column digests. A wider table has a single digest over all columns."""
_MAX_DIMENSIONS = 8
_MAX_EXAMPLE_ELEMENTS = 1 << 28
_LAZY = "lazy:"
_QUERY = "query:"
"""The prefixes of :attr:`DataShape.names` for lazy data and for a query."""
_FAULT = "fault"
"""The second half of a pair in :attr:`DataShape.units` that reports a fault."""
NUMBERED_LABELS = "numbered labels"
"""The kind of fault of a column whose value labels a query numbers from 0, which a site with only the codes cannot do."""

Side = Annotated[int, msgspec.Meta(ge=1, le=1 << 24)]
"""The length of one axis."""
ShortDigest = Annotated[str, msgspec.Meta(max_length=16)]


@final
class DataShape(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """The shape of a party's dataset: everything that a party without data needs to build a model for it.

    Args:
        features: the shape of one example's features, such as (64,) or (1, 28, 28). For lazy data, that of the first
            example, or empty.
        tokens: whether the features are token IDs rather than real numbers.
        targets: the shape of one example's target; empty for a scalar.
        classes: the number of classes; 0 for real-valued targets. 1 for tokens and masks, whose number of classes no
            party can tell from its own rows.
        names: a digest of the feature and class names, with which parties check that theirs match. For lazy data it
            starts with ``lazy:``, and has the digest only if the source knows its classes. For a query it starts with
            ``query:``, and the shape describes only how the party reads the query's columns.
        standardize: "party" or "global" if the features were standardized; omitted otherwise.
        codes: for each column of a table, a digest of its categories and agreed scale; omitted if all columns are
            plain numbers.
        folded: a digest of ``names`` and ``codes`` with a table's names in lower case; omitted if they are already.
        units: digests of the name and the unit of each table column that states a unit. For a
            query, further pairs say which of its columns hold dates and which hold numbers. Others say which columns
            may not suit the plan; see :func:`add_faults`.
        reading: a digest of how the party reads the columns of a driver's queries; omitted unless the driver both trains
            and queries.
        absent: those of the plan's ``optional_columns`` that the party lacks, as the plan spells them. In a vertical run,
            the criteria and variables that it leaves to other parties.
        matches: for each column that the plan lists in an option such as ``drop``: the option, the column, and whether the
            party has it; see :mod:`hansa.data.site.listed_columns`.
    """

    features: Annotated[tuple[Side, ...], msgspec.Meta(max_length=_MAX_DIMENSIONS)]
    tokens: bool
    targets: Annotated[tuple[Side, ...], msgspec.Meta(max_length=_MAX_DIMENSIONS)]
    classes: Annotated[int, msgspec.Meta(ge=0, le=MAX_CLASSES)]
    names: Annotated[str, msgspec.Meta(max_length=64)]
    standardize: Annotated[str, msgspec.Meta(max_length=16)] = "none"
    codes: Annotated[tuple[ShortDigest, ...], msgspec.Meta(max_length=MAX_CODES)] = ()
    folded: ShortDigest = ""
    units: Annotated[tuple[tuple[ShortDigest, ShortDigest], ...], msgspec.Meta(max_length=MAX_CODES)] = ()
    reading: ShortDigest | msgspec.UnsetType = msgspec.UNSET
    absent: Annotated[tuple[str, ...], msgspec.Meta(max_length=MAX_CODES)] | msgspec.UnsetType = msgspec.UNSET
    matches: Annotated[tuple[tuple[str, str, bool], ...], msgspec.Meta(max_length=MAX_CODES)] | msgspec.UnsetType = (
        msgspec.UNSET
    )

    def without_spelling(self) -> DataShape:
        """Return the shape without the fields that only the hub's comparison needs."""
        return msgspec.structs.replace(self, folded="", units=(), absent=msgspec.UNSET, matches=msgspec.UNSET)

    def without_encoding(self) -> DataShape:
        """Return the shape without the numbers and digests that depend on the columns, levels and classes."""
        faults = tuple(pair for pair in self.units if pair[1] == _FAULT)
        return msgspec.structs.replace(self, features=(1,), classes=0, names="", codes=(), folded="", units=faults)

    @property
    def _folded(self) -> str:
        """The digest that ignores the case of names, also if ``folded`` is omitted."""
        return self.folded or _digest_shortly(json.dumps([self.names, self.codes]))

    @property
    def is_lazy(self) -> bool:
        """Whether only the learner opens the data. The layout of the first model is then the check that it fits."""
        return not self.features or self.names.startswith(_LAZY)

    @property
    def is_query(self) -> bool:
        """Whether the shape describes how a query's columns are read, rather than a whole dataset."""
        return self.names.startswith(_QUERY)

    @property
    def _class_count(self) -> int:
        """``classes``, without the largest token or mask value that a stored shape may hold."""
        return min(self.classes, 1) if math.prod(self.targets) > 1 else self.classes

    @property
    def _has_named_columns(self) -> bool:
        """Whether the data is a table. The columns of an array are numbered."""
        if len(self.features) != 1:
            return False
        numbered, _ = _digest_encoding([str(index) for index in range(self.features[0])], (), ())
        return self.names != numbered

    def example(self) -> Examples:
        """Return an empty set of examples backed by dummy arrays of this shape.

        The arrays hold one row per class, which is enough for a learner's ``init``.

        Raises:
            DataError: the arrays would be too large for any model.
        """
        rows = 1 if self.is_lazy else max(self._class_count, 1)
        if rows * max(math.prod(self.features), math.prod(self.targets)) > _MAX_EXAMPLE_ELEMENTS:
            raise DataError(f"data shape too large: examples of shape {self.features} with {self.classes} classes")
        if self.is_lazy:
            return LocalData.empty(self.features)

        x = np.zeros((rows, *self.features), np.int64 if self.tokens else np.float32)
        y = np.zeros((rows, *self.targets), np.int64 if self.classes else np.float32)
        if self.classes:
            y.reshape(rows, -1)[:] = np.arange(rows)[:, None]  # Row i has class i, so that every class occurs.
        elif self._has_named_columns:
            y[:] = 0.5  # Floats in an array may be labels, but a table's reader would have made classes of those.

        no_rows = np.zeros(0, np.int64)
        return Examples(x, y, no_rows)

    def __str__(self) -> str:
        if self.is_query:
            return "the columns of the query"
        if self.is_lazy:
            return "examples that the learner reads lazily"

        if not self.classes:
            targets = f"targets of shape {self.targets or (1,)}"
        elif math.prod(self.targets) > 1:
            targets = f"integer targets of shape {self.targets}"
        else:
            targets = f"{self.classes} classes"

        return f"features of shape {self.features} and {targets}"

    def matches_ignoring_case(self, features: Sequence[str], classes: Sequence[str], codes: Sequence[str]) -> bool:
        """Return whether the data has these names and codes, except for their case."""
        folded = _digest_folded_encoding(features, classes, codes)
        return _digest_shortly(json.dumps(folded)) == self._folded

    def require_same_names(self, earlier: DataShape) -> None:
        """Check that the columns and classes are those of an earlier run, whose model is trained further.

        Raises:
            DataError: they differ. The message is phrased about the party that has this shape.
        """
        if self.is_lazy or earlier.is_lazy or self.is_query or earlier.is_query:
            return  # such a shape has no digest of the columns
        if self.names != earlier.names and self._folded != earlier._folded:
            raise DataError("its columns or classes differ in name or order from those of the run in [inputs] model")

    def require_same(self, other: DataShape) -> None:
        """Check that one model can be trained on datasets of both shapes.

        Raises:
            DataError: the shapes differ. The message is phrased about the party that has this shape.
        """
        if self.is_query:
            self._require_same_reading(other)

        if self.is_lazy or other.is_lazy:
            self._require_same_lazy_classes(other)
            return

        if self.standardize != other.standardize:
            raise DataError(
                f"its features use standardize={self.standardize}, "
                f"but the other sites use standardize={other.standardize}"
            )

        matches_ignoring_case = self._folded == other._folded
        if not matches_ignoring_case:
            self._require_same_codes(other)

        same_inputs = self.features == other.features and self.tokens == other.tokens
        same_outputs = self.targets == other.targets and self._class_count == other._class_count
        if not (same_inputs and same_outputs):
            raise DataError(f"its dataset has {self}, but the other sites have {other}")

        same_names = self.names == other.names and len(self.codes) == len(other.codes)
        if not (matches_ignoring_case or same_names):
            raise DataError("its feature or class names, or their order, differ from the other sites'")

        if self.reading and other.reading and self.reading != other.reading:
            raise DataError(
                "it reads the queried columns differently from the other sites; set weight= at all nodes or at none,"
                " and list the columns' categories in the plan's codebook"
            )

    def _require_same_codes(self, other: DataShape) -> None:
        """Check that the columns that both tables have are encoded alike, and name the first that is not."""
        for column, (code, other_code) in enumerate(zip(self.codes, other.codes, strict=False), start=1):
            if code != other_code:
                raise DataError(
                    f"feature column {column} of its table has different categories or a different scale than the "
                    "other sites', or its columns are in another order; add a codebook to the plan"
                )

    def _require_same_reading(self, other: DataShape) -> None:
        """Check that two parties read a query's columns in the same way."""
        if self.names != other.names:
            raise DataError("only some sites have weights; set weight= at all nodes or at none")
        if self.without_spelling() != other.without_spelling():
            raise DataError(
                "it numbers the categories of a queried column differently from the other sites; list them in the"
                " plan's codebook, or query 'COLUMN=CATEGORY'"
            )

    def _require_same_lazy_classes(self, other: DataShape) -> None:
        """Check that two lazy datasets have the same classes, if both know theirs."""
        digests = {shape.names for shape in (self, other) if shape.is_lazy} - {"", _LAZY}
        if len(digests) > 1:
            raise DataError(
                "its class names, or their order, differ from the other sites'; list all classes in the plan, as"
                " [codebook] label.categories"
            )

    def require_same_units(self, shapes: Sequence[DataShape]) -> None:
        """Check that each column has the unit that most of ``shapes`` state for it.

        Raises:
            DataError: a unit differs. The message is phrased about the party that has this shape.
        """
        if not self.units:
            return

        counts: Counter[tuple[str, str]] = Counter()
        for shape in shapes:
            counts.update(shape.units)

        usual_units: dict[str, str] = {}
        for (column, unit), _ in counts.most_common():
            usual_units.setdefault(column, unit)

        if any(usual_units.get(column, unit) != unit for column, unit in self.units):
            raise DataError(
                "a column of its table has another unit than at the other sites, or holds numbers where they have dates,"
                " or the reverse; convert it in the node's column mapping. Excel's serial numbers become dates with"
                " DATE '1899-12-30' + COLUMN"
            )


def add_units(shape: DataShape, units: Mapping[str, str]) -> DataShape:
    """Return a shape with the units of its table's columns."""
    pairs = sorted((_digest_shortly(column.casefold()), _digest_shortly(unit)) for column, unit in units.items())
    return msgspec.structs.replace(shape, units=tuple(pairs[:MAX_CODES]))


def add_kinds(shape: DataShape, kinds: Mapping[str, str]) -> DataShape:
    """Return a shape that also says which columns hold dates and which numbers, for the hub to compare like units."""
    pairs = [
        (_digest_shortly(json.dumps(["kind", column.casefold()])), _digest_shortly(kind))
        for column, kind in kinds.items()
    ]
    return msgspec.structs.replace(shape, units=(*shape.units, *sorted(pairs))[:MAX_CODES])


def add_faults(shape: DataShape, faults: Iterable[tuple[str, str]]) -> DataShape:
    """Return a shape that also reports faults, each a column and a kind of :mod:`hansa.core.study.faults`.

    They travel like units on which all parties agree, so a hub that does not look for them passes over them.
    """
    pairs = sorted({_describe_fault(column, kind) for column, kind in faults})
    return msgspec.structs.replace(shape, units=(*shape.units, *pairs)[:MAX_CODES])


def has_fault(shape: DataShape, column: str, kind: str) -> bool:
    """Return whether a shape reports a fault."""
    return _describe_fault(column, kind) in shape.units


def _describe_fault(column: str, kind: str) -> tuple[str, str]:
    return _digest_shortly(json.dumps([_FAULT, column.casefold(), kind])), _FAULT


def add_reading(shape: DataShape, query_shape: DataShape) -> DataShape:
    """Return the shape for a plan that both trains and queries, given the shapes for each alone."""
    reading = _digest_shortly(json.dumps([query_shape.names, query_shape.codes]))
    return msgspec.structs.replace(shape, reading=reading)


def with_encoding(shape: DataShape, features: Sequence[str], classes: Sequence[str], codes: Sequence[str]) -> DataShape:
    """Return the shape that a table has once it is encoded with these names and codes."""
    encoding = _digest_encoding(features, classes, codes)
    folded = _digest_folded_encoding(features, classes, codes)
    return msgspec.structs.replace(
        shape,
        features=(len(features),),
        classes=len(classes),
        names=encoding[0],
        codes=encoding[1],
        folded="" if folded == encoding else _digest_shortly(json.dumps(folded)),
    )


def _digest_shortly(text: str) -> str:
    return sha256(text.encode()).hexdigest()[:16]


def _digest_encoding(
    features: Sequence[str], classes: Sequence[str], codes: Sequence[str]
) -> tuple[str, tuple[str, ...]]:
    """Return :attr:`DataShape.names` and :attr:`DataShape.codes`."""
    from hansa.data.signature.digests import digest_codes, digest_names  # a client must not import the data package

    return digest_names(features, classes), digest_codes(codes)


def _digest_folded_encoding(
    features: Sequence[str], classes: Sequence[str], codes: Sequence[str]
) -> tuple[str, tuple[str, ...]]:
    """Return what :func:`_digest_encoding` does for the names and categories in lower case."""
    return _digest_encoding(
        features=[name.lower() for name in features],
        classes=[name.lower() for name in classes],
        codes=[_fold_code(code) for code in codes],
    )


def _fold_code(code: str) -> str:
    """Lower the categories in a column's code, which is a JSON list if the column is categorical."""
    if not code.startswith("["):
        return code

    # lower() would miss the letters that JSON writes as escapes.
    unescaped = json.dumps(json.loads(code), ensure_ascii=False)
    return json.dumps(json.loads(unescaped.lower()))


def shape_of_reading(reading: Reading) -> DataShape:
    """Return the shape that parties must share to answer a query. It ignores the columns that the query does not read."""
    orders = {name.lower(): order for name, order in reading.orders.items()}
    orders_digest = _digest_shortly(json.dumps(orders, sort_keys=True))
    names = f"{_QUERY}weighted" if reading.weighted else _QUERY
    return DataShape(features=(1,), tokens=False, targets=(), classes=0, names=names, codes=(orders_digest,))


def shape_of(data: FederatedData) -> DataShape:
    """Return the shape of a dataset.

    Raises:
        DataError: the number of classes or the example shape exceeds the wire format's limits.

    >>> from hansa.data import IID, load
    >>> shape = shape_of(load("sklearn:iris").partition(IID(), parties=1))
    >>> shape.features, shape.classes, shape.example().base[1].tolist(), len(shape.example())
    ((4,), 3, [0, 1, 2], 0)
    """
    if isinstance(data.example, LocalData):
        return _shape_of_lazy(data.example, data.classes)

    x, y = data.example.base
    names, codes = _digest_encoding(data.features, data.classes, data.codes)

    features = x.shape[1:] if all(x.shape[1:]) else ()  # a table may hold only ids and labels
    shape = DataShape(
        features=features,
        tokens=x.dtype.kind in "iu",
        targets=y.shape[1:],
        classes=0 if data.origin.study.targets else _count_classes(y, data.classes),
        names=names,
        standardize=data.standardize,
        codes=codes,
    )

    is_table = "reading" in data.recipe
    if is_table:
        folded = _digest_folded_encoding(data.features, data.classes, data.codes)
        if folded != (names, codes):
            shape = msgspec.structs.replace(shape, folded=_digest_shortly(json.dumps(folded)))

    # The fields' limits are only checked when a struct is decoded, so the shape is converted once.
    try:
        return msgspec.convert(msgspec.to_builtins(shape), DataShape)
    except msgspec.ValidationError as error:
        raise DataError(f"this data shape exceeds the wire format's limits: {error}") from None


def _count_classes(y: Array, class_names: Sequence[str]) -> int:
    """Return :attr:`DataShape.classes` for the targets ``y``, whose first axis is the examples."""
    if y.dtype.kind == "f":  # regression
        return 0

    classes = len(class_names) or int(y.max(initial=0)) + 1
    has_several_targets = math.prod(y.shape[1:]) > 1  # as tokens and masks do
    return min(classes, 1) if has_several_targets else classes


def digest_lazy_classes(classes: Sequence[str]) -> str:
    """Return :attr:`DataShape.names` for lazy data with these classes."""
    if not classes:
        return _LAZY
    return _LAZY + sha256(json.dumps(list(classes)).encode()).hexdigest()[:32]


def _shape_of_lazy(example: LocalData, classes: Sequence[str]) -> DataShape:
    """Return the shape of lazy data, of which only the first example's shape and perhaps the class names are known."""
    names = digest_lazy_classes(classes)
    fits_wire_format = len(example.shape) <= _MAX_DIMENSIONS and all(example.shape)
    features = example.shape if fits_wire_format else ()
    return DataShape(features=features, tokens=False, targets=(), classes=0, names=names)
