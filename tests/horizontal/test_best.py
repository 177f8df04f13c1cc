"""Best-model tracking, and rejection of early stopping rules that could never trigger."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import hansa as hs
from hansa.artifacts import model_file
from hansa.core.params import Params
from hansa.errors import ConfigError, RunError
from hansa.horizontal import Cyclic
from hansa.simulation.simulate import try_simulate

RNG = np.random.default_rng(0)
X = RNG.normal(size=(120, 4))
DATA = hs.data.arrays(X, (X[:, 0] > 0).astype(int)).partition(hs.data.IID(), parties=4)
UNSTABLE = hs.learners.Softmax(optimizer=hs.SGD(30.0), batch_size=10)
STABLE = hs.learners.Softmax(optimizer=hs.SGD(0.01), batch_size=10)
PROTOCOLS: dict[str, Callable[..., Any]] = {
    "fedavg": lambda **more: hs.FedAvg(rounds=8, cohort=4, **more),
    "cyclic": lambda **more: Cyclic(rounds=8, **more),
    "fedbuff": lambda **more: hs.FedBuff(rounds=9, concurrency=4, buffer_size=2, **more),
}


def loss(params: Params | None) -> float:
    assert params is not None
    return float(UNSTABLE.evaluate(params, DATA.central_test)["loss"])


@pytest.mark.parametrize("name", PROTOCOLS)
def test_best_model_comes_from_best_round(name: str, tmp_path: Path) -> None:
    rule = hs.EarlyStopping(metric="test_loss", patience=9)
    plan = hs.Plan(PROTOCOLS[name](stop=rule), UNSTABLE)
    run = hs.simulate(plan, DATA, seed=1, folder=tmp_path / "run")
    curve = run.curve("test_loss")
    round, best = min(curve, key=lambda point: point[1])
    assert 0 < round < curve[-1][0], "the last model must not be the best, or nothing is tested"
    assert run.metrics["best_round"] == round
    assert loss(run.best) == pytest.approx(best)
    assert loss(run.params) == pytest.approx(curve[-1][1]), "the run still ends with its last model"
    assert model_file.read(tmp_path / "run" / "best.safetensors").equals(run.best)
    assert run.model(best=True)["weight"].shape == (2, 4)
    assert f"best model: round {round};" in run.summary()
    # The best model is checkpointed, so it survives a server restart after every save.
    restarted = hs.simulate(plan, DATA, seed=1, amnesia=True)
    assert run.best is not None and run.best.equals(restarted.best)


def test_default_metric_is_accuracy_or_loss(tmp_path: Path) -> None:
    run = hs.simulate(hs.Plan(PROTOCOLS["fedavg"](), STABLE), DATA, seed=1, folder=tmp_path / "run")
    best = max(value for _, value in run.curve("test_accuracy"))
    assert run.best is not None and STABLE.evaluate(run.best, DATA.central_test)["accuracy"] == best
    numbers = hs.data.arrays(X, X @ [1.0, 2.0, 0.0, 0.0]).partition(hs.data.IID(), parties=4)
    linear = hs.simulate(hs.Plan(PROTOCOLS["fedavg"](), hs.learners.Linear()), numbers, folder=tmp_path / "linear")
    assert linear.metrics["best_round"] == 8
    assert linear.best is not None and linear.best.equals(linear.params)
    assert not (tmp_path / "linear" / "best.safetensors").exists()


@pytest.mark.parametrize("evaluation", [hs.Evaluation(every=0, parties=0), hs.Evaluation(keep_best=False)])
def test_no_best_model_without_evaluation(evaluation: hs.Evaluation) -> None:
    run = hs.simulate(hs.Plan(PROTOCOLS["fedavg"](evaluation=evaluation), UNSTABLE), DATA, seed=1)
    assert run.best is None
    with pytest.raises(RunError, match="evaluated no model"):
        run.model(best=True)


EVERY_ROUND = hs.Evaluation(parties_every=1)
NO_TEST_DATA = hs.data.from_parties({name: (X[i : i + 2], [0, 1]) for i, name in enumerate("abcd")}, test=0.2)


@pytest.mark.parametrize(
    ("stop", "more", "what"),
    [
        (hs.EarlyStopping("test_acuracy", target=0.9), {}, "did you mean 'test_accuracy'"),
        (hs.EarlyStopping("val_loss", patience=2), {}, "known: test_accuracy, test_loss"),
        (hs.EarlyStopping("test_mae", patience=2), {}, "does not report 'test_mae'"),
        (hs.EarlyStopping("party_accuracy", patience=2), {}, "set evaluation.parties_every to 1"),
        (hs.EarlyStopping("party_auc", patience=2), {"evaluation": EVERY_ROUND}, "did you mean 'party_accuracy'"),
        (hs.EarlyStopping(patience=2), {"evaluation": hs.Evaluation(every=0)}, "set evaluation.every to 1"),
    ],
)
def test_untriggerable_stop_rule_is_rejected_up_front(stop: hs.EarlyStopping, more: dict[str, Any], what: str) -> None:
    with pytest.raises(ConfigError, match=what):
        hs.simulate(hs.Plan(PROTOCOLS["fedavg"](stop=stop, **more), STABLE), DATA)


def test_early_stop_on_training_loss_and_error_on_misspelled_metric() -> None:
    def run(metric: str) -> hs.Run:
        stop = hs.EarlyStopping(metric, target=0.65)
        return try_simulate(hs.Plan(PROTOCOLS["fedavg"](stop=stop), STABLE, hs.mean()), DATA)

    losses = run("train_loss").raise_if_failed().curve("train_loss")
    assert losses[0][1] > 0.65 >= losses[-1][1], "a smaller loss is better"
    failed = run("train_losss")
    assert "did you mean 'train_loss'" in str(failed.error)
    assert len(failed.history) == 1, "it is known after the first round"


def test_metric_of_unknown_direction_requires_mode() -> None:
    def width(target: Any, predicted: Any) -> float:
        return float(np.ptp(predicted))

    def run(learner: Any, **mode: Any) -> hs.Run:
        stop = hs.EarlyStopping("test_width", target=-1.0, **mode)
        return hs.simulate(hs.Plan(hs.FedAvg(rounds=1, cohort=4, stop=stop), learner), DATA)

    with pytest.raises(ConfigError, match="Set mode to 'max' or 'min'"):
        run(hs.learners.Softmax(metrics=(width,)))
    assert run(hs.learners.Softmax(metrics=(width,)), mode="min").history[-1].round == 1
    metric = hs.learners.metrics.Metric(width, better="larger")
    assert run(hs.learners.Softmax(metrics=(metric,))).history[-1].round == 0, (
        "any width reaches -1 where larger is better"
    )


def test_unscaled_feature_triggers_warning() -> None:
    rng = np.random.default_rng(0)
    x = np.column_stack([rng.normal(size=80), rng.normal(220, 40, size=80)])
    for standardize, warning in (("none", "data: column 'chol' has large values"), ("party", "")):
        table = hs.data.arrays(x, x[:, 0] > 0, features=["age", "chol"], standardize=standardize)
        plan = hs.Plan(hs.FedAvg(rounds=1, cohort=2), hs.learners.Softmax())
        note = hs.simulate(plan, table.partition(hs.data.IID(), parties=2)).history[0].note
        assert note.startswith(warning) and bool(note) == bool(warning)


def test_feature_that_the_model_scales_triggers_no_warning(tmp_path) -> None:
    for site in "abc":
        (tmp_path / f"{site}.csv").write_text("chol,ill\n" + "".join(f"{200 + row},{row % 2}\n" for row in range(50)))
    data = hs.plan.DataSpec(f"csv:{tmp_path}/*.csv")
    plan = hs.Plan(hs.FedAvg(rounds=1), hs.learners.Softmax(), data=data, target="ill")

    assert "large values" not in hs.simulate(plan).history[0].note


def test_run_without_test_rows_reports_it() -> None:
    with pytest.raises(ConfigError, match="no test rows"):
        hs.simulate(hs.Plan(PROTOCOLS["fedavg"](stop=hs.EarlyStopping(patience=2)), STABLE), NO_TEST_DATA)
    run = hs.simulate(hs.Plan(PROTOCOLS["fedavg"](), STABLE), NO_TEST_DATA)
    assert "nothing was measured" in run.history[-1].note
    assert "there are no test rows" in run.summary()
    assert run.best is None
