"""The hub's part in a private setup: it turns the nodes' surveys into the run's codebook."""

from __future__ import annotations

from collections.abc import Mapping

from msgspec import UNSET, structs

from hansa.config.toml import tables_of
from hansa.core.table.column_survey import LearnedEntry
from hansa.core.table.run_schema import RunSchema
from hansa.core.table.spelling import fold
from hansa.data.readers.encoding.target import order_classes
from hansa.data.signature.from_schema import build_signature
from hansa.data.signature.learned_schema import apply_codebook
from hansa.deployment.store import Record
from hansa.deployment.wire.data_shape import DataShape, with_encoding
from hansa.privacy.setup.codebook import learn_codebook, require_same_classes


def learn_from_surveys(record: Record, schemas: Mapping[str, RunSchema]) -> dict[str, LearnedEntry]:
    """Return the codebook of a run that is about to start for the first time, from schemas that have their surveys.

    Raises:
        DataError: the surveys do not suffice.
    """
    surveys = {node: schema.survey for node, schema in schemas.items() if schema.survey is not UNSET}

    plan = tables_of(record.described.plan)
    target = plan.get("target", "")  # a plan with several targets has none of them surveyed
    if plan.get("deployment", {}).get("require_same_classes"):
        require_same_classes(surveys, target)

    for_trees = all(schema.is_float64 for schema in schemas.values())
    codebook = learn_codebook(surveys.values(), target, for_trees=for_trees)

    # The hub derives the run's classes from this entry, so it must have the order in which the sites number them.
    positive_class = str(plan.get("preparation", {}).get("positive_class", ""))
    for name, entry in codebook.items():
        if positive_class and fold(name) == fold(target):
            codebook[name] = structs.replace(entry, categories=order_classes(entry.categories, positive_class))
    return codebook


def complete_reports(
    schemas: Mapping[str, RunSchema], shapes: Mapping[str, DataShape], codebook: Mapping[str, LearnedEntry]
) -> tuple[dict[str, RunSchema], dict[str, DataShape]]:
    """Return the schemas and the shapes that the sites would have reported with this codebook in their plan."""
    completed = {node: apply_codebook(structs.replace(site, survey=UNSET), codebook) for node, site in schemas.items()}

    completed_shapes = dict(shapes)
    for node, site in completed.items():
        signature = build_signature(site)
        completed_shapes[node] = with_encoding(shapes[node], signature.features, signature.classes, signature.codes)
    return completed, completed_shapes
