"""How a worker learns the schema on which the sites agreed."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

import msgspec

from hansa.core.table.run_schema import RunSchema
from hansa.data import FederatedData
from hansa.data.signature.site_schema import align_to_schema, has_schema

RUN_SCHEMA: Final = "@run_schema"
"""The entry of a serialized binding with the run's schema."""
DECLARED_LEVELS_ONLY: Final = "@declared_levels_only"
"""The entry that keeps a node from naming any level on the strength of its rows, because its owner has not agreed to that."""


def make_entries(schema: RunSchema | None) -> dict[str, Any]:
    """Return the entry that makes a worker encode its table by a run's schema; none if the run has no schema."""
    return {} if schema is None else {RUN_SCHEMA: msgspec.to_builtins(schema)}


def applies_to(data: FederatedData, entries: Mapping[str, Any]) -> bool:
    """Return whether the run has a schema, and the data has named columns to match with it."""
    return RUN_SCHEMA in entries and has_schema(data)


def align_to_run(data: FederatedData, entries: Mapping[str, Any], *, under_dp: bool) -> FederatedData:
    """Encode the data by the run's schema, if that :func:`applies_to` it.

    Raises:
        DataError: the data does not fit; see :func:`~hansa.data.signature.site_schema.align_to_schema`.
    """
    if RUN_SCHEMA not in entries or not has_schema(data):
        return data
    return align_to_schema(data, msgspec.convert(entries[RUN_SCHEMA], RunSchema), converts_numbers=not under_dp)
