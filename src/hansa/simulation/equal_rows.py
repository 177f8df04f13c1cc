"""The warning for a plan that holds out equal rows at all sites at once.

A row's key decides whether it is held out. If the key is a hash of the content alone, equal rows of different sites are all
held out or all trained on, whereas the confidence intervals assume that each row is drawn independently.
"""

from __future__ import annotations

from typing import Final

import numpy as np

from hansa.core.row_keys import SITE_AND_CONTENT
from hansa.data import FederatedData
from hansa.data.federated import Packed
from hansa.data.readers.derived.embeddings import reads_images
from hansa.plan import Plan
from hansa.plan.preparation import has_site_keys, is_keyed_by_content

_MAX_MEAN_COPIES: Final = 1.2
"""A score's variance grows by up to the mean number of rows that share a row's key.

At this limit, a standard error grows by up to 10%, because √1.2 ≈ 1.1.
"""


def list_equal_row_warnings(plan: Plan, data: FederatedData) -> list[str]:
    """Warn if so many rows share their key with another site's that the confidence intervals are too narrow."""
    # Under DP, each node's secret keeps its split independent of the others'.
    if not is_keyed_by_content(plan) or has_site_keys(plan) or plan.dp_unit or not isinstance(data, Packed):
        return []

    origin = data.origin
    if origin.row_keys is None or origin.persons is not None or not origin.test:
        return []

    # The equal rows of one site have different keys, so a key can repeat only at another site.
    _, counts = np.unique(origin.row_keys[data.rows], return_counts=True)
    mean_copies = np.average(counts, weights=counts)
    if mean_copies <= _MAX_MEAN_COPIES:
        return []

    # An image's key is its file name, which many sites share although their images differ.
    if any(reads_images(backbone) for _, backbone in plan.study.embeddings):
        return []

    share = counts[counts > 1].sum() / counts.sum()
    text = (
        f"{share:.0%} of the rows equal a row of another site, and equal rows are held out together, so the confidence"
        f' intervals are too narrow; set split_key = "{SITE_AND_CONTENT}" under [preparation]'
    )
    return [text]
