"""The starter never guesses a scorecard's bad class from the order of the names, and a plan cannot contradict itself silently."""

import io
import sys
import tomllib
import warnings
from pathlib import Path

import numpy as np
import pandas as pd
import pytest

import hansa as hs
from hansa.cli.local.init import init
from hansa.deployment.wire.api import Submit
from hansa.errors import ConfigError
from hansa.plan.bad_class import check_bad_class
from hansa.remote.plan_check import check_plan

ROWS = 600


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def write_tables(bad="Bad", good="Good", bad_share=0.5):
    rng = np.random.default_rng(0)
    people = pd.DataFrame(rng.normal(size=(ROWS, 2)).round(3), columns=["debt", "arrears"])
    risk = people.debt + people.arrears + rng.logistic(size=ROWS)
    people["outcome"] = np.where(risk > risk.quantile(1 - bad_share), bad, good)
    people["customer"] = [f"C{row}" for row in range(ROWS)]

    people.drop(columns="arrears").to_csv("bank.csv", index=False)
    people[["customer", "arrears"]].to_csv("bureau.csv", index=False)


def run_init(options=""):
    init(data=[f"bank.csv{options}", "bureau.csv"], target=["outcome"])
    return tomllib.loads(Path("plan.toml").read_text(encoding="utf-8"))


def load_with_dealer():
    lines = Path("plan.toml").read_text(encoding="utf-8").splitlines()
    Path("plan.toml").write_text("\n".join(line for line in lines if not line.startswith(("encryption", "baselines"))))
    return hs.Plan.load("plan.toml")


@pytest.mark.parametrize(
    ("bad", "good", "bad_share", "options"),
    [
        ("Bad", "Good", 0.28, ""),
        ("late", "current", 0.1, ""),
        ("1", "0", 0.55, ""),
        ("True", "False", 0.55, ""),
        ("ja", "nein", 0.5, ""),
        ("Bad", "Good", 0.55, "?positive_class=bad"),
        ("1", "2", 0.5, "?positive_class=1"),
    ],
)
def test_no_question_if_a_class_is_rare_true_or_stated(bad, good, bad_share, options):
    write_tables(bad, good, bad_share)

    with warnings.catch_warnings(action="error"):
        tables = run_init(options)

    assert tables["protocol"]["scorecard"]["bad_class"] == bad
    assert check_bad_class(hs.Plan.load("plan.toml")) == []


@pytest.mark.parametrize(
    ("bad", "good", "bad_share", "options"),
    [
        ("Bad", "Good", 0.55, ""),
        ("Bad", "Good", 0.45, ""),
        ("1", "2", 0.5, ""),
        ("Bad", "Good", 0.2, "?positive_class=Good"),
    ],
)
def test_plan_without_an_answer_is_neither_simulated_nor_submitted(bad, good, bad_share, options):
    write_tables(bad, good, bad_share)
    with pytest.warns(UserWarning, match=f'bad_class = "{bad}" or bad_class = "{good}"'):
        run_init(options)
    plan = hs.Plan.load("plan.toml")

    with pytest.raises(ConfigError, match=r"which class is bad.*bad_class"):
        hs.simulate(plan)
    with pytest.raises(ConfigError, match=r"which class is bad.*bad_class"):
        check_plan(plan, Submit(plan.to_toml()), [], is_default_data=False)


def test_python_starter_warns_too():
    write_tables()

    with pytest.warns(UserWarning, match="which class of 'outcome' is bad"):
        plan = hs.starter_plan(["bank.csv", "bureau.csv"], "outcome")

    assert plan.protocol.scorecard.bad_class == ""


def test_answer_at_a_terminal_gives_the_bad_class_the_fewest_points(monkeypatch):
    write_tables(bad_share=0.55)
    answers = io.StringIO("\nworst\nbad\n")
    monkeypatch.setattr(answers, "isatty", lambda: True)
    monkeypatch.setattr(sys, "stdin", answers)
    monkeypatch.setattr(sys.stderr, "isatty", lambda: True)

    tables = run_init()

    assert tables["data"]["roles"]["guest"].endswith("positive_class=Bad")
    run = hs.simulate(load_with_dealer(), progress=False)
    points = run.results["bureau"].table()["points"][:-1]  # the last band is for missing values
    assert points[0] > points[-1] + 20


def test_editing_only_one_of_the_two_settings_gives_a_warning():
    write_tables(bad_share=0.28)
    run_init()
    text = Path("plan.toml").read_text(encoding="utf-8")
    Path("plan.toml").write_text(text.replace("positive_class=Bad", "positive_class=Good"), encoding="utf-8")

    with pytest.warns(UserWarning, match="positive_class is 'Good', but bad_class is 'Bad'"):
        hs.simulate(load_with_dealer(), progress=False)
