"""Two-server aggregation computes the mean, hides each update, and rejects a malicious first server's queries."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import numpy as np
import pytest
from msgspec.structs import replace

import hansa as hs
from hansa.aggregation.secure import two_server
from hansa.aggregation.secure.two_server import (
    SECOND,
    MaskedShare,
    MaskingKey,
    MaskQuery,
    MaskSum,
    Opening,
    SecondKey,
    _sum_masks,
)
from hansa.core.message import Message
from hansa.core.protocol import Withdraw
from hansa.core.tensor import Array, Tensor
from hansa.crypto.primitives.key_agreement import public_key
from hansa.errors import ConfigError, QuorumNotReached
from hansa.horizontal import Fixed, TrainTask
from hansa.privacy.statement import statement
from hansa.simulation import Run
from hansa.simulation.simulate import try_simulate
from hansa.testing import LeastSquares, SmallData, laws
from hansa.testing.interception import tampered
from tests.aggregation import secure_sums
from tests.aggregation.secure_sums import DATA, PLAIN, ROUNDING_ATOL, map_fields, tamper, train_model

TWO_SERVER = hs.clip(1.0) | hs.two_server_sum()
RECEIVED: dict[str, set[type[Message]]] = {
    "server": {MaskingKey, MaskedShare, MaskSum},
    "client": {TrainTask, SecondKey},
    SECOND: {Opening, MaskQuery},
}


def plan(aggregation: Any = TWO_SERVER, learner: Any = None, **settings: Any) -> hs.Plan:
    return secure_sums.plan(aggregation, learner, **settings)


def assert_correct_sum(run: Run) -> None:
    """Check that the result is the mean of the parties whose masks were added."""
    names = next(tuple(message.keys) for _, message in run.view(SECOND).messages if isinstance(message, MaskQuery))
    expected = train_model(PLAIN, rounds=1, sampling=Fixed(names))
    np.testing.assert_allclose(laws.outcome(run, "server"), expected, rtol=0, atol=ROUNDING_ATOL)


def run_tampered(change: Callable[..., Message | None]) -> Run:
    """Run one round whose messages are modified in transit."""
    protocol = tampered(plan(rounds=1).protocol, change)
    return try_simulate(hs.Plan(protocol, LeastSquares(), TWO_SERVER), DATA, record=(SECOND, "server", "client-0"))


# ---- Correctness


def test_equals_uniform_mean() -> None:
    run = laws.equals_oracle(plan(), DATA, train_model(PLAIN), atol=ROUNDING_ATOL)
    assert run.metrics["train_loss"] == pytest.approx(hs.simulate(plan(PLAIN), DATA).metrics["train_loss"], abs=1e-6)
    coarse = hs.clip(1.0) | hs.two_server_sum(bits=16)
    laws.equals_oracle(plan(coarse), DATA, train_model(PLAIN), atol=3e-4)


@pytest.mark.slow
def test_composes_with_distributed_dp() -> None:
    noised = hs.clip(1.0) | hs.skellam(1e-3) | hs.two_server_sum()
    laws.equals_oracle(plan(noised, quorum=1.0, rounds=1), DATA, train_model(PLAIN, rounds=1), atol=0.01)


# ---- Conformance


def test_no_message_leaks_update(monkeypatch: pytest.MonkeyPatch) -> None:
    laws.discloses_only(plan(), DATA, RECEIVED)
    monkeypatch.setattr(two_server, "add_keystream", lambda arrays, key: None)
    with pytest.raises(AssertionError, match="the MaskedShare of client-0 for server holds the update of client-0"):
        laws.discloses_only(plan(), DATA, RECEIVED)


@pytest.mark.slow
def test_resumes_from_checkpoint() -> None:
    laws.resumes_identically(plan(), DATA)


def test_programs_restore_saved_state() -> None:
    laws.survives_state_loss(plan(), DATA)


@pytest.mark.slow
def test_no_schedule_deadlocks_or_gives_wrong_sum() -> None:
    laws.never_deadlocks(plan(rounds=1), DATA, right=assert_correct_sum, within=25.0, record=(SECOND,))


@pytest.mark.slow
@pytest.mark.parametrize("server", ["hub", "client-4"])
def test_runs_over_network(server: str) -> None:
    data = SmallData([(x.astype(np.float32), y.astype(np.float32)) for x, y in DATA.arrays])
    laws.runs_over_a_network(
        plan(learner=hs.learners.Linear(optimizer=hs.SGD(0.1)), deadline=60.0), data, server=server
    )


def drop(kind: type[Message], *senders: str) -> Callable[..., Message | None]:
    return lambda sender, to, message: None if sender in senders and type(message) is kind else message


@pytest.mark.parametrize(
    ("change", "error_text"),
    [
        (drop(MaskingKey, "client-0", "client-1"), None),
        (drop(MaskedShare, "client-0", "client-1"), None),
        (drop(MaskedShare, "client-0", "client-1", "client-2"), "2 of 5 invited parties contributed"),
        (drop(MaskingKey, SECOND), "the second server timed out"),
        (drop(MaskSum, SECOND), "the second server timed out"),
        (
            tamper(MaskingKey, lambda m: map_fields(m, masking=lambda x: x[::-1]), sender=SECOND),
            "the second server's key was rejected: invalid signature",
        ),
    ],
)
def test_clients_may_drop_out_but_second_server_may_not(change: Any, error_text: str | None) -> None:
    run = run_tampered(change)
    if error_text is None:
        assert_correct_sum(run)
    else:
        assert isinstance(run.error, QuorumNotReached) and error_text in str(run.error)


# ---- Malicious first server


def keep_first(count: int) -> Callable[[dict[str, bytes]], dict[str, bytes]]:
    return lambda keys: dict([*keys.items()][:count])


SERVER_ATTACKS: dict[str, tuple[Callable[[Any], Message], str]] = {
    "single client": (lambda m: map_fields(m, keys=keep_first(1)), "it lists 1 clients, expected 3 to 5"),
    "lowered quorum": (lambda m: map_fields(m, keys=keep_first(3), quorum=lambda _: 1), "'client-0' did not sign this key"),
    "substituted client key": (
        lambda m: map_fields(m, keys=lambda keys: {**keys, "client-1": bytes(31) + b"\t"}), "'client-1' did not sign this key",
    ),
    "server posing as a client": (
        lambda m: map_fields(m, keys=lambda keys: {**keep_first(4)(keys), "server": keys["client-0"]}), "'server' is not a party in this role",
    ),
    "different model": (lambda m: map_fields(m, binding=lambda x: x[::-1]), "'client-0' did not sign this key"),
}  # fmt: skip


@pytest.mark.parametrize("attack", SERVER_ATTACKS)
def test_second_server_rejects_malicious_mask_query(attack: str) -> None:
    change, error_text = SERVER_ATTACKS[attack]
    run = run_tampered(tamper(MaskQuery, change))
    assert isinstance(run.error, QuorumNotReached) and error_text in str(run.error)
    received = [type(message) for by, message in run.view("server").messages if by == SECOND]
    assert received == [MaskingKey, Withdraw]


def test_copied_key_does_not_amplify_update() -> None:
    """Otherwise the second server adds the victim's mask twice, and the first can unmask a sum with that update
    doubled.
    """
    secret, copied = bytes([1] * 32), public_key(bytes([2] * 32))

    def masks(*names: str) -> Array:
        return _sum_masks(secret, MaskQuery(1, bytes(32), 3, 5, 4, 2, dict.fromkeys(names, copied), {})).codes

    assert (masks("client-0", "client-1") != 2 * masks("client-0")).any()


def test_client_rejects_forged_second_server_key() -> None:
    run = run_tampered(tamper(SecondKey, lambda m: map_fields(m, masking=lambda x: bytes(31) + b"\t"), to="client-0"))
    assert "invalid signature from 'second_server' under label 'two-server-sum/second server/2'" in str(
        run.failures[0].error
    )
    assert "client-0" not in [by for by, message in run.view("server").messages if isinstance(message, MaskedShare)]
    assert_correct_sum(run)


@pytest.mark.parametrize(
    ("kind", "change", "error_text"),
    [
        # With a different fixed-point scale, one client's update would dominate the sum.
        (SecondKey, lambda m: map_fields(m, parties=lambda x: x * 1000), "the masks do not cancel"),
        (TrainTask, lambda m: replace(m, params=m.params + np.ones(m.params.size)), None),
    ],
    ids=["scale", "model"],
)
def test_equivocation_prevents_common_sum(kind: Any, change: Any, error_text: Any) -> None:
    run = run_tampered(tamper(kind, change, to="client-0"))
    if error_text is None:
        assert "client-0: invalid signature from 'client-0' under label 'two-server-sum/keys/2'" in run.history[-1].note
    else:
        assert isinstance(run.error, QuorumNotReached) and error_text in str(run.error)


# ---- Malicious clients and second server


@pytest.mark.parametrize(
    ("kind", "change", "error_text"),
    [
        (MaskSum, lambda m: map_fields(m, numbers=lambda x: bytes([x[0] ^ 1]) + x[1:]), "the masks do not cancel"),
        (
            MaskSum,
            lambda m: map_fields(m, vector=lambda x: Tensor(x.array[:2])),
            "the second server sent a masked vector of",
        ),
        (
            MaskedShare,
            lambda m: map_fields(m, vector=lambda x: Tensor(x.array[:2])),
            "client-1: a masked vector of dtype",
        ),
    ],
)
def test_invalid_share_is_reported(kind: Any, change: Any, error_text: str) -> None:
    run = run_tampered(tamper(kind, change, sender="" if kind is MaskSum else "client-1"))
    assert error_text in (run.history[-1].note if run.error is None else str(run.error))


# ---- Privacy statement


def test_privacy_statement_lists_each_servers_view() -> None:
    stated = statement(plan())
    disclosed = {
        receiver: [d.message for d in stated.disclosures if d.receiver == receiver] for receiver in ("server", SECOND)
    }
    assert "MaskedShare" in disclosed["server"] and disclosed[SECOND] == ["Opening", "MaskQuery", "Excused"]
    assert any("together they could see every one" in effect for _, effect in stated.protections)
    assert any("Together they can recover every update" in threat for threat in stated.threats)


def test_protocol_without_second_server_is_rejected(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(hs.aggregation.TwoServerSum, "roles", lambda self, protocol, *_: protocol)
    with pytest.raises(ConfigError, match="omits the second server"):
        hs.simulate(plan(), DATA)
