"""A node's disclosure control for a training run: the owner's consent to metrics per site, and the check of the table."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from msgspec import structs

from hansa.core.examples import Shard
from hansa.data.training_check import check_table, needs_check
from hansa.deployment.worker.data import binding
from hansa.deployment.worker.data.output_checks import ASKS_OWNER
from hansa.plan import Plan


def guard_training(shard: Shard, plan: Plan, entries: Mapping[str, Any]) -> Shard:
    """Return a data owner's shard as the plan may train on it."""
    if shard.output_checker is not None and plan.shows_site_metrics and entries.get(ASKS_OWNER):
        shard = structs.replace(shard, output_checker=replace(shard.output_checker, allows_per_site_output=True))
    if not needs_check(plan, shard):
        return shard

    # A codebook that the binding names by its path may declare any column.
    codebook = binding.read_serialized(entries).source_options.get("codebook") or {}
    declared = codebook if isinstance(codebook, Mapping) else (shard.recipe or {}).get("columns", ())
    return check_table(shard, declared)
