"""Each local baseline matches a direct computation of it."""

from __future__ import annotations

import re
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import hansa as hs
from hansa.core.learner import LocalWork
from hansa.core.rng import Key
from hansa.errors import ConfigError, HansaError
from hansa.horizontal import PersonalizationBaselines
from hansa.simulation.simulate import try_simulate
from hansa.testing import loopback, regression
from tests.horizontal.engine.baseline_clients import DECAYED_LEARNER, LEARNER, make_client_data

CLASS_PRIORS = {"a": (0.9, 0.1, 0.0), "b": (0.0, 0.2, 0.8), "c": (0.1, 0.7, 0.2), "even": (1 / 3, 1 / 3, 1 / 3)}
DATA = hs.data.from_parties({name: make_client_data(shares) for name, shares in CLASS_PRIORS.items()})


def run(
    comparison: PersonalizationBaselines, protocol: Any = hs.FedAvg, learner: Any = LEARNER, data: Any = DATA
) -> Any:
    settings = protocol(rounds=3, cohort=4, evaluation=hs.Evaluation(compare=comparison))
    return try_simulate(hs.Plan(settings, learner), data, seed=5)


def test_baselines_match_direct_computation() -> None:
    outcome = run(
        PersonalizationBaselines(finetune_lr_scale=0.1, finetune_epochs=2, local_epochs=4, early_stopping=False),
        learner=DECAYED_LEARNER,
    ).raise_if_failed()
    parties, global_params, better = outcome.history[-1].parties, outcome.params, []
    for index, name in enumerate(DATA.names):
        shard, metrics, key = DATA.shard(index), parties[name], Key.root(5)
        assert (
            metrics["common_accuracy"] == metrics["accuracy"] == LEARNER.evaluate(global_params, shard.test)["accuracy"]
        )
        work = LocalWork(3, epochs=2, lr_scale=0.1)
        tuned = global_params + LEARNER.fit(global_params, shard.train, work, key.child(f"{name}/tuned", 3)).delta.array
        assert metrics["tuned_loss"] == pytest.approx(LEARNER.evaluate(tuned, shard.test)["loss"], rel=1e-12)
        zeros = global_params.replaced(np.zeros(global_params.size))
        local_delta = LEARNER.fit(zeros, shard.train, LocalWork(3, epochs=4), key.child(f"{name}/local", 3)).delta.array
        assert metrics["local_loss"] == pytest.approx(
            LEARNER.evaluate(zeros + local_delta, shard.test)["loss"], rel=1e-12
        )
        losses = [metrics["common_loss"]]
        for weight in (1.0, 10.0, 100.0):  # prior correction by Bayes' rule, applied to the outputs
            counts = np.bincount(shard.train.y, minlength=3) + weight / 3
            scores = np.exp(LEARNER.predict(global_params, shard.test.x)) * counts
            probs = scores / scores.sum(axis=1, keepdims=True)
            losses.append(float(-np.log(probs[np.arange(len(probs)), shard.test.y]).mean()))
        assert min(abs(metrics["prior_loss"] - loss) for loss in losses) < 1e-9
        better.append(metrics["tuned_accuracy"] > metrics["common_accuracy"])
    assert parties["a"]["prior_loss"] < parties["a"]["common_loss"]
    assert outcome.metrics["party_tuned_helped"] == np.mean(better)
    assert outcome.metrics["party_helped"] == 0.0, "FedAvg has no personalized model"
    assert outcome.metrics["party_prior_accuracy_worst_decile"] == min(
        metrics["prior_accuracy"] for metrics in parties.values()
    )


def test_local_baseline_handles_missing_last_class() -> None:
    outcome = run(PersonalizationBaselines(("local",))).raise_if_failed()
    assert not outcome.failures
    assert "local_accuracy" in outcome.history[-1].parties["a"]


def test_invalid_comparison_is_rejected() -> None:
    network = hs.learners.MLP((4,))
    with pytest.raises(HansaError, match="no complete global model, so 'global' cannot be evaluated"):
        run(PersonalizationBaselines(), hs.FedPer, network).raise_if_failed()
    assert (
        "party_local_accuracy"
        in run(PersonalizationBaselines(("local",)), hs.FedPer, network).raise_if_failed().metrics
    )
    values = regression((9, 9, 9, 9))
    failed = run(PersonalizationBaselines(("prior",)), learner=hs.learners.Linear(), data=values)
    assert "'prior' needs a classifier" in str(failed.failures[0].error)
    with pytest.raises(ConfigError, match=r"PersonalizationBaselines.models 'globl' is unknown"):
        PersonalizationBaselines(("globl",))  # type: ignore[arg-type]


@pytest.mark.slow
def test_report_compares_baselines(tmp_path: Path) -> None:
    settings = hs.Ditto(rounds=2, cohort=4, evaluation=hs.Evaluation(compare=PersonalizationBaselines()))
    outcome = hs.simulate(hs.Plan(settings, LEARNER), DATA, folder=tmp_path / "run")
    page = (tmp_path / "run" / "report.html").read_text(encoding="utf-8")
    row = page.partition("fine-tuned locally</th>")[2].partition("</tr>")[0]
    expected = [outcome.metrics[f"party_tuned_accuracy{end}"] for end in ("_mean", "_worst_decile")]
    assert [float(cell) for cell in re.findall(r"<td>([\d.]+)%</td>", row)][:2] == [
        round(100 * value, 1) for value in expected
    ]
    assert f"<td>{outcome.metrics['party_tuned_helped']:.0%}</td>" in row
    assert f"fine-tuned locally: {expected[1]:.1%} to {expected[0]:.1%};" in page, "the plot shows different numbers"


def test_knn_baseline_uses_local_rows() -> None:
    """kNN helps a client with permuted labels, for which the global model fails."""
    learner: Any = hs.learners.MLP((8,), dtype="float64", batch_size=10, optimizer=hs.SGD(0.1), classes=3)
    permuted = {f"s{shift}": (x, (y + shift) % 3) for shift in range(3) for x, y in [make_client_data((0.3, 0.3, 0.4))]}
    outcome = run(
        PersonalizationBaselines(("global", "knn_per")),
        learner=learner,
        data=hs.data.from_parties({**permuted, "a": make_client_data((0.4, 0.3, 0.3))}),
    )
    metrics = outcome.raise_if_failed().history[-1].parties["s1"]
    assert metrics["neighbours_accuracy"] > 0.6 > metrics["common_accuracy"]


def test_knn_baseline_supports_binary_labels() -> None:
    data = hs.data.from_parties(
        {
            name: (x, (x[:, 0] > 0).astype(int))
            for name, (x, _) in {"a": make_client_data((1.0, 0.0, 0.0)), "b": make_client_data((0.0, 0.0, 1.0))}.items()
        }
    )
    learner: Any = hs.learners.MLP((8,), batch_size=10, optimizer=hs.SGD(0.1), classes=2)
    protocol = hs.FedAvg(rounds=1, cohort=2, evaluation=hs.Evaluation(compare=PersonalizationBaselines(("knn_per",))))
    outcome = hs.simulate(hs.Plan(protocol, learner), data)
    assert outcome.metrics["party_neighbours_accuracy"] > 0.7


def test_prior_without_predict_is_skipped_with_a_warning() -> None:
    class WithoutPredict:
        def capabilities(self) -> Any:
            return LEARNER.capabilities()

        def init(self, rng: Any, example: Any) -> Any:
            return LEARNER.init(rng, example)

        def fit(self, *arguments: Any) -> Any:
            return LEARNER.fit(*arguments)

        def evaluate(self, params: Any, data: Any) -> Any:
            return LEARNER.evaluate(params, data)

    with pytest.warns(UserWarning, match="skips the baseline 'prior'.* has no method predict"):
        outcome = run(PersonalizationBaselines(("global", "prior")), learner=WithoutPredict())

    metrics = outcome.raise_if_failed().metrics
    assert "party_common_accuracy" in metrics
    assert "party_prior_accuracy" not in metrics


@pytest.mark.parametrize("input_name", ["model", "layers"])
def test_local_model_begins_with_the_warm_start(input_name):
    earlier = hs.simulate(hs.Plan(hs.FedAvg(rounds=2, cohort=4), LEARNER), DATA)
    evaluation = hs.Evaluation(compare=PersonalizationBaselines(("local",), local_epochs=2, early_stopping=False))
    plan = hs.Plan(hs.FedAvg(rounds=1, cohort=2, evaluation=evaluation), LEARNER)
    outcome = hs.simulate(plan, DATA, inputs={input_name: earlier})

    for index, name in enumerate(DATA.names):  # two of them never received the initial model for training
        shard = DATA.shard(index)
        update = LEARNER.fit(earlier.params, shard.train, LocalWork(epochs=2), Key.root(0).child(f"{name}/local", 1))
        expected = LEARNER.evaluate(earlier.params + update.delta.array, shard.test)["loss"]
        assert outcome.history[-1].parties[name]["local_loss"] == pytest.approx(expected)


@pytest.mark.slow
@pytest.mark.parametrize("is_warm", [False, True])
def test_clients_and_simulator_train_the_same_local_models(is_warm):
    # With full batches and a loss that keeps falling, no random draw affects a local model.
    learner = replace(LEARNER, batch_size=1000, optimizer=hs.SGD(0.02))
    evaluation = hs.Evaluation(compare=PersonalizationBaselines(("local",)))
    plan = hs.Plan(hs.FedAvg(rounds=3, cohort=4, evaluation=evaluation), learner)
    inputs = {"model": hs.simulate(plan, DATA)} if is_warm else {}

    by_clients = hs.simulate(plan, DATA, inputs=inputs, baselines=False).gains
    by_simulator = hs.simulate(plan, DATA, inputs=inputs, baselines=True).gains

    assert by_clients["loss"].local == pytest.approx(by_simulator["loss"].local)


@pytest.mark.slow
def test_nodes_train_the_local_models_of_a_simulation(tmp_path):
    earlier = hs.Plan(hs.FedAvg(rounds=2, cohort=4), LEARNER, name="earlier")
    evaluation = hs.Evaluation(compare=PersonalizationBaselines(("local",), early_stopping=True))
    plan = hs.Plan(hs.FedAvg(rounds=1, cohort=4, evaluation=evaluation), LEARNER, inputs={"model": "run:earlier"})
    simulated = hs.simulate(plan, DATA, inputs={"model": hs.simulate(earlier, DATA)})

    reports = []
    loopback.run(plan, DATA, tmp_path, "hub", earlier, {}, reports=reports)

    assert reports[-1].metrics["party_local_loss"] == pytest.approx(simulated.metrics["party_local_loss"])
