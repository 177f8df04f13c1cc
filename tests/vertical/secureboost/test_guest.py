"""The guest follows its targets, and reports the trees that early stopping keeps."""

from dataclasses import replace

import numpy as np
import pandas as pd
import pytest
from sklearn.metrics import log_loss, r2_score

import hansa as hs
from hansa.core.rng import Key
from hansa.learners.boosting import GradientBoosting
from hansa.testing import laws
from tests.vertical.row_parts import divide_rows
from tests.vertical.secureboost import cases

RNG = np.random.default_rng(0)
X = RNG.normal(size=(300, 2)).round(2)
SCORE = X.sum(axis=1) + 0.7 * RNG.normal(size=300)
PLAN = """
protocol = {{ name = "secureboost", security_level = "toy", trees = {{ learning_rate = 0.5 }} }}

[data.roles]
guest = "csv:bank.csv?ids=id&target=y{options}"
host = {{ shop = "csv:shop.csv?ids=id" }}
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("y", "options", "loss"),
    [
        (np.where(SCORE > 0, "yes", "no"), "", "logistic"),
        (np.digitize(SCORE, [-1, 1]), "", "softmax"),
        (np.digitize(SCORE, [-1, 1]), "&task=regression", "squared_error"),
        (np.rint(50 + 8 * SCORE), "", "squared_error"),
        (SCORE, "", "squared_error"),
    ],
)
def test_defaults_stop_early_and_report_the_kept_trees(y, options, loss, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    pd.DataFrame({"a": X[:, 0], "y": y}).to_csv("bank.csv", index_label="id")
    pd.DataFrame({"b": X[:, 1]}).to_csv("shop.csv", index_label="id")
    (tmp_path / "plan.toml").write_text(PLAN.format(options=options))

    run = hs.simulate(tmp_path / "plan.toml", progress=False)

    guest = run.results["guest"]
    assert guest.loss == loss
    lowest_round = int(np.argmin(guest.history)) + 1
    assert lowest_round <= guest.rounds <= run.history[-1].round == lowest_round + 20

    rows = divide_rows(guest.own.alignment).test
    predicted = guest.predict([guest.own.sides(X[rows, :1]), run.results["shop"].sides(X[rows, 1:])])
    if loss == "squared_error":
        assert run.metrics["test_r2"] == pytest.approx(r2_score(y[rows], predicted), abs=1e-5)
    else:
        assert run.metrics["test_log_loss"] == pytest.approx(log_loss(y[rows], predicted), abs=1e-5)


@pytest.mark.slow
def test_early_stopping_survives_a_restart():
    trees = replace(cases.SMALL_TREES, rounds=8, learning_rate=4.0, validation_fraction=0.3, patience=3)

    laws.survives_state_loss(cases.plan(trees), cases.data())
    laws.resumes_identically(cases.plan(trees), cases.data())


@pytest.mark.parametrize("classes", [2, 3, 4])
def test_a_class_that_only_validation_rows_would_have_is_trained_on(classes):
    y = np.arange(300) % (classes - 1)
    y[Key.root(0).child("held out").permutation(300)[0]] = classes - 1

    model = GradientBoosting(rounds=2, validation_fraction=0.1).train(X, y)

    assert len(model.start) == (1 if classes == 2 else classes)
    assert np.isfinite(model.history).all()
