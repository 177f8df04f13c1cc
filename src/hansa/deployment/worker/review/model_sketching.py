"""Sketches the rows on which a plan trains or evaluates a model without DP.

Two runs on nearly the same rows reveal the few people in which they differ. A sketch is a short summary of a set of rows, by
which :mod:`hansa.deployment.guard.ledger.row_history` detects such a pair.

The training rows and the test rows count as one set, because a run releases totals of both. A table is sketched with the
hashes of :mod:`.sketching`, so that a model can be compared with a query.
"""

from __future__ import annotations

import json
import os
from collections.abc import Iterable, Sequence
from contextlib import suppress
from hashlib import blake2b
from typing import Final

import numpy as np
from msgspec.structs import replace

from hansa.core.disclosure.row_sets import ContentSketcher
from hansa.core.study import Study, restrict_study, select_cohort
from hansa.core.study.definitions import fold_name
from hansa.core.table import IN_COHORT, Table
from hansa.core.tensor import Array
from hansa.data import Dataset
from hansa.data.lazy.parties import ExampleFile, LocalDataset
from hansa.data.site.preparation import PreparedSite
from hansa.deployment.wire.row_sketches import RowSketch, RunSketches, SketchRequest, make_digest
from hansa.deployment.wire.worker_messages import Measured
from hansa.deployment.worker.data.bound_data import BoundData
from hansa.deployment.worker.review.sketching import SiteRows, tells_people_apart
from hansa.errors import DataError

_MAX_OWN_SKETCHES: Final = 100
"""Only this many columns get a sketch of their own, because a node keeps 2 kB for each column and version."""
_UNNAMED: Final = "values"
"""What the owner reads in place of the columns, for data that has none."""


def add_model_sketches(
    of_queries: tuple[RunSketches, ...], bound: BoundData, measured: Measured, request: SketchRequest
) -> tuple[RunSketches, ...]:
    """Return the sketches of this run, and then, for a table, those of each earlier query in the request.

    ``of_queries`` is the result of :func:`.sketching.sketch_plan`. It has the same layout, or is empty if the plan has no
    queries. If the node has the sketches of this version of the data already, the result is one empty entry.
    """
    if bound.site.request.form not in ("features", "float64"):  # the plan makes no examples of the rows
        return of_queries
    if request.is_repeat(str(measured.version)):
        return (RunSketches((), table=""),)

    table = _find_table(bound.site)
    if table is None:
        return _sketch_examples(bound.source)

    site = SiteRows(table.hide_auxiliary().without_variables(), request.min_rows)
    of_model = _sketch_table(site, bound, measured.use.columns if measured.use else ())
    if not of_queries:
        return of_model, *map(site.sketch_earlier, request.earlier)

    own, *of_earlier = of_queries
    content = make_digest(own.content, of_model.content)
    return RunSketches((*own.sketches, *of_model.sketches), own.table, content), *of_earlier


def _find_table(site: PreparedSite) -> Table | None:
    """Return all rows of a site, with those that the plan leaves out; None if its source is no table."""
    tables = site.divided.origin.tables
    return site.find_party_table() if tables is None else tables(site.index)


def _sketch_table(site: SiteRows, bound: BoundData, features: Sequence[str]) -> RunSketches:
    """Sketch the rows of a table that become examples, and the columns that are read of them."""
    study = restrict_study(bound.site.binding.study, site.table)
    cohort = select_cohort(study, site.table.with_empty_columns(study.optional_columns))
    in_cohort = cohort.attrition.excluded_by == IN_COHORT if cohort.attrition else np.ones(len(cohort), bool)
    is_used = in_cohort & _find_kept_rows(bound.source, site.table)
    used = site.table.take(np.flatnonzero(is_used))

    # The cohort's digest includes the rows that are dropped for missing values. As for a query, it shows whether two runs
    # differ in their cohorts or only in those rows.
    cohort_digest = make_digest(site.sketcher.sketch(np.flatnonzero(in_cohort)))
    people, checksums = site.sketcher.sketch(np.flatnonzero(is_used))
    rows = RowSketch("rows", people, checksums, site.digest, cohort_digest, cohort_digest)

    # The sketches of the content stay comparable if an export changes another column in every row.
    names = _list_stored_columns(study, used, [*features, cohort.target])
    content = site.sketch_content(study, used, names)
    covered = [(rows, names), (content, names)]
    for name in names[:_MAX_OWN_SKETCHES]:
        with suppress(DataError):  # a column that only a learner's own reader can parse
            if tells_people_apart(used[name]):
                covered.append((site.sketch_content(study, used, [name]), [name]))

    study_digest = make_digest(json.dumps(study.to_dict()))
    sketches = tuple(
        replace(
            sketch, columns=tuple(sorted(map(fold_name, columns))) or (_UNNAMED,), study=study_digest, is_model=True
        )
        for sketch, columns in covered
    )
    return RunSketches(sketches, site.digest, make_digest(content.checksums))


def _find_kept_rows(source: Dataset | LocalDataset, table: Table) -> Array:
    """Return the mask of the rows that remain once those with missing or invalid values are dropped."""
    if not isinstance(source, Dataset) or source.raw.kept is None:
        return np.ones(len(table), bool)

    kept = source.raw.get_table().source_rows[source.raw.kept]
    return np.isin(table.source_rows, kept)


def _list_stored_columns(study: Study, table: Table, names: Iterable[str]) -> list[str]:
    """Return the stored columns behind ``names``, where a study's variable stands for the columns that it reads."""
    resolved = {table.resolve(name) for name in study.trace_columns([name for name in names if name])}
    return sorted(name for name in resolved if name in table)


def _sketch_examples(source: Dataset | LocalDataset) -> tuple[RunSketches, ...]:
    """Sketch arrays or a folder of files; nothing if only the learner can tell the examples apart."""
    if isinstance(source, Dataset):
        hashes, persons = _hash_arrays(source)
    elif source.list_files is not None:
        hashes, persons = _hash_files(source.list_files())
    else:
        return ()

    people, checksums = ContentSketcher(hashes, persons).sketch(np.arange(len(hashes)))
    digest = make_digest(checksums)
    sketch = RowSketch("rows", people, checksums, digest, columns=(_UNNAMED,), is_model=True)
    return (RunSketches((sketch,), digest, digest),)


def _hash_arrays(source: Dataset) -> tuple[Array, Array | None]:
    """Return the hash and the person of each example, including those of a predefined test set."""
    parts: list[tuple[Array, Array | None]] = [(source.x, source.y)]
    persons = source.persons
    if source.test is not None:
        parts.append((source.test.x, source.test.y if source.test.labelled else None))
        test_persons = source.test.persons
        if persons is not None:
            unknown = persons.max(initial=0) + 1 + np.arange(len(source.test))
            persons = np.concatenate([persons, unknown if test_persons is None else test_persons])

    hashes = [
        _hash_bytes(x[row].tobytes() + (b"" if y is None else y[row].tobytes()))
        for x, y in parts
        for row in range(len(x))
    ]
    return np.array(hashes, np.uint64), persons


def _hash_files(files: Sequence[ExampleFile]) -> tuple[Array, Array | None]:
    """Return the hash and the person of each file. Like the data's version, a hash covers the size but not the bytes."""
    keys = (f"{file.label}/{os.path.basename(file.path)}/{os.path.getsize(file.path)}" for file in files)
    hashes = np.array([_hash_bytes(os.fsencode(key)) for key in keys], np.uint64)
    return hashes, np.array([file.person or file.path for file in files])


def _hash_bytes(content: bytes) -> int:
    return int.from_bytes(blake2b(content, digest_size=8).digest(), "little")
