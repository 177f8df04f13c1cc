"""A published dataset as a plan with a cohort or variables sees it, for the check before submission."""

from __future__ import annotations

from collections.abc import Iterator

from msgspec import structs

from hansa.core.study import Study
from hansa.core.study.definitions import fold_name
from hansa.core.table.table import OPTIONAL_HINT
from hansa.data.site.request import DataRequest
from hansa.deployment.wire.catalogue import ColumnEntry, DatasetEntry
from hansa.errors import nearest
from hansa.plan.preparation import list_names


def list_missing_columns(study: Study, dataset: DatasetEntry) -> Iterator[str]:
    """Yield a sentence for each column that the study reads and the dataset does not publish."""
    names = [column.name for column in dataset.columns if column.role != "id"]
    usable = set(map(fold_name, [*names, *study.optional_columns]))
    for name in study.columns:
        if fold_name(name) not in usable:
            hint = f"{nearest(name, names)} ({OPTIONAL_HINT})"
            yield f"the plan's definitions read the column {name!r}, which {dataset.name!r} lacks; {hint}"


def apply_request(request: DataRequest, dataset: DatasetEntry) -> DatasetEntry:
    """Return a dataset's entry with the plan's variables, whose types are unknown, and with its target and features."""
    study = request.study
    stated = {} if request.source is None else request.source.options
    options = {**stated, **dict(study.options)}
    dropped = {fold_name(name) for option in ("drop", "ids", "party") for name in list_names(options.get(option, ()))}
    encoded = set(map(fold_name, list_names(options.get("encode", ()))))

    columns = {fold_name(column.name): column for column in dataset.columns}
    for name in study.optional_columns:
        columns.setdefault(fold_name(name), ColumnEntry(name, "unknown", "feature"))
    for variable in study.variables:
        columns[fold_name(variable.name)] = ColumnEntry(variable.name, "unknown", "feature")

    predicted = study.predicted or [dataset.target or str(options.get("target", ""))]
    targets = set(map(fold_name, predicted))
    features = set(map(fold_name, study.features))
    target_columns = set(map(fold_name, study.trace_columns(predicted)))
    for key, column in columns.items():
        is_feature = key in features if features else column.role == "feature" and key not in target_columns
        if key in targets:
            columns[key] = structs.replace(column, role="target")
        elif column.role != "id":  # a query can read an outcome, but a model does not
            columns[key] = structs.replace(
                column,
                role="feature" if is_feature and key not in dropped else "outcome",
                type="category" if key in encoded else column.type,
            )

    return structs.replace(dataset, columns=tuple(columns.values()))
