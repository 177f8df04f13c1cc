"""Queries read a source's own columns, and trees its unrounded features, however the data was partitioned."""

import pickle

import numpy as np
import pandas as pd
import pytest

import hansa as hs
from hansa.analytics import Analysis, DataQuality, Statistics
from hansa.data.forms import convert_form
from hansa.errors import DataError


@pytest.fixture
def frame():
    rng = np.random.default_rng(0)
    age = np.where(rng.random(90) < 0.2, np.nan, rng.integers(20, 90, 90))
    return pd.DataFrame({
        "site": ["a", "b", "c"] * 30, "age": age, "time": 1.7e9 + np.arange(90), "code": 2**60 + np.arange(90),
        "name": [f"person {i}" for i in range(90)], "ill": rng.choice(["no", "yes"], 90),
    })  # fmt: skip


def partition(frame, how, **options):
    if how == "from_parties":
        parts = {site: hs.data.load(rows.drop(columns="site"), **options) for site, rows in frame.groupby("site")}
        return hs.data.from_parties(parts)
    data = hs.data.load(frame, party="site", **options)
    return data.partition(hs.data.IID(), parties=3) if how == "iid" else data.partition(hs.data.ByColumn("site"))


def test_table_of_only_a_target_serves_queries_but_no_training(frame):
    data = hs.data.load(frame[["ill"]], target="ill").partition(hs.data.IID(), parties=3)
    assert sum(len(convert_form(data, "table").shard(party).table["ill"].valid) for party in range(3)) == 90
    with pytest.raises(DataError, match="no feature columns left"):
        convert_form(data, "features")


WAYS = ["from_parties", "iid", "by_column"]
PREPARED = [{"missing": "drop"}, {"missing": "mean", "standardize": "party"}, {"missing": "keep"}]


@pytest.mark.slow(except_for=["options1-by_column", "options2-by_column", "options3-from_parties"])
@pytest.mark.parametrize("how", WAYS)
@pytest.mark.parametrize("options", [{}, *({"target": "ill", "drop": "name", **extra} for extra in PREPARED)])
def test_queries_read_the_source(frame, how, options):
    data = partition(frame, how, **options)

    def ask(query):
        return hs.simulate(hs.Plan(Analysis(query=query, min_rows=1)), data).results["server"]

    assert ask(Statistics(columns=("age",)))["mean"]["age"] == pytest.approx(frame.age.mean())
    assert ask(DataQuality(columns=("age",), low=(0,), high=(120,)))["missing"]["age"] == frame.age.isna().sum()
    tables = pickle.loads(pickle.dumps(convert_form(data, "table")))
    codes = [tables.shard(party).table["code"].to_list() for party in range(3)]
    assert sorted(code for part in codes for code in part) == frame.code.tolist()
    assert how == "iid" or sorted(codes[1]) == frame.code[frame.site == "b"].tolist()


def test_dropped_columns_and_ids_are_hidden(frame):
    table = hs.data.load(frame, target="ill", missing="keep", drop="name", ids="code").raw.table
    assert table.names == ("site", "age", "time", "ill")


@pytest.mark.parametrize("how", WAYS)
def test_training_needs_a_target(frame, how):
    with pytest.raises(DataError, match="training needs a target"):
        hs.simulate(hs.Plan(hs.FedAvg(rounds=1, cohort=3), hs.learners.Softmax()), partition(frame, how))


@pytest.mark.parametrize("how", WAYS)
@pytest.mark.parametrize("split_by", ["random", "time"])
def test_float64_form_keeps_all_digits(frame, how, split_by):
    frame = frame[["site", "time"]].assign(y=np.arange(90) + 0.5)
    data = convert_form(partition(frame, how, target="y", split_by=split_by), "float64")
    for examples in (data.shard(1).train, data.central_test):
        assert (examples.x[:, 0] - 1.7e9).tolist() == (examples.y - 0.5).tolist()


@pytest.mark.parametrize("how", WAYS)
@pytest.mark.parametrize("offset", [1e4, 1e9, -1e12])
def test_standardization_ignores_an_offset(frame, how, offset):
    shifted = [frame[["site", "ill"]].assign(time=np.arange(90) / 8 + shift) for shift in (0, offset)]
    first, second = (partition(rows, how, target="ill", standardize="party").shard(0).train.x for rows in shifted)
    np.testing.assert_allclose(first, second, atol=1e-4)
