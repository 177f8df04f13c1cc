"""The protocol that scores a finished model, and what a node's policy makes of it."""

import numpy as np
import pytest
from scipy.special import softmax
from sklearn.metrics import accuracy_score, roc_auc_score

import hansa as hs
from hansa.deployment.guard.policy import Policy, RunRequest, list_obstacles
from hansa.horizontal.model_evaluation import ModelEvaluation, digest_weights
from hansa.simulation.simulate import try_simulate

LEARNER = hs.learners.Softmax()


@pytest.fixture(scope="module")
def data():
    rng = np.random.default_rng(0)
    x = rng.normal(size=(600, 3))
    y = (x + rng.normal(size=x.shape)).argmax(axis=1)
    return hs.data.arrays(x, y).partition(hs.data.IID(), parties=3)


@pytest.fixture(scope="module")
def trained(data):
    return hs.simulate(hs.Plan(hs.FedAvg(rounds=2, cohort=3), LEARNER), data)


@pytest.mark.parametrize("aggregation", [hs.mean, hs.secure_sum])
def test_pooled_figures_match_scikit_learn(data, trained, aggregation):
    protocol = ModelEvaluation(trained_sites={"client-0": "", "client-1": ""}, weights=digest_weights(trained.params))
    run = hs.simulate(hs.Plan(protocol, LEARNER, aggregation()), data, inputs={"model": trained})

    parts = [data.shard(0).test, data.shard(1).test, data.shard(2).train, data.shard(2).test]
    y = np.concatenate([part.y for part in parts])
    scores = softmax(np.concatenate([LEARNER.predict(trained.params, part.x) for part in parts]), axis=1)
    assert run.metrics["party_roc_auc"] == pytest.approx(roc_auc_score(y, scores, multi_class="ovr"), abs=1e-3)
    assert run.metrics["party_accuracy"] == pytest.approx(accuracy_score(y, scores.argmax(axis=1)))


def test_sites_score_no_other_model_than_the_pinned_one(data, trained):
    run = try_simulate(hs.Plan(ModelEvaluation(weights=digest_weights(trained.params)), LEARNER), data)

    assert run.status == "failed"
    assert "another model" in f"{run.cause} {run.failures}"


@pytest.mark.parametrize(
    ("policy", "settings", "expected"),
    [
        ({}, {}, set()),
        ({"allow_evaluation": False}, {}, {"allowed_models", "min_parties"}),
        ({"approval": "automatic"}, {}, {"allowed_models", "min_parties"}),
        ({"min_parties": 3}, {}, {"min_parties"}),
        ({"max_epsilon": {"rows": 3.0}}, {}, {"max_epsilon"}),
        ({}, {"weights": ""}, {"allowed_models", "min_parties"}),
        ({}, {"site": ""}, {"min_parties"}),
    ],
)
def test_only_an_informed_owner_can_admit_a_model_file_at_one_site(policy, settings, expected):
    protocol = ModelEvaluation(**{"weights": "0" * 64, "site": "north", **settings})
    plan = hs.Plan(protocol, LEARNER, inputs={"model": "sha256:" + "1" * 64})
    allowed = Policy(submitters=("ada",), data=("rows",), protocols=("*",), learners=("*",), **policy)

    obstacles = list_obstacles(allowed, plan, RunRequest("r", plan.digest, "ada", "rows", ("north",)))
    assert {obstacle.setting for obstacle in obstacles} == expected
