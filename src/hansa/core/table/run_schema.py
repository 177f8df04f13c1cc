"""The schema of a run: the columns, types, levels and classes by which all machines encode their tables.

The same structs describe one site's table, as far as its owner shares it, and the result on which the sites agree. They
arrive from the network, so each checks its own consistency. :mod:`hansa.data.signature` builds, merges and applies them.
"""

from __future__ import annotations

import json
import math
from collections.abc import Mapping
from hashlib import sha256
from typing import Annotated, Any, Final, Literal, NamedTuple, TypeAlias, final

import msgspec

from hansa.core.table.column_survey import LearnedEntry, Survey

Shareable: TypeAlias = Literal["columns", "categories", "classes"]
"""What an owner can allow a node to disclose of a table."""
SHAREABLE: Final[tuple[Shareable, ...]] = ("columns", "categories", "classes")
MAX_SCHEMA_BYTES: Final = 1 << 20
"""Maximum size of an encoded schema, so that it fits into one packet with the message that carries it."""
MAX_DESCRIPTION_CHARS: Final = 1000
MAX_LABEL_CHARS: Final = 64
"""Maximum lengths of the ``description`` and the ``version`` that an owner writes into a binding."""
NO_LEVEL: Final = "(none)"
"""The only level of a column whose own are all too rare to be shared, since a vocabulary cannot be empty. No row has it."""

_Word = Annotated[str, msgspec.Meta(max_length=200)]


def digest_keys(sorted_keys: list[str]) -> str:
    """Return :attr:`Vocabulary.digest`, given the names in their canonical spelling and order."""
    return sha256(json.dumps(sorted_keys).encode()).hexdigest()[:32]


@final
class Vocabulary(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """An ordered set of names, of which some may be undisclosed: a table's columns, a column's levels, or the classes.

    Args:
        names: the names in the order of their encoding; an undisclosed one is empty.
        ranks: each name's position in alphabetical order, ignoring case. A site that has the same set restores the order
            from them.
        digest: a digest of the set that ignores order and case.
        positions: each name's position in an order that the source declares; empty if it declares none.
        is_withheld: whether the site's settings or differential privacy keep names back, however many people hold them.
        is_partial: whether a site of the run may have further levels, which it encodes as zero.
    """

    names: tuple[str, ...]
    ranks: tuple[int, ...]
    digest: _Word
    positions: tuple[int, ...] = ()
    is_withheld: bool = False
    is_partial: bool = False

    def __post_init__(self) -> None:
        size = len(self.names)
        if not size or sorted(self.ranks) != list(range(size)) or len(self.positions) not in (0, size):
            raise ValueError("a vocabulary needs a name, and one rank and at most one position for each")
        if len(set(self.disclosed)) < len(self.disclosed):
            raise ValueError("a vocabulary lists a name twice")

    @property
    def disclosed(self) -> list[str]:
        """The names that are known."""
        return [name for name in self.names if name]

    @property
    def is_complete(self) -> bool:
        """Whether all names are known."""
        return all(self.names)

    @property
    def identity(self) -> tuple[str, int]:
        """A value that is equal for vocabularies with the same set of names."""
        return self.digest, len(self.names)

    @property
    def labels(self) -> list[str]:
        """The names, with a numbered placeholder for each that is undisclosed."""
        return [name or f"(undisclosed {number})" for number, name in enumerate(self.names, start=1)]


@final
class Scale(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """The codebook's entry for a numeric column. It never holds a statistic that a node computed.

    Args:
        fill: the value that is imputed; nil if the codebook has none.
        mean, std: a value v becomes (v - mean) / std.
    """

    fill: float | None = None
    mean: float = 0.0
    std: float = 1.0

    def __post_init__(self) -> None:
        if not all(map(math.isfinite, (self.fill or 0.0, self.mean, self.std))) or self.std <= 0:
            raise ValueError("fill and mean must be finite, and std positive")


@final
class Embedding(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """How a column of image paths or texts becomes the feature columns `COLUMN[0]`, `COLUMN[1]` and so on.

    Args:
        backbone: the plan's checkpoint, as `hf:NAME@DIGEST`.
        width: the number of features.
        whole: set if the backbone reads all of an image or a long text.
    """

    backbone: str
    width: Annotated[int, msgspec.Meta(gt=0)]
    whole: bool | msgspec.UnsetType = msgspec.UNSET


@final
class ColumnSchema(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """The type and encoding of one feature column.

    Args:
        levels: the categories; nil for numbers and dates.
        dates: "day-first", "month-first" or "unambiguous" for a column of dates; otherwise empty.
        is_binary: whether a numeric column holds only 0 and 1, which match another site's "no" and "yes".
        scale_digest: a digest of the codebook's entry for a numeric column; empty if that changes no value.
        scale: that entry; nil if there is none, or if it is undisclosed.
        unit, decimal, thousands: the unit and the separators with which the numbers are written; empty if unknown.
        na_values: the strings that the site's options declare to be missing values.
        is_absent: set if the site lacks this optional column, so that the other sites decide its type; in the run's
            schema, if any site does.
        embedding: set for the first feature of an embedded column.
    """

    levels: Vocabulary | None = None
    dates: Literal["", "day-first", "month-first", "unambiguous"] = ""
    is_binary: bool = False
    scale_digest: _Word = ""
    scale: Scale | None = None
    unit: _Word = ""
    decimal: _Word = ""
    thousands: _Word = ""
    na_values: tuple[str, ...] = ()
    is_absent: bool | msgspec.UnsetType = msgspec.UNSET
    embedding: Embedding | msgspec.UnsetType = msgspec.UNSET


@final
class Variables(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The plan's variables that a model computes from a raw table.

    Args:
        definitions: the name and the canonical SQL of each, in their order.
        inputs: the format of each column that they read.
        categorical: those of these columns whose numbers are categories.
    """

    definitions: tuple[tuple[str, str], ...]
    inputs: dict[str, ColumnSchema]
    categorical: tuple[str, ...]


@final
class Constants(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The feature columns that have one value at a site, from which the hub tells whether one names that site.

    Args:
        values: each column's value, in the order of the ranks of their names; empty if it has several, or is undisclosed.
        is_guarded: whether the site's policy forbids output per site.
    """

    values: tuple[str, ...]
    is_guarded: bool


@final
class RunSchema(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """How a table becomes a model's features and targets.

    Args:
        names: the names of the feature columns.
        columns: the type and encoding of each, in the same order.
        classes: the classes; nil for regression.
        target: the name of the target column; empty if it is undisclosed.
        is_table: whether the source is a table, and not arrays with named features.
        encoding: how categories become features.
        missing: the source's option for missing values.
        keeps_default_na: whether strings such as "NA" are missing values.
        date_format: the `strptime` format of the dates; empty if it is detected.
        divisor: the number by which the source divides all features, such as 255 for pixels.
        variables: those among the features, or that these depend on; nil if there are none.
        is_float64: whether the model reads unrounded features, as trees do, whose thresholds are values of the rows.
        constants: in a site's answer to the hub, its constant columns, if any. A run's schema has none.
        survey: in a site's answer to a request for the survey of a private setup, its noisy release. In all its answers,
            the surveyed columns have fixed stand-ins for their levels and scales.
        codebook: in the schema of such a run, the entries that the surveys gave.
    """

    names: Vocabulary
    columns: tuple[ColumnSchema, ...]
    classes: Vocabulary | None = None
    target: str = ""
    is_table: bool = True
    encoding: Literal["onehot", "drop_first", "ordinal"] = "onehot"
    missing: Literal["error", "drop", "mean", "keep"] = "error"
    keeps_default_na: bool = True
    date_format: _Word = ""
    divisor: Annotated[float, msgspec.Meta(gt=0, le=1e300)] = 1.0
    variables: Variables | None = None
    is_float64: bool = False
    constants: Constants | msgspec.UnsetType = msgspec.UNSET
    survey: Survey | msgspec.UnsetType = msgspec.UNSET
    codebook: dict[str, LearnedEntry] | msgspec.UnsetType = msgspec.UNSET
    # A sixteenth field would give the map a longer header, and so change the bytes of released messages.

    def __post_init__(self) -> None:
        if len(self.columns) != len(self.names.names):
            raise ValueError("a schema needs one type for each column")
        if self.constants and len(self.constants.values) != len(self.columns):
            raise ValueError("a schema's constants need one entry for each column")

    @property
    def embeddings(self) -> dict[str, Embedding]:
        """The embedded columns, by name."""
        features = zip(self.names.names, self.columns, strict=True)
        return {name.removesuffix("[0]"): column.embedding for name, column in features if column.embedding}

    @property
    def is_sendable(self) -> bool:
        """Whether it is small enough for a control message."""
        return len(msgspec.msgpack.encode(self)) <= MAX_SCHEMA_BYTES

    def order_columns(self, ranks: tuple[int, ...]) -> list[ColumnSchema]:
        """Return the columns in the order of another schema that has the same names, given that schema's ranks."""
        by_rank = dict(zip(self.names.ranks, self.columns, strict=True))
        return [by_rank[rank] for rank in ranks]


def find_embedding(feature: str, recipe: Mapping[str, Any]) -> Embedding | msgspec.UnsetType:
    """Return :attr:`ColumnSchema.embedding` for a feature column of a recipe."""
    entry = recipe.get("embeddings", {}).get(feature.removesuffix("[0]"))
    return msgspec.UNSET if entry is None else msgspec.convert(entry, Embedding)


class Differences(NamedTuple):
    """Where sites that fit one schema seem to mean different things, in sentences. Those on the ``outcome`` can stop a run."""

    outcome: tuple[str, ...] = ()
    columns: tuple[str, ...] = ()
