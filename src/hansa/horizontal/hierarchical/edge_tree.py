"""The topology of hierarchical FL: a tree of edge servers between the root server and the clients."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Final, final

from hansa.errors import ConfigError

SERVER: Final = "server"


@final
@dataclass(frozen=True)
class EdgeTree:
    """A tree of edge servers.

    Args:
        below: the child edges of the server and of each inner edge.
        regions: the clients of each leaf edge; empty if the plan does not name them.
        depths: the depth of each edge; the server's children have depth 1.
    """

    below: Mapping[str, Sequence[str]]
    regions: Mapping[str, Sequence[str]]
    depths: Mapping[str, int]

    @property
    def leaves(self) -> tuple[str, ...]:
        """The names of the leaf edges, whose children are clients."""
        return tuple(self.regions)

    def get_parent(self, edge: str) -> str:
        """Return the parent of an edge: another edge, or the server."""
        return next(name for name, edges in self.below.items() if edge in edges)


def build_balanced_tree(counts: Sequence[int]) -> EdgeTree:
    """Return the balanced tree in which the server has ``counts[0]`` children, each of them ``counts[1]``, and so on.

    >>> tree = build_balanced_tree([2, 2])
    >>> tree.below["server"], tree.below["edge-2"]
    (('edge-1', 'edge-2'), ('edge-2-1', 'edge-2-2'))
    """
    below: dict[str, Sequence[str]] = {}
    depths: dict[str, int] = {}
    level = [SERVER]
    for depth, count in enumerate(counts, 1):
        next_level: list[str] = []
        for parent in level:
            prefix = "edge" if parent == SERVER else parent
            below[parent] = tuple(f"{prefix}-{number}" for number in range(1, count + 1))
            next_level += below[parent]
        level = next_level
        depths |= dict.fromkeys(level, depth)

    return EdgeTree(below, dict.fromkeys(level, ()), depths)


def build_named_tree(members: Mapping[str, Sequence[str]]) -> EdgeTree:
    """Return the tree with the given children (clients or edges) per edge. Edges without a parent attach to the server.

    >>> tree = build_named_tree({"north": ("a", "b"), "south": ("c",), "east": ("d",), "coast": ("south", "east")})
    >>> tree.below, tree.depths["east"]
    ({'server': ('north', 'coast'), 'coast': ('south', 'east')}, 2)

    Raises:
        ConfigError: the edges do not form a tree.
    """
    parents: dict[str, str] = {}
    for edge, names in members.items():
        if not names:
            raise ConfigError(f"Hierarchical: the edge {edge!r} has no members")
        n_edges = sum(name in members for name in names)
        if 0 < n_edges < len(names):
            raise ConfigError(
                f"Hierarchical: {edge!r} has parties and edges; put its parties under an edge of their own"
            )

        for name in names:
            if name in parents:
                raise ConfigError(f"Hierarchical: {name!r} belongs to two edges; name each once")
            parents[name] = edge

    below = {SERVER: tuple(edge for edge in members if edge not in parents)}
    below |= {edge: tuple(names) for edge, names in members.items() if names[0] in members}

    # A breadth-first walk from the server, which does not reach the edges of a cycle.
    depths: dict[str, int] = {}
    depth = 1
    level = below[SERVER]
    while level:
        depths |= dict.fromkeys(level, depth)
        depth += 1
        level = tuple(child for edge in level for child in below.get(edge, ()))

    cycle = [edge for edge in members if edge not in depths]
    if cycle:
        raise ConfigError(
            f"Hierarchical: the edges {', '.join(cycle)} form a cycle and are not connected to the server"
        )

    regions = {edge: tuple(names) for edge, names in members.items() if edge not in below}
    return EdgeTree(below, regions, depths)
