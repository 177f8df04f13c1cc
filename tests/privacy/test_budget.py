"""Privacy budgets are enforced in the plan, in the number of rounds and at each party."""

from __future__ import annotations

from dataclasses import replace
from typing import Any, cast

import numpy as np
import pytest

import hansa as hs
from hansa.analytics import Analysis, Statistics
from hansa.core.frozen_tensors import FrozenTensors
from hansa.core.params import Params
from hansa.core.party import Party
from hansa.core.protocol import Collected, Excused, Withdraw
from hansa.core.rng import Key
from hansa.core.tensor import Tensor
from hansa.core.update import Mean, Noised
from hansa.errors import ConfigError, MessageRefused, PlanError, QuorumNotReached, RunError
from hansa.horizontal import Poisson, TrainTask
from hansa.horizontal.engine.client import PartyState
from hansa.horizontal.engine.early_stopping import Best
from hansa.horizontal.engine.round import RoundState, apply_step
from hansa.plan import parse
from hansa.privacy import (
    Banded,
    Correlated,
    Event,
    GaussianEvent,
    LocalDPEvent,
    Mechanism,
    PrivacyBudget,
    PureDPEvent,
    SelfComposed,
    account,
    spent,
)
from hansa.privacy.noise_to_signal import noise_ratio
from hansa.privacy.statement import statement
from hansa.simulation import Crash, FaultPlan
from hansa.simulation.simulate import try_simulate
from hansa.testing import FakeParty, Intercepted, LeastSquares, laws, regression

NOISED = hs.clip(1.0) | hs.mean("uniform") | hs.gaussian(4.0)
TEN_CLIENTS = regression((8,) * 10, features=5)


def plan(privacy: PrivacyBudget | None, aggregation: Any = None, **settings: Any) -> hs.Plan:
    protocol = hs.FedAvg(**{"rounds": 20, "cohort": 10, "quorum": 1.0, **settings})
    return hs.Plan(protocol, LeastSquares(), hs.mean() if aggregation is None else aggregation, privacy=privacy)


def test_excess_noise_is_reported_in_statement_and_summary() -> None:
    noisy = hs.Plan(hs.FedAvg(rounds=1, cohort=10), LeastSquares(), NOISED)
    assert "mean of 10 parties has a standard deviation of 0.4 times the clip norm" in statement(noisy).guarantee
    assert "noise: the noise on the mean" in hs.simulate(noisy, TEN_CLIENTS).summary()
    quiet = hs.Plan(
        hs.FedAvg(rounds=1, cohort=10), LeastSquares(), hs.clip(1.0) | hs.mean("uniform") | hs.gaussian(0.3)
    )
    assert "accuracy usually drops" not in statement(quiet).guarantee + hs.simulate(quiet, TEN_CLIENTS).summary()
    assert noise_ratio(LocalDPEvent(GaussianEvent(2.0)), 100) == 0.2 and noise_ratio(PureDPEvent(1.0), 100) is None


def release(run_plan: hs.Plan) -> Event:
    (noise,) = [stage for stage in hs.aggregation.stages(run_plan.aggregation) if isinstance(stage, Mechanism)]
    return noise.guarantee()


@pytest.mark.parametrize(
    ("settings", "aggregation", "expected"),
    [
        ({}, None, ["AdaptiveClip", "Skellam", "SecureSum"]),
        (
            {"cohort": 2},
            None,
            ["AdaptiveClip", "WeightedMean", "Gaussian"],
        ),  # secure aggregation needs at least three clients
        ({}, hs.clip(3.0) | hs.mean(), ["Clip", "WeightedMean", "Gaussian"]),
        ({}, hs.clip(3.0) | hs.quantize(8) | hs.mean(), ["Clip", "Quantize", "WeightedMean", "Gaussian"]),
        ({}, hs.quantize(8) | hs.zstd() | hs.mean(), ["AdaptiveClip", "Quantize", "Zstd", "WeightedMean", "Gaussian"]),
        ({}, hs.clip(3.0) | hs.secure_sum(), ["Clip", "Skellam", "SecureSum"]),
    ],
)
def test_noise_is_calibrated_to_budget(settings: dict[str, Any], aggregation: Any, expected: list[str]) -> None:
    run_plan = plan(PrivacyBudget(3.0, unit="client"), aggregation, **settings)
    assert [type(stage).__name__ for stage in hs.aggregation.stages(run_plan.aggregation)] == expected
    assert 2.95 < account(SelfComposed(release(run_plan), 20)).epsilon <= 3.0


def test_calibrated_plan_round_trips_and_epsilon_changes_digest() -> None:
    text = hs.Plan(
        hs.FedAvg(rounds=20, cohort=10), hs.learners.Softmax(), privacy=PrivacyBudget(3.0, unit="client")
    ).to_toml()
    run_plan = parse(text, {})[0]
    assert run_plan.to_toml() == text and run_plan.protocol.terms().rounds == 20
    edited = parse(text.replace("epsilon = 3.0", "epsilon = 1.5"), {})[0]
    assert edited.digest != run_plan.digest
    assert (
        1 <= (edited.protocol.terms().rounds or 0) < 10
    )  # the noise was calibrated to the old budget, so fewer rounds fit


def test_run_stops_before_exceeding_budget() -> None:
    run_plan = plan(PrivacyBudget(3.0, unit="client"), NOISED)
    run = hs.simulate(run_plan, TEN_CLIENTS)
    rounds = len(run.history) - 1
    assert f"The budget is epsilon 3; the run ends there, after {rounds} of 20 rounds" in statement(run_plan).guarantee
    assert account(SelfComposed(GaussianEvent(4.0), rounds)).epsilon <= 3.0 < account(SelfComposed(GaussianEvent(4.0), rounds + 1)).epsilon  # fmt: skip
    curve = [epsilon for _, epsilon in run.curve("epsilon")]
    assert len(curve) == rounds and curve == sorted(curve) and curve[-1] <= run.metrics["epsilon_limit"] == 3.0
    assert f"the budget ends the run after {rounds} of 20 rounds" in run.history[-1].note
    assert f"the budget ends the run after {rounds} of 20 rounds" in run.summary()


@pytest.mark.parametrize(
    ("change", "error_text"),
    [
        (lambda: plan(PrivacyBudget(3.0, unit="client"), hs.clip(1.0) | hs.mean("uniform") | hs.gaussian(1.0)), "epsilon 4.38 at delta 1e-05, client-level, add/remove adjacency, which exceeds the budget"),
        (lambda: plan(PrivacyBudget(3.0, unit="client"), evaluation=hs.Evaluation(parties_every=1)), "evaluation.parties_every"),
        (lambda: plan(PrivacyBudget(3.0, unit="client"), hs.mean({"client-0": 2.0})), "cannot add noise .* write weights = 'uniform'"),
        (lambda: plan(PrivacyBudget(3.0, unit="client"), hs.median()), "cannot add noise .* 'median' does not support client-level DP"),
        (lambda: plan(PrivacyBudget(3.0, unit="example")), "example-level DP"),
        (lambda: plan(PrivacyBudget(0.0)), "positive number"),
        (lambda: plan(PrivacyBudget(3.0, delta=1.0)), "between 0 and 1"),
        (lambda: plan(PrivacyBudget(1e-7, unit="client")), "cannot calibrate"),
        (lambda: hs.Plan(hs.FedBuff(rounds=1, concurrency=2, buffer_size=2), LeastSquares(), privacy=PrivacyBudget(3.0, unit="client")), "FedBuff does not support a privacy budget"),
    ],
)  # fmt: skip
def test_rejects_infeasible_budget(change: Any, error_text: str) -> None:
    with pytest.raises((ConfigError, PlanError), match=error_text) as raised:
        change()
    assert len(str(raised.value).splitlines()) == 1


def test_clients_reject_rounds_beyond_budget() -> None:
    run_plan = plan(PrivacyBudget(6.0, unit="client"), hs.clip(1.0) | hs.mean("uniform") | hs.gaussian(1.0), rounds=2)
    allowed = run_plan.protocol.allowance
    assert allowed is not None
    greedy = hs.FedAvg(rounds=allowed.rounds + 1, cohort=10, quorum=1.0, evaluation=hs.Evaluation(parties=0))

    async def greedy_server(me: Party, original: Any) -> object:
        return await (
            greedy.roles(run_plan.learner, run_plan.aggregation)["server"].program if me.name == "server" else original
        )(me)

    run = try_simulate(replace(run_plan, protocol=Intercepted(run_plan.protocol, greedy_server)), TEN_CLIENTS)
    assert run.status == "failed" and len(run.history) == allowed.rounds + 1
    assert f"round {allowed.rounds + 1}" in run.cause and "MessageRefused" in run.cause


@pytest.mark.parametrize(
    ("sampling", "round", "sends"),
    [
        (hs.horizontal.Uniform(), 4, "Contribution"),
        (hs.horizontal.Uniform(), 3, "Withdraw"),  # a repeated round would be a second release
        (hs.horizontal.Uniform(), 8, "Withdraw"),  # one round more than planned
        (hs.horizontal.RoundRobin(), 4, "Withdraw"),  # before its turn
        (hs.horizontal.RoundRobin(), 5, "Contribution"),
    ],
)
def test_client_enforces_participation_limit(sampling: Any, round: int, sends: str) -> None:
    run_plan = plan(PrivacyBudget(3.5, population=20), NOISED, rounds=7, sampling=sampling)
    client = run_plan.protocol.roles(run_plan.learner, run_plan.aggregation)["client"]
    model = run_plan.learner.init(Key.root(0), TEN_CLIENTS.example)
    me = FakeParty(
        "client-0", received=[("server", TrainTask(round, model))], data=TEN_CLIENTS.shard(0), saved=PartyState(3, {})
    )
    if sends == "Withdraw":
        with pytest.raises(MessageRefused, match="privacy budget"):
            me.run(client.program)
    else:
        me.run(client.program)
        assert isinstance(me.saved, PartyState) and me.saved.round == round
    assert [type(message).__name__ for _, message in me.sent] == [sends]


@pytest.mark.parametrize("unit", ["client", "example"])
def test_client_refuses_round_0_which_its_state_could_not_record(unit: Any) -> None:
    protocol = hs.FedAvg(rounds=7, cohort=10, quorum=1.0)
    aggregation = NOISED if unit == "client" else hs.mean()
    run_plan = hs.Plan(protocol, hs.learners.Linear(), aggregation, privacy=PrivacyBudget(3.5, unit=unit))
    client = run_plan.protocol.roles(run_plan.learner, run_plan.aggregation)["client"]
    model = run_plan.learner.init(Key.root(0), TEN_CLIENTS.example)
    me = FakeParty("client-0", received=[("server", TrainTask(0, model))], data=TEN_CLIENTS.shard(0))

    with pytest.raises(MessageRefused, match="from 1"):
        me.run(client.program)
    assert [type(message).__name__ for _, message in me.sent] == ["Withdraw"]


@pytest.mark.parametrize("budget", [PrivacyBudget(3.5), None])
def test_server_does_not_repeat_interrupted_round(budget: PrivacyBudget | None) -> None:
    """With or without a budget, the accounting assumes one release per round."""
    run_plan = plan(budget, NOISED, rounds=5)
    model = run_plan.learner.init(Key.root(0), TEN_CLIENTS.example)
    for agreement, requested in ((bytes(32), True), (b"previous attempt", False)):
        me = FakeParty(
            "server", roster={"client": TEN_CLIENTS.names}, saved=RoundState(4, model, {}, Best(), agreement=agreement)
        )
        server = run_plan.protocol.roles(run_plan.learner, run_plan.aggregation)["server"].program
        if requested:
            with pytest.raises(QuorumNotReached):
                me.run(server)
        else:
            assert isinstance(me.run(server), Params)
        assert any(isinstance(message, TrainTask) for _, message in me.sent) == requested


@pytest.mark.parametrize(
    "protocol",
    [
        hs.FedAvg(rounds=5, cohort=10, quorum=1.0),
        hs.horizontal.FedBuff(rounds=5, concurrency=10, buffer_size=10, evaluation=hs.Evaluation(every=0)),
        hs.horizontal.Cyclic(rounds=5, quorum=1.0),
        hs.horizontal.Hierarchical(rounds=5, edges=2, cohort=5, edge_quorum=1.0),
    ],
    ids=lambda protocol: type(protocol).__name__,
)
def test_consecutive_interruptions_repeat_no_round(protocol: Any) -> None:
    noised = hs.clip(1.0) | hs.local_gaussian(4.0) | hs.mean()
    run_plan, requested, state = hs.Plan(protocol, LeastSquares(), noised), list[int](), cast(Any, None)
    for attempt in range(3):
        me = FakeParty("server", roster={"client": TEN_CLIENTS.names}, saved=state)
        me.agreement = bytes([attempt]) * 32
        with pytest.raises(QuorumNotReached):  # interrupts the round; the last saved state remains
            me.run(run_plan.protocol.roles(run_plan.learner, run_plan.aggregation)["server"].program)
        requested.append(next(message.round for _, message in me.sent if isinstance(message, TrainTask)))
        state = me.saved
    assert requested == [1, 2, 3]


def test_secure_aggregation_switches_to_round_robin() -> None:
    """The guarantee then rests on participation that each client can verify, not on the server's secret sampling."""
    run_plan = plan(PrivacyBudget(3.0, population=100), cohort=10)
    assert isinstance(run_plan.protocol, hs.FedAvg) and run_plan.protocol.sampling == hs.horizontal.RoundRobin()
    assert run_plan.protocol.allowance is not None and run_plan.protocol.allowance.answers(20) == 2
    assert 2.95 < account(SelfComposed(release(run_plan), 2)).epsilon <= 3.0


def test_round_robin_charges_only_participations() -> None:
    run_plan = plan(PrivacyBudget(5.0, population=50), NOISED, sampling=hs.horizontal.RoundRobin()).protocol.allowance
    assert run_plan is not None and not run_plan.drawn
    assert (
        run_plan.rounds == 20
        and run_plan.after(20) == SelfComposed(GaussianEvent(4.0), 4)
        and run_plan.answers(20) == 4
    )


def test_round_robin_gets_correlated_noise() -> None:
    run_plan = plan(PrivacyBudget(3.0, population=100), hs.clip(3.0) | hs.mean(), sampling=hs.horizontal.RoundRobin())
    noise = release(run_plan)
    assert isinstance(noise, Correlated) and str(noise.correlation) == "a BLT matrix over 10 rounds"
    assert 2.95 < account(run_plan.protocol.terms().event(noise, 100)).epsilon <= 3.0


def test_correlated_noise_is_accounted_jointly_and_forbids_repeated_rounds() -> None:
    noise = hs.dp_ftrl(6.0, Banded(5))
    run_plan = plan(
        PrivacyBudget(3.0, population=50),
        hs.clip(1.0) | hs.mean("uniform") | noise,
        sampling=hs.horizontal.RoundRobin(),
    )
    allowed = run_plan.protocol.allowance
    assert allowed is not None and allowed.rounds == 20
    assert allowed.after(20) == run_plan.protocol.terms().event(noise.guarantee(), 50)  # type: ignore[attr-defined]
    interrupted = RoundState(
        4, run_plan.learner.init(Key.root(0), TEN_CLIENTS.example), {}, Best(), agreement=b"previous attempt"
    )
    me = FakeParty("server", roster={"client": tuple(f"client-{i}" for i in range(50))}, saved=interrupted)
    with pytest.raises(RunError, match="correlated"):
        me.run(run_plan.protocol.roles(run_plan.learner, run_plan.aggregation)["server"].program)


def test_revealed_cohort_gets_no_amplification() -> None:
    """Secure aggregation reveals the cohort to its members, and the fastest of an over-selection are not random."""
    many = PrivacyBudget(9.0, population=100)
    secure = plan(many, hs.clip(1.0) | hs.skellam(4.0) | hs.secure_sum(), rounds=2).protocol.allowance
    over_selected = plan(many, NOISED, over_selection=1.5, sampling=Poisson(), rounds=2).protocol.allowance
    sampled = plan(many, NOISED, rounds=2).protocol.allowance
    assert secure is not None and over_selected is not None and sampled is not None
    assert (secure.drawn, over_selected.drawn, sampled.drawn) == (False, False, True)
    with pytest.raises(PlanError, match="needs 100 sites with data, but the population has 10"):
        hs.simulate(plan(many, NOISED, rounds=2), TEN_CLIENTS)


@pytest.mark.slow
def test_only_server_learns_cohort() -> None:
    run_plan = plan(PrivacyBudget(8.0, population=10), hs.clip(1.0) | hs.mean(), rounds=12, cohort=1, deadline=5.0)
    run = hs.simulate(run_plan, TEN_CLIENTS, record=tuple(TEN_CLIENTS.names))
    cohorts = [{name for name in TEN_CLIENTS.names if any(task.round == r for task in run.view(name).of(TrainTask))} for r in range(1, 13)]  # type: ignore[attr-defined]  # fmt: skip
    public = [
        set(Poisson().draw(Key.root(run_plan.seed).child("server/cohort", r), TEN_CLIENTS.names, 1))
        for r in range(1, 13)
    ]
    assert cohorts != public
    assert set() in cohorts  # an unchanged model would reveal an empty cohort
    models = [record.metrics["test_loss"] for record in run.history]
    assert len(set(models)) == len(models)
    assert "contributors" not in run.metrics and not any(
        name in r.note for r in run.history for name in TEN_CLIENTS.names
    )


def test_quorum_and_skipped_rounds_do_not_leak_cohort() -> None:
    """Colluding clients know whether they were sampled, so the cohort size would reveal whether the victim was."""
    run_plan = plan(None, NOISED, rounds=4, cohort=5, sampling=Poisson(), missed_quorum="skip", deadline=5.0)
    faults = FaultPlan(crashes=tuple(Crash(name, 0.0) for name in TEN_CLIENTS.names[1:]))
    run = hs.simulate(run_plan, TEN_CLIENTS, faults=faults, record=("client-0",))
    models = [record.metrics["test_loss"] for record in run.history]
    assert len(set(models)) == len(models) > 1
    run = hs.simulate(run_plan, TEN_CLIENTS, record=tuple(TEN_CLIENTS.names))
    tasks = [task for name in TEN_CLIENTS.names for task in run.view(name).of(TrainTask)]
    assert {task.quorum for task in tasks} == {1}  # type: ignore[attr-defined]
    assert not any(record.invited or record.verdicts for record in run.history)


def test_control_variate_does_not_leak_cohort_size() -> None:
    """SCAFFOLD scales the mean change by the participating fraction, which the noise magnitude would reveal."""
    model, learner = LeastSquares().init(Key.root(0), TEN_CLIENTS.example), LeastSquares()
    state = RoundState(0, model, {"c": Tensor(np.zeros(model.size))}, Best())
    variates = [
        apply_step(
            hs.Scaffold(rounds=1, cohort=5).algorithm(learner),
            True,
            state,
            Collected(Noised(Mean(np.ones(2 * model.size), float(contributors), contributors, {}, 1.0, 1 / 5)), []),
            round=1,
            population=10,
            server="server",
            frozen=FrozenTensors(),
        ).slots["c"]
        for contributors in (3, 5)
    ]
    assert [set(variate.array.tolist()) for variate in variates] == [{0.5}, {0.5}]


@pytest.mark.slow
def test_budgeted_protocol_passes_conformance_checks() -> None:
    run_plan, four = plan(PrivacyBudget(8.0, unit="client"), rounds=2, cohort=4), regression((8,) * 4, features=5)
    roles = run_plan.protocol.roles(run_plan.learner, run_plan.aggregation)
    received = {name: set(role.receives) - {Excused, Withdraw} for name, role in roles.items()}
    laws.survives_state_loss(run_plan, four)
    laws.discloses_only(run_plan, four, received)


def test_reported_epsilon_is_an_upper_bound() -> None:
    allowance = plan(PrivacyBudget(3.0, unit="client"), NOISED, rounds=9).protocol.allowance
    assert allowance is not None
    true = np.array([account(SelfComposed(GaussianEvent(4.0), r)).epsilon for r in range(1, allowance.rounds + 1)])
    reported = np.array([spent(allowance, r) for r in range(1, allowance.rounds + 1)])
    assert (reported >= true).all() and reported[-1] == true[-1]


def test_query_with_an_example_budget_is_told_its_own_setting():
    analysis = Analysis(query=Statistics(columns=("age",), low=(18.0,), high=(100.0,)))
    with pytest.raises(hs.errors.PlanError, match=r"record_level_dp = { epsilon = 2 }"):
        hs.Plan(analysis, privacy=PrivacyBudget(epsilon=2))
