"""Rehearsals in which each site has a linked table."""

import numpy as np
import pandas as pd
import pytest

import hansa as hs
from hansa.analytics import Analysis, Statistics
from hansa.errors import DataError
from hansa.plan import DataSpec
from hansa.simulation.plan_data import load_data

pytestmark = pytest.mark.slow


def write_sites(folder, last_unit="mg/L"):
    """Write three sites, of which only the first has a measurement on day 31."""
    rng = np.random.default_rng(0)
    sites = {}
    for site, day, unit in (("a", 31, "mg/L"), ("b", 0, "mg/L"), ("c", 0, last_unit)):
        people = {"id": range(100), "died": np.arange(100) % 2}
        labs = {"id": np.arange(300) % 100, "day": [day, *rng.integers(0, 30, 299)], "crp": rng.normal(9, 2, 300)}
        pd.DataFrame(people).to_csv(folder / f"{site}.csv", index=False)
        pd.DataFrame(labs).to_csv(folder / f"{site}-labs.csv", index=False)

        linked = {"source": f"{site}-labs.csv", "columns": {"day": "day", "crp": {"sql": "crp", "unit": unit}}}
        sites[site] = {"path": f"{site}.csv", "person": "id", "tables": {"labs": linked}}
    return DataSpec("csv:", sites=sites, folder=folder)


def mean_until(day):
    return {"table": "labs", "take": "mean", "value": "crp", "time": "day", "around": 0, "window": [0, day]}


def ask(data, **variables):
    analysis = Analysis(query=Statistics(columns=tuple(variables)))
    plan = hs.Plan(analysis, aggregation=hs.secure_sum(), variables=variables, data=data)
    return hs.simulate(plan, progress=False).results["server"].to_pandas()


def test_a_window_that_adds_one_person_is_left_out(tmp_path):
    answer = ask(write_sites(tmp_path), week=mean_until(7), month=mean_until(30), longer=mean_until(31))

    assert answer["mean"].notna().to_dict() == {"week": True, "month": True, "longer": False}


def test_units_are_compared_for_queries_and_for_training(tmp_path):
    data = write_sites(tmp_path, "mg/dL")
    settings = {"variables": {"crp": mean_until(30)}, "target": "died", "data": data}

    with pytest.raises(DataError, match="mg/dL"):
        ask(data, crp=mean_until(30))
    with pytest.raises(DataError, match="mg/dL"):
        load_data(hs.Plan(hs.FedAvg(rounds=1), hs.learners.Softmax(), **settings))


def test_patterns_cannot_mix_the_sites_rows(tmp_path):
    write_sites(tmp_path)
    data = DataSpec("csv:[abc].csv", options={"person": "id", "tables": {"labs": "*-labs.csv"}}, folder=tmp_path)

    with pytest.raises(DataError, match="both patterns"):
        ask(data, crp=mean_until(30))
