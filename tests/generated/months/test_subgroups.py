"""A paper's figures for all held-out people and for subgroups, on new nodes, against statsmodels and scikit-learn."""

import contextlib
import json
from pathlib import Path

import numpy as np
import pandas as pd
import pytest

from tests.generated.months.commands import hansa, predict_risks
from tests.generated.months.test_journey import Consortium, draw, read_assessment
from tests.generated.protocols.cluster import until
from tests.learners.evaluation.test_risk_figures import compute_figures, read_figures

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore::UserWarning")]

BOUNDS = {"people": 0, "events": 0, "auc": 0.01, "brier": 0.003, "slope": 0.1, "intercept": 0.02}


def draw_with_sex(site):
    """The model does not read the sex. It is empty for a few people, and only one site records a third value."""
    table = draw(site, 1, 1500)
    table["sex"] = np.random.default_rng(len(site)).choice(["f", "m"], len(table), p=[0.6, 0.4])
    table.loc[:7, "sex"] = ""
    if site == "west":
        table.loc[100:200, "sex"] = "x"
    return table


def check(assessment, rows):
    expected = compute_figures(rows.outcome.to_numpy() == "died", rows.risk.to_numpy())
    for name, value in read_figures(assessment).items():
        assert value == pytest.approx(expected[name], abs=BOUNDS[name]), name


def check_subgroups(assessment, rows, masks):
    check(assessment, rows)
    assert [group["name"] for group in assessment["subgroups"]] == list(masks)
    for group in assessment["subgroups"]:
        check(group["assessment"], rows[masks[group["name"]]])


def test_subgroups_at_the_sites_and_on_a_file(tmp_path):
    consortium = Consortium(tmp_path, has_ids=True)
    screens = []
    approve = consortium.approve

    def read_and_approve(run, sites):
        until(lambda: run in consortium.hansa("north", "pending", "--json")[0], "north is asked")
        screens.append(" ".join(consortium.hansa("north", "pending", run)))
        approve(run, sites)

    with contextlib.chdir(tmp_path), contextlib.ExitStack() as stack:
        stack.callback(consortium.stop)
        consortium.start()
        for site in ("north", "south", "west"):
            draw_with_sex(site).drop(columns="sex").to_csv(f"{site}.csv", index=False)
        hansa("init", "--data", "*.csv", "--target", "outcome")

        consortium.columns.append("sex")
        for site in ("north", "south", "west"):
            consortium.store(site, draw_with_sex(site))
        consortium.run("submit", "plan.toml", "--data", "rows", "--fetch")

        parts = consortium.find_parts()
        rows = pd.concat([table.assign(site=site) for site, table in consortium.tables.items()], ignore_index=True)
        rows = rows[rows.patient_id.map(parts)]
        rows.to_csv("held-out.csv", index=False)
        rows = rows.assign(risk=np.asarray(predict_risks("runs/outcome-1", "held-out.csv", "died")))
        check(read_assessment("runs/outcome-1"), rows)
        assert "The effect of each column" in Path("runs/outcome-1/report.html").read_text()

        # The third value has enough people, but its totals would be one site's own.
        consortium.approve = read_and_approve
        output = consortium.run("evaluate", "runs/outcome-1", "--data", "rows", "--by", "sex")
        assert "sex = m: people" in output
        assert "each value of 'sex'" in " ".join(screens[0].split())
        masks = {"m": rows.sex == "m", "f and others": rows.sex != "m"}
        check_subgroups(read_assessment("runs/outcome-evaluation-1"), rows, masks)
        assert "sex = m: net benefit" in Path("runs/outcome-evaluation-1/report.html").read_text()

        consortium.tables = {"north": consortium.tables["north"]}
        consortium.run("evaluate", "runs/outcome-1", "--data", "rows", "--parties", "north", "--by", "sex")
        subgroups = read_assessment("runs/outcome-evaluation-2")["subgroups"]
        north = rows[rows.site == "north"]
        assert [group["assessment"]["people"] for group in subgroups] == [sum(north.sex == "m"), sum(north.sex != "m")]

        output = hansa("evaluate", "runs/outcome-1", "held-out.csv", "--by", "age >= 0.5", "--json")
        check_subgroups(json.loads(output)["assessments"][0], rows, {"0": rows.age < 0.5, "1": rows.age >= 0.5})
