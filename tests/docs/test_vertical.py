"""The plans of the vertical guides predict correctly, including those whose output no page shows."""

from __future__ import annotations

import csv
import runpy
from pathlib import Path

import numpy as np
import pytest
from sklearn.linear_model import LogisticRegression

import hansa as hs
from docs.tools.replay.steps import File, read_steps

GUIDES = Path(__file__).parents[2] / "docs" / "how-to"
PAGES = ("train-a-vertical-model.md", "select-vertical-features.md", "predict-with-a-vertical-model.md")


def read_files(page: str) -> dict[str, str]:
    steps = read_steps((GUIDES / page).read_text(encoding="utf-8"))
    return {step.name: step.text for step in steps if isinstance(step, File)}


def test_the_guides_use_the_same_tables() -> None:
    assert len({read_files(page)["tables.py"] for page in PAGES}) == 1


@pytest.mark.slow
def test_documented_plans_train_and_predict(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    for page in PAGES:
        for name, text in read_files(page).items():
            (tmp_path / name).write_text(text, encoding="utf-8")
    people = runpy.run_path("tables.py")["people"]

    # The service's plan names nodes, so it borrows the simulated roles of the batch prediction.
    batch_plan = (tmp_path / "applicants.toml").read_text()
    with (tmp_path / "service.toml").open("a") as service:
        service.write(batch_plan[batch_plan.index("[data.roles]") :])
    (tmp_path / "counter.toml").write_text(batch_plan.replace("joint_prediction", "online_prediction"))

    runs = {}
    for name in ("credit", "transfer", "applicants", "counter", "service"):
        run = hs.simulate(tmp_path / f"{name}.toml", folder=tmp_path / "runs" / name, progress=False)
        runs[name] = run.raise_if_failed()

    # The bank's table begins with the first person, so its row numbers are those of the joined table.
    alignment = runs["credit"].results["guest"].alignment
    training = people.iloc[alignment.sort_training_first()[: alignment.count_training_rows(0.2)]]
    features = ["income", "debt", "bill", "reminders", "calls"]
    pooled = LogisticRegression(C=np.inf, tol=1e-10).fit(training[features], training["default"])
    expected = pooled.predict_proba(people[features][600:])[:, 1]

    batch, online = (_predictions(tmp_path / "runs" / name / "result-guest.csv") for name in ("applicants", "counter"))
    assert len(batch) == 100
    assert [batch[row] for row in range(100)] == pytest.approx(expected, abs=1e-3)
    assert online == pytest.approx(batch)


def _predictions(file: Path) -> dict[int, float]:
    with file.open() as lines:
        return {int(row["row"]): float(row["prediction"]) for row in csv.DictReader(lines)}
