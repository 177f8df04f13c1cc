"""``hansa data``: the federation's nodes and their published datasets."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Annotated, Any

import msgspec
import typer

from hansa.cli.home import Home, hint, home_of, same_home, table, terminal
from hansa.cli.output import Json, emit, show
from hansa.errors import ConfigError, nearest

if TYPE_CHECKING:
    from hansa.deployment.wire.catalogue import NodeEntry


def list_data(
    name: Annotated[str, typer.Argument(metavar="[NAME]", help="Show this dataset's columns at each node.")] = "",
    home: Home = None,
    json: Json = False,
    *,
    codebook: Annotated[
        bool, typer.Option("--codebook", help="Print a codebook for a plan, drafted from what the nodes share of NAME.")
    ] = False,
) -> None:
    """List the nodes and the datasets that they publish.

    A node's owner publishes a dataset with publish = true in its [data.NAME] table.
    """
    home_dir = home_of(home, "hansa data")
    from hansa.deployment import client
    from hansa.deployment.catalogue import listing

    if codebook and (json or not name):
        raise ConfigError("--codebook prints TOML for one dataset; run: hansa data NAME --codebook")

    nodes = client.list_nodes(client.credentials_at(home_dir))
    if codebook:
        from hansa.deployment.catalogue.codebook_draft import draft_codebook

        show(draft_codebook(nodes, name).rstrip("\n"))
        return

    datasets = listing.group_by_name(nodes)
    if name and name not in datasets:
        suggestion = nearest(name, datasets) if datasets else "none is published"
        raise ConfigError(f"no node publishes a dataset {name!r} that you may use; {suggestion}")

    if name:
        # Keep only the nodes that publish this dataset, and omit their other datasets.
        by_node = datasets[name]
        nodes = [
            msgspec.structs.replace(node, datasets=(by_node[node.name],)) for node in nodes if node.name in by_node
        ]

    if json:
        emit(_to_json(nodes))
        return

    show(table(listing.list_rows(nodes), listing.HEADS, terminal()))
    if not datasets:
        hint("no dataset is published for you; a node's owner sets publish = true in [data.NAME] of node.toml")
    elif not name and len(datasets) > 1:
        hint(f"show a dataset's columns: hansa data NAME{same_home(home)}")
    else:
        only_name = name or min(datasets)
        heads, rows = listing.compare_columns(datasets[only_name])
        if rows:
            show(f"\n{table(rows, heads)}")
        if any(dataset.hides_columns and not dataset.columns for dataset in datasets[only_name].values()):
            hint('"-" means that a node has not published its columns; hansa doctor at that node shows its owner why')


def _to_json(nodes: Sequence[NodeEntry]) -> list[dict[str, Any]]:
    """Return the nodes as plain data. Each dataset's target and ids are properties, so they have to be added."""
    entries: list[dict[str, Any]] = msgspec.to_builtins(nodes)
    for node, entry in zip(nodes, entries, strict=True):
        for dataset, fields in zip(node.datasets, entry["datasets"], strict=True):
            fields |= {"target": dataset.target, "ids": dataset.ids}
    return entries
