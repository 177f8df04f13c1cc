"""The criteria of the soak benchmark can fail."""

import sqlite3
import time
from collections import Counter
from contextlib import closing
from types import SimpleNamespace
from unittest.mock import Mock

import numpy as np
import pytest

from bench.deployment.soak.consortium import Consortium, Submission
from bench.deployment.soak.incidents import check_pause, check_refusal, check_renewals
from bench.deployment.soak.leftovers import list_leftovers
from bench.deployment.soak.workload import Request, make_rows
from bench.deployment.soak.year import MAX_GROWTH, Cost, compare_costs
from hansa.deployment.identity.certificates import BACKDATE
from tests.releases.harness import write_text

pytestmark = pytest.mark.slow


@pytest.fixture
def consortium(tmp_path):
    """A consortium without machines, whose runs have the status of their view."""
    consortium = Consortium(tmp_path)
    consortium.wait = lambda submission: submission.job.view.status
    return consortium


def make_training(status, *, waiting_for="", remedy="", round=3):
    view = SimpleNamespace(status=status, ended=status != "running", party="east", cause="", remedy=remedy, round=round)
    return Submission(Request(0), Mock(id="a1", view=view, waiting_for=waiting_for), ("east",), month=0)


def test_accurate_model_that_differs_from_the_first_is_a_fault(consortium):
    training = make_training("completed")
    result = training.job.fetch()
    result.predict.return_value = make_rows("east", 0)[:, 3]

    for probability, faults in [(0.9, 0), (0.9, 0), (0.901, 1)]:
        result.artifact().predict_proba.return_value = {"1": [probability]}
        consortium.finish(training)
        assert len(consortium.faults) == faults


@pytest.mark.parametrize(
    ("status", "waiting_for", "faults"), [("running", "west", 0), ("running", "", 1), ("failed", "west", 1)]
)
def test_run_must_wait_and_name_the_absent_site(consortium, status, waiting_for, faults):
    check_pause(consortium, make_training(status, waiting_for=waiting_for), "west")
    assert len(consortium.faults) == faults


@pytest.mark.parametrize(
    ("status", "remedy", "round_after_resume", "faults"),
    [
        ("failed", "submit the plan again", 3, 0),
        ("failed", "submit the plan again", 4, 1),
        ("failed", "hansa resume a1", 3, 1),
        ("completed", "", 3, 1),
    ],
)
def test_run_must_not_go_on_with_reordered_rows(consortium, status, remedy, round_after_resume, faults):
    training = make_training(status, remedy=remedy)
    resumed = make_training("failed", round=round_after_resume)
    training.job.resume = lambda: training.job.configure_mock(view=resumed.job.view)

    check_refusal(consortium, training, "east")
    assert len(consortium.faults) == faults


def test_certificate_from_before_the_run_is_no_renewal(consortium):
    start = time.time()

    def read_certificate(member):
        issued = start - 1 if member in ("auditor", "west") else start + 1
        return SimpleNamespace(not_before=issued - BACKDATE, has_expired=lambda _: member == "east")

    consortium.sites = ["east", "north", "west"]
    consortium.read_certificate = read_certificate
    check_renewals(consortium, start, absent="west")
    assert [fault.split()[0] for fault in consortium.faults] == ["east", "auditor"]


def test_growth_at_one_machine_is_not_diluted_by_the_others():
    before = Counter(hub=10, east=100)
    figures = compare_costs(Cost(before, before), Cost(before + Counter(hub=3), before))
    assert [figure.name for figure in figures if figure.ratio > MAX_GROWTH] == ["deployment/soak/cpu/worst"]


def test_answer_without_a_site_or_from_stale_data_is_wrong():
    rows = np.concatenate([make_rows("east", 0), make_rows("west", 0)])
    result = SimpleNamespace(answer={"mean": {"marker": rows[:, 2].mean()}})

    assert Request(1).is_answered_by(result, ["east", "west"], month=0)
    assert not Request(1).is_answered_by(result, ["east", "west"], month=1)
    assert not Request(1).is_answered_by(result, ["east", "west", "north"], month=0)


def test_files_and_rows_of_a_run_are_leftovers(tmp_path):
    write_text(tmp_path / "audit.log", "kept")
    write_text(tmp_path / "spool" / "model", "left")
    with closing(sqlite3.connect(tmp_path / "node.db")) as database:
        for table in ("questions", "results"):
            database.execute(f"CREATE TABLE {table} AS SELECT 'a1' AS run")

    assert list_leftovers(tmp_path) == ["spool/model (4 bytes)", "table results (1 rows)"]
