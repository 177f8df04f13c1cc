"""The data catalogue as text and as HTML. Nodes choose every name in it, so all are escaped."""

from __future__ import annotations

from collections.abc import Sequence

from hansa.core.escaping import printable
from hansa.deployment.wire.catalogue import MAX_DESCRIPTION_CHARS, MAX_LABEL_CHARS, DatasetEntry, NodeEntry
from hansa.reporting.svg_charts import text

HEADS = ("node", "state", "dataset", "columns", "target", "ids", "description")


def list_rows(nodes: Sequence[NodeEntry]) -> list[tuple[str, ...]]:
    """Return one row of :data:`HEADS` per dataset, and one for each node that lists none."""
    rows: list[tuple[str, ...]] = []
    for node in nodes:
        state = "connected" if node.connected else "offline"
        rows += [
            (
                node.name,
                state,
                data.name,
                str(len(data.columns) or "-"),
                data.target,
                ", ".join(data.ids),
                data.description,
            )
            for data in node.datasets
        ] or [(node.name, state, "-", "", "", "", "")]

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
            role = "" if column.role == "feature" else f" ({column.role})"
            classes = f": {', '.join(dataset.classes)}" if column.role == "target" and dataset.classes else ""
            cells.setdefault(column.name, {})[node] = "id" if column.role == "id" else column.type + role + classes

    described = [node for node, dataset in datasets.items() if dataset.columns]
    rows = [(name, *(types.get(node, "-") for node in described)) for name, types in cells.items()]
    heads, *body = [tuple(printable(cell, MAX_LABEL_CHARS) for cell in row) for row in [("column", *described), *rows]]
    return heads, body


def render_table(heads: Sequence[str], rows: Sequence[Sequence[str]]) -> str:
    """Render a plain HTML table for a notebook."""
    head = "".join(f'<th style="text-align: left">{text(cell)}</th>' for cell in heads)
    body = "".join(
        "<tr>" + "".join(f'<td style="text-align: left">{text(cell)}</td>' for cell in row) + "</tr>" for row in rows
    )

    # These classes stop Jupyter from typesetting the text between two dollar signs.
    return f'<table class="tex2jax_ignore mathjax_ignore"><thead><tr>{head}</tr></thead><tbody>{body}</tbody></table>'
