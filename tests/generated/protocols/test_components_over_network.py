"""The stable components that no recipe of ``test_over_network.py`` uses give the simulation's result over a network."""

from dataclasses import replace

import numpy as np
import pandas as pd
import pytest

import hansa as hs
from hansa import analytics
from hansa.config.maturity import select_published
from hansa.privacy.dp_sgd import DPSGDConfig
from hansa.testing import laws, loopback
from tests.deployment.federation import drive, iris
from tests.generated import pairwise_components, pairwise_plans, small_learners
from tests.generated.disclosure.hospitals import SITES, make_plan, simulate_at_nodes
from tests.generated.disclosure.real_nodes import ask_nodes, make_policy, start_hospitals
from tests.generated.protocols import recipes
from tests.generated.protocols.network_components import FRAMEWORK_LEARNERS, LEARNERS, QUERIES, STAGES

pytestmark = pytest.mark.slow


@pytest.fixture
def parties(tmp_path):
    pairwise_components.write_table(tmp_path / "plain.csv", pairwise_components.make_columns())
    return pairwise_plans.load(tmp_path, "plain")


@pytest.mark.parametrize("name", LEARNERS)
def test_learner_runs_over_a_network(name, parties):
    laws.runs_over_a_network(pairwise_plans.make_plan(LEARNERS[name], name, "mean", "float32", rounds=2), parties)


@pytest.mark.parametrize("name", FRAMEWORK_LEARNERS)
def test_framework_learner_runs_over_a_network(name):
    plan = hs.Plan(hs.FedAvg(rounds=2, cohort=2), small_learners.build_learner(name))
    laws.runs_over_a_network(plan, small_learners.make_data(2, small_learners.get_task(name)), atol=1e-5)


@pytest.mark.parametrize("name", STAGES)
def test_stage_runs_over_a_network(name):
    protocol = hs.FedAvg(rounds=1, cohort=5, quorum=1.0)
    plan = hs.Plan(protocol, hs.learners.Softmax(), pairwise_components.build_pipeline(name))
    laws.runs_over_a_network(plan, iris(5), atol=1e-5)


def test_dp_sgd_runs_over_a_network(tmp_path):
    """The nodes draw secret noise, so the model must differ from the simulation's, and be as good."""
    rng = np.random.default_rng(0)
    x = rng.normal(size=(600, 2)).astype(np.float32)
    y = (x[:, 0] > 0).astype(np.int64)
    data = hs.data.from_parties({"north": (x[:300], y[:300]), "south": (x[300:], y[300:])}, test=0.0)
    private = DPSGDConfig(1.0)
    learner = hs.learners.Softmax(classes=2, batch_size=50, optimizer=hs.SGD(0.5), dp_sgd=private)
    plan = hs.Plan(hs.FedAvg(rounds=3, cohort=2), learner)

    model = loopback.run(plan, data, tmp_path)["server"]

    assert not model.equals(hs.simulate(plan, data).params)
    assert np.mean(learner.predict(model, x).argmax(axis=1) == y) > 0.85


@pytest.mark.parametrize("name", ["secureboost_he", "joint_correlation"])
def test_published_variant_runs_over_a_network(name, tmp_path):
    recipes.write_tables(tmp_path)
    plan, data = recipes.load_plan(tmp_path, name)
    protocol = select_published(replace(plan.protocol, scheme="paillier"))

    laws.runs_over_a_network(hs.Plan(protocol, published_constructions_only=True), data)


def draw_patients(seed, size=150):
    rng = np.random.default_rng(seed)
    return pd.DataFrame(
        {
            "age": rng.normal(60, 8, size).round(),
            "bmi": rng.normal(25 + seed, 3, size).round(1),
            "arm": rng.choice(["control", "treated"], size),
            "days": rng.integers(1, 300, size),
            "died": rng.integers(0, 2, size),
        }
    )


def assert_same_answer(actual, expected, name):
    assert isinstance(actual, analytics.Answer), (name, actual)
    assert (actual.rows, actual.names) == (expected.rows, expected.names), name
    np.testing.assert_allclose(actual.values, expected.values, rtol=1e-5, atol=1e-8, err_msg=name)

    assert actual.tables.keys() == expected.tables.keys(), name
    for title, table in expected.tables.items():
        assert_same_answer(actual.tables[title], table, f"{name}: {title}")


def test_queries_run_over_a_network(tmp_path):
    tables = {site: draw_patients(seed) for seed, site in enumerate(SITES)}
    policy = replace(make_policy(), per_site_output=True, expressions="any")

    async def scenario():
        async with start_hospitals(tmp_path, tables, policy) as federation:
            return {name: await ask_nodes(federation, query) for name, query in QUERIES.items()}

    answers = drive(scenario(), patience=60.0 * len(QUERIES))

    data = hs.data.load(f"csv:{tmp_path}/*.csv?target=died")
    for name, query in QUERIES.items():
        simulated = simulate_at_nodes(make_plan(query), data, policy).raise_if_failed()
        assert_same_answer(answers[name], simulated.results["server"], name)
