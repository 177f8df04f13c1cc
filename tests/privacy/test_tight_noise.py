"""The stated epsilon of a whole run, against the PLD accountant of dp-accounting on the noise that the run adds."""

from collections import Counter
from dataclasses import replace

import dp_accounting as dp
import pytest

import hansa as hs
from hansa.analytics import RecordLevelDP
from hansa.core.protocol import get_protocol_facts
from hansa.deployment.wire.plan_summary import summary_of
from hansa.plan import parse
from hansa.privacy import GaussianEvent, noise_multiplier
from tests.horizontal.gbdt.tables import write_sites

CODEBOOK = 'codebook = { kind.categories = ["a", "b", "c"], x.range = [-2, 2] }\n'


def read_plan(text):
    """Return a plan as a node reads it: from the submitter's text."""
    plan, _ = parse(text, {})
    return parse(plan.to_toml(), {})[0]


def read_trees(folder, epsilon=1.0, rounds=10, share=0.2, protocol=""):
    text = f"""{CODEBOOK}
        protocol = {{ name = "boosting", rounds = {rounds}{protocol} }}
        learner.name = "boosted_trees"
        privacy = {{ epsilon = {epsilon}, evaluation_share = {share} }}
        data.source = "csv:{folder}/*.csv?target=sign&drop=price,age,years"
    """
    return read_plan(text)


def compute_epsilon(plan, step, times):
    accountant = dp.pld.PLDAccountant(value_discretization_interval=plan.privacy.epsilon / 3000)
    accountant.compose(step, times)

    evaluation = get_protocol_facts(plan.protocol).noised_evaluation
    if evaluation is not None:
        accountant.compose(dp.GaussianDpEvent(evaluation.release.multiplier))
    return accountant.get_epsilon(plan.privacy.delta)


@pytest.fixture
def releases(monkeypatch):
    """Count the noisy sums by party and standard deviation."""
    counts = Counter()
    add_noise = RecordLevelDP.hidden

    def record(self, me, sums, deviation, round):
        counts[me.name, deviation] += 1
        return add_noise(self, me, sums, deviation, round)

    monkeypatch.setattr(RecordLevelDP, "hidden", record)
    return counts


@pytest.mark.slow
@pytest.mark.parametrize("epsilon", [0.3, 1.0, 10.0])
@pytest.mark.parametrize(("rounds", "share"), [(5, 0.2), (10, 0), (20, 0.5), (100, 0.2)])
def test_trees_use_their_budget(tmp_path, releases, epsilon, rounds, share):
    write_sites(tmp_path)
    plan = read_trees(tmp_path, epsilon, rounds, share)
    (claim,) = hs.simulate(plan).statement.dp

    ((deviation, sums),) = {(deviation, sums) for (_, deviation), sums in releases.items()}
    expense = summary_of(plan).expense
    used = compute_epsilon(plan, dp.GaussianDpEvent(deviation), sums)
    allowed = compute_epsilon(plan, dp.GaussianDpEvent(deviation), expense.answers - bool(share))

    assert claim.epsilon == expense.epsilon == epsilon
    assert used < allowed <= epsilon <= 1.1 * used


@pytest.mark.slow
@pytest.mark.parametrize("epsilon", [0.3, 10.0])
@pytest.mark.parametrize(("learner", "examples"), [("linear", 200), ("mlp", 2558)])  # the rate is just above 0.1
def test_dp_sgd_uses_its_budget(learner, examples, epsilon):
    plan = read_plan(f"""{CODEBOOK}
        target = "sign"
        protocol = {{ name = "fedavg", cohort = 3 }}
        learner.name = "{learner}"
        privacy.epsilon = {epsilon}
    """)
    event = plan.learner.privacy_event(examples)
    step = dp.PoissonSampledDpEvent(event.probability, dp.GaussianDpEvent(event.multiplier))

    used = compute_epsilon(plan, step, plan.protocol.rounds * event.steps)
    assert used <= epsilon <= 1.05 * used


@pytest.mark.parametrize("epsilon", [0.01, 1.0, 24.0])
def test_a_query_has_the_noise_of_the_library(epsilon):
    protocol = read_plan(f"""[protocol]
        name = "analysis"
        query = {{ name = "statistics", columns = ["x"], low = [0], high = [1] }}
        record_level_dp.epsilon = {epsilon}
    """).protocol
    multiplier = protocol._calibrate_noise(1.0) / protocol.terms().rounds ** 0.5

    assert 1 < multiplier / dp.get_sigma_gaussian(epsilon, 1e-6) < 1.002


@pytest.mark.slow
def test_a_repetition_beyond_the_budget_costs_a_tree(tmp_path, releases, monkeypatch):
    write_sites(tmp_path)
    # A secure sum cannot go on with two of three sites.
    plan = replace(read_trees(tmp_path, protocol=", quorum = 0.5"), aggregation=hs.mean())
    add_noise = RecordLevelDP.hidden

    def drop_out(self, me, sums, deviation, round):
        if round == 4 and me.name == min(releases)[0]:
            raise hs.errors.MessageRefused("the site has left")
        return add_noise(self, me, sums, deviation, round)

    monkeypatch.setattr(RecordLevelDP, "hidden", drop_out)
    run = hs.simulate(plan)

    assert sorted(releases.values()) == [2, 10, 10]
    assert len(run.params["ends"]) == 9


@pytest.mark.slow
def test_calibration_crosses_the_change_of_accountants():
    multiplier = noise_multiplier(24.0, GaussianEvent, hs.FedAvg(rounds=1, cohort=3).terms(), population=3)

    assert 23.0 < dp.get_epsilon_gaussian(multiplier, 1e-5) <= 24.0
