"""The sums and tallies of a Table 1 in release 0.4.0. Each function takes today's form, and keeps it if the peers know it."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Final

from hansa.analytics.table import Table
from hansa.analytics.table_one.suppression import Layout, RelatedVariables
from hansa.core.disclosure import Combinations, Support
from hansa.core.wire_features import Peers, WireFeature

_FORMER_CELL_SUMS: Final = ("counts", "moments")


def adapt_layout(layout: Layout, peers: Peers) -> Layout:
    """Return the layout of the cells. Formerly, a variable's missing values shared a category with its rare and unlisted ones."""
    if peers.support(WireFeature.TABLE_ONE_COUNTS):
        return layout

    # A variable without levels has the same two categories in both layouts: with a value, and without one.
    sizes = [max(2, size - 1) for size in layout.sizes]
    return replace(layout, sizes=sizes, separates_missing=False)


def adapt_cell_sums[Entry](entries: Mapping[str, Entry], peers: Peers) -> Mapping[str, Entry]:
    """Return the sums of the cells, or their shapes. Formerly, neither people nor fractional weights were counted."""
    if peers.support(WireFeature.TABLE_ONE_COUNTS):
        return entries
    return {name: entries[name] for name in _FORMER_CELL_SUMS}


def adapt_related_variables(support: RelatedVariables, labels: Sequence[str], peers: Peers) -> Support[Table]:
    """Return the support for nearly equal variables. The former finding cannot name one, and so refuses the whole table."""
    if peers.support(WireFeature.TABLE_ONE_COUNTS):
        return support
    return Combinations("combinations", labels, support.values)
