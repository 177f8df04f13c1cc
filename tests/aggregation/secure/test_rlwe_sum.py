"""The RLWE scheme of encrypted_sum computes the mean, hides each update, and detects wrong shares and ciphertexts."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import numpy as np
import pytest
from msgspec.structs import replace

import hansa as hs
from hansa.aggregation.secure import rlwe_sum
from hansa.aggregation.secure.committee_round import KeyList, SealingKey
from hansa.aggregation.secure.fixed_point import FixedPoint, pack_slots, unpack, unpack_slots
from hansa.aggregation.secure.messages import Witnessed, Witnesses
from hansa.aggregation.secure.rlwe_sum import Encrypted, KeyShares, KeySum, Secrets
from hansa.artifacts.records import mean_message_sizes
from hansa.core.message import Message
from hansa.core.tensor import Tensor
from hansa.crypto.he import rlwe
from hansa.errors import ConfigError, QuorumNotReached
from hansa.horizontal import Fixed, TrainTask
from hansa.simulation import Run
from hansa.simulation.simulate import try_simulate
from hansa.testing import LeastSquares, SmallData, laws, regression
from hansa.testing.interception import tampered
from tests.aggregation import secure_sums
from tests.aggregation.secure_sums import DATA, PLAIN, ROUNDING_ATOL, map_fields, tamper, train_model

ENCRYPTED = hs.clip(1.0) | hs.encrypted_sum(scheme="rlwe")
THREE_HOLDERS = hs.clip(1.0) | hs.encrypted_sum(scheme="rlwe", key_holders=3)
"""One of five clients may be corrupt: all three key holders must sign, and two suffice to decrypt the sum."""
RECEIVED: dict[str, set[type[Message]]] = {
    "server": {SealingKey, Encrypted, Witnessed, KeySum},
    "client": {TrainTask, KeyList, KeyShares, Witnesses},
}


def plan(aggregation: Any = THREE_HOLDERS, learner: Any = None, **settings: Any) -> hs.Plan:
    return secure_sums.plan(aggregation, learner, **settings)


def assert_correct_sum(run: Run) -> None:
    """Check that the result is the mean of the parties whose ciphertexts count."""
    received = [message for name in DATA.names for _, message in run.view(name).messages]
    names = next(tuple(sorted(message.shares)) for message in received if isinstance(message, KeyShares))
    expected = train_model(PLAIN, rounds=1, sampling=Fixed(names))
    np.testing.assert_allclose(laws.outcome(run, "server"), expected, rtol=0, atol=ROUNDING_ATOL)


def run_tampered(change: Callable[..., Message | None], aggregation: Any = THREE_HOLDERS, rounds: int = 1) -> Run:
    """Run a plan whose messages are modified in transit."""
    protocol = tampered(plan(rounds=rounds).protocol, change)
    return try_simulate(hs.Plan(protocol, LeastSquares(), aggregation), DATA, record=("server", *DATA.names))


# ---- Correctness


@pytest.mark.parametrize("aggregation", [ENCRYPTED, THREE_HOLDERS], ids=["all hold keys", "three hold keys"])
def test_equals_uniform_mean(aggregation: Any) -> None:
    run = laws.equals_oracle(plan(aggregation), DATA, train_model(PLAIN), atol=ROUNDING_ATOL)
    assert run.metrics["train_loss"] == pytest.approx(hs.simulate(plan(PLAIN), DATA).metrics["train_loss"], abs=1e-6)


@pytest.mark.parametrize(
    ("settings", "atol"), [({"bits": 16}, 3e-4), ({"bits": 24, "security": "256-bit"}, 1e-6)], ids=["16", "24"]
)
def test_fewer_bits_increase_quantization_error(settings: Any, atol: float) -> None:
    laws.equals_oracle(
        plan(hs.clip(1.0) | hs.encrypted_sum(scheme="rlwe", **settings)), DATA, train_model(PLAIN), atol=atol
    )


@pytest.mark.parametrize("bits", [32, 48])
@pytest.mark.parametrize("parties", [3, 100, 127])
@pytest.mark.parametrize("same_carries", [False, True])
def test_limb_sums_give_the_exact_sum_of_the_words(bits: int, parties: int, same_carries: bool) -> None:
    words = np.random.default_rng(0).integers(0, 2**64, (parties, 2000), np.uint64)
    words[:, :1000] = 2**64 - 1
    limbs = sum(
        rlwe_sum._split_words(row, bits, parties, bytes([0 if same_carries else index] * 32))
        for index, row in enumerate(words)
    )
    assert (rlwe_sum._join_words(limbs & np.uint64(2**bits - 1), bits) == words.sum(axis=0)).all()


def test_limb_sums_do_not_show_the_carries_of_the_addition() -> None:
    """Both pairs of words sum to 2^16, but the low limbs of one sum to 0 and those of the other to 2^16."""

    def draw_carries(pair: tuple[int, int], seed: int) -> Any:
        first, second = (
            rlwe_sum._split_words(np.full(4000, word, np.uint64), 32, 3, bytes([seed + index] * 32))
            for index, word in enumerate(pair)
        )
        return (first + second).view(np.int64)[::4] >> 16

    without, with_carry = draw_carries((0, 2**16), 0), draw_carries((2**15, 2**15), 2)
    assert without.std() > 2000 and abs(without.mean() - with_carry.mean()) < 0.1 * without.std()


def test_sum_at_clip_norm_does_not_overflow_into_next_slot() -> None:
    """Three 16-bit values are packed per word, and a sum of five uses the full range of its slot."""
    code, parties = FixedPoint(16, 5), 5
    for signs in ([1, 1, 1, 1], [-1, 1, -1, 1], [1, -1, -1, -1]):
        codes = code.encode(np.array(signs, float), bytes(32))
        words = pack_slots(codes, 16) * np.uint64(parties)
        total = unpack_slots(words, 16, 4).view(np.int32)
        assert total.tolist() == [parties * int(code) for code in codes.view(np.int32)]


@pytest.mark.slow
def test_composes_with_distributed_dp() -> None:
    noised = hs.clip(1.0) | hs.skellam(1e-3) | hs.encrypted_sum(scheme="rlwe")
    laws.equals_oracle(plan(noised, quorum=1.0, rounds=1), DATA, train_model(PLAIN, rounds=1), atol=0.01)


def test_upload_size_matches_docs_and_non_holders_finish_early() -> None:
    data = regression((8, 9, 7, 10, 6), features=3000)
    for bits, bytes_per_value, share in ((32, 6, 4 * 2048), (24, 4, 4 * 4096), (16, 8 / 3, 4 * 4096)):
        aggregation = hs.clip(1.0, reports_clipping=False) | hs.encrypted_sum(scheme="rlwe", key_holders=3, bits=bits)
        run = hs.simulate(plan(aggregation, rounds=1), data, record=("server", "client-0", "client-4"))
        sent = next(message for _, message in run.view("server").messages if isinstance(message, Encrypted))
        assert sent.vector.array.nbytes == pytest.approx(bytes_per_value * 3000, abs=400)
        assert {len(sealed) for sealed in sent.shares.values()} == {share + 16} and len(sent.shares) == 3
        traffic = mean_message_sizes({name: (kind.messages, kind.nbytes) for name, kind in run.traffic.items()})
        assert traffic is not None and traffic[0] == pytest.approx(bytes_per_value * 3000 + 3 * share, rel=0.05)
        assert any(isinstance(message, KeyShares) for _, message in run.view("client-0").messages)
        assert {type(message) for _, message in run.view("client-4").messages} == {TrainTask, KeyList}


# ---- Conformance


def exposed_clients(run: Run) -> list[str]:
    """Return the clients whose update the aggregator can read from the high bits of the ciphertext."""
    exposed = []
    first = next(message for _, message in run.view("client-0").messages if isinstance(message, TrainTask))
    for name, message in run.view("server").messages:
        if isinstance(message, Encrypted):
            update = train_model(PLAIN, rounds=1, sampling=Fixed((name,))) - first.params.flat
            words = unpack(message.vector.array, 48, 8)[-update.size :] >> np.uint64(16)
            decoded = words.astype(np.uint32).view(np.int32).astype(float)
            exposed += [name] * bool(decoded @ update > 0.999 * np.linalg.norm(decoded) * np.linalg.norm(update))
    return exposed


@pytest.mark.slow
def test_views_hold_only_what_is_declared() -> None:
    laws.discloses_only(plan(), DATA, RECEIVED)


def test_ciphertexts_do_not_reveal_updates(monkeypatch: pytest.MonkeyPatch) -> None:
    assert exposed_clients(hs.simulate(plan(rounds=1), DATA, record=("server", "client-0"))) == []
    for file in (rlwe_sum, rlwe):
        monkeypatch.setattr(file, "draw_key", lambda secret, size: np.zeros(size, np.int64))
    assert sorted(exposed_clients(hs.simulate(plan(rounds=1), DATA, record=("server", "client-0")))) == [*DATA.names]


@pytest.mark.slow
def test_resumes_from_checkpoint() -> None:
    laws.resumes_identically(plan(), DATA)


def test_programs_restore_saved_state() -> None:
    laws.survives_state_loss(plan(), DATA)


@pytest.mark.slow
def test_no_schedule_deadlocks_or_gives_wrong_sum() -> None:
    laws.never_deadlocks(plan(rounds=1), DATA, right=assert_correct_sum, within=25.0, record=tuple(DATA.names))


@pytest.mark.slow
def test_runs_over_network() -> None:
    data = SmallData([(x.astype(np.float32), y.astype(np.float32)) for x, y in DATA.arrays])
    laws.runs_over_a_network(plan(learner=hs.learners.Linear(optimizer=hs.SGD(0.1)), rounds=1, deadline=60.0), data)


STAGES = (SealingKey, Encrypted, Witnessed, KeySum)


@pytest.mark.parametrize(
    ("stages", "missing"),
    [
        ({"client-4": 0}, None),
        ({"client-4": 1}, None),
        ({"client-0": 3}, None),
        ({"client-0": 1}, "2 key holders remain, but 3 are required"),
        ({"client-0": 2}, "silent: client-0"),
        ({"client-0": 3, "client-1": 3}, "silent: client-0, client-1"),
        ({"client-3": 1, "client-4": 1}, "silent: client-3, client-4"),
    ],
)
def test_key_holder_dropout_is_tolerated_down_to_threshold(stages: dict[str, int], missing: str | None) -> None:
    """Each listed client drops out at the given stage. The key holders are the first three left after stage 0."""

    def drop(sender: str, to: str, message: Message) -> Message | None:
        dropped = type(message) in STAGES and STAGES.index(type(message)) >= stages.get(sender, 9)
        return None if dropped else message

    run = run_tampered(drop)
    if missing is None:
        assert_correct_sum(run)
    else:
        assert isinstance(run.error, QuorumNotReached) and missing in str(run.error)


# ---- Malicious server


SERVER_ATTACKS: dict[str, tuple[type[Message], Callable[[Any], Message], str]] = {
    "substituted peer key": (
        KeyList, lambda m: map_fields(m, sealing=lambda keys: [keys[0], bytes(31) + b"\t", *keys[2:]]), "'client-1' did not sign these",
    ),
    "too few survivors": (KeyShares, lambda m: map_fields(m, shares=lambda x: dict([*x.items()][:3])), "list of survivors is refused"),
    "own name omitted": (
        KeyShares, lambda m: map_fields(m, shares=lambda x: dict([*x.items()][1:])), "list of survivors is refused",
    ),
    "inconsistent survivor lists": (
        KeyShares, lambda m: map_fields(m, shares=lambda x: dict([*x.items()][:4])), "1 clients signed the same survivor list, 3 are required",
    ),
    "one signature repeated": (
        Witnesses, lambda m: map_fields(m, signatures=lambda x: dict.fromkeys(x, x["client-0"])), "consistency check failed: 1 clients",
    ),
}  # fmt: skip


@pytest.mark.parametrize("attack", SERVER_ATTACKS)
def test_key_holder_releases_nothing_to_malicious_server(attack: str) -> None:
    kind, change, error_text = SERVER_ATTACKS[attack]
    run = run_tampered(tamper(kind, change, to="client-0"))
    failure = next(failure for failure in run.failures if failure.party == "client-0")
    assert error_text in str(failure.error)
    assert "client-0" not in [by for by, message in run.view("server").messages if isinstance(message, KeySum)]


def test_clients_with_different_model_are_not_summed() -> None:
    changed = tamper(
        TrainTask, lambda task: replace(task, params=task.params + np.ones(task.params.size)), to="client-0"
    )
    run = run_tampered(changed)
    assert "client-0: invalid signature from 'client-0' under label 'encrypted-sum/keys/2'" in run.history[-1].note


# ---- Malicious clients


def test_duplicate_key_holder_response_counts_once() -> None:
    async def twice(me: Any, original: Any) -> Any:
        result = await original(me)
        if me.name == "client-0":
            await me.send("server", KeySum(1, Tensor(np.ones(2048, np.uint32))))
        return result

    from hansa.testing import Intercepted

    protocol = Intercepted(plan(rounds=1).protocol, twice)
    run = hs.simulate(hs.Plan(protocol, LeastSquares(), THREE_HOLDERS), DATA, record=("server", *DATA.names))
    assert_correct_sum(run)


CLIENT_ATTACKS: dict[str, tuple[type[Message], Callable[[Any], Message], str]] = {
    "wrong share sum": (KeySum, lambda m: map_fields(m, share=lambda x: Tensor(x.array ^ np.uint32(1))), "key holders sent wrong sums"),
    "truncated share sum": (KeySum, lambda m: map_fields(m, share=lambda x: Tensor(x.array[:9])), "a sum of key shares of dtype uint32 and shape"),
    "modified ciphertext": (Encrypted, lambda m: map_fields(m, vector=lambda x: Tensor(x.array[::-1].copy())), "a client shared a key other than"),
    "modified encrypted share": (
        Encrypted, lambda m: map_fields(m, shares=lambda x: {**x, "client-2": x["client-2"][::-1]}), "the key share of 'client-1' cannot be opened",
    ),
}  # fmt: skip


@pytest.mark.parametrize("attack", CLIENT_ATTACKS)
def test_corrupt_client_aborts_round_with_reason(attack: str) -> None:
    kind, change, error_text = CLIENT_ATTACKS[attack]
    # The threshold is two of three: deliver only the share sums of the attacker and one other key holder.
    change_one = tamper(kind, change, sender="client-1")
    run = run_tampered(
        lambda sender, to, m: None if sender == "client-2" and isinstance(m, KeySum) else change_one(sender, to, m)
    )
    assert isinstance(run.error, QuorumNotReached) and error_text in str(run.error)


@pytest.mark.parametrize("attacker", ["client-0", "client-1", "client-2"])
def test_key_holder_with_wrong_share_is_identified_and_excluded(attacker: str) -> None:
    wrong = tamper(KeySum, lambda m: map_fields(m, share=lambda x: Tensor(x.array ^ np.uint32(1))), sender=attacker)
    run = run_tampered(wrong)
    assert_correct_sum(run)
    # The first two share sums to arrive decrypt the result; the third is never read.
    assert (f"{attacker}: a wrong sum of key shares" in run.history[-1].note) == (attacker != "client-2")


def test_replayed_ciphertext_does_not_count() -> None:
    recorded: list[Encrypted] = []

    def replay(sender: str, to: str, message: Message) -> Message:
        if sender != "client-4" or not isinstance(message, Encrypted):
            return message
        recorded.append(message)
        return replace(recorded[0], round=message.round)

    run = run_tampered(replay, rounds=2)
    assert isinstance(run.error, QuorumNotReached) and run.error.round == 2
    assert "the key share of 'client-4' cannot be opened" in str(run.error)


# ---- settings


def test_unsafe_settings_are_rejected() -> None:
    with pytest.raises(ConfigError, match="key_holders must be at least 3, not 2"):
        hs.encrypted_sum(scheme="rlwe", key_holders=2)
    with pytest.raises(ConfigError, match="security must be one of 128-bit, 192-bit, 256-bit, not '64-bit'"):
        hs.encrypted_sum(scheme="rlwe", security="64-bit")  # type: ignore[arg-type]
    with pytest.raises(ConfigError, match="3 key holders among 20 clients could all collude; set key_holders = 5"):
        plan(cohort=20)
    with pytest.raises(ConfigError, match="a cohort of 101 is too large for one sum"):
        plan(ENCRYPTED, cohort=101)
    with pytest.raises(ConfigError, match="must be clipped first"):
        plan(hs.encrypted_sum(scheme="rlwe"))


def test_secrets_are_not_printed() -> None:
    assert "00" not in repr(Secrets(*(bytes(32) for _ in range(4))))


def test_twenty_clients_need_five_key_holders() -> None:
    data = regression((4,) * 20, features=3)
    aggregation = hs.clip(1.0) | hs.encrypted_sum(scheme="rlwe", key_holders=5)
    plain = laws.outcome(hs.simulate(plan(PLAIN, rounds=1, cohort=20), data), "server")
    laws.equals_oracle(plan(aggregation, rounds=1, cohort=20), data, plain, atol=1e-7)
