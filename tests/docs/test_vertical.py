"""The guide to vertical FL runs as written on new nodes, and its models predict correctly."""

from __future__ import annotations

import csv
import runpy
import sys
from pathlib import Path

import numpy as np
import pytest
from scipy.special import logit
from sklearn.linear_model import LogisticRegression
from sklearn.metrics import roc_auc_score

import hansa as hs
from docs.tools.replay.reader import open_page
from docs.tools.replay.steps import File, read_steps
from tests.docs.pages import DOCS
from tests.docs.tutorials import follow_to_the_end

pytestmark = [pytest.mark.slow, pytest.mark.essential]

PAGE = DOCS / "analyse" / "vertical.md"
APPLICANTS = [f"C{number}" for number in range(600, 700)]


def read_risks(path: Path) -> list[float]:
    """Return the guest's predictions, after checking that it has one for each applicant."""
    with path.open(encoding="utf-8") as file:
        rows = list(csv.DictReader(file))

    assert [row["id"] for row in rows] == APPLICANTS
    return [float(row["prediction"]) for row in rows]


@pytest.mark.skipif(sys.platform == "win32", reason="hubs and nodes need a POSIX system")
def test_only_the_guest_gets_useful_risks(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with open_page(PAGE, tmp_path) as reader:
        reader.follow(through="hansa fetch defaulted-prediction")
        others_fetch = "ada$ hansa fetch defaulted-prediction\ntelecom$ hansa fetch defaulted-prediction"
        (session,) = read_steps(f"```console\n{others_fetch}\n```")
        reader.machines.run_session(session)
        follow_to_the_end(reader)

    monkeypatch.chdir(reader.folder)
    people = runpy.run_path("tables.py")["people"]
    risks = read_risks(Path("bank/runs/defaulted-prediction-1/result-guest.csv"))
    assert roc_auc_score(people["defaulted"][600:], risks) > 0.8

    # Secret shares are rounded at random, which can tip the rounding of a band's whole points, or of the constant's.
    log_odds_per_point = np.log(2) / 20
    differences = (logit(risks) - logit(read_risks(Path("risks.csv")))) / log_odds_per_point
    assert set(differences.round(3)) <= {-2, -1, 0, 1, 2}
    assert abs(differences.mean()) < 1.5

    for member in ("ada", "telecom"):
        assert Path(member, "runs/defaulted-prediction-1").is_dir()
        assert not list(Path(member).rglob("result-guest.csv"))


def test_regression_predicts_as_a_pooled_fit(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    files = {step.name: step.text for step in read_steps(PAGE.read_text(encoding="utf-8")) if isinstance(step, File)}

    hosts = 'data.roles.host.telecom = "csv:telecom.csv?ids=customer"\n'
    files["linear.toml"] = hosts + (
        'data.roles.guest = "csv:bank.csv?ids=customer&target=defaulted"\n'
        'protocol = { name = "mpc_regression", l2 = 0.0 }'
    )
    prediction = hosts + 'data.roles.guest = "csv:applicants.csv?ids=customer"\ninputs.model = "run:linear"\n'
    files["batch.toml"] = prediction + 'protocol.name = "joint_prediction"'
    files["online.toml"] = prediction + 'protocol.name = "online_prediction"'
    files["service.toml"] = prediction + 'protocol.name = "prediction_service"'
    for name, text in files.items():
        (tmp_path / name).write_text(text, encoding="utf-8")
    people = runpy.run_path("tables.py")["people"]

    runs = {}
    for name in ("linear", "batch", "online", "service"):
        run = hs.simulate(tmp_path / f"{name}.toml", folder=tmp_path / "runs" / name, progress=False)
        runs[name] = run.raise_if_failed()

    # The bank's table begins with the first person, so its row numbers are those of the joined table.
    alignment = runs["linear"].results["guest"].alignment
    training = people.iloc[alignment.sort_training_first()[: alignment.count_training_rows(0.2)]]
    features = ["income", "debt", "bill", "reminders", "calls"]
    pooled = LogisticRegression(alpha=0, tol=1e-10).fit(training[features], training["defaulted"])
    expected = pooled.predict_proba(people[features][600:])[:, 1]

    batch = read_risks(tmp_path / "runs" / "batch" / "result-guest.csv")
    assert batch == pytest.approx(expected, abs=1e-3)
    assert read_risks(tmp_path / "runs" / "online" / "result-guest.csv") == pytest.approx(batch)
