"""The protocol fleet in simulation: its model, its noise, its defaults, and the laws of every protocol."""

from dataclasses import replace

import numpy as np
import pytest
from msgspec import structs

import hansa as hs
from hansa.aggregation import helper_sum, stages
from hansa.device.task import Task
from hansa.errors import ConfigError, QuorumNotReached
from hansa.fleet.protocols import helper, messages
from hansa.horizontal import RoundRobin
from hansa.learners import SGD, Linear, ServerAdam, ServerSGD
from hansa.plan import parse
from hansa.privacy import BLT, PrivacyBudget
from hansa.privacy.statement import statement
from hansa.simulation.simulate import try_simulate
from hansa.testing import laws
from hansa.testing.interception import attempted_anew, tampered
from tests.fleet.protocols.simulated_fleet import LEARNER, make_devices, make_fleet, simulate


@pytest.mark.slow
@pytest.mark.parametrize(
    ("server_optimizer", "algorithm", "settings"),
    [
        (ServerSGD(), hs.FedAvg, {}),
        (ServerSGD(0.5, momentum=0.9), hs.horizontal.FedAvgM, {"server_learning_rate": 0.5}),
        (ServerAdam(0.1), hs.horizontal.FedAdam, {"server_learning_rate": 0.1}),
    ],
)
def test_without_noise_it_equals_fedopt_on_the_same_cohorts(server_optimizer, algorithm, settings):
    data = make_devices(12)
    aggregation = hs.clip(0.7) | hs.mean("uniform")
    reference = hs.Plan(algorithm(rounds=5, cohort=4, sampling=RoundRobin(), **settings), LEARNER, aggregation)
    exact = {"differential_privacy": False, "verify_norms": False}  # a proof needs coarser rounding
    fleet = make_fleet(rounds=5, min_separation=3, server_optimizer=server_optimizer, **exact)

    expected = simulate(reference, data).params.flat
    laws.equals_oracle(hs.Plan(fleet, LEARNER, aggregation), data, expected, atol=1e-5)


def test_evaluation_gives_the_mean_of_the_devices_metrics_and_keeps_the_model():
    data = make_devices(8)
    trained = simulate(hs.Plan(hs.FedAvg(rounds=1, cohort=8), LEARNER), data)
    # The oracle neither clamps a loss nor rounds it for a proof.
    fleet = make_fleet(rounds=1, cohort=8, train=False, differential_privacy=False, max_loss=10.0, verify_norms=False)

    run = simulate(hs.Plan(fleet, LEARNER, inputs={"model": "run:first"}), data, inputs={"model": trained})

    scores = [LEARNER.evaluate(trained.params, data.shard(index).test) for index in range(8)]
    assert run.metrics["device_loss"] == pytest.approx(np.mean([score["loss"] for score in scores]), abs=1e-5)
    assert run.metrics["device_accuracy"] == pytest.approx(np.mean([score["accuracy"] for score in scores]), abs=1e-5)
    assert run.params.equals(trained.params)


@pytest.mark.slow
@pytest.mark.parametrize("noise", [hs.gaussian(0.01), hs.dp_ftrl(0.01, BLT(200))], ids=["gaussian", "dp_ftrl"])
@pytest.mark.parametrize("server_noise", [False, True])
def test_the_standard_error_of_a_metric_is_its_spread_over_rounds_with_the_same_model(noise, server_noise):
    fleet = make_fleet(rounds=200, cohort=2, quorum=1.0, min_separation=200)
    examples = make_devices(1).shard(0).train
    twins = hs.data.from_parties({f"d{i}": (examples.x, examples.y) for i in range(400)})
    still = replace(LEARNER, optimizer=SGD(1e-12))

    run = simulate(hs.Plan(fleet, still, hs.clip(1e-9) | helper_sum(server_noise=server_noise) | noise), twins)

    losses, errors = np.transpose(
        [(record.metrics["device_loss"], record.metrics["device_loss_standard_error"]) for record in run.history[-200:]]
    )
    assert losses.std() == pytest.approx(errors.mean(), rel=0.15)


def test_a_regression_reports_no_accuracy():
    rng = np.random.default_rng(0)
    data = hs.data.from_parties({f"d{i}": (rng.normal(size=(9, 2)), rng.normal(size=9)) for i in range(4)})
    run = simulate(hs.Plan(make_fleet(differential_privacy=False), Linear()), data)
    assert "device_loss" in run.metrics and "device_accuracy" not in run.metrics


@pytest.mark.slow
@pytest.mark.parametrize("share", [0.0, 0.5])
def test_the_noise_on_the_model_is_that_of_the_multiplier(share):
    data = make_devices(4, features=2000)
    fleet = make_fleet(rounds=1, metrics_share=share, server_optimizer=ServerSGD())
    noised = simulate(hs.Plan(fleet, LEARNER, hs.clip(0.3) | helper_sum() | hs.gaussian(2.0)), data)
    exact = simulate(hs.Plan(replace(fleet, differential_privacy=False), LEARNER, hs.clip(0.3) | helper_sum()), data)

    noise = noised.params.flat - exact.params.flat
    assert noise.std() == pytest.approx(2.0 * 0.3 / 4 / np.sqrt(1 - share), rel=0.05)


@pytest.mark.slow
@pytest.mark.parametrize(("server_noise", "helper_noise"), [(False, True), (True, True), (True, False)])
def test_correlated_noise_cancels_over_the_rounds_as_its_matrix_says(server_noise, helper_noise, monkeypatch):
    if not helper_noise:  # the model is then what a helper gets by removing its own noise
        monkeypatch.setattr(helper, "draw_noise", lambda terms, me, round, size, state: (np.zeros(size, np.int64), {}))

    rounds = 8
    data = make_devices(16, features=2000)
    still = replace(LEARNER, optimizer=SGD(1e-12))
    fleet = make_fleet(
        rounds=rounds, cohort=2, quorum=1.0, min_separation=rounds, metrics_share=0, server_optimizer=ServerSGD()
    )
    aggregation = hs.clip(1.0) | helper_sum(server_noise=server_noise) | hs.dp_ftrl(2.0, BLT(rounds))
    run = simulate(hs.Plan(fleet, still, aggregation), data)

    column = BLT(rounds).weights(rounds)
    strategy = sum(np.diag(np.full(rounds - lag, weight), -lag) for lag, weight in enumerate(column))
    prefix_sum_std = np.linalg.norm(np.linalg.inv(strategy).sum(axis=0))
    assert prefix_sum_std < 0.6 * np.sqrt(rounds)
    assert run.params.flat.std() == pytest.approx(
        np.sqrt(server_noise + helper_noise) * 2.0 * prefix_sum_std / 2, rel=0.05
    )


def test_a_server_that_adds_noise_signs_no_task_with_a_shorter_rest(monkeypatch):
    def shorten_rest(*, privacy, **fields):
        return Task(privacy=structs.replace(privacy, min_separation=1), **fields)

    monkeypatch.setattr(helper, "Task", shorten_rest)
    aggregation = hs.clip(1.0) | helper_sum(server_noise=True) | hs.gaussian(2.0)

    run = try_simulate(hs.Plan(make_fleet(min_separation=2), LEARNER, aggregation), make_devices(8))

    assert "privacy terms" in str(run.error)


@pytest.mark.slow
def test_a_plan_has_secure_aggregation_and_dp_by_default_and_keeps_them_in_its_text():
    plan = hs.Plan(make_fleet(rounds=6, min_separation=3), LEARNER)
    assert [type(stage).__name__ for stage in stages(plan.aggregation)] == ["Clip", "HelperSum", "DPFTRL"]
    assert parse(plan.to_toml(), {})[0] == plan

    (claim,) = statement(plan).dp
    run = simulate(plan, make_devices(12))
    assert 7.9 < claim.epsilon <= 8
    assert run.metrics["epsilon"] == claim.epsilon
    assert any("Fabricated devices" in threat for threat in statement(plan).threats)
    assert "the server adds" not in str(statement(plan)) and "trusts the server" not in str(statement(plan))


@pytest.mark.slow
def test_epsilon_follows_the_devices_separation_and_not_the_size_of_the_population():
    def make_plan(population):
        return hs.Plan(make_fleet(rounds=6, min_separation=2), LEARNER, privacy=PrivacyBudget(3, population=population))

    round_robin = hs.FedAvg(rounds=6, cohort=4, sampling=RoundRobin())
    aggregation = hs.clip(1.0) | hs.mean("uniform")
    reference = hs.Plan(round_robin, LEARNER, aggregation, privacy=PrivacyBudget(3, population=8))

    noise = stages(reference.aggregation)[-1]
    assert stages(make_plan(None).aggregation)[-1] == noise
    assert stages(make_plan(10**6).aggregation)[-1] == noise


@pytest.mark.parametrize(
    ("build", "match"),
    [
        (lambda: hs.Plan(make_fleet(), LEARNER, hs.clip(1.0) | hs.secure_sum()), "helper_sum"),
        (lambda: hs.Plan(make_fleet(), LEARNER, hs.aggregation.robust.Median()), "helper_sum"),
        (lambda: hs.Plan(hs.FedAvg(rounds=1, cohort=4), LEARNER, hs.clip(1.0) | helper_sum()), "fleet"),
        (lambda: hs.Plan(make_fleet(differential_privacy=False), LEARNER, privacy=PrivacyBudget(1)), "contradicts"),
        (lambda: hs.Plan(make_fleet(differential_privacy=False), replace(LEARNER, keep_optimizer=True)), "keep_opt"),
        (
            lambda: hs.Plan(make_fleet(differential_privacy=False), hs.learners.Softmax(class_weights="balanced")),
            "class_weights",
        ),
        (
            lambda: hs.Plan(
                make_fleet(differential_privacy=False), LEARNER, hs.clip(1.0) | helper_sum(server_noise=True)
            ),
            "server_noise",
        ),
        (lambda: make_fleet(population="My Phones"), "population"),
        (lambda: make_fleet(cohort=2, quorum=0.5), "one report"),
        (lambda: make_fleet(train=False, server_optimizer=ServerAdam(0.1)), "server_optimizer"),
    ],
)
def test_what_devices_cannot_do_is_rejected_with_the_plan(build, match):
    with pytest.raises(ConfigError, match=match):
        build()


def test_a_simulation_with_too_few_devices_for_the_separation_is_rejected():
    plan = hs.Plan(make_fleet(min_separation=3, differential_privacy=False), LEARNER)
    with pytest.raises(ConfigError, match="min_separation"):
        simulate(plan, make_devices(11))


def test_over_selection_ends_the_round_at_the_cohort():
    run = simulate(hs.Plan(make_fleet(over_selection=1.5, differential_privacy=False), LEARNER), make_devices(12))
    assert (run.metrics["tasks"], run.metrics["reports_accepted"], run.metrics["reports_late"]) == (6, 4, 2)


def lose_reports(rounds, devices):
    def rewrite(sender, to, message):
        is_lost = isinstance(message, messages.DeviceReport) and message.round in rounds and sender in devices
        return None if is_lost else message

    return rewrite


def fill_defaults(fleet):
    """Return a fleet with a plan's defaults, which it would not get once a test has wrapped it."""
    return hs.Plan(fleet, LEARNER).protocol


def test_a_round_below_the_minimum_batch_is_skipped_or_stops_the_run():
    data = make_devices(4)
    fleet = fill_defaults(make_fleet(rounds=2, quorum=0.75, differential_privacy=False))
    first_round = simulate(hs.Plan(replace(fleet, rounds=1), LEARNER), data)

    one_lost = simulate(hs.Plan(tampered(fleet, lose_reports({2}, {"phone-0"})), LEARNER), data)
    assert one_lost.metrics["contributors"] == 3

    two_lost = lose_reports({2}, {"phone-0", "phone-1"})
    skipped = simulate(hs.Plan(tampered(fleet, two_lost), LEARNER), data)
    assert skipped.params.equals(first_round.params)
    assert "quorum" in skipped.history[-1].note

    stopped = try_simulate(hs.Plan(tampered(replace(fleet, missed_quorum="stop"), two_lost), LEARNER), data)
    assert isinstance(stopped.error, QuorumNotReached)


def test_a_run_that_no_round_fills_does_not_complete():
    protocol = tampered(make_fleet(differential_privacy=False), lose_reports({1, 2, 3}, {"phone-0"}))
    assert isinstance(try_simulate(hs.Plan(protocol, LEARNER), make_devices(4)).error, QuorumNotReached)


def test_an_undecryptable_report_is_left_out_and_counted():
    def damage(sender, to, message):
        if isinstance(message, messages.DeviceReport) and sender == "phone-0":
            return messages.DeviceReport(message.round, message.report_id, bytes(80), message.masked)
        return message

    data = make_devices(4)
    fleet = make_fleet(quorum=0.75, differential_privacy=False)
    damaged = simulate(hs.Plan(tampered(fleet, damage), LEARNER), data)
    absent = simulate(hs.Plan(tampered(fleet, lose_reports({1, 2, 3}, {"phone-0"})), LEARNER), data)

    assert damaged.metrics["reports_rejected_undecryptable"] == 1
    np.testing.assert_allclose(damaged.params.flat, absent.params.flat, atol=1e-6)


def test_a_new_attempt_skips_the_round_that_may_have_been_opened():
    data = make_devices(4)
    longer = fill_defaults(make_fleet(rounds=4, differential_privacy=False))
    states = simulate(hs.Plan(replace(longer, rounds=1), LEARNER), data).states

    resumed = simulate(hs.Plan(attempted_anew(longer, states), LEARNER), data)
    assert [record.round for record in resumed.history] == [2, 3, 4]
    assert "interrupted" in resumed.history[0].note and "contributors" not in resumed.history[0].metrics

    without_helper = {party: state for party, state in states.items() if party != "helper"}
    refused = try_simulate(hs.Plan(attempted_anew(longer, without_helper), LEARNER), data)
    assert "lost its state" in str(refused.error)


@pytest.mark.slow
def test_nobody_sees_an_update():
    received = {
        "server": {messages.SignedTask, messages.Tally, messages.MaskedSum, messages.MaskRelease, messages.Published},
        "gateway": {
            messages.Publication,
            messages.KeyedPublication,
            messages.DeviceReport,
            messages.ProofVerdicts,
            messages.Closing,
        },
        "helper": {messages.TaskRequest, messages.ProvenArrivals, messages.Selection, messages.ReleaseRequest},
        "device": {messages.DeviceTask},
    }
    laws.discloses_only(hs.Plan(make_fleet(differential_privacy=False), LEARNER), make_devices(4), received)


@pytest.mark.slow
@pytest.mark.parametrize("law", [laws.resumes_identically, laws.survives_state_loss, laws.survives_replay])
@pytest.mark.parametrize("server_noise", [False, True])
def test_it_recovers(law, server_noise):
    aggregation = hs.clip(1.0) | helper_sum(server_noise=server_noise)
    law(hs.Plan(make_fleet(rounds=4, min_separation=2, over_selection=1.25), LEARNER, aggregation), make_devices(10))


@pytest.mark.slow
def test_no_schedule_deadlocks_it_or_breaks_the_masks():
    def check_bounded(run):
        assert np.linalg.norm(run.params.flat) <= 3 * 1.001  # each round moves the model by at most the clip norm

    plan = hs.Plan(
        make_fleet(quorum=0.5, over_selection=1.5, differential_privacy=False, server_optimizer=ServerSGD()), LEARNER
    )
    laws.never_deadlocks(plan, make_devices(6), errors=(hs.errors.RunError,), right=check_bounded, examples=25)


@pytest.mark.parametrize(
    ("separation", "message"),
    [
        (1, "a round needs 4 reports, which takes 4 devices; the data has 3. Lower cohort$"),
        (2, "once in 2 rounds, which takes 8 devices; the data has 3. Lower cohort or min_separation$"),
    ],
)
def test_error_for_too_few_devices_names_only_settings_that_help(separation, message):
    with pytest.raises(ConfigError, match=message):
        make_fleet(min_separation=separation).forecast(3)
