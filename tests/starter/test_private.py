"""The private starter lists what it has read, and its rehearsal says what the noise and the clipping do."""

import numpy as np
import pandas as pd
import pytest

import hansa as hs
from hansa.errors import DataError

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore::UserWarning")]


def draw(rows, seed=0):
    rng = np.random.default_rng(seed)
    table = pd.DataFrame({"age": rng.normal(60, 12, rows).round(), "lactate": rng.lognormal(0.3, 0.5, rows).round(1)})
    return table, (table.age - 60) / 12 + 2 * np.log(table.lactate) + rng.logistic(size=rows)


def start(folder, table, target, sites=3, **options):
    for site in range(sites):
        table[site::sites].to_csv(folder / f"site{site}.csv", index=False)
    return hs.starter_plan(f"{folder}/*.csv", target, **{"private": True, **options})


def test_an_outcome_that_no_site_could_name_trains(tmp_path):
    table, risk = draw(6000)
    plan = start(tmp_path, table.assign(outcome=np.where(risk > 5.5, "died", "survived")), "outcome", sites=6)
    assert isinstance(plan.learner, hs.learners.Softmax) and plan.preparation["positive_class"] == "died"

    run = hs.simulate(plan, progress=False)
    new, new_risk = draw(5000, seed=1)
    scores = run.artifact().predict_proba(new)["died"]
    assert np.corrcoef(pd.Series(scores).rank(), new_risk.rank())[0, 1] > 0.4
    assert any("evaluation_share = 0" in line for line in run.rehearsal)


def test_classes_are_counted_in_people(tmp_path):
    table, _ = draw(300)
    outcome = np.select([table.index < 12, table.index % 2 == 0], ["zebra fever", "ill"], "well")
    plan = start(tmp_path, table.assign(patient_id=table.index // 6, outcome=outcome), "outcome", sites=1)
    assert plan.codebook["outcome"]["categories"] == ["ill", "well"] and "zebra" not in plan.to_toml()


def test_classes_that_the_sites_code_differently_are_not_listed():
    table, risk = draw(300)
    tables = [table.assign(outcome=(risk > 0) + first) for first in (0, 0, 1)]
    assert "outcome" not in hs.starter_plan(tables, "outcome", private=True).codebook


def test_trees_stay_available(tmp_path):
    table, risk = draw(300)
    plan = start(tmp_path, table.assign(outcome=risk > 0), "outcome", model="trees")
    assert isinstance(plan.protocol, hs.FederatedGBDT) and plan.dp_unit == "example"


@pytest.mark.parametrize("private", [False, True])
def test_dates_may_be_empty_at_a_site(tmp_path, private):
    table, risk = draw(1500)
    has_date = (table.index % 3 > 0) & (table.index % 10 == 0)
    dates = pd.Timestamp("2021-01-13") + pd.to_timedelta(table.index * 37 % 500, "D")
    table = table.assign(operated=np.where(has_date, dates.strftime("%Y-%m-%d"), ""), outcome=risk > 0)
    plan = start(tmp_path, table, "outcome", private=private)

    run = hs.simulate(plan, progress=False)
    assert len(run.predict(table.drop(columns="outcome"))) == len(table)

    table[::3].assign(operated=20210113 + table.index[::3] % 9).to_csv(tmp_path / "site0.csv", index=False)
    with pytest.raises(DataError, match="dates"):
        hs.simulate(plan, progress=False)


def test_rehearsal_says_by_how_much_the_amounts_are_too_low(tmp_path):
    table, risk = draw(6000)
    run = hs.simulate(start(tmp_path, table.assign(cost=np.exp(8 + 0.5 * risk).round()), "cost"), progress=False)
    (line,) = (line for line in run.raise_if_failed().rehearsal if "too low" in line)

    new, new_risk = draw(50_000, seed=1)
    shortfall = 1 - np.mean(run.predict(new)) / np.exp(8 + 0.5 * new_risk).mean()
    assert float(line.split()[-3].rstrip("%")) / 100 == pytest.approx(shortfall, abs=0.1)
    assert any("too low" in caveat for assessment in run.assessments for caveat in assessment.caveats)
