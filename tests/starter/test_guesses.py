"""The starter states what the data cannot decide, and each guess can be reversed as it says."""

import io
import shlex
import sys
from pathlib import Path

import numpy as np
import pandas as pd
import pytest

import hansa as hs
from tests.generated.months.commands import hansa

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore::UserWarning")]

ROW = np.arange(600)


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def write_sales(**changes):
    """Write the weekly sales of thirty shops."""
    rng = np.random.default_rng(0)
    floor_area = rng.integers(200, 900, 30)[ROW // 20]
    table = pd.DataFrame(
        {"store_id": 101 + ROW // 20, "week": pd.Timestamp("2024-01-01") + pd.to_timedelta(ROW % 20, "W")}
    )
    table = table.assign(discount=rng.random(len(ROW)).round(2), sales=rng.normal(100, 5, len(ROW)).round(1))
    table["floor_area"] = floor_area
    table.assign(**changes).dropna(axis=1).to_csv("north.csv", index=False)


def start(source):
    """Return the plan, and the source that each guess advises, by its statement."""
    Path("plan.toml").unlink(missing_ok=True)
    lines = hansa("init", "--data", source, "--target", "sales").splitlines()
    guesses = {
        line.split(". ")[0]: shlex.split(line.partition("--data ")[2])[0] for line in lines if line.startswith("Guess")
    }
    return hs.Plan.load("plan.toml"), guesses


def test_a_person_becomes_a_feature_and_time_then_splits_the_rows():
    write_sales()
    plan, guesses = start("north.csv")
    assert plan.preparation["split_by"] == "group:store_id" and "store_id" not in plan.features

    plan, guesses = start(guesses["Guess: store_id identifies a person"])
    assert plan.preparation["split_by"] == "time:week" and "store_id" in plan.features

    plan, guesses = start(guesses["Guess: the model is meant for later rows"])
    assert plan.preparation["split_by"] == "random" and "store_id" in plan.features
    assert not guesses


def test_a_key_becomes_a_person():
    write_sales(floor_area=None)
    plan, guesses = start("north.csv")
    assert "store_id" in plan.features

    plan, guesses = start(guesses["Guess: store_id does not identify a person"])
    assert plan.preparation["split_by"] == "group:store_id" and not guesses


def test_a_named_person_is_no_guess():
    write_sales(store_id=None, floor_area=None, patient_id=ROW // 20)
    plan, guesses = start("north.csv")
    assert plan.preparation["split_by"] == "group:patient_id" and not guesses


def test_a_constant_column_can_be_kept():
    write_sales(store_id=None, floor_area=None, week=None, format="outlet")
    plan, guesses = start("north.csv")
    assert "format" not in plan.features

    plan, guesses = start(guesses["Guess: format names the site"])
    assert "format" in plan.features and not guesses


@pytest.mark.parametrize("share_of_twos", [0.03, 0.05, 0.3])
def test_small_whole_numbers_are_classes_whatever_their_shares(share_of_twos):
    write_sales(
        store_id=None, floor_area=None, week=None, sales=np.where(share_of_twos * len(ROW) > ROW, 2, ROW % 3 == 0)
    )
    plan, guesses = start("north.csv")
    assert plan.preparation["task"] == "classification"

    plan, guesses = start(guesses["Guess: sales holds classes"])
    assert plan.preparation["task"] == "regression" and not guesses


def test_a_terminal_is_asked(monkeypatch):
    class Terminal(io.StringIO):
        def isatty(self):
            return True

    write_sales()
    monkeypatch.setattr(sys, "stdin", Terminal("n\n\n"))
    monkeypatch.setattr(io, "StringIO", Terminal)
    output = hansa("init", "--data", "north.csv", "--target", "sales")

    plan = hs.Plan.load("plan.toml")
    assert plan.preparation["split_by"] == "time:week" and "store_id" in plan.features
    assert "Guess" not in output


def test_a_vertical_guess_names_the_table_that_it_concerns():
    write_sales(week=None, store_id=None, floor_area=None, customer=[f"C{row}" for row in ROW], sales=ROW % 4)
    Path("partner.csv").write_text("customer,visits\n")
    output = hansa("init", "--data", "partner.csv", "north.csv", "--target", "sales")
    assert "write 'north.csv?task=regression' in place of north.csv" in output
