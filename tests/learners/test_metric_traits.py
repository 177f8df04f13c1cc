"""What a metric declares is honoured, and a direction that it does not declare is known, stated or asked for."""

import warnings
from dataclasses import replace

import numpy as np
import pytest
from sklearn.metrics import d2_absolute_error_score, get_scorer, get_scorer_names

import hansa as hs
from hansa.artifacts.credit import describe_credits
from hansa.artifacts.gains import Gains
from hansa.config import schema
from hansa.core.disclosure import DisclosureRules, OutputChecker
from hansa.core.examples import Examples
from hansa.errors import ConfigError
from hansa.incentives import Attribution
from hansa.learners.evaluation.metric_checks import check_metrics
from hansa.learners.metrics import Metric, describe_guess, direction, own_metrics, rank_metrics, select_ranked
from hansa.search.settings import Search, resolve_mode
from tests.remote.local_federation import use_federation


def cost(target, predicted):
    return float(np.mean(np.abs(target - predicted) > 1))


def error_detection_f1(target, predicted):
    return 1 - cost(target, predicted)


def train(metric, folder=None, **settings):
    x = np.random.default_rng(0).normal(size=(150, 2))
    data = hs.data.arrays(x, x @ [2.0, -1.0]).partition(hs.data.IID(), parties=2)
    learner = hs.learners.Linear(optimizer=hs.SGD(0.05), metrics=(metric,))
    plan = hs.Plan(hs.FedAvg(rounds=3, cohort=2, **settings), learner)
    return hs.simulate(plan, data, folder=folder, progress=False)


def test_no_scorer_of_scikit_learn_gets_the_wrong_direction():
    for scorer_name in get_scorer_names():
        scorer = get_scorer(scorer_name)
        function = scorer._score_func
        name = function.__name__
        expected = "larger" if scorer._sign > 0 else "smaller"

        for prefix in ("test_", "received_", "party_tuned_", "party_val_"):
            assert direction(prefix + scorer_name) in ("larger", None), scorer_name
            assert direction(prefix + name) in (expected, None), name

        if name.endswith(("_score", "_error", "_loss", "_deviance")):
            for spec in (function, f"sklearn.metrics:{name}", Metric(function)):
                known = own_metrics(hs.learners.Linear(metrics=(spec,)))
                assert direction(f"test_{name}", known) == expected, name
                assert not describe_guess(f"test_{name}", known)


@pytest.mark.parametrize("name", ["brier_skill_score", "recall_high_risk", "risk_auc", "error_detection_f1"])
def test_a_name_with_words_of_both_kinds_is_not_guessed(name):
    assert direction(name) is None


@pytest.mark.parametrize("name", ["brier_score", "val_dice_loss", "jaccard_distance"])
def test_an_established_term_is_unambiguous(name):
    assert direction(name) == "smaller"


def test_early_stopping_maximizes_a_score_of_scikit_learn():
    run = train(d2_absolute_error_score, stop=hs.EarlyStopping("test_d2_absolute_error_score", patience=1))
    assert run.metrics["best_round"] == 3


@pytest.mark.parametrize("patience", [None, 2])
def test_an_ambiguous_name_needs_a_mode(patience):
    stop = hs.EarlyStopping("test_error_detection_f1", patience=patience)
    with pytest.raises(ConfigError, match="Set mode"):
        train(error_detection_f1, stop=stop)
    assert "guess" not in train(error_detection_f1, stop=replace(stop, mode="max")).summary()


@pytest.mark.parametrize("patience", [None, 2])
def test_a_guess_that_selects_the_best_model_is_stated_once(patience):
    stop = hs.EarlyStopping("test_cost", patience=patience)
    run = train(cost, stop=stop)
    assert sum("guess" in record.note for record in run.history) == 1
    assert "smaller test_cost" in run.summary()
    assert "guess" not in train(Metric(cost, "smaller"), stop=stop).summary()


@pytest.mark.slow
@pytest.mark.parametrize("method", ["shapley", "retraining"])
def test_credits_state_a_guess(method):
    attribution = Attribution(method, metric="cost")
    assert "smaller cost" in describe_credits(train(cost, attribution=attribution).history)
    assert "guess" not in describe_credits(train(Metric(cost, "smaller"), attribution=attribution).history)


def test_gains_state_a_guess():
    scores = {"local": {"a": {"cost": 2.0}}, "federated": {"a": {"cost": 1.0}}}
    assert "guess" in str(Gains.from_scores(**scores))
    assert "guess" not in str(Gains.from_scores(**scores, better={"cost": "smaller"}))


def test_a_search_states_a_guess():
    search = Search(metric="test_cost", space={"learner.epochs": [1, 2]})
    with pytest.warns(UserWarning, match="smaller test_cost"):
        resolve_mode(search, {})
    with warnings.catch_warnings(action="error"):
        assert resolve_mode(search, {"cost": Metric(cost, "larger")}).mode == "max"


@pytest.mark.slow
def test_a_stored_run_reports_with_the_declared_label_and_format(tmp_path):
    metric = Metric(cost, "smaller", label="miss rate", format="percent", is_primary=True)
    run = train(metric, tmp_path / "run")

    report = (run.folder / "report.html").read_text()
    assert "a miss rate of" in report
    assert f"{run.metrics['test_cost']:.1%}" in report
    assert hs.read_run(run.folder).declared_metrics == {"cost": metric.traits}


def test_a_declaration_orders_the_metrics():
    declared = {"cost": Metric(cost, "larger", is_primary=True, rank=1)}
    assert rank_metrics(["accuracy", "cost"], declared) == ["cost", "accuracy"]
    assert select_ranked(["accuracy", "cost"], declared) == ["cost", "accuracy"]


@pytest.mark.parametrize("is_mean", [True, False, None])
def test_only_a_declared_mean_is_released_despite_a_small_class(is_mean):
    examples = Examples(np.zeros((30, 1)), np.array([1] + [0] * 29))
    declared = {"cost": Metric(cost, is_mean=is_mean)}
    released, _ = check_metrics(OutputChecker(5, DisclosureRules()), {"cost": 0.5}, examples, 30, declared=declared)
    assert ("cost" in released) == bool(is_mean)


def test_a_plan_cannot_declare_a_mean():
    table = {"function": "sklearn.metrics:recall_score", "is_mean": True}
    problems = []
    schema.read(Metric, table, "metric", lambda *problem: problems.append(problem))
    assert "is_mean" in str(problems)


@pytest.mark.parametrize("arguments", [{"format": ".2f"}, {"is_mean": "no"}, {"label": 3}])
def test_an_invalid_declaration_is_rejected(arguments):
    with pytest.raises(ConfigError, match=next(iter(arguments))):
        Metric(cost, **arguments)


@pytest.mark.slow
def test_the_submitter_reads_a_guess(tmp_path):
    stop = hs.EarlyStopping("party_cost", patience=1)
    protocol = hs.FedAvg(rounds=2, cohort=2, stop=stop, evaluation=hs.Evaluation(parties_every=1))
    plan = hs.Plan(protocol, hs.learners.Softmax(metrics=(f"{__name__}:cost",)))

    def cell(federation):
        assert "smaller party_cost" in federation.submit(plan, "hearts", server="node-0").result().summary()

    use_federation(tmp_path, cell, test=0.4, allowed_imports=(f"{__name__}:cost",))
