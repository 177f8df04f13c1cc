"""What a node discloses of its table when it accepts a run, and how a worker learns the schema on which the sites agreed."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

import msgspec

from hansa.core.table.run_schema import RunSchema
from hansa.data import FederatedData
from hansa.data.federated import Packed
from hansa.data.readers.detection.categories import fold
from hansa.data.signature.site_schema import Sharing, align_to_schema, describe_site, get_target, has_schema
from hansa.deployment.worker import output_checks
from hansa.deployment.worker.binding import Binding
from hansa.deployment.worker.confirmed_names import select_confirmed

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


def describe_shared(
    binding: Binding, data: FederatedData, encoded: FederatedData, entries: Mapping[str, Any], *, under_dp: bool
) -> RunSchema | None:
    """Return what an acceptance discloses of the data; None if it has no named columns.

    Args:
        binding: the data's binding, with the plan's codebook.
        data, encoded: as for :func:`~hansa.data.signature.site_schema.describe_site`.
        entries: those of the serialized binding, which hold the policy's ``min_rows``.
        under_dp: whether the plan claims differential privacy, whose noise does not cover the schema.
    """
    if not has_schema(data) or not has_schema(encoded):
        return None

    # A plan's codebook is the only one that adjusts by default. Its author knows what it says.
    options = binding.source_options
    codebook = options.get("codebook")
    has_plan_codebook = options.get("codebook_mismatch") == "adjust" and isinstance(codebook, Mapping)
    public = set(map(fold, codebook)) if has_plan_codebook and codebook else set()

    names = [name for name in (*data.recipe["columns"], get_target(data)) if name]
    names_inferred_levels = not under_dp and not entries.get(DECLARED_LEVELS_ONLY)
    sharing = Sharing(
        columns=frozenset(_select_shared_names(binding, data, names, has_plan_codebook)),
        formats=binding.shares("columns"),
        categories=binding.shares("categories"),
        classes=binding.shares("classes"),
        public=[name for name in names if fold(name) in public],
        min_people=output_checks.read_min_rows(entries) if names_inferred_levels else None,
        declares_classes=bool(binding.classes),
        has_own_codebook=bool(codebook) and not has_plan_codebook,
    )
    return describe_site(data, encoded, sharing)


def _select_shared_names(binding: Binding, data: Packed, names: list[str], has_plan_codebook: bool) -> list[str]:
    """Return the column names that may leave. Those of a file without a header would be a patient's row."""
    if not binding.shares("columns"):
        return []

    table = data.origin.raw.table
    if table is None or "columns" in binding.source_options:  # the source's code or the owner's mapping names them
        return names

    # A plan's codebook could name a cell of the first row. Its target cannot, since a class also occurs in other rows.
    study = data.origin.study
    plan_target = "" if study.find_variable(study.target) else study.target
    options = {**binding.source_options, "target": [name for name in (table.target, plan_target) if name]}
    if has_plan_codebook:
        del options["codebook"]
    return select_confirmed(names, table, True, options) or select_confirmed(
        names, table, binding.publish or (), options
    )
