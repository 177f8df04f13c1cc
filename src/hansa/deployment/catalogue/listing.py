"""The data catalogue as text and as HTML. Nodes choose every name in it, so all are escaped."""

from __future__ import annotations

from collections.abc import Sequence

from hansa.core.escaping import printable
from hansa.core.table.run_schema import MAX_DESCRIPTION_CHARS
from hansa.core.table.table import LINKED_ROWS
from hansa.deployment.wire.catalogue import MAX_LABEL_CHARS, ColumnEntry, DatasetEntry, NodeEntry
from hansa.presentation.templating import render_page

HEADS = ("node", "state", "dataset", "columns", "target", "ids", "description")


def list_rows(nodes: Sequence[NodeEntry]) -> list[tuple[str, ...]]:
    """Return one row of :data:`HEADS` per dataset, and one for each node that lists none."""
    rows: list[tuple[str, ...]] = []
    for node in nodes:
        state = "connected" if node.connected else "offline"
        if not node.datasets:
            rows.append((node.name, state, "-", "", "", "", ""))

        for dataset in node.datasets:
            columns = str(len(dataset.columns)) if dataset.columns else "-"
            ids = ", ".join(dataset.ids)
            rows.append((node.name, state, dataset.name, columns, dataset.target, ids, dataset.description))

    return [tuple(printable(cell, MAX_DESCRIPTION_CHARS) for cell in row) for row in rows]


def group_by_name(nodes: Sequence[NodeEntry]) -> dict[str, dict[str, DatasetEntry]]:
    """Return the datasets by name, then by node."""
    groups: dict[str, dict[str, DatasetEntry]] = {}
    for node in nodes:
        for dataset in node.datasets:
            groups.setdefault(dataset.name, {})[node.name] = dataset
    return dict(sorted(groups.items()))


def compare_columns(datasets: dict[str, DatasetEntry]) -> tuple[tuple[str, ...], list[tuple[str, ...]]]:
    """Return the heads and rows of a table of each column's type at each node, with "-" where a node lacks it."""
    cells: dict[str, dict[str, str]] = {}
    for node, dataset in datasets.items():
        for column in dataset.columns:
            cells.setdefault(column.name, {})[node] = _describe_column(column, dataset)

    nodes = [node for node, dataset in datasets.items() if dataset.columns]
    heads = _escape(["column", *nodes])
    rows = []
    for name, by_node in cells.items():
        types = [by_node.get(node, "-") for node in nodes]
        rows.append(_escape([name, *types]))
    return heads, rows


def _describe_column(column: ColumnEntry, dataset: DatasetEntry) -> str:
    """Return a column's type, with its role unless it is a feature, and with the classes if it is the target."""
    if column.role == "id":
        return "id"

    description: str = column.type
    rows_entry = f"{column.name.partition('.')[0]}.{LINKED_ROWS}"
    if column.role == "outcome" and any(other.name == rows_entry for other in dataset.columns):
        description += " (linked)"
    elif column.role != "feature":
        description += f" ({column.role})"
    if column.role == "target" and dataset.classes:
        description += f": {', '.join(dataset.classes)}"
    return description


def _escape(labels: Sequence[str]) -> tuple[str, ...]:
    """Return the labels shortened and without control characters, so that they are safe to print."""
    return tuple(printable(label, MAX_LABEL_CHARS) for label in labels)


def compare_datasets(nodes: Sequence[NodeEntry]) -> dict[str, tuple[tuple[str, ...], list[tuple[str, ...]]]]:
    """Return the table of :func:`compare_columns` for each dataset, by its name."""
    return {name: compare_columns(datasets) for name, datasets in group_by_name(nodes).items()}


def render_table(heads: Sequence[str], rows: Sequence[Sequence[str]], nodes: Sequence[NodeEntry] = ()) -> str:
    """Render a table for a notebook, and below it the columns of the datasets of ``nodes``."""
    return render_page("notebook/listing.html", heads=heads, rows=rows, datasets=compare_datasets(nodes))
