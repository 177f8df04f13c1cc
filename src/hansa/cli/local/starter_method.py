"""The linear model that ``hansa init`` would write without ``--private``, whose settings follow from the sites' data.

The simulation of a private starter plan is compared with this model, to show what DP costs.
"""

from __future__ import annotations

import tomllib
from collections.abc import Mapping
from typing import Any

from hansa.data import FederatedData
from hansa.plan import Plan


def draft_linear_method(plan: Plan, data: FederatedData | Mapping[str, FederatedData]) -> dict[str, Any]:
    """Return the TOML tables of the protocol, learner and aggregation of the starter's linear model without DP.

    This applies only to a plan with embeddings or several targets, because for any other the starter without DP trains trees.
    """
    from hansa.starter.head import format_head  # only a private starter's rehearsal needs the starter

    if isinstance(data, Mapping):  # the data by role, of which a starter's plan has one
        (data,) = data.values()

    shards = map(data.shard, range(len(data)))
    method = format_head(
        [len(shard.train) + len(shard.test) for shard in shards],
        classes=len(data.classes) or None,
        embeddings=len(plan.embeddings),
        columns=max(len(plan.features) - len(plan.embeddings), 0),
        private=False,
        targets=len(plan.targets) or 1,
    )
    return tomllib.loads(method)
