"""The data catalogue's messages: what a node publishes about its datasets, and the hub's listing of it."""

from __future__ import annotations

from typing import Annotated, Final, Literal, final

import msgspec

from hansa.core.message import Message
from hansa.core.table.run_schema import MAX_DESCRIPTION_CHARS

MAX_DATASETS: Final = 100
MAX_COLUMNS: Final = 2000
MAX_CLASSES: Final = 100
MAX_CATEGORIES: Final = 1000
MAX_SUBMITTERS: Final = 1000
MAX_LABEL_CHARS: Final = 200
MAX_CATALOGUE_BYTES: Final = 1 << 19
"""Maximum encoded size of one node's catalogue."""

Label = Annotated[str, msgspec.Meta(max_length=MAX_LABEL_CHARS)]
ColumnType = Literal["number", "boolean", "category", "string", "date", "unknown"]
ColumnRole = Literal["feature", "target", "outcome", "id"]
Private = Literal["columns", "categories", "classes", "statistics"]


@final
class ColumnEntry(msgspec.Struct, frozen=True, omit_defaults=True, forbid_unknown_fields=True):
    """A column of a published table.

    Args:
        name: the column's name.
        type: "number", "boolean", "category" (strings that have numeric codes), "string", "date", or "unknown" for an
            ID or a column that cannot be parsed.
        role: "feature", "target", "outcome" (the event or exposure beside the target, or a linked table's column
            as TABLE.COLUMN) or "id".
        categories: its categories or classes, if the owner shares them.
    """

    name: Label
    type: ColumnType
    role: ColumnRole
    categories: Annotated[tuple[Label, ...], msgspec.Meta(max_length=MAX_CATEGORIES)] | msgspec.UnsetType = (
        msgspec.UNSET
    )


@final
class DatasetEntry(msgspec.Struct, frozen=True, omit_defaults=True, forbid_unknown_fields=True):
    """A published dataset.

    Args:
        name: the name under which the node binds it.
        description: its owner's description.
        columns: the columns that a plan can use; empty if the dataset is no table or could not be described.
        classes: the target's classes, if the owner declared them.
        hides_columns: whether the table has further columns, which its owner dropped, reserved or has not confirmed.
        has_codebook: whether the binding has its own codebook, which replaces a plan's.
        private: what a run does not learn although its model needs it: the "columns", "categories" or "classes" that the
            owner does not share, and the "statistics" of standardization. Omitted if there is none.
    """

    name: Label

    description: Annotated[str, msgspec.Meta(max_length=MAX_DESCRIPTION_CHARS)] = ""
    columns: Annotated[tuple[ColumnEntry, ...], msgspec.Meta(max_length=MAX_COLUMNS)] = ()
    classes: Annotated[tuple[Label, ...], msgspec.Meta(max_length=MAX_CLASSES)] = ()
    hides_columns: bool = False
    has_codebook: bool = False
    private: Annotated[tuple[Private, ...], msgspec.Meta(max_length=4)] | msgspec.UnsetType = msgspec.UNSET

    @property
    def target(self) -> str:
        """The name of the target column; empty if there is none."""
        return next((column.name for column in self.columns if column.role == "target"), "")

    @property
    def ids(self) -> tuple[str, ...]:
        """The names of the ID columns."""
        return tuple(column.name for column in self.columns if column.role == "id")


@final
class Publication(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A dataset with its audience.

    Args:
        dataset: what the hub lists.
        submitters: those whom the node's policy allows to use it, as the policy spells them, or "*". The hub lists the
            dataset to no other submitter, and these names to nobody.
    """

    dataset: DatasetEntry
    submitters: Annotated[tuple[Label, ...], msgspec.Meta(max_length=MAX_SUBMITTERS)]


class Catalogue(Message, frozen=True):
    """All datasets that a node publishes, at most 2^19 bytes. It replaces the node's previous catalogue.

    Args:
        publications: the datasets; empty to withdraw all.
        complete: whether the node binds no other dataset, and publishes no mere selection of a table's columns.
    """

    tag = "hansa.control.catalogue/1"
    discloses = "the names, columns and column types of the datasets that the owner publishes, and who may use them"

    publications: Annotated[tuple[Publication, ...], msgspec.Meta(max_length=MAX_DATASETS)] = ()
    complete: bool = False


class ListNodes(Message, frozen=True):
    """Request for the federation's nodes and their published datasets.

    Args:
        after: the pagination cursor: the last node of the previous page.
    """

    tag = "hansa.api.list-nodes/1"
    discloses = "only the caller's identity"

    after: Label = ""


@final
class NodeEntry(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A node with the published datasets that the caller may see.

    Args:
        name: the node's name.
        connected: whether it is connected.
        datasets: its datasets.
        complete: whether it has no other dataset that the caller may use, and publishes no mere selection of columns.
        published: when its catalogue last changed, in POSIX seconds on the hub's clock; nil if no dataset is listed.
    """

    name: Label
    connected: bool
    datasets: tuple[DatasetEntry, ...] = ()
    complete: bool = False
    published: float | None = None


class NodeList(Message, frozen=True):
    """One page of the federation's nodes.

    Args:
        nodes: sorted by name.
        more: whether further nodes follow.
    """

    tag = "hansa.api.node-list/1"
    discloses = "the nodes' names, their connection status and their published datasets"

    nodes: tuple[NodeEntry, ...]
    more: bool = False
