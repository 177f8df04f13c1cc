"""The runs of the removed protocol ``scorecard`` open and predict as in 0.8.0, and a plan that names it gets the remedy."""

import hashlib
import tarfile
from pathlib import Path

import pandas as pd
import pytest

import hansa as hs
from hansa.errors import PlanError
from hansa.reporting.facts import get_kind
from tests.releases.harness import Broken, run_command, run_machine, scratch_folder
from tests.releases.record_scorecards import ARCHIVE
from tests.releases.stored_homes import readdress_homes


@pytest.fixture
def unpacked():
    with scratch_folder() as folder:
        with tarfile.open(ARCHIVE) as archive:
            archive.extractall(folder, filter="tar")  # keeps the modes, which a home needs
        yield


def assert_same_scores(file, recorded_file):
    scores, recorded = pd.read_csv(file), pd.read_csv(recorded_file)
    columns = ["id", "prediction_good", "points"]
    pd.testing.assert_frame_equal(scores[columns], recorded[columns], rtol=1e-9)

    # The order of the guest's own columns shows whether the card measures its reasons from the best bins or the average.
    def list_own_reasons(table):
        rows = table[["reason_1", "reason_2", "reason_3"]].to_numpy()
        return [[name for name in row if name in ("age", "debt")] for row in rows]

    assert list_own_reasons(scores) == list_own_reasons(recorded)


def test_archive_is_unchanged():
    assert (
        hashlib.sha256(ARCHIVE.read_bytes()).hexdigest()
        == "7dbd5b57bfe412e1001c2ea8173a6d1b64137263785f131b950630153f4940f8"
    )


@pytest.mark.usefixtures("unpacked")
def test_a_plan_gets_the_remedy():
    with pytest.raises(PlanError, match=r"removed in 0\.9\.0.*hansa init --data"):
        hs.Plan.load("whole.toml")
    with pytest.raises(Broken, match="hansa init --data"):
        run_command("simulate", "whole.toml")


@pytest.mark.slow
@pytest.mark.usefixtures("unpacked")
@pytest.mark.parametrize("card", ["whole", "unrounded"])
def test_a_simulated_card_predicts_and_has_its_report(card):
    run_command("predict", f"runs/{card}", "applicants.csv", "--out", "scores.csv")
    assert_same_scores("scores.csv", f"scores-{card}.csv")

    report = Path("runs", card, "report.html")
    report.unlink()
    run_command("report", f"runs/{card}")
    assert "At 500 points the odds of good to bad are 50 to 1" in report.read_text(encoding="utf-8")
    assert get_kind(hs.read_run(f"runs/{card}")).layout == "vertical"


@pytest.mark.slow
@pytest.mark.usefixtures("unpacked")
def test_nodes_that_allowed_the_protocol_start_and_keep_their_card():
    with run_machine("hub", "homes/hub") as address:
        readdress_homes(address)
        with run_machine("node", "homes/bank"), run_machine("node", "homes/bureau"):
            run_command("fetch", "card", "--out", "fetched", "--home", "homes/bank")
            run_command("predict", "card", "--data", "applicants", "--home", "homes/ada")
            run_command("fetch", "card-prediction", "--out", "prediction", "--home", "homes/bank")

    pd.testing.assert_frame_equal(pd.read_csv("fetched/result-guest.csv"), pd.read_csv("card-at-bank.csv"))
    assert Path("fetched/part-guest.safetensors").is_file()
    assert_same_scores("prediction/result-guest.csv", "scores-at-bank.csv")
