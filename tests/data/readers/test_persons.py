"""The ``person`` column: whose rows belong together, from any table, without the identifiers becoming visible."""

import sqlite3
from contextlib import closing

import numpy as np
import pytest

from hansa.core.table import ColumnError
from hansa.data.site.request import DataRequest
from hansa.deployment.worker.data.binding import Binding, read
from hansa.deployment.worker.data.loading import load
from hansa.deployment.worker.review.table_schema import describe_schema
from hansa.errors import DataError

pd = pytest.importorskip("pandas")

PATIENTS = 8


def make_visits():
    """Return three visits of each patient, whose age identifies them for the test."""
    patient = np.tile(np.arange(PATIENTS), 3)
    return pd.DataFrame({"mrn": [f"A{1000 + p}" for p in patient], "age": 30.0 + patient, "ill": patient % 2})


def write(frame, folder, scheme="csv"):
    """Write a table, and return its source."""
    path = folder / f"visits.{scheme}"
    if scheme == "sql":
        with closing(sqlite3.connect(path)) as database:
            frame.to_sql("visits", database, index=False)
        return f"sql:{path}?table=visits"

    if scheme == "jsonl":
        frame.to_json(path, orient="records", lines=True)
    elif scheme == "stata":
        pytest.importorskip("pyreadstat")
        frame.to_stata(path, write_index=False)
    elif scheme == "feather":
        frame.to_feather(path)
    else:
        getattr(frame, f"to_{scheme}")(path, index=False)
    return f"{scheme}:{path}"


def bind(source, **options):
    return Binding(source, person="mrn", options={"target": "ill", **options})


def assert_one_person_per_age(persons, ages):
    assert len(set(zip(persons, ages, strict=True))) == len(set(persons)) == len(set(ages))


@pytest.mark.parametrize("drop", ["", "mrn"])
@pytest.mark.parametrize("scheme", ["csv", "parquet", "feather", "jsonl", "sql", "stata"])
def test_every_format_gives_persons_and_hides_their_column(tmp_path, scheme, drop):
    binding = bind(write(make_visits(), tmp_path, scheme), drop=drop)

    shard = load(binding, many=True)
    assert shard.features == ("age",)
    persons = np.concatenate([shard.train.persons, shard.test.persons])
    assert_one_person_per_age(persons, np.concatenate([shard.train.x, shard.test.x])[:, 0])

    table = load(binding, many=True, request=DataRequest(form="table")).table
    assert_one_person_per_age(table.persons, table["age"].to_list())
    with pytest.raises(ColumnError):
        table[table.resolve("MRN")]


@pytest.mark.parametrize("options", [{}, {"ids": "mrn"}, {"split_by": "group:mrn"}, {"encode": "mrn"}])
def test_column_is_neither_a_feature_nor_published_whatever_other_role_it_has(tmp_path, options):
    binding = bind(write(make_visits().rename(columns=str.upper), tmp_path), **options)

    shard = load(binding, many=True)
    assert shard.features == ("age",)
    assert_one_person_per_age(shard.train.persons, shard.train.x[:, 0])
    assert "mrn" not in repr(describe_schema(binding)).lower()


@pytest.mark.parametrize("unit", ["", "example"])
def test_persons_follow_their_rows_when_rows_are_dropped_and_split_again(tmp_path, unit):
    visits = make_visits()
    visits.loc[[0, 5], "age"] = np.nan
    source = write(visits, tmp_path)
    binding = bind(source, missing="drop", test=source.removeprefix("csv:"))

    shard = load(binding, many=True, request=DataRequest(dp_unit=unit))
    for examples in (shard.train, shard.test, load(binding, many=False).test):
        assert_one_person_per_age(examples.persons, examples.x[:, 0])


def test_spellings_of_one_identifier_are_one_person_and_so_are_all_missing_ones(tmp_path):
    visits = make_visits()[:8].assign(mrn=["0017", "17", "17.0", "ab", "AB", "", "NA", "unknown"])
    table = load(bind(write(visits, tmp_path)), many=True, request=DataRequest(form="table")).table
    assert table.take_all().persons.tolist() == [1, 1, 1, 2, 2, 0, 0, 0]


@pytest.mark.parametrize(
    ("change", "options", "problem"),
    [
        (lambda visits: visits.drop(columns="mrn"), {}, "no column 'mrn' for person"),
        (lambda visits: visits.assign(mrn=""), {}, "empty in every row"),
        (lambda visits: visits, {"target": "mrn"}, "cannot also be the target"),
    ],
)
def test_unusable_column_is_rejected(tmp_path, change, options, problem):
    binding = bind(write(change(make_visits()), tmp_path), **options)
    for form in ("features", "table"):
        with pytest.raises(DataError, match=problem):
            load(binding, True, DataRequest(form=form))


def test_source_without_columns_is_rejected():
    with pytest.raises(DataError, match="a npz: source has no such columns; bind a table"):
        Binding("npz:images.npz", person="mrn")


def test_binding_keeps_its_person_on_the_way_to_a_worker():
    binding = bind("csv:visits.csv")
    assert read(binding.plain()) == binding
