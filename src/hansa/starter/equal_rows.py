"""Decides whether the rows of tables without an identifier are distinct enough to be held out by their content alone.

A row's key decides whether it is held out. If many rows are equal, the key must include the site's name, or the sites would
hold out the same rows. Otherwise the starter writes ``split_key = "auto"``, which hashes only the content. A simulation
and the nodes then hold out the same rows whatever the files are called.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

import numpy as np

from hansa.data.readers.derived.row_keys import hash_cells
from hansa.starter.site_columns import SiteColumn

_MAX_REPEATED_SHARE: Final = 0.01
"""The limit is low, because the starter may have read only some of the sites, and more rows repeat each other more often."""


def are_rows_distinct(target: SiteColumn, features: Sequence[SiteColumn]) -> bool:
    """Return whether hardly any row repeats another, at its own site or elsewhere; false if no rows are known."""
    contents = {site: hash_cells(part, target.name) for site, part in target.by_site.items()}
    n_rows = sum(map(len, contents.values()))
    if not n_rows:
        return False

    for position, column in enumerate(features, start=1):
        for site, part in column.by_site.items():
            contents[site] += hash_cells(part, column.name)

        # The first few columns of a wide table usually settle it, so the rows are counted after 1, 2, 4 and so on.
        if position.bit_count() == 1 or position == len(features):
            n_distinct = len(np.unique(np.concatenate(list(contents.values()))))
            if n_rows - n_distinct <= _MAX_REPEATED_SHARE * n_rows:
                return True
    return False
