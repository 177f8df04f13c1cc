"""Shared noise on nodes: the noise that the hub receives, the ledger across restarts, and the owner's consent."""

import asyncio
import contextlib

import dp_accounting as dp
import numpy as np
import pytest

import hansa as hs
from hansa.aggregation.dp import noise_share
from hansa.aggregation.dp.shared_sum import SharedSum
from hansa.core.party import broadcast
from hansa.core.tensor import Tensor
from hansa.deployment.guard.policy import Policy, RunRequest, list_obstacles
from hansa.errors import QuorumNotReached
from hansa.horizontal import TrainTask
from hansa.horizontal.engine import server, shared_steps
from hansa.horizontal.engine.shared_steps import SharedSteps
from tests.deployment.federation import DATA, drive, federation
from tests.horizontal.engine.shared_noise import CLIP_NORM, make_data, make_plan

pytestmark = pytest.mark.essential

SIZES = (12, 20, 28)
ROUNDS = 2
STEPS = 2


def read_ledger(fed):
    """Return each node's number of charged answers, and the epsilon that its dataset has spent."""
    return {
        name: (node.database.read("SELECT answers FROM expenses"), node.budgets.spent(DATA))
        for name, node in fed.nodes.items()
    }


@pytest.fixture
def shares(monkeypatch):
    """Record the noise that the nodes draw, in order, each with the variance that its node has asked for."""
    drawn = []
    sample = noise_share.discrete_gaussian

    def record(key, size, variance):
        noise = sample(key, size, variance)
        drawn.append((noise, variance))
        return noise

    monkeypatch.setattr(noise_share, "discrete_gaussian", record)
    return drawn


@pytest.fixture
def received(monkeypatch):
    """Record each step's sum as the hub unmasks it, with its encoding."""
    totals = []
    decode = SharedSteps._decode

    def record(steps, round, share, total, params):
        totals.append((total, share))
        return decode(steps, round, share, total, params)

    monkeypatch.setattr(SharedSteps, "_decode", record)
    return totals


@pytest.mark.slow
def test_noise_at_the_hub_meets_epsilon_without_any_one_share(tmp_path, shares, received):
    # Features of 0 give the weights a gradient of 0, so the hub's sum of them is noise alone.
    features = 100_000
    blank = (np.zeros((20, features), np.float32), np.arange(20) % 2)
    data = hs.data.from_parties({f"node-{number}": blank for number in range(3)}, test=0.0)

    async def scenario():
        async with federation(tmp_path, data) as fed:
            await fed.run(
                make_plan(rounds=ROUNDS, budget={"evaluation_share": 0.0}).to_toml()
            )  # the steps spend it all

    drive(scenario())
    assert len(received) == ROUNDS * STEPS

    multipliers = []
    for step, (total, share) in enumerate(received):
        assert share.clip_norm == CLIP_NORM
        of_step = shares[3 * step : 3 * step + 3]
        for own, own_variance in of_step:
            remaining_variance = sum(variance for _, variance in of_step) - own_variance
            assert np.var(total[: 2 * features] - own[: 2 * features]) == pytest.approx(
                remaining_variance, rel=0.02
            )  # 6 standard errors
            multipliers.append(remaining_variance**0.5 / share.sensitivity)

    multiplier = min(multipliers)
    steps = dp.SelfComposedDpEvent(dp.PoissonSampledDpEvent(0.5, dp.GaussianDpEvent(multiplier)), ROUNDS * STEPS)
    assert 2.9 < dp.pld.PLDAccountant().compose(steps).get_epsilon(1e-5) <= 3.0


async def run_with_stop(tmp_path, monkeypatch, stop_at, restart):
    """Return the ledgers of a run in which ``restart`` acts while the server waits for the sum with this index."""
    waiting = []
    collect = SharedSum.collect

    def note(sums, me, number, size, hints):
        waiting.append(number)
        return collect(sums, me, number, size, hints)

    async with federation(tmp_path, make_data(SIZES)) as fed:
        with monkeypatch.context() as patch:
            patch.setattr(SharedSum, "collect", note)
            run = await fed.submit(make_plan(rounds=ROUNDS).to_toml())
            await fed.until(lambda: len(waiting) > stop_at, "the sum begins")
            await restart(fed)

        view = await fed.end(run)
        assert view.status == "completed", view.cause
        return read_ledger(fed)


async def restart_hub(fed):
    await fed.stop_hub(crash=True)
    await fed.start_hub()


async def restart_node(fed):
    await fed.stop_node("node-1", crash=True)
    await asyncio.sleep(0.05)
    await fed.start_node("node-1")


@pytest.mark.slow
@pytest.mark.parametrize("restart", [restart_hub, restart_node])
@pytest.mark.parametrize("stop_at", range(ROUNDS * (1 + STEPS)))
def test_restart_at_each_sum_leaves_the_same_ledger(tmp_path, monkeypatch, received, stop_at, restart):
    ledgers = drive(run_with_stop(tmp_path, monkeypatch, stop_at, restart))
    assert list(ledgers.values()) == [([(ROUNDS + 1,)], 3.0)] * 3  # the rounds, and the final evaluation

    # A step that is repeated has the noise of its first time.
    assert len({total.tobytes() for total, _ in received}) == ROUNDS * STEPS


@pytest.mark.slow
@pytest.mark.parametrize("ending", ["abandoned", "invalid result", "silence"])
@pytest.mark.parametrize(("round", "expected"), [(0, 0), (1, 1)])
def test_hub_cannot_get_a_step_twice_however_it_ends_the_round(tmp_path, monkeypatch, round, expected, ending):
    params = hs.simulate(make_plan(), make_data(SIZES), progress=False).params
    totals = []

    async def repeat_first_step(protocol, algorithm, learner, aggregation, me, clients, **_):
        steps = server._find_shared_steps(protocol, learner, aggregation)
        schedule = shared_steps.StepSchedule(round, 20, steps._calibrate(20).multiplier)
        view = shared_steps.view_step(me, round, 0)
        for _ in range(3):
            await broadcast(me, clients, TrainTask(round, params, seconds=3.0, quorum=3))
            with contextlib.suppress(QuorumNotReached):
                await steps.sums.collect(me, round, size=1, hints={})
                await broadcast(me, clients, schedule)
                totals.append(
                    await steps.sums.collect(view, round, params.size + 1, shared_steps._make_hints(schedule))
                )

                if ending == "abandoned":
                    await broadcast(view, clients, shared_steps.StepsAbandoned(round))
                elif ending == "invalid result":
                    await broadcast(view, clients, shared_steps.StepResult(round, Tensor(np.zeros(1)), 20.0))
                await me.sleep(7.0 if ending == "silence" else 0.2)
        return params

    async def scenario():
        async with federation(tmp_path, make_data(SIZES)) as fed:
            await fed.end(await fed.submit(make_plan(rounds=ROUNDS, deadline=3.0).to_toml()))

    monkeypatch.setattr(server, "serve", repeat_first_step)
    drive(scenario())
    assert len(totals) == expected


def list_refusals(**settings):
    policy = Policy(protocols=("*",), learners=("*",), submitters=("*",), data=("*",), **settings)
    plan = make_plan()
    request = RunRequest("r1", plan.digest, "ada", DATA, ("a", "b", "c"))
    return [obstacle.setting for obstacle in list_obstacles(policy, plan, request)]


PEERS = {"b": "b" * 32, "c": "c" * 32}


def test_owner_can_refuse_shared_noise():
    assert list_refusals(max_epsilon={DATA: 8.0}, peers=PEERS, allow_shared_noise=False) == ["allow_shared_noise"]


def test_new_home_counts_shared_noise_towards_a_budget_only_among_named_peers():
    assert list_refusals() == []
    assert list_refusals(max_epsilon={DATA: 8.0}) == ["trust_hub"]
    assert list_refusals(max_epsilon={DATA: 8.0}, peers=PEERS) == []
