"""The stated epsilon for a replaced record bounds the one that dp-accounting computes from each site's real noise."""

import dp_accounting as dp
import pytest

import hansa as hs
from hansa.aggregation.dp.record_level import RecordLevelDP
from hansa.deployment.guard.policy.noise_checks import check_noise
from hansa.deployment.guard.policy.table import Policy
from hansa.plan import parse
from hansa.privacy import replacement
from hansa.privacy.claims import list_claims
from hansa.privacy.dp_sgd import DPSGDConfig, ExampleBudget, calibrate_noise
from hansa.privacy.statement import statement

pytestmark = pytest.mark.slow

TABLE = 'target = "y"\nfeatures = ["x"]\npreparation = { task = "classification" }\n'
SCRIPT = f'code = "sha256:{"0" * 64}"\nprotocol = {{ name = "fedavg", rounds = 5, cohort = 3 }}\n'


def account(events, delta=1e-5):
    accountant = dp.pld.PLDAccountant(dp.NeighboringRelation.REPLACE_ONE, 1e-3)
    return accountant.compose(dp.ComposedDpEvent(events)).get_epsilon(delta)


def make_steps(multiplier, rate, steps):
    return dp.SelfComposedDpEvent(dp.PoissonSampledDpEvent(rate, dp.GaussianDpEvent(multiplier)), steps)


def make_training(plan, size):
    event = plan.learner.privacy_event(size)
    return make_steps(event.multiplier, event.probability, event.steps * plan.protocol.terms().rounds)


def list_further_releases(plan, evaluation):
    return [dp.GaussianDpEvent(plan.private_setup.multiplier), dp.GaussianDpEvent(evaluation.release.multiplier)]


@pytest.mark.parametrize(("epsilon", "rounds"), [(0.5, 30), (3.0, 1), (3.0, 30), (8.0, 5)])
def test_a_budget_has_one_bound_for_sites_of_any_size(epsilon, rounds):
    method = f'protocol = {{ name = "fedavg", rounds = {rounds}, cohort = 3 }}\nlearner = {{ name = "softmax", batch_size = 100 }}\n'
    plan, _ = parse(f'{TABLE}{method}privacy = {{ epsilon = {epsilon}, unit = "example" }}', {})
    (claim,) = list_claims(plan)

    further = list_further_releases(plan, plan.protocol.allowance.evaluation)
    delta = claim.delta - plan.private_setup.threshold_delta
    exact = [account([make_training(plan, size), *further], delta) for size in (80, 150, 1000, 20_000)]

    assert 0.97 * claim.example_replace_epsilon < max(exact) <= claim.example_replace_epsilon


def test_a_site_adds_noise_if_its_rate_would_exceed_the_bound(monkeypatch):
    budget = ExampleBudget(3.0, 1e-5, 10)
    calibrate = calibrate_noise.__wrapped__
    assert account([make_steps(calibrate(budget, 0.2, 5), 0.2, 50)]) > 5

    monkeypatch.setattr(replacement, "bound_replacement", lambda *_: 5.0)
    assert 4.8 < account([make_steps(calibrate(budget, 0.2, 5), 0.2, 50)]) <= 5


@pytest.mark.parametrize("sizes", [[30], [100, 101, 199, 201], range(150, 3000, 200)])
def test_a_stated_multiplier_gives_the_epsilon_of_the_least_protected_site(sizes):
    learner = hs.learners.Softmax(batch_size=100, dp_sgd=DPSGDConfig(noise_multiplier=2.0))
    plan = hs.Plan(hs.FedAvg(rounds=5, cohort=len(sizes)), learner)
    (claim,) = list_claims(plan, len(sizes), sizes)

    exact = max(account([make_training(plan, size)]) for size in sizes)
    assert exact <= claim.example_replace_epsilon < 1.02 * exact
    assert list_claims(plan)[0].example_replace_epsilon is None  # without the sizes, there is no epsilon at all


@pytest.mark.parametrize("rate", [0.01, 0.25, 1.0])
@pytest.mark.parametrize("has_budget", [True, False])
def test_a_script_states_the_bound_before_any_size_is_known(rate, has_budget):
    noise = "" if has_budget else ", noise_multiplier = 1.5"
    learner = f'learner = {{ name = "script", program = "train.py", dp_sgd = {{ sample_rate = {rate}{noise} }} }}\n'
    plan, _ = parse(SCRIPT + learner + ('privacy = { epsilon = 3, unit = "example" }' if has_budget else ""), {})
    (claim,) = list_claims(plan)

    assert claim.epsilon < account([make_training(plan, 1)]) <= claim.example_replace_epsilon < 2.5 * claim.epsilon


def test_private_trees_have_the_bound_of_all_their_releases():
    method = 'protocol = { name = "boosting" }\nlearner = { name = "boosted_trees" }\n'
    plan, _ = parse(f'{TABLE}{method}privacy = {{ epsilon = 3, unit = "example" }}', {})
    (claim,) = list_claims(plan)

    further = list_further_releases(plan, plan.protocol.noised_evaluation)
    mechanism = plan.protocol.record_level_dp.leave_share(plan.privacy.reserved)
    exact = account([dp.GaussianDpEvent(mechanism.deviation(1, 1)), *further], 0.9 * claim.delta)

    assert exact <= claim.example_replace_epsilon < 1.01 * exact


@pytest.mark.parametrize("epsilon", [0.2, 1.0, 8.0])
def test_a_query_states_the_bound_and_a_node_still_admits_it(epsilon):
    query = 'query = { name = "quantiles", columns = ["x"], q = [0.5], low = [0], high = [1] }'
    plan, _ = parse(f'[protocol]\nname = "analysis"\n{query}\nrecord_level_dp = {{ epsilon = {epsilon} }}', {})
    declared = statement(plan)
    (claim,) = declared.dp

    for mechanism in (RecordLevelDP(epsilon), RecordLevelDP(epsilon).leave_share(0.2)):
        assert account([dp.GaussianDpEvent(mechanism.deviation(1, 1))], claim.delta) <= claim.example_replace_epsilon
    assert f"epsilon is at most {claim.example_replace_epsilon:.3g}" in declared.own_guarantee
    assert not list(check_noise(Policy(min_rows=10), declared.dp))
