"""Verifiable aggregation computes the mean, identifies clients above the norm bound, and detects a forged sum."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import reduce
from operator import or_
from typing import Any

import numpy as np
import pytest
from msgspec import structs

import hansa as hs
from hansa.aggregation import Contribution
from hansa.aggregation.secure import verifiable
from hansa.aggregation.secure.fixed_point import FixedPoint
from hansa.aggregation.secure.messages import KeyRoster, Keys
from hansa.aggregation.secure.verifiable import (
    Checked,
    Committed,
    Digests,
    Proven,
    Published,
    Secrets,
    Session,
    VerifiableSum,
)
from hansa.analytics import Analysis, Statistics
from hansa.core.message import Message
from hansa.core.params import Params
from hansa.core.protocol import RoundContext
from hansa.core.tensor import Tensor
from hansa.core.update import Bounded, Update
from hansa.crypto.primitives import secp256k1
from hansa.crypto.primitives.key_agreement import public_key
from hansa.errors import ConfigError, QuorumNotReached
from hansa.horizontal import Fixed, TrainTask
from hansa.learners import BoostedTrees
from hansa.simulation import Run
from hansa.simulation.simulate import try_simulate
from hansa.testing import LeastSquares, SmallData, laws, regression
from hansa.testing.interception import tampered
from tests.aggregation import secure_sums
from tests.aggregation.secure_sums import PLAIN, map_fields, tamper

DATA = regression((8, 9, 7), features=5)
VERIFIABLE = hs.clip(1.0) | hs.verifiable_sum()


@pytest.fixture(scope="module", autouse=True)
def memoize_commitments():
    """Compute each commitment once, because most tests tamper with the same round, whose proofs dominate its cost."""
    multiply, products = secp256k1.multi_scalar_mul, {}

    def multiply_once(points, weights, blind=0):
        key = tuple(point.format() for point in points), tuple(weights), blind
        if key not in products:
            products[key] = multiply(points, weights, blind)
        return products[key]

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(secp256k1, "multi_scalar_mul", multiply_once)
        yield


def plan(aggregation: Any = VERIFIABLE, rounds: int = 1) -> hs.Plan:
    return secure_sums.plan(aggregation, rounds=rounds, cohort=3)


def run_tampered(change: Callable[..., Message | None], rounds: int = 1) -> Run:
    protocol = tampered(plan(rounds=rounds).protocol, change)
    return try_simulate(hs.Plan(protocol, LeastSquares(), VERIFIABLE), DATA, record=("server", *DATA.names))


def test_equals_uniform_mean() -> None:
    expected = laws.outcome(hs.simulate(plan(PLAIN), DATA), "server")
    laws.equals_oracle(plan(), DATA, expected, atol=1e-8)


def test_linf_bound_clamps_each_coordinate() -> None:
    plain = hs.simulate(plan(PLAIN), DATA, record=("server",))
    updates = [message.delta.array for message in plain.view("server").of(Contribution)]  # type: ignore[attr-defined]
    start = laws.outcome(plain, "server") - np.mean(updates, axis=0)
    expected = start + np.mean(np.clip(updates, -0.3, 0.3), axis=0)
    assert not np.allclose(expected, laws.outcome(plain, "server"), atol=1e-3)
    laws.equals_oracle(plan(hs.clip(1.0) | hs.verifiable_sum(linf_bound=0.3)), DATA, expected, atol=1e-8)


def test_views_hold_only_what_is_declared() -> None:
    received: dict[str, set[type[Message]]] = {
        "server": {Keys, Committed, Proven, Checked},
        "client": {TrainTask, KeyRoster, Digests, Published},
    }
    laws.discloses_only(plan(), DATA, received)


@pytest.mark.slow
def test_resumes_from_checkpoint() -> None:
    laws.resumes_identically(plan(), DATA)


@pytest.mark.slow
def test_programs_restore_saved_state() -> None:
    laws.survives_state_loss(plan(), DATA)


def assert_correct_sum(run: Run) -> None:
    """Check that the result is the mean of the parties that sent their keys in time."""
    received = [message for name in secure_sums.DATA.names for _, message in run.view(name).messages]
    names = next(tuple(message.names) for message in received if isinstance(message, KeyRoster))
    expected = secure_sums.train_model(PLAIN, rounds=1, sampling=Fixed(names))
    np.testing.assert_allclose(laws.outcome(run, "server"), expected, rtol=0, atol=secure_sums.ROUNDING_ATOL)


@pytest.mark.slow
def test_no_schedule_deadlocks_or_gives_wrong_sum() -> None:
    partial_quorum = secure_sums.plan(VERIFIABLE, rounds=1, quorum=0.6)
    laws.never_deadlocks(
        partial_quorum,
        secure_sums.DATA,
        right=assert_correct_sum,
        within=25.0,
        examples=15,
        record=tuple(secure_sums.DATA.names),
    )


@pytest.mark.parametrize("kind", [Committed, Proven, Checked])
def test_dropout_aborts_round_and_is_identified(kind: type[Message]) -> None:
    run = run_tampered(lambda by, _, message: None if (by, type(message)) == ("client-1", kind) else message)
    assert isinstance(run.error, QuorumNotReached) and "client-1" in str(run.error)
    assert "client-0" not in str(run.error)


@pytest.mark.slow
def test_runs_over_network() -> None:
    data = SmallData([(x.astype(np.float32), y.astype(np.float32)) for x, y in DATA.arrays])
    learner = hs.learners.Linear(optimizer=hs.SGD(0.1))
    limited = hs.clip(1.0) | hs.verifiable_sum(linf_bound=0.3)
    laws.runs_over_a_network(secure_sums.plan(limited, learner, rounds=1, cohort=3, deadline=60.0), data)


def flip_bit(data: bytes) -> bytes:
    return bytes([data[0] ^ 1]) + data[1:]


CLIENT_ATTACKS: dict[str, tuple[type[Message], Callable[[Any], Message], str]] = {
    "modified proof": (Proven, lambda m: map_fields(m, proof=lambda x: x[:-9] + flip_bit(x[-9:])), "the proof of 'client-1'"),
    "vector differs from commitment": (
        Proven, lambda m: map_fields(m, vector=lambda x: Tensor(x.array + np.uint32(1))), "failed: the published sum is not the sum of the committed",
    ),
    "modified weight": (Proven, lambda m: map_fields(m, numbers=flip_bit), "inflated its weight"),
    "wrong digest": (Committed, lambda m: map_fields(m, digest=flip_bit), "client-1"),
    "oversized digest": (Committed, lambda m: map_fields(m, digest=lambda x: x * 2), "client-1: a digest of 64 bytes"),
    "truncated vector": (Proven, lambda m: map_fields(m, vector=lambda x: Tensor(x.array[1:])), "client-1: a masked vector"),
}  # fmt: skip


@pytest.mark.parametrize("attack", CLIENT_ATTACKS)
def test_cheating_client_aborts_round(attack: str) -> None:
    kind, change, error_text = CLIENT_ATTACKS[attack]
    run = run_tampered(tamper(kind, change, sender="client-1"))
    assert isinstance(run.error, QuorumNotReached) and error_text in str(run.error)


@pytest.mark.parametrize(
    ("kind", "source", "error_text"),
    [
        pytest.param(Committed, "client-1", "client-1: ", id="digest from previous round"),
        pytest.param(Proven, "client-0", "the proof of 'client-1'", id="peer's proof"),
    ],
)
def test_replayed_message_is_rejected(kind: type[Message], source: str, error_text: str) -> None:
    """A client replays its own message from round 1, or a peer's message."""
    observed: list[Any] = []

    def replayed(by: str, to: str, message: Message) -> Message:
        if type(message) is kind and by == source:
            observed.append(message)
        repeats = type(message) is kind and by == "client-1" and (source != by or len(observed) > 1)
        return map_fields(observed[0], round=lambda _: getattr(message, "round")) if repeats else message  # noqa: B009

    run = run_tampered(replayed, rounds=2)
    assert isinstance(run.error, QuorumNotReached) and error_text in str(run.error)


def test_client_with_invalid_key_is_identified(monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise every other client would fail on this key, and the server could not tell who caused it."""
    factory = iter(range(100))
    monkeypatch.setattr(verifiable, "public_key", lambda key: bytes(32) if next(factory) == 2 else public_key(key))
    run = try_simulate(plan(), DATA)
    assert "client-1: invalid X25519 public key" in str(run.error)


def without_last(names: dict[str, bytes]) -> dict[str, bytes]:
    return dict([*names.items()][:-1])


SERVER_ATTACKS: dict[str, tuple[type[Message], Callable[[Any], Message], str]] = {
    "forged sum": (Published, lambda m: map_fields(m, total=lambda x: Tensor(x.array + np.int32(1))), "not the sum of the committed"),
    "substituted commitment": (
        Published, lambda m: map_fields(m, points=lambda x: {**x, "client-2": x["client-1"]}), "not the one of its digest",
    ),
    "substituted digest": (Digests, lambda m: map_fields(m, digests=lambda x: {**x, "client-2": bytes(32)}), "'client-2' did not sign"),
    "substituted key": (KeyRoster, lambda m: map_fields(m, masking=lambda x: [*x[:2], bytes(32)]), "did not sign these keys"),
    "missing client": (
        Digests, lambda m: map_fields(m, digests=without_last, signatures=without_last), "do not match the roster",
    ),
    "unsigned digest": (Digests, lambda m: map_fields(m, signatures=without_last), "do not match the roster"),
}  # fmt: skip


@pytest.mark.parametrize("attack", SERVER_ATTACKS)
def test_client_rejects_malicious_server(attack: str) -> None:
    kind, change, error_text = SERVER_ATTACKS[attack]
    run = run_tampered(tamper(kind, change, to="client-0"))
    failure = next(failure for failure in run.failures if failure.party == "client-0")
    assert error_text in str(failure.error)


NAMES = ("bank", "phone", "shop")
SECRETS = {name: Secrets(*(bytes([index, part] * 16) for part in range(4))) for index, name in enumerate(NAMES)}


def make_session(size: int, names: Sequence[str] = NAMES, largest: float | None = None) -> Session:
    masking, blinding = (
        [public_key(getattr(SECRETS[name], kind)) for name in NAMES] for kind in ("masking", "blinding")
    )
    context = RoundContext(1, bytes(32), Params.of({"weight": np.zeros(size, np.float32)}), 600.0, 3)
    return Session(context, KeyRoster(1, [*names], masking, blinding, []), size, largest)


@pytest.mark.parametrize("other_party", ["phone", "shop"])
def test_one_honest_peer_suffices_to_mask_update(other_party: str) -> None:
    """Changing one peer's keys changes everything the bank sends, so the other parties cannot remove its masks."""
    value, digests = Bounded(Update(Tensor(np.array([0.6, -0.8])), 1.0, {}), 1.0), dict.fromkeys(NAMES, bytes(32))
    session = make_session(2)

    def sent() -> list[object]:
        vector, numbers = session.mask_input(VerifiableSum(), "bank", SECRETS["bank"], value, digests)
        return [
            vector.array.tolist(),
            numbers,
            session.commit_and_prove(VerifiableSum(), "bank", SECRETS["bank"], value)[0],
        ]

    def replace_peer_key(keys: Sequence[bytes]) -> list[bytes]:
        return [
            public_key(bytes([9] * 32)) if name == other_party else key for name, key in zip(NAMES, keys, strict=True)
        ]

    before, roster = sent(), session.roster
    session.roster = structs.replace(
        roster, masking=replace_peer_key(roster.masking), sealing=replace_peer_key(roster.sealing)
    )
    assert all(old != other for old, other in zip(before, sent(), strict=True))


def test_copied_keys_reveal_no_update() -> None:
    """X25519 ignores a key's top bit, so the copy passes as a distinct key. The two pairwise masks would cancel."""
    value, digests = Bounded(Update(Tensor(np.array([0.6, -0.8])), 1.0, {}), 1.0), dict.fromkeys(NAMES, bytes(32))
    session = make_session(2)
    copied = {
        kind: [bank, phone, bank[:-1] + bytes([bank[-1] ^ 128])]
        for kind, (bank, phone, _) in (("masking", session.roster.masking), ("sealing", session.roster.sealing))
    }
    session.roster = structs.replace(session.roster, **copied)
    vector, _ = session.mask_input(VerifiableSum(), "phone", SECRETS["phone"], value, digests)
    assert FixedPoint(32, 3).decode(vector.array).round(6).tolist() != [0.6, -0.8]


def test_masks_cancel_only_among_parties_with_the_same_digests() -> None:
    """Otherwise an aggregator colluding with a client could equivocate on its commitment, and thus on the sum."""
    value, digests = Bounded(Update(Tensor(np.array([0.6, -0.8])), 1.0, {}), 1.0), dict.fromkeys(NAMES, bytes(32))

    def total(bank_digests: Mapping[str, bytes]) -> list[float]:
        views = {"bank": bank_digests, "phone": digests, "shop": digests}
        vectors = [
            make_session(2).mask_input(VerifiableSum(), name, SECRETS[name], value, views[name])[0].array
            for name in NAMES
        ]
        result: list[float] = FixedPoint(32, 3).decode(sum(vectors, np.zeros(2, np.uint32))).round(6).tolist()
        return result

    assert total(digests) == [1.8, -2.4]
    assert total({**digests, "shop": bytes([1] * 32)}) != [1.8, -2.4]


def test_proof_uses_plan_clip_norm() -> None:
    def prove(delta: list[float]) -> None:
        make_session(2).commit_and_prove(
            VerifiableSum(), "bank", SECRETS["bank"], Bounded(Update(Tensor(np.array(delta)), 1.0, {}), 1.0)
        )

    prove([0.6, -0.8])
    with pytest.raises(ConfigError, match="clip it"):
        prove([0.601, -0.8])
    limited = make_session(2, largest=0.3).bound
    assert limited.largest is not None and 0 <= 0.3 - limited.largest / FixedPoint(32, 3).steps < 1e-8
    many = make_session(100_000, [f"party-{number}" for number in range(1000)])
    assert many.bound.norm / FixedPoint(32, 1000).steps < 1.001


INCOMPATIBLE_PLANS: dict[str, tuple[Callable[[], object], str]] = {
    "distributed noise": (lambda: plan(unchecked(hs.clip(1.0), hs.skellam(1.0), hs.verifiable_sum())), "noise would break the norm bound"),
    "central noise": (lambda: plan(VERIFIABLE | hs.gaussian(1.0)), "whose sum all parties see"),
    "adaptive clipping": (lambda: plan(hs.adaptive_clip() | hs.verifiable_sum()), "so one client could raise it"),
    "a sketch": (lambda: plan(hs.clip(1.0) | hs.count_sketch(0.5) | hs.verifiable_sum()), "can exceed the proved clip norm"),
    "rescaled random-k": (lambda: plan(hs.clip(1.0) | hs.random_k(0.5) | hs.verifiable_sum()), "can exceed the proved clip norm"),
    "per-client scalar": (lambda: hs.Plan(hs.QFedAvg(rounds=1, cohort=3, q=1.0), LeastSquares(), VERIFIABLE), "which no proof covers"),
    "statistics": (lambda: hs.Plan(Analysis(query=Statistics(("x",))), aggregation=VERIFIABLE), "all parties would see them"),
    "histograms": (lambda: hs.Plan(hs.FederatedGBDT(rounds=1), BoostedTrees(), VERIFIABLE), "all parties would see them"),
    "short deadline": (lambda: hs.simulate(secure_sums.plan(VERIFIABLE, cohort=3, deadline=0.1), DATA), "set its deadline to 1 s or more"),
    "a large model": (lambda: VerifiableSum().check_size(2 * 10**6, 10, 600.0), "2,000,000 coordinates would take about 400 s"),
    "L-inf bound on a large model": (lambda: VerifiableSum(linf_bound=0.1).check_size(10**6, 10, 600.0), "about 800 s per round; the maximum is 200,000"),
    "L-inf bound at the clip norm": (lambda: plan(hs.clip(1.0) | hs.verifiable_sum(linf_bound=1.0)), "linf_bound must be below the clip norm of 1"),
    "L-inf bound too small": (lambda: plan(hs.clip(1.0) | hs.verifiable_sum(linf_bound=1e-4)), "at least a thousandth of it"),
}  # fmt: skip


def unchecked(*parts: Any) -> Any:
    return reduce(or_, parts)


@pytest.mark.parametrize("reason", INCOMPATIBLE_PLANS)
def test_incompatible_plan_is_rejected(reason: str) -> None:
    factory, error_text = INCOMPATIBLE_PLANS[reason]
    with pytest.raises(ConfigError, match=error_text):
        factory()


def test_random_k_with_error_feedback_preserves_bound() -> None:
    projected = hs.clip(1.0) | hs.random_k(0.4, error_feedback=True)
    expected = laws.outcome(hs.simulate(plan(projected | hs.mean("uniform")), DATA), "server")
    laws.equals_oracle(plan(projected | hs.verifiable_sum()), DATA, expected, atol=1e-8)
