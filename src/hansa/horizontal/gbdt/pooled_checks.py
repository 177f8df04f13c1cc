"""The output checker's rules for boosting, as the server applies them to the pooled counts.

The server knows no node's policy. A client whose node checks training therefore sends a :class:`TreeRules` before each answer in the
setup, with its ``min_rows`` and whether it alters its sums (:mod:`hansa.horizontal.gbdt.site_checks`). The server applies the
largest ``min_rows``: it merges smaller bins, whose edges the model would publish, and discards a tree whose sample of rows
is smaller. It tells the run's owner whenever this, or a client, changes the model.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import Final, NamedTuple

import numpy as np

from hansa.core.disclosure.microaggregation import group_cells
from hansa.core.party import Party
from hansa.core.protocol import Numbered
from hansa.core.round_notes import MERGED_BINS, CodedText, Topic, TreesChanged
from hansa.core.tensor import Array, Tensor
from hansa.errors import DeadlineExpired
from hansa.learners.boosting.grower import Tree

CHECKS_KEY: Final = "setup/checks"
"""The entry of the server's checkpoint that stores its :class:`PooledChecks`."""


class TreeRules(Numbered, frozen=True):
    """A client's notice of its rules, always for round 0.

    Args:
        min_rows: the minimum number of rows in a bin or a tree.
        is_altered: whether the client's sums or trees differ from those of a simulation.
    """

    tag = "hansa.tree-rules/1"
    discloses = "one party's min_rows, and whether its rules have changed its sums or trees"
    plain_contents = ("its min_rows, and whether that rule has changed its sums or trees",)

    min_rows: int
    is_altered: bool


class PooledChecks(NamedTuple):
    """What the clients' notices ask of the server, and what that has changed.

    Args:
        min_rows: the minimum number of rows in a bin or a tree; 0 if no client asks for one.
        altering_parties: the number of clients whose sums or trees differ from those of a simulation.
        merged_columns: the number of columns in which the server merged bins.
    """

    min_rows: int = 0
    altering_parties: int = 0
    merged_columns: int = 0

    def to_tensors(self) -> dict[str, Tensor]:
        """Return the entries that store it in the server's checkpoint; none if no client asks for anything."""
        return {CHECKS_KEY: Tensor(np.array(self, np.float64))} if self.min_rows else {}

    @staticmethod
    def from_tensors(tensors: Mapping[str, Tensor]) -> PooledChecks:
        """Invert :meth:`to_tensors`."""
        return PooledChecks(*map(int, tensors[CHECKS_KEY].array)) if CHECKS_KEY in tensors else PooledChecks()

    def describe_setup(self) -> dict[str, str]:
        """Return the ways in which the checks change every tree, by kind."""
        changes = {}
        if self.merged_columns:
            changes[MERGED_BINS] = (
                f"bins of fewer than {self.min_rows} rows were merged in {self.merged_columns} of the columns"
            )
        if self.altering_parties:
            changes["altered-sums"] = (
                f"{self.altering_parties} of the parties merged their own small bins and left out their small leaves and classes,"
                " or counted people instead of rows"
            )
        return changes


def note_changes(changes: Mapping[str, str]) -> dict[str, str]:
    """Return the note on some changes to the trees, which are given by kind; nothing if there are none."""
    if not changes:
        return {}
    return {Topic.MIN_ROWS: CodedText(", and ".join(changes.values()), TreesChanged(tuple(changes)))}


async def send_notice(me: Party, server: str, min_rows: int, is_altered: bool) -> None:
    """Tell the server a client's rules."""
    await me.send(server, TreeRules(0, min_rows, is_altered))


async def receive_notices(me: Party) -> PooledChecks:
    """Take the notices that have arrived. Each was sent before an answer that the server has already received."""
    min_rows = 0
    altering: set[str] = set()
    while True:
        try:
            sender, notice = await me.recv(TreeRules, within=0.0, until=0)
        except DeadlineExpired:
            return PooledChecks(min_rows, len(altering))

        if notice.min_rows < 2**53:  # the checkpoint stores it as a float
            min_rows = max(min_rows, notice.min_rows)
        if notice.is_altered:
            altering.add(sender)


def merge_small_bins(edges: Array, bin_rows: Array, min_rows: int) -> Array:
    """Return the edges that leave ``min_rows`` rows in each bin, given the rows in each of the present bins.

    >>> merge_small_bins(np.array([40.5, 60.5, 88.5]), np.array([30, 50, 20, 1]), min_rows=5).tolist()
    [40.5, 60.5]
    """
    starts_group = np.diff(group_cells(bin_rows, min_rows)) > 0
    kept: Array = edges[starts_group]
    return kept


def discard_if_small(tree: Tree, min_rows: int) -> Tree:
    """Return a tree without any effect in place of one whose root has too few rows; otherwise the same object.

    A split leaves ``min_samples_leaf`` rows on each side, but ``subsample`` can leave a single row in the root.
    """
    if not min_rows or tree.cover is None or tree.cover[0, 1] >= min_rows:
        return tree
    return replace(tree, value=np.zeros_like(tree.value), cover=np.zeros_like(tree.cover))
