"""A plan whose sites cannot agree on scales does not train on a table in ordinary units."""

import numpy as np
import pandas as pd
import pytest

import hansa as hs
from hansa.errors import DataError

PLAN = """
target = "ill"
protocol = {{ name = "fedavg", rounds = 1, init_seed = 0 }}
learner = {{ name = "softmax" }}
data = {{ source = "csv:site-*.csv" }}
{more}
"""


def simulate(unit, more=""):
    rng = np.random.default_rng(0)
    for site in range(3):
        table = pd.DataFrame({"income": unit * rng.uniform(1, 3, 100), "ill": rng.choice(["no", "yes"], 100)})
        table.to_csv(f"site-{site}.csv", index=False)

    with open("plan.toml", "w") as file:
        file.write(PLAN.format(more=more))
    return hs.simulate(hs.Plan.load("plan.toml"), progress=False)


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def test_large_column_without_a_scale_is_refused():
    with pytest.raises(DataError, match=r"'income' has values above 100.*codebook"):
        simulate(20_000)


def test_scaled_column_trains():
    assert simulate(1).status == "completed"
    assert simulate(20_000, "codebook = { income = { mean = 40000, std = 12000 } }").status == "completed"


def test_stated_choice_trains():
    with pytest.warns(UserWarning, match="can lose much accuracy"):
        assert simulate(20_000, 'preparation = { standardize = "none" }').status == "completed"
