"""The columns' effects in a report, against the effects that generated the data."""

import numpy as np
import pandas as pd
import pytest

from hansa.artifacts.prediction import read_schema
from hansa.artifacts.saved_run import read_run
from hansa.learners.boosting.boosted_trees import BoostedTrees
from hansa.reporting.column_effects import measure_effects
from tests.generated.months.commands import hansa


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::UserWarning")
@pytest.mark.parametrize("interaction", [0, 3])
def test_effects_are_those_that_generated_the_data(tmp_path, monkeypatch, interaction):
    monkeypatch.chdir(tmp_path)
    rng = np.random.default_rng(0)
    for site in range(3):
        table = pd.DataFrame({"age": rng.uniform(20, 80, 1500).round(1), "ward": rng.choice(["a", "b", "c"], 1500)})
        table[["u", "v"]] = rng.uniform(-1, 1, (1500, 2)).round(3)
        signal = table.age / 10 + 3 * (table.ward == "b") + interaction * np.sign(table.u * table.v)
        table.assign(cost=(signal + rng.normal(size=1500)).round(3)).to_csv(f"site-{site}.csv", index=False)
    hansa("init", "--data", "site-*.csv", "--target", "cost")
    hansa("simulate", "plan.toml", "--out", "run")

    run = read_run(tmp_path / "run")
    effects, other_share = measure_effects(BoostedTrees().trees(run.params), read_schema(run.folder)["recipe"])
    by_name = {effect.column.name: effect for effect in effects}

    age = by_name["age"]
    assert age.values[:-1] == pytest.approx((age.edges - 50) / 10, abs=0.5)
    ward = dict(zip(by_name["ward"].column.categories, by_name["ward"].values, strict=True))
    assert [ward[level] for level in "abc"] == pytest.approx([-1, 2, -1], abs=0.2)
    assert other_share > 0.4 if interaction else other_share < 0.05
    assert "The effect of each column" in (run.folder / "report.html").read_text()
