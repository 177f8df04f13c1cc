"""What a site discloses of its table when it accepts a run."""

from __future__ import annotations

import warnings
from collections.abc import Collection, Mapping

from msgspec import structs

from hansa.core.study.embeddings import find_embedded_column
from hansa.core.table.run_schema import Constants, RunSchema
from hansa.data.federated import FederatedData, Packed
from hansa.data.readers.detection.categories import fold
from hansa.data.signature.rare_levels import RareLevels
from hansa.data.signature.site_schema import (
    Sharing,
    describe_site,
    find_rare_levels,
    get_target,
    has_schema,
    list_constants,
)
from hansa.data.site.binding import Binding
from hansa.data.site.confirmed_names import select_confirmed
from hansa.data.site.preparation import PreparedSite
from hansa.errors import join_names


def find_omitted_levels(site: PreparedSite, min_people: int) -> RareLevels:
    """Return the rare levels that a site keeps out of a run."""
    request = site.request

    # Under DP, a threshold on exact counts would let one person change the others' features. A finished model has its levels.
    if request.dp_unit or request.model_signature or request.form == "table":
        return {}
    return find_rare_levels(site.divided, min_people)


def explain_omitted_levels(columns: Collection[str]) -> tuple[str, ...]:
    """Return the note on the columns that have rare levels, if any do. Only whoever holds the table may see it."""
    if not columns:
        return ()

    note = (
        f"categories of {join_names([repr(name) for name in columns])} that too few people hold are not shared, and are"
        " encoded as zero unless another site names them; an empty cell counts as the category 'missing'; to keep them,"
        " list all in the plan's codebook"
    )
    return (note,)


def describe_shared(
    binding: Binding, data: FederatedData, encoded: FederatedData, min_people: int | None
) -> RunSchema | None:
    """Return what an acceptance discloses of the data; None if it has no named columns.

    Args:
        binding: the data's binding, with the plan's codebook.
        data, encoded: as for :func:`~hansa.data.signature.site_schema.describe_site`.
        min_people: as in :class:`~hansa.data.signature.site_schema.Sharing`.
    """
    if not has_schema(data) or not has_schema(encoded):
        return None
    return describe_site(data, encoded, _choose_sharing(binding, data, min_people))


def add_constants(
    schema: RunSchema, binding: Binding, data: FederatedData, min_people: int | None, *, is_guarded: bool
) -> RunSchema:
    """Return the result of :func:`describe_shared` with what :mod:`hansa.data.signature.site_features` needs."""
    if not has_schema(data) or len(data) > 1:  # a partitioned source holds all parties' rows
        return schema

    values = list_constants(data, schema, _choose_sharing(binding, data, min_people))
    if not any(values):
        return schema

    # A constant leaves only where a level would. Otherwise nobody but the owner can judge it.
    extended = structs.replace(schema, constants=Constants(values, is_guarded))
    if binding.shares("categories") and min_people is not None and extended.is_sendable:
        return extended

    names = [
        repr(name)
        for name, rank in zip(schema.names.labels, schema.names.ranks, strict=True)
        if values[rank] not in ("", "0", "1")
    ]
    if is_guarded and names:
        warnings.warn(
            f"a constant feature can name its site despite per_site_output = false, and this run cannot check that for"
            f" {join_names(names)}; drop it unless other sites have the same value",
            stacklevel=2,
        )
    return schema


def _choose_sharing(binding: Binding, data: Packed, min_people: int | None) -> Sharing:
    # The author of a plan's codebook knows what it says.
    codebook = binding.source_options.get("codebook")
    has_plan_codebook = _has_plan_codebook(binding)
    public = set(map(fold, codebook)) if has_plan_codebook and codebook else set()

    names = [name for name in (*data.recipe["columns"], get_target(data)) if name]
    return Sharing(
        columns=frozenset(_select_shared_names(binding, data, names, has_plan_codebook)),
        formats=binding.shares("columns"),
        categories=binding.shares("categories"),
        classes=binding.shares("classes"),
        public=[name for name in names if fold(name) in public],
        min_people=min_people,
        declares_classes=bool(binding.classes),
        has_own_codebook=bool(codebook) and not has_plan_codebook,
    )


def list_unshared_columns(binding: Binding, data: FederatedData) -> tuple[str, ...]:
    """Return the columns of the features whose names may not leave the site."""
    if not has_schema(data):
        return ()

    names = [name for name in (*data.recipe["columns"], get_target(data)) if name]
    shared = set(_select_shared_names(binding, data, names, _has_plan_codebook(binding)))
    embedded = data.recipe.get("embeddings", ())  # the plan names these
    return tuple(name for name in names if name not in shared and not find_embedded_column(name, embedded))


def _has_plan_codebook(binding: Binding) -> bool:
    """Return whether a binding's codebook is the plan's, which is the only one that adjusts by default."""
    options = binding.source_options
    return options.get("codebook_mismatch") == "adjust" and isinstance(options.get("codebook"), Mapping)


def _select_shared_names(binding: Binding, data: Packed, names: list[str], has_plan_codebook: bool) -> list[str]:
    """Return the column names that may leave. Those of a file without a header would be a patient's row."""
    if not binding.shares("columns"):
        return []

    table = data.origin.raw.table
    if table is None or "columns" in binding.source_options:  # the source's code or the owner's mapping names them
        return names

    # A plan's codebook could name a cell of the first row. Its target cannot, since a class also occurs in other rows.
    study = data.origin.study
    plan_targets = [name for name in study.predicted if not study.find_variable(name)]
    options = {**binding.source_options, "target": [name for name in (table.target, *plan_targets) if name]}
    if has_plan_codebook:
        del options["codebook"]
    return select_confirmed(names, table, True, options) or select_confirmed(
        names, table, binding.publish or (), options
    )
