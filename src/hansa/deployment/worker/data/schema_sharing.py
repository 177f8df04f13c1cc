"""How a worker learns the schema on which the sites agreed."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import msgspec

from hansa.core.table.column_survey import to_codebook
from hansa.core.table.run_schema import RunSchema
from hansa.data import FederatedData
from hansa.data.signature.from_schema import build_signature
from hansa.data.signature.rare_levels import RareLevels
from hansa.data.signature.site_schema import align_to_schema, has_schema
from hansa.deployment.worker.data.binding import RUN_SCHEMA
from hansa.errors import ConfigError
from hansa.plan.plan import Plan, with_learned_codebook


def applies_to(data: FederatedData, entries: Mapping[str, Any]) -> bool:
    """Return whether the run has a schema, and the data has named columns to match with it."""
    return RUN_SCHEMA in entries and has_schema(data)


def complete_plan(plan: Plan, entries: Mapping[str, Any]) -> Plan:
    """Return a started run's plan with the codebook that its private setup has learned, if it has one.

    Raises:
        ConfigError: the hub has sent none, or an invalid one.
    """
    if not plan.awaits_codebook:
        return plan

    schema = msgspec.convert(entries.get(RUN_SCHEMA), RunSchema | None)
    if schema is None or schema.codebook is msgspec.UNSET:
        raise ConfigError("the hub has started the run without the result of its private setup; submit it again")
    return with_learned_codebook(plan, to_codebook(schema.codebook))


def read_run_recipe(entries: Mapping[str, Any]) -> Mapping[str, Any] | None:
    """Return how the sites encode their tables; None if the run has no schema, or this server has not been told it."""
    schema = msgspec.convert(entries.get(RUN_SCHEMA), RunSchema | None)
    return None if schema is None else build_signature(schema).recipe


def align_to_run(data: FederatedData, entries: Mapping[str, Any], rare: RareLevels, *, under_dp: bool) -> FederatedData:
    """Encode the data by the run's schema, if that :func:`applies_to` it.

    Raises:
        DataError: the data does not fit; see :func:`~hansa.data.signature.site_schema.align_to_schema`.
    """
    if RUN_SCHEMA not in entries or not has_schema(data):
        return data

    schema = msgspec.convert(entries[RUN_SCHEMA], RunSchema)
    return align_to_schema(data, schema, converts_numbers=not under_dp, rare=rare)
