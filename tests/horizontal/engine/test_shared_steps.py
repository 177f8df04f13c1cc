"""DP-SGD with shared noise: its model, its noise, what a site refuses, and its recovery."""

import re
import threading
from dataclasses import replace
from itertools import product

import msgspec
import numpy as np
import pytest

import hansa as hs
from hansa.aggregation.dp import noise_share
from hansa.aggregation.secure.messages import KeyRoster, Masked
from hansa.errors import ConfigError, MessageRefused
from hansa.horizontal import TrainTask
from hansa.horizontal.engine.shared_steps import StepSchedule
from hansa.plan import parse
from hansa.privacy import PrivacyBudget
from hansa.privacy.claims import list_claims
from hansa.simulation import FaultPlan
from hansa.simulation.simulate import try_simulate
from hansa.testing import laws
from hansa.testing.interception import Timeline, tampered
from tests.horizontal.engine.shared_noise import (
    CLIP_NORM,
    MOMENTUM,
    RATE,
    make_data,
    make_plan,
    make_rows,
    train_as_curator,
)

SIZES = (12, 20, 28)
SETTINGS = {
    "batch_size": 100,
    "epochs": 3,
    "optimizer": hs.learners.SGD(RATE, momentum=MOMENTUM),
    "dp_sgd": hs.learners.DPSGDConfig(max_grad_norm=CLIP_NORM),
}


@pytest.fixture
def without_noise(monkeypatch):
    monkeypatch.setattr(noise_share, "discrete_gaussian", lambda key, size, variance: 0)


def simulate(plan, data=None, **settings):
    return try_simulate(plan, data or make_data(SIZES), progress=False, **settings)


def make_linear_module():
    import torch

    torch.manual_seed(0)
    return torch.nn.Linear(3, 2)


@pytest.mark.parametrize("kind", ["softmax", "open updates", pytest.param("torch", marks=pytest.mark.slow)])
def test_unequal_sites_take_the_steps_of_a_curator(kind, without_noise):
    learner = hs.learners.Softmax(**SETTINGS)
    if kind == "torch":
        learner = hs.learners.Torch(model=make_linear_module, **SETTINGS)

    timeline = Timeline()
    plan = make_plan(learner=learner, aggregation=hs.mean() if kind == "open updates" else None)
    run = simulate(replace(plan, protocol=timeline.watch(plan.protocol))).raise_if_failed()

    start = next(effect.value.params.flat for effect in timeline.effects if effect.kind == "saved")
    expected = train_as_curator(start[:6].reshape(2, 3), start[6:], *make_rows(sum(SIZES)), rounds=2, steps=3)
    np.testing.assert_allclose(run.params.flat, expected, atol=2e-4)
    assert np.abs(expected - start).max() > 0.1


def test_every_site_samples_at_the_rate_of_the_mean_site(monkeypatch):
    from hansa.learners.numpy import dp_sgd

    batches = []
    clipped_sum = dp_sgd.clipped_sum

    def count_rows(network, flat, x, *arguments):
        batches.append(len(x))
        return clipped_sum(network, flat, x, *arguments)

    monkeypatch.setattr(dp_sgd, "clipped_sum", count_rows)
    sizes = (300, 900, 4800)
    simulate(make_plan(learner=hs.learners.Softmax(batch_size=200)), make_data(sizes)).raise_if_failed()

    assert len(batches) == 2 * 10 * 3
    by_site = np.sort(np.reshape(batches, (20, 3)), axis=1)
    np.testing.assert_allclose(by_site.mean(axis=0), 0.1 * np.array(sizes), rtol=0.1)


def test_a_person_adds_one_clipped_gradient_to_a_step(tmp_path, monkeypatch):
    norms = []
    encode = noise_share.NoiseShare.encode

    def measure(share, vector, key):
        norms.append(np.linalg.norm(vector))
        return encode(share, vector, key)

    monkeypatch.setattr(noise_share.NoiseShare, "encode", measure)
    for site in "abc":
        rows = [f"{site}{person},{8 + person / 2},1\n" for person in range(4) for _ in range(25)]
        (tmp_path / f"{site}.csv").write_text("patient,dose,ill\n" + "".join(rows))
    (tmp_path / "plan.toml").write_text("""
        target = "ill"
        protocol = { name = "fedavg", rounds = 1 }
        learner = { name = "softmax", dp_sgd = { max_grad_norm = 0.01 } }
        data = { source = "csv:*.csv?person=patient", test = 0 }
        codebook = { dose = { range = [0, 10] }, ill = { categories = ["0", "1"] } }
        privacy = { epsilon = 3, noise = "shared", evaluation_share = 0 }
    """)
    hs.simulate(hs.Plan.load(tmp_path / "plan.toml"), progress=False)
    assert len(norms) == 3
    assert all(3 * 0.01 < norm <= 4 * 0.01 for norm in norms)


@pytest.mark.slow
def test_evaluation_shares_its_noise_too():
    data = make_data((2000,) * 10, test=0.2)
    total_widths = {"own": 0.0, "shared": 0.0}

    # An interval's width varies by 5 % with the noise, so several seeds are compared.
    for noise, seed in product(total_widths, range(4)):
        plan = make_plan(10, learner=hs.learners.Softmax(batch_size=2000, metrics=("roc_auc",)))
        plan = replace(plan, seed=seed, privacy=PrivacyBudget(1.0, unit="example", evaluation_share=0.2, noise=noise))
        run = simulate(plan, data).raise_if_failed()
        (result,) = run.assessments
        low, high = result.interval
        assert result.sites == 10
        assert low < run.metrics["test_roc_auc"] < high
        total_widths[noise] += high - low

    assert total_widths["shared"] < 0.6 * total_widths["own"]


@pytest.mark.parametrize("sizes", [[], [50] * 10], ids=["unknown sizes", "known sizes"])
def test_claim_gives_no_epsilon_against_a_hub_that_invents_sites(sizes):
    (claim,) = list_claims(make_plan(10, rounds=3), 10, sizes)

    trust, *_ = claim.assumptions
    assert "at least 8 of the 10 sites" in trust and "no useful ε is left" in trust
    assert re.findall(r"\d+", trust) == ["8", "10", "2"]


def test_only_shared_noise_appears_in_a_plans_text():
    shared = make_plan()
    own = replace(shared, privacy=PrivacyBudget(3.0, unit="example"))
    assert "noise" not in own.to_toml()
    assert parse(shared.to_toml(), {})[0].digest == shared.digest != own.digest


@pytest.mark.parametrize(
    ("change", "cause"),
    [
        ({"privacy": PrivacyBudget(3.0, unit="client", noise="shared")}, 'set unit = "example"'),
        ({"protocol": hs.horizontal.Ditto(rounds=2, cohort=3)}, "a state of its own"),
        ({"protocol": hs.horizontal.FedBuff(rounds=2), "aggregation": hs.mean()}, "synchronous rounds"),
        ({"protocol": hs.FedAvg(rounds=2, cohort=3, sampling=hs.horizontal.Poisson())}, "remove sampling"),
    ],
)
def test_plans_that_cannot_share_noise_are_rejected(change, cause):
    with pytest.raises(ConfigError, match=cause):
        replace(make_plan(), **change).for_parties(3)


def test_cohort_must_be_all_sites():
    with pytest.raises(ConfigError, match="shares its noise among 3 sites"):
        simulate(make_plan(3), make_data((10,) * 4)).raise_if_failed()


def run_tampered(rewrite, sites=3, **settings):
    """Return a run whose server's messages are rewritten, and the masked sums of steps that the sites have sent."""
    plan = make_plan(sites, deadline=10.0, **settings)
    timeline = Timeline()
    protocol = timeline.watch(tampered(plan.protocol, rewrite))
    run = simulate(replace(plan, protocol=protocol), make_data((20,) * sites), emulate_secure_sums=False)

    sent = [effect.value for effect in timeline.effects if effect.kind == "sent"]
    return run, [message for message in sent if isinstance(message, Masked) and message.vector.shape != (1,)]


def test_every_site_refuses_a_sum_with_one_site_fewer():
    def leave_out_last(sender, receiver, message):
        if not isinstance(message, KeyRoster) or message.round < 2**32:
            return message

        # Each site gets a valid roster that has its own keys, and lacks those of another site.
        kept = [index for index in range(5) if index != (message.names.index(receiver) + 1) % 5]
        columns = {name: getattr(message, name) for name in ("names", "masking", "sealing", "signatures")}
        return msgspec.structs.replace(message, **{name: [column[i] for i in kept] for name, column in columns.items()})

    run, released = run_tampered(leave_out_last, sites=5)
    assert run.status == "failed"
    assert released == []
    assert ["4 clients are fewer than the plan requires (5)" in str(error) for error in run.failures].count(True) == 5


def change_schedule(changes, applies=lambda receiver, message: True):
    def rewrite(sender, receiver, message):
        if isinstance(message, StepSchedule) and applies(receiver, message):
            return msgspec.structs.replace(message, **changes(message))
        return message

    return rewrite


@pytest.mark.parametrize(
    "changes",
    [lambda schedule: {"multiplier": 0.99 * schedule.multiplier}, lambda schedule: {"examples": 1}],
    ids=["less noise", "higher rate"],
)
def test_site_refuses_a_schedule_that_its_budget_does_not_cover(changes):
    run, released = run_tampered(change_schedule(changes))
    assert (run.status, released) == ("failed", [])


def test_server_that_announces_different_schedules_gets_no_sum():
    more_noise = change_schedule(
        lambda schedule: {"multiplier": 1.5 * schedule.multiplier}, lambda to, _: to == "node-0"
    )
    run, released = run_tampered(more_noise)
    assert (run.status, released) == ("failed", [])


def test_learner_that_ignores_the_steps_sends_nothing(monkeypatch):
    fit = hs.learners.Softmax.fit

    def fit_alone(learner, params, data, work, rng):
        return fit(learner, params, data, msgspec.structs.replace(work, share_step=None), rng)

    monkeypatch.setattr(hs.learners.Softmax, "fit", fit_alone)
    run, released = run_tampered(lambda sender, receiver, message: message)
    assert (run.status, released) == ("failed", [])
    assert "the training ended after 0 steps" in str(run.failures[0].error)


@pytest.mark.parametrize("aggregation", [None, hs.aggregation.top_k(0.5) | hs.mean()], ids=["stateless", "rolled back"])
def test_schedule_cannot_change_between_rounds(aggregation):
    other_size = change_schedule(lambda _: {"examples": 21}, lambda _, message: message.round == 2)

    def rewrite(sender, receiver, message):
        if isinstance(message, TrainTask):
            return msgspec.structs.replace(message, counted=0)
        return other_size(sender, receiver, message)

    run, released = run_tampered(rewrite, aggregation=aggregation)
    assert run.status == "failed"
    assert {message.round // 2**32 for message in released} == {1}


@pytest.mark.slow
@pytest.mark.parametrize("law", [laws.survives_replay, laws.survives_state_loss, laws.resumes_identically])
def test_recovery_gives_the_same_run(law):
    law(make_plan(), make_data(SIZES))


def test_duplicated_messages_change_nothing():
    faults = FaultPlan(
        duplicate=0.5, delay=(0.0, 0.01), only=("Keys", "KeyRoster", "Masked", "StepResult", "StepSchedule")
    )
    plain, duplicated = (
        simulate(make_plan(), emulate_secure_sums=False, faults=each) for each in (FaultPlan(), faults)
    )
    np.testing.assert_array_equal(duplicated.raise_if_failed().params.flat, plain.params.flat)


@pytest.mark.slow
@pytest.mark.parametrize("missed_quorum", ["stop", "skip"])
def test_faults_leave_no_site_and_no_thread_waiting(missed_quorum):
    # Under a budget, a site refuses a duplicated invitation.
    laws.never_deadlocks(
        make_plan(deadline=10.0, missed_quorum=missed_quorum),
        make_data(SIZES),
        errors=(*laws.MISSED, MessageRefused),
        examples=25,
    )
    assert [thread for thread in threading.enumerate() if thread.name == "hansa training"] == []
