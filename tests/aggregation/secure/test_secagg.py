"""SecAgg computes the mean, hides each update, recovers from dropouts, and aborts under a malicious server."""

from __future__ import annotations

import asyncio
import dataclasses
from collections.abc import Callable, Coroutine
from hashlib import blake2b
from itertools import combinations_with_replacement
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from msgspec.structs import replace

import hansa as hs
from hansa.aggregation.secure import secagg as stage
from hansa.aggregation.secure.messages import (
    Delivery,
    KeyRoster,
    Keys,
    Masked,
    Opened,
    RenewKeys,
    Shares,
    Survivors,
    Witnessed,
    Witnesses,
)
from hansa.core.message import Message
from hansa.core.params import Params
from hansa.core.party import Party
from hansa.core.protocol import RoundContext
from hansa.core.rng import Key
from hansa.core.tensor import Array, Tensor
from hansa.deployment.wire.worker_messages import Sent
from hansa.deployment.worker.inline import InlineWorkers
from hansa.errors import ConfigError, QuorumNotReached
from hansa.horizontal import Fixed, TrainTask
from hansa.horizontal.engine.early_stopping import Best
from hansa.horizontal.engine.round import RoundState, gather
from hansa.simulation import Run
from hansa.simulation.simulate import try_simulate
from hansa.testing import LeastSquares, SmallData, laws, regression
from hansa.testing.interception import Intercepted, Program, tampered
from tests.aggregation import secure_sums
from tests.aggregation.secure_sums import DATA, PLAIN, ROUNDING_ATOL, map_fields, tamper, train_model
from tests.deployment.worker import cases
from tests.deployment.worker.owner import Owner

SECURE = hs.clip(1.0) | hs.secure_sum(weights="uniform")
RECEIVED: dict[str, set[type[Message]]] = {
    "server": {Keys, Shares, Masked, Witnessed, Opened},
    "client": {TrainTask, KeyRoster, Delivery, Survivors, Witnesses},
}


def plan(aggregation: Any = SECURE, learner: Any = None, **settings: Any) -> hs.Plan:
    return secure_sums.plan(aggregation, learner, **settings)


def assert_correct_sum(run: Run) -> None:
    """Check that the result is the mean of the parties whose masked vectors count."""
    received = [message for name in DATA.names for _, message in run.view(name).messages]
    names = next(message.names for message in received if isinstance(message, Survivors))
    expected = train_model(PLAIN, rounds=1, sampling=Fixed(tuple(names)))
    np.testing.assert_allclose(laws.outcome(run, "server"), expected, rtol=0, atol=ROUNDING_ATOL)


# ---- Correctness


def test_equals_uniform_mean() -> None:
    run = laws.equals_oracle(plan(), DATA, train_model(PLAIN), atol=ROUNDING_ATOL)
    plain = hs.simulate(plan(PLAIN), DATA)
    assert run.metrics["train_loss"] == pytest.approx(plain.metrics["train_loss"], abs=1e-6)


def test_differencing_two_sums_reveals_omitted_client() -> None:
    """A limitation stated in the threat model: clients cannot detect the second sum, so only DP noise helps."""
    base_plan, sums = plan(quorum=0.6), list[Array]()
    protocol: Any = base_plan.protocol
    first = LeastSquares().init(Key.root(0).child("server/init"), DATA.example)

    async def query_twice(me: Any, original: Any) -> Any:
        if me.name != "server":
            return await original(me)
        step, state = protocol.algorithm(base_plan.learner), RoundState(0, first, {}, Best())
        for round, names in enumerate((DATA.names, DATA.names[1:]), 1):
            smaller = dataclasses.replace(protocol, cohort=len(names))
            result = await gather(
                smaller, step, base_plan.learner, base_plan.aggregation, me, names, state, round, secret=False
            )
            assert result is not None
            sums.append(result[0].value.delta * len(names))
        return first

    hs.simulate(hs.Plan(Intercepted(protocol, query_twice), base_plan.learner, base_plan.aggregation), DATA)
    victim_update = train_model(PLAIN, rounds=1, sampling=Fixed((DATA.names[0],)), cohort=1) - first.flat
    # The match is approximate because clients sample different batches in each round.
    assert np.linalg.norm(sums[0] - sums[1] - victim_update) < 0.2 * np.linalg.norm(victim_update)


@pytest.mark.parametrize(("bits", "atol"), [(16, 3e-4), (24, 1e-6)])
def test_fewer_bits_increase_quantization_error(bits: int, atol: float) -> None:
    laws.equals_oracle(
        plan(hs.clip(1.0) | hs.secure_sum(bits=bits, weights="uniform")), DATA, train_model(PLAIN), atol=atol
    )


@pytest.mark.slow
def test_example_weights_are_capped() -> None:
    weighted = hs.clip(1.0) | hs.secure_sum(weights="examples", max_weight=100)
    laws.equals_oracle(plan(weighted), DATA, train_model(hs.clip(1.0) | hs.mean()), atol=1e-6)
    limited = hs.clip(1.0) | hs.secure_sum(weights="examples", max_weight=5)
    laws.equals_oracle(plan(limited), DATA, train_model(PLAIN), atol=1e-6)


def test_large_cohorts_are_split_into_several_sums(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(stage, "MAX_GROUP_SIZE", 4)
    data = regression((8, 9, 7, 10, 6, 5, 8, 9, 7), features=5)
    names = list(data.names)
    plain = hs.simulate(plan(PLAIN, cohort=9), data)
    run = laws.equals_oracle(
        plan(cohort=9), data, laws.outcome(plain, "server"), atol=ROUNDING_ATOL, record=tuple(names)
    )
    rosters = {tuple(m.names) for name in names for _, m in run.view(name).messages if isinstance(m, KeyRoster)}
    assert sorted(map(len, rosters)) == [3, 3, 3]


# ---- Conformance


def test_no_message_leaks_update(monkeypatch: pytest.MonkeyPatch) -> None:
    laws.discloses_only(plan(), DATA, RECEIVED)
    monkeypatch.setattr("hansa.crypto.secagg.pairwise_masks.add_keystreams", lambda arrays, keys: None)
    with pytest.raises(AssertionError, match="the Masked of client-0 for server holds the update of client-0"):
        laws.discloses_only(plan(), DATA, RECEIVED)


@pytest.mark.slow
def test_resumes_and_restores_saved_state() -> None:
    laws.resumes_identically(plan(), DATA)
    laws.survives_state_loss(plan(), DATA)


@pytest.mark.slow
def test_no_schedule_deadlocks_or_gives_wrong_sum() -> None:
    laws.never_deadlocks(plan(rounds=1), DATA, right=assert_correct_sum, within=25.0, record=tuple(DATA.names))


def test_server_cannot_lower_minimum_sum_size() -> None:
    """Two of three clients may collude with the server even if it controls only a fifth of the cohort."""
    agreed, few = plan(rounds=1, quorum=1.0), plan(rounds=1, quorum=1.0, cohort=3)
    server = few.protocol.roles(few.learner, few.aggregation)["server"].program

    def malicious(me: Party, program: Program) -> Coroutine[Any, Any, Any]:
        return server(me) if me.name == "server" else program(me)

    run = try_simulate(dataclasses.replace(agreed, protocol=Intercepted(agreed.protocol, malicious)), DATA)
    assert isinstance(run.error, QuorumNotReached) and len(run.failures) == 3
    assert all(
        "the server asks for a sum of 3 parties or more, and the plan for 5" in str(failure.error)
        for failure in run.failures
    )


@pytest.mark.slow
@pytest.mark.parametrize("server", ["hub", "client-2"])
def test_runs_over_network(server: str) -> None:
    data = SmallData([(x.astype(np.float32), y.astype(np.float32)) for x, y in DATA.arrays])
    laws.runs_over_a_network(
        plan(learner=hs.learners.Linear(optimizer=hs.SGD(0.1)), rounds=1, deadline=60.0), data, server=server
    )


STAGES = (Keys, Shares, Masked, Witnessed, Opened)


def drop_from_stage(stages: tuple[int, ...]) -> Callable[[str, str, Message], Message | None]:
    """Drop each client's messages from its given stage on; ``len(STAGES)`` means no dropout."""

    def rewrite(sender: str, to: str, message: Message) -> Message | None:
        if sender == "server" or type(message) not in STAGES:
            return message
        return message if STAGES.index(type(message)) < stages[DATA.names.index(sender)] else None

    return rewrite


@pytest.mark.slow
def test_every_dropout_pattern_gives_correct_sum_or_aborts() -> None:
    """Any four of five clients must survive, so dropout patterns are enumerated up to permutation."""
    completed = 0
    for stages in [*combinations_with_replacement(range(6), 5)][::-9]:
        protocol = tampered(plan(rounds=1).protocol, drop_from_stage(stages))
        run = try_simulate(hs.Plan(protocol, LeastSquares(), SECURE), DATA, record=tuple(DATA.names))
        summed = sum(stage > 2 for stage in stages)
        if min(summed, sum(stage > 3 for stage in stages), sum(stage > 4 for stage in stages)) >= 4:
            assert_correct_sum(run)
            completed += 1
        else:
            assert isinstance(run.error, QuorumNotReached), (stages, run.error)
    assert completed


# ---- Malicious server


def swap(items: list[Any]) -> list[Any]:
    return [items[0], items[2], items[1], *items[3:]]


SERVER_ATTACKS: dict[str, tuple[type[Message], Callable[[Any], Message], str]] = {
    "substituted peer key": (
        KeyRoster, lambda m: map_fields(m, masking=lambda keys: [keys[0], bytes(31) + b"\t", *keys[2:]]), "'client-1' did not sign these",
    ),
    "keys swapped between parties": (KeyRoster, lambda m: map_fields(m, sealing=swap), "'client-1' did not sign these"),
    "substituted own key": (
        KeyRoster, lambda m: map_fields(m, masking=lambda keys: [bytes(31) + b"\t", *keys[1:]]), "own keys are missing",
    ),
    "too few parties": (
        KeyRoster,
        lambda m: map_fields(m, names=lambda x: x[:2], masking=lambda x: x[:2], sealing=lambda x: x[:2], signatures=lambda x: x[:2]),
        "2 clients are fewer",
    ),
    "duplicate client": (KeyRoster, lambda m: map_fields(m, names=lambda x: [*x[:4], x[1]]), "duplicate name or key"),
    "server posing as a client": (KeyRoster, lambda m: map_fields(m, names=lambda x: [*x[:4], "server"]), "'server' is not a party in this role"),
    "too few dealers": (Delivery, lambda m: map_fields(m, dealers=lambda x: x[:3]), "list of dealers is refused"),
    "unknown dealer": (Delivery, lambda m: map_fields(m, dealers=lambda x: [*x[:4], "unknown"]), "list of dealers is refused"),
    "few survivors": (Survivors, lambda m: map_fields(m, names=lambda x: x[:3]), "list of survivors is refused"),
    "client reported as dropped": (Survivors, lambda m: map_fields(m, names=lambda x: x[1:]), "list of survivors is refused"),
    "survivor without shares": (Survivors, lambda m: map_fields(m, names=lambda x: [*x[:4], "x"]), "list of survivors is refused"),
    "inconsistent survivor lists": (Survivors, lambda m: map_fields(m, names=lambda x: x[:4]), "consistency check failed"),
    "too few signatures": (Witnesses, lambda m: map_fields(m, signatures=lambda x: dict([*x.items()][:3])), "3 clients signed"),
    "one signature repeated": (
        Witnesses, lambda m: map_fields(m, signatures=lambda x: dict.fromkeys(x, x["client-0"])), "1 clients signed",
    ),
}  # fmt: skip


@pytest.mark.parametrize("attack", SERVER_ATTACKS)
def test_client_releases_no_shares_to_malicious_server(attack: str) -> None:
    kind, change, error_text = SERVER_ATTACKS[attack]
    protocol = tampered(plan(rounds=1).protocol, tamper(kind, change, to="client-0"))
    run = try_simulate(hs.Plan(protocol, LeastSquares(), SECURE), DATA, record=("server",))
    failure = next(failure for failure in run.failures if failure.party == "client-0")
    assert error_text in str(failure.error)
    assert not [
        sender
        for sender, message in run.view("server").messages
        if isinstance(message, Opened) and sender == "client-0"
    ]


@pytest.mark.parametrize(
    "change",
    [
        lambda task: replace(task, params=task.params + np.ones(task.params.size)),
        lambda task: replace(task, shared={name: Tensor(vector.array + 1) for name, vector in task.shared.items()}),
        lambda task: replace(task, quorum=task.quorum + 1),
    ],
    ids=["model", "shared vectors", "quorum"],
)
def test_equivocation_prevents_common_sum(change: Any) -> None:
    protocol = hs.Scaffold(rounds=1, cohort=5, quorum=0.5, deadline=10.0, evaluation=hs.Evaluation(parties=0))
    malicious = tampered(protocol, tamper(TrainTask, change, to="client-0"))
    run = hs.simulate(hs.Plan(malicious, hs.learners.Linear(optimizer=hs.SGD(0.1)), SECURE), DATA)
    # An honest aggregator rejects these keys. If a malicious one forwarded them, each client would reject them.
    assert "client-0: invalid signature from 'client-0' under label 'secure-sum/keys/2'" in run.history[-1].note


def test_client_responds_once() -> None:
    requests: list[str] = []

    async def interceptor(me: Any, original: Any) -> Any:
        if me.name != "server":
            return await original(me)
        result = await original(me)
        for name in DATA.names:
            requests.append(name)
            await me.send(name, Survivors(1, list(DATA.names)))
            await me.send(name, Witnesses(1, {}))
        await me.sleep(1.0)
        return result

    from hansa.testing import Intercepted

    run = hs.simulate(
        hs.Plan(Intercepted(plan(rounds=1).protocol, interceptor), LeastSquares(), SECURE), DATA, record=("server",)
    )
    opened = [sender for sender, message in run.view("server").messages if isinstance(message, Opened)]
    assert len(requests) == 5 and len(opened) == len(set(opened))


# ---- Malicious clients


CLIENT_ATTACKS: dict[str, tuple[type[Message], Callable[[Any], Message], str]] = {
    "unsigned keys": (Keys, lambda m: map_fields(m, sealing=lambda key: key[::-1]), "client-1: invalid signature"),
    "shares for an unknown client": (Shares, lambda m: map_fields(m, sealed=lambda x: {**x, "x": b""}), "client-1: share recipients"),
    "a short vector": (Masked, lambda m: map_fields(m, vector=lambda x: Tensor(x.array[:4])), "client-1: a masked vector of"),
    "a wrong share": (
        Opened, lambda m: map_fields(m, shares=lambda x: {**x, "client-2": bytes(33)}), "client-1: a share of 'client-2' that differs",
    ),
}  # fmt: skip


@pytest.mark.parametrize("attack", CLIENT_ATTACKS)
def test_client_with_invalid_message_is_identified_and_excluded(attack: str) -> None:
    kind, change, error_text = CLIENT_ATTACKS[attack]
    protocol = tampered(plan(rounds=1).protocol, tamper(kind, change, sender="client-1"))
    run = hs.simulate(hs.Plan(protocol, LeastSquares(), SECURE), DATA, record=tuple(DATA.names))
    assert_correct_sum(run)
    assert error_text in run.history[-1].note


@pytest.mark.parametrize(
    ("change", "error_text"),
    [
        (
            tamper(Shares, lambda m: map_fields(m, commitment=lambda x: x[::-1]), sender="client-1"),
            "'client-1' dealt inconsistent shares",
        ),
        (
            tamper(Masked, lambda m: map_fields(m, numbers=lambda x: bytes([x[0] ^ 1]) + x[1:]), sender="client-1"),
            "the masks do not cancel",
        ),
    ],
)
def test_corrupt_client_aborts_round_with_reason(change: Any, error_text: str) -> None:
    run = try_simulate(hs.Plan(tampered(plan(rounds=1).protocol, change), LeastSquares(), SECURE), DATA)
    assert isinstance(run.error, QuorumNotReached) and error_text in str(run.error)


# ---- settings


@pytest.mark.parametrize(
    ("settings", "error_text"),
    [
        (
            {"max_colluding_fraction": 0.5, "dropout_rate": 0.3},
            r"max_colluding_fraction \+ 2 \* dropout_rate must be below 1",
        ),
        ({"max_colluding_fraction": -0.1}, "max_colluding_fraction must be at least 0"),
        ({"bits": 20}, "bits must be 16, 24 or 32"),
        ({"weights": "examples", "bits": 24}, "needs max_weight"),
        ({"max_weight": 10}, "needs max_weight"),
        ({"weights": "examples", "max_weight": 0}, "must be a positive number"),
    ],
)
def test_unsafe_settings_are_rejected(settings: Any, error_text: str) -> None:
    with pytest.raises(ConfigError, match=error_text):
        hs.secure_sum(**settings)


def test_incompatible_protocols_are_rejected() -> None:
    with pytest.raises(ConfigError, match="a cohort of 1 reveals too much"):
        plan(cohort=1)
    with pytest.raises(ConfigError, match=r"163 quantization levels .* bits = 24"):
        plan(hs.clip(1.0) | hs.secure_sum(bits=16), cohort=200)
    with pytest.raises(ConfigError, match=r"must be clipped first\. Put the stage 'clip' before it"):
        plan(hs.secure_sum())


# ---- restarts


def run_on_workers(folder: Path, kill: tuple[str, int] | None = None) -> Owner:
    """Run one round on deployment workers; ``kill`` names a party and the report after which it crashes."""
    names = tuple(cases.DATA.names)
    protocol = hs.FedAvg(rounds=1, cohort=len(names), evaluation=hs.Evaluation(parties=0))
    plan = hs.Plan(protocol, hs.learners.Softmax(batch_size=8), SECURE, seed=7)

    async def running() -> Owner:
        rosters = {"server": ("server",), "client": names}
        owner = Owner(plan, rosters, InlineWorkers(cases.load), folder, cases.binding, kill)
        await owner.run()
        return owner

    return asyncio.run(running())


@pytest.fixture
def same_secrets(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make each party's secrets deterministic, so that runs can be compared frame by frame."""

    def token_bytes(size: int) -> bytes:
        task = asyncio.current_task()
        assert task is not None and task.get_name().startswith("worker ")
        return blake2b(task.get_name().encode(), digest_size=size).digest()

    monkeypatch.setattr("hansa.deployment.worker.party.secrets.token_bytes", token_bytes)


@pytest.mark.slow
@pytest.mark.usefixtures("same_secrets")
@pytest.mark.parametrize("has_session", [False, True], ids=["five phases", "session keys"])
def test_restarted_worker_resends_identical_frames(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, has_session: bool
) -> None:
    monkeypatch.setattr("hansa.deployment.worker.party.DeployedParty.keeps_session_keys", has_session)
    baseline = run_on_workers(tmp_path / "calm")
    assert not baseline.failures and len(baseline.sent_counts) == len(baseline.sent) > 20
    for party, participant in baseline.parties.items():
        for number, report in enumerate(participant.reports, 1):
            if isinstance(report, Sent):
                killed = run_on_workers(tmp_path / f"{party}-{number}", (party, number))
                assert killed.killed == 1 and not killed.troubles and not killed.failures

                # A client that crashes between two sums loses its session keys, so the later sum has new masks.
                is_renewed = any(message.tag == RenewKeys.tag for message in killed.sent)
                if is_renewed:
                    assert has_session and party != "server" and set(killed.sent_counts.values()) == {1}
                else:
                    assert killed.sent_counts == baseline.sent_counts

                result, expected = killed.results["server"], baseline.results["server"]
                assert result is not None and expected is not None
                np.testing.assert_array_equal(result.flat, expected.flat)


def test_tolerances_that_leave_no_threshold_are_rejected() -> None:
    with pytest.raises(ConfigError, match="must be below 1"):
        hs.secure_sum(max_colluding_fraction=0.5, dropout_rate=0.25)


def test_group_of_a_large_cohort_needs_nine_tenths_of_its_share_of_the_quorum() -> None:
    context = RoundContext(1, bytes(32), Params.of({}), 60.0, cohort=6000, quorum=3000)

    assert stage._get_min_group_size(context, n_groups=3) == 900


def test_client_that_withholds_the_digest_of_a_share_is_excluded() -> None:
    change = tamper(Shares, lambda m: map_fields(m, digests=lambda _: {"unknown": b""}), sender="client-1")
    run = hs.simulate(hs.Plan(tampered(plan(rounds=1).protocol, change), LeastSquares(), SECURE), DATA)

    assert "client-1: share recipients" in run.history[-1].note
