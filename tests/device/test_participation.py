"""What keeps a device's participation from being wasted: its budget over runs and time, and its stored report."""

import json
import math
import pickle
import time
from dataclasses import replace

import dp_accounting
import msgspec
import pytest

import hansa as hs
from hansa.device import Policy, Refusal
from hansa.device.composition import compose
from hansa.device.ledger import Ledger
from hansa.errors import ConfigError
from hansa.fleet.protocols.settings import FleetTerms
from hansa.horizontal import Fleet, FleetStatistics
from hansa.plan import parse
from hansa.privacy import PrivacyBudget
from hansa.privacy.statement import statement
from tests.device.documents import RUN, make_privacy
from tests.device.mock_gateway import make_error

DAY = 86_400
GAUSSIAN = make_privacy(epsilon=8.0, mu=1.336)
HISTOGRAM = FleetStatistics(population="phones", cohort=500, histograms={"age": (10, 50)})


def read_terms(plan):
    return FleetTerms.of(plan.protocol, plan.aggregation)


@pytest.fixture
def pass_days(monkeypatch):
    start = time.time()
    return lambda days: monkeypatch.setattr(time, "time", lambda: start + days * DAY)


@pytest.mark.slow
def test_a_histogram_and_two_trainings_fit_the_default_policy_and_compose_as_the_accountant_says():
    learner = hs.learners.Softmax()
    plans = [
        hs.Plan(HISTOGRAM),
        hs.Plan(Fleet(population="phones", rounds=10, cohort=500, min_separation=5), learner),
        hs.Plan(Fleet(population="phones", rounds=3, cohort=500), learner),
    ]
    assert plans[0].privacy.epsilon == 1
    assert all("in any 90 days" in " ".join(statement(plan).threats) for plan in plans)

    ledger = Ledger({})
    accountant = dp_accounting.pld.PLDAccountant(value_discretization_interval=1e-3)
    for index, plan in enumerate(plans):
        privacy = read_terms(plan).privacy
        assert privacy.mu is not None
        ledger = ledger.add(f"run-{index}", 1, privacy, Policy())

        # The multiplier comes from the stated epsilon, so that a wrong mu would show.
        multiplier = dp_accounting.get_sigma_gaussian(privacy.epsilon, privacy.delta)
        accountant.compose(dp_accounting.GaussianDpEvent(multiplier))
        assert ledger.epsilon == pytest.approx(accountant.get_epsilon(ledger.delta), abs=0.005)


@pytest.mark.slow
@pytest.mark.parametrize("delta", [1e-5, 1e-10])
def test_runs_without_a_mu_are_counted_as_the_worst_mechanism_with_their_terms(delta):
    distributions = dp_accounting.pld.privacy_loss_distribution
    sigma = dp_accounting.get_sigma_gaussian(2.0, delta)
    gaussian = make_privacy(epsilon=2.0, delta=delta, mu=1 / sigma)
    epsilon, total_delta = compose([gaussian, make_privacy(epsilon=3.0, delta=delta), gaussian])

    worst = distributions.from_privacy_parameters(dp_accounting.pld.common.DifferentialPrivacyParameters(3.0, delta))
    composed = distributions.from_gaussian_mechanism(sigma).self_compose(2).compose(worst)
    assert composed.get_epsilon_for_delta(total_delta) <= epsilon + 1e-3 < 6


@pytest.mark.slow
def test_the_default_budget_yields_to_a_plans_own_choice_of_dp():
    text = '[protocol]\nname = "fleet_statistics"\npopulation = "a"\ncohort = 9\nmeans = { x = [0, 1] }\n'
    assert parse(text, {})[0].privacy.epsilon == 1
    assert parse(text + "differential_privacy = false", {})[0].privacy is None
    assert hs.Plan(HISTOGRAM, privacy=PrivacyBudget(3)).privacy.epsilon == 3

    noised = hs.clip(1.0) | hs.aggregation.helper_sum() | hs.gaussian(2.0)
    assert hs.Plan(HISTOGRAM, aggregation=noised).privacy is None


@pytest.mark.parametrize(
    ("policy", "renews"),
    [
        (Policy(), True),
        (pickle.loads(pickle.dumps(Policy())), True),
        (replace(Policy(), min_reports=2), True),
        (Policy(max_total_epsilon=8, budget_period_days=90), True),
        (Policy(budget_period_days=math.inf), False),
        (Policy(max_epsilon=8.0), False),
        (Policy(max_total_epsilon=16), False),
        (Policy(max_delta=1e-5), False),
        (replace(Policy(), max_epsilon=8.0), False),
    ],
)
def test_the_budget_renews_unless_the_app_has_set_limits_for_life(pass_days, policy, renews):
    ledger = Ledger({}).add("old", 1, make_privacy(epsilon=policy.total_epsilon), policy)

    pass_days(89)
    with pytest.raises(Refusal, match="total epsilon"):
        ledger.add("new", 1, GAUSSIAN, policy)

    pass_days(91)
    if renews:
        assert ledger.add("new", 1, GAUSSIAN, policy).epsilon == policy.total_epsilon + 8
    else:
        with pytest.raises(Refusal, match="total epsilon"):
            ledger.add("new", 1, GAUSSIAN, policy)


def test_a_run_that_has_left_the_period_counts_anew(pass_days):
    policy = Policy(max_total_epsilon=8, budget_period_days=90)
    ledger = Ledger({}).add("long", 1, GAUSSIAN, policy)

    pass_days(91)
    with pytest.raises(Refusal, match="total epsilon"):
        ledger.add("new", 1, GAUSSIAN, policy).add("long", 4, GAUSSIAN, policy)


def test_a_period_of_zero_is_rejected():
    with pytest.raises(ConfigError, match="budget_period_days"):
        Policy(budget_period_days=0)


def test_the_period_of_an_entry_of_0_4_begins_with_the_upgrade(gateway, tmp_path, pass_days):
    terms = {"epsilon": 8.0, "delta": 1e-5, "min_separation": 1, "max_participations": 1, "min_reports": 100}
    entry = {"privacy": terms | {"has_independent_helper": True}, "last_round": 1, "count": 1}
    (tmp_path / "ledger.json").write_text(json.dumps({"runs": {"old": entry}}))
    gateway.offer(privacy=GAUSSIAN)

    assert gateway.make_device(tmp_path).run_once().code == "budget_exhausted"
    assert gateway.list_requests("declines")[0].path.endswith("/budget_exhausted")
    pass_days(91)
    assert gateway.make_device(tmp_path).run_once().code == "accepted"


def test_the_period_of_a_report_without_a_clock_begins_when_the_clock_is_set(gateway, tmp_path, pass_days):
    pass_days(1 - time.time() / DAY)  # the second day of 1970
    ledger = Ledger({})
    for run in "abc":
        ledger = ledger.add(run, 1, GAUSSIAN, Policy())
    assert not ledger.can_add_times
    (tmp_path / "ledger.json").write_bytes(msgspec.json.encode(ledger))
    gateway.offer(privacy=GAUSSIAN)

    for days, code in [(0, "budget_exhausted"), (89, "budget_exhausted"), (91, "accepted")]:
        pass_days(days)
        assert gateway.make_device(tmp_path).run_once().code == code


@pytest.mark.parametrize("failure", [[make_error(503, "busy")] * 3, [make_error(401, "invalid_token")]])
def test_an_interrupted_upload_is_sent_again_after_a_restart(gateway, tmp_path, failure):
    gateway.offer()
    gateway.faults["tasks"] = failure * 2

    outcomes = [gateway.make_device(tmp_path).run_once() for _ in range(4)]

    assert [outcome.kind for outcome in outcomes] == ["failed", "failed", "reported", "refused"]
    assert (outcomes[2].run, outcomes[2].round) == (RUN, 1)
    assert len({(upload.path, upload.body) for upload in gateway.list_requests("tasks")}) == 1
    spent = gateway.make_device(tmp_path).privacy_spent()
    assert spent.runs[RUN].count == 1 and not spent.unsent


@pytest.mark.parametrize("code", ["unknown_task", "busy"])
def test_a_report_whose_round_is_gone_is_given_up(gateway, tmp_path, code):
    gateway.offer()
    gateway.faults["tasks"] = [make_error(404 if code == "unknown_task" else 503, code)] * 6
    assert gateway.make_device(tmp_path).run_once().kind == "failed"

    gateway.faults["rounds"] = [make_error(410, "late")] if code == "busy" else []
    gateway.offer(4)
    assert [gateway.make_device(tmp_path).run_once().code for _ in range(2)] == [code, "accepted"]


def test_nothing_is_spent_on_a_round_that_has_ended_during_the_training(gateway, tmp_path):
    gateway.offer()
    gateway.faults["rounds"] = [make_error(410, "late"), make_error(404, "not_found")]
    device = gateway.make_device(tmp_path)

    assert device.run_once().code == "round_closed"
    assert not device.privacy_spent().runs and not gateway.list_requests("tasks")
    assert device.run_once().code == "accepted"  # a missing route does not stop the report
