"""A row keeps its part of the split, whatever happens to the rest of its table."""

import numpy as np
import pandas as pd
import pytest

import hansa as hs
from hansa.data.site.binding import Binding
from hansa.data.site.preparation import prepare_site
from hansa.data.site.request import DataRequest

pytestmark = pytest.mark.filterwarnings("ignore::UserWarning")

KEYS = {
    "content": ({}, ""),
    "identifier": ({"split_key": "visit"}, ""),
    "group": ({"split_by": "group:patient"}, ""),
    "person": ({}, "?person=patient"),
}


def draw(size):
    rng = np.random.default_rng(0)
    table = pd.DataFrame({"visit": [f"V{row}" for row in range(2000)], "patient": 10_000 + np.arange(2000) // 2})
    table["dose"] = np.where(rng.random(2000) < 0.1, np.nan, rng.normal(size=2000).round(4))
    table["age"] = rng.uniform(20, 90, 2000).round(3)
    table["ward"] = rng.choice(["A", "B", "C"], 2000)
    table["ill"] = rng.choice(["no", "yes"], 2000)
    return table[:size]


def find_held_out(file, table, key):
    preparation, options = KEYS[key]
    getattr(table, f"to_{file.suffix[1:]}")(file, index=False)

    settings = {"target": "ill", "features": ["dose", "age", "ward"], "preparation": preparation}
    plan = hs.Plan(hs.FedAvg(rounds=1, cohort=1), hs.learners.Softmax(), **settings)
    site = prepare_site(Binding(f"{file.suffix[1:]}:{file}{options}"), DataRequest.of(plan))
    return set(table.visit.iloc[site.examples.shard(0).test.rows])


@pytest.mark.parametrize("key", KEYS)
def test_parts_survive_growth_sorting_and_another_format(tmp_path, key):
    january = draw(1000)
    february = draw(2000).sort_values("age").iloc[:, ::-1]

    before = find_held_out(tmp_path / "january.csv", january, key)
    after = find_held_out(tmp_path / "february.parquet", february, key)
    assert before == after & set(january.visit)
    assert len(after) == pytest.approx(400, abs=70)


@pytest.mark.parametrize("key", ["identifier", "group", "person"])
def test_parts_survive_corrected_values(tmp_path, key):
    table = draw(500)
    corrected = table.assign(age=table.age + 1)

    assert find_held_out(tmp_path / "a.csv", table, key) == find_held_out(tmp_path / "b.csv", corrected, key)


def test_equal_rows_are_held_out_in_proportion(tmp_path):
    table = draw(2000).assign(dose=1.0, age=50.0)

    held_out = table[table.visit.isin(find_held_out(tmp_path / "a.csv", table, "content"))]
    assert (held_out.value_counts(["ward", "ill"]) > 40).sum() == 6
