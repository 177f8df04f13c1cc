"""From sites' follow-up to risks and their validation, through the commands."""

import io
from pathlib import Path

import numpy as np
import pandas as pd
import pytest

import hansa as hs
from hansa.errors import HansaError
from hansa.remote.evaluation_plan import make_plan, read_finished_model
from tests.generated.months.commands import hansa
from tests.survival.patients import make_patients, write_sites


@pytest.fixture(autouse=True)
def _sites(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    write_sites(tmp_path, make_patients(900, competes=True)[0])


def test_the_starter_states_its_guesses():
    said = hansa("init", "--data", "site*.csv?event=event&event_value=1", "--target", "time")

    assert "Guess: the horizon is 8," in said and "horizon = 8\n" in Path("plan.toml").read_text()
    assert "competing_value" in said


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ("event=event&event_value=1&horizon=3650", "followed up to the horizon 3650"),
        ("event=event&event_value=1&horizon=0.001", "can have had the event"),
        ("event=event&event_value=1&horizon=soon", "positive number"),
        ("horizon=5", "event="),
        ("event=event&event_value=1&competing_value=3", "no value of competing_value"),
        ("event=event&event_value=7", "no value of event_value"),
    ],
)
def test_options_that_do_not_fit_the_rows_are_refused(options, message):
    with pytest.raises(HansaError, match=message):
        hs.starter_plan(f"csv:site*.csv?{options}", target="time")


def test_a_misspelled_competing_event_does_not_become_censoring():
    with pytest.raises(HansaError, match="none of competing_value"):
        hs.data.load("csv:site0.csv?target=time&event=event&event_value=1&competing_value=3&horizon=8")


def test_a_learner_that_does_not_know_of_a_competing_event_is_refused():
    data = hs.data.load("csv:site0.csv?target=time&event=event&event_value=1&competing_value=2&horizon=8")
    plan = hs.Plan(hs.FederatedGBDT(rounds=2), hs.learners.BoostedTrees("survival"))
    with pytest.raises(HansaError, match="competing events"):
        hs.simulate(plan, data.partition(hs.data.IID(), parties=3))


@pytest.mark.slow
@pytest.mark.essential
def test_a_model_predicts_and_is_validated_at_another_hospital():
    source = "site*.csv?event=event&event_value=1&competing_value=2"
    hansa("init", "--data", source, "--target", "time", "--horizon", "10")
    assert "C-index" in hansa("simulate", "plan.toml", "--out", "run")
    report = Path("run/report.html").read_text()
    assert all(
        words in report for words in ("Decision curve", "Calibration", "Brier score", "event by 10", "log hazard")
    )

    external, truth = make_patients(3000, seed=1, competes=True)
    external.to_csv("external.csv", index=False)
    predicted = pd.read_csv(io.StringIO(hansa("predict", "run", "external.csv", "--quiet")))
    assert predicted.risk.mean() == pytest.approx(truth.mean(), abs=0.05)
    assert np.ptp(predicted.relative_hazard / np.log1p(-predicted.risk)) < 1e-9

    said = hansa("evaluate", "run", "external.csv", "--by", "surgery")
    observed = float(said.split("observed risk ")[1].split("%")[0]) / 100
    assert observed == pytest.approx(truth.mean(), abs=0.03)
    assert said.count("C-index") == 4 and "surgery = 1" in said

    # Without the plan, every row would count as an event.
    Path("model.safetensors").write_bytes(Path("run/model.safetensors").read_bytes())
    with pytest.raises(HansaError, match="run's folder"):
        make_plan(read_finished_model(Path("model.safetensors")), target="time")


@pytest.mark.slow
def test_one_bad_row_does_not_end_a_private_run():
    table, _ = make_patients(900)
    write_sites(Path(), table)
    plan = hs.starter_plan("csv:site*.csv?event=event&horizon=10", target="time", private=True)

    with Path("site0.csv").open("a") as file:
        file.write("60,1,70,-3,1\n60,1,70,2,perhaps\n60,1,70,2,\n60,1,70,soon,1\n")
    assert hs.simulate(plan, progress=False).status == "completed"
