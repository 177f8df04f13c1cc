"""Sketches of the rows behind exact queries and models without DP. A worker makes them, and its node stores and compares them."""

from __future__ import annotations

from hashlib import sha256
from typing import Literal, TypeAlias, final

import msgspec

SketchKind: TypeAlias = Literal["rows", "group", "values", "content"]
"""What is sketched: the rows of a sum, those of a level or a condition, the terms of a sum, or some columns of the cohort.

The first three know a person by all columns. The last ignores the other columns, so it outlasts a change to them.
"""


@final
class RowSketch(msgspec.Struct, frozen=True):
    """One sketch, with the digests that tell why it differs from another.

    Args:
        kind: what is sketched.
        people, checksums: see :meth:`hansa.core.disclosure.row_sets.ContentSketcher.sketch`.
        table: a digest of all rows of the site.
        definitions: a digest of the rows that the cohort and the variables keep; for values, of how they are computed.
        selection: a digest of the rows that listed levels, weights and a formula keep.
        columns: the stored columns whose values enter the sums.
        study: a digest of the plan's encoded definitions.
        is_model: whether a model is trained or evaluated on the rows, and not a query answered.
    """

    kind: SketchKind
    people: int
    checksums: bytes
    table: str
    definitions: str = ""
    selection: str = ""
    columns: tuple[str, ...] = ()
    study: str = ""
    is_model: bool = False


@final
class EarlierQuery(msgspec.Struct, frozen=True):
    """A query without stored sketches: its encoded definitions, which may be empty, and its columns."""

    definitions: str
    columns: tuple[str, ...]


@final
class SketchRequest(msgspec.Struct, frozen=True):
    """A node's request to sketch the rows that a plan uses.

    Args:
        min_rows: fewer people than this are few.
        earlier: further queries to sketch.
        answered_version: a version of the data on which the node has answered this plan, so that it has the sketches.
        has_exact_model: whether the plan trains or evaluates a model whose rows no noise protects.
    """

    min_rows: int
    earlier: tuple[EarlierQuery, ...] = ()
    answered_version: str = ""
    has_exact_model: bool = False

    def is_repeat(self, version: str | None) -> bool:
        """Return whether the node has all the sketches already, given the data's current version."""
        return version == self.answered_version and not self.earlier


@final
class RunSketches(msgspec.Struct, frozen=True):
    """The sketches of a run, a digest of all rows of the site, and one of the cohort's values that the run reads."""

    sketches: tuple[RowSketch, ...]
    table: str
    content: str = ""


def make_digest(*parts: object) -> str:
    """Return a short digest of values that MessagePack can encode."""
    return sha256(msgspec.msgpack.encode(parts)).hexdigest()[:16]
