"""What a plan's ``[embeddings]`` imply for its data, its checkpoints and its other settings."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from hansa.config.checkpoints.names import format_pinned, split_digest
from hansa.config.registry import PRETRAINED
from hansa.config.source_strings import to_image_table
from hansa.core.study import Study
from hansa.core.table.spelling import fold
from hansa.plan.data_spec import DataSpec
from hansa.plan.preparation import PlanParts, get_stated_options, list_names


def adapt_data_to_embeddings(fields: Mapping[str, Any]) -> dict[str, Any]:
    """Return ``data`` with a class folder as a table, if a plan with these fields embeds a column; otherwise nothing."""
    data = fields.get("data")
    if not fields.get("embeddings") or not isinstance(data, DataSpec):
        return {}
    return {"data": replace(data, source=to_image_table(data.source))}


def attach_checkpoints(study: Study, checkpoints: Mapping[str, str]) -> dict[str, Any]:
    """Return a plan's ``embeddings``, its ``checkpoints`` with every backbone, and its ``study`` with their digests."""
    completed = dict(checkpoints)
    written = {}
    pinned = {}
    for column, backbone in study.embeddings:
        name, digest = split_digest(backbone)
        completed[name] = completed.get(name) or digest
        written[column] = PRETRAINED + name
        pinned[column] = format_pinned(name, completed[name]) if completed[name] else written[column]

    return {"embeddings": written, "checkpoints": completed, "study": replace(study, embeddings=tuple(pinned.items()))}


def check_embeddings(plan: PlanParts) -> list[str]:
    """Return an error for each setting that an embedding would leave without effect, or the reverse."""
    if not plan.embeddings:
        return []
    if "learner" not in plan.protocol.uses:
        return ["[embeddings] gives the inputs of a [learner], which this plan lacks; remove it"]

    options = get_stated_options(plan)
    named = {option: list_names(options.get(option, ())) for option in ("drop", "encode")}
    named["[codebook]"] = list(plan.codebook)
    return [
        f"[embeddings.{column}] {setting} names this column too; remove it from one of them"
        for column in plan.embeddings
        for setting, names in named.items()
        if fold(column) in map(fold, names)
    ]
