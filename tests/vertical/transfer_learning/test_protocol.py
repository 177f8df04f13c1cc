"""Federated transfer learning: encrypted training follows the joint loss, and the host predicts without labels."""

from __future__ import annotations

import dataclasses
from functools import partial
from typing import Any

import numpy as np
import pytest
from msgspec.structs import replace

import hansa as hs
from hansa.core.message import Message
from hansa.core.tensor import Array, Tensor
from hansa.crypto.he.schemes import secret_key
from hansa.data.standardization import moments
from hansa.errors import ConfigError, DataError, QuorumNotReached
from hansa.learners import GradientBoosting
from hansa.simulation.engine.party import SimulatedParty
from hansa.testing import laws
from hansa.vertical import SecureBoost, SplitLearning, TransferLearning, TransferPart, VerticalRegression
from hansa.vertical.engine.aligned_rows import Alignment
from hansa.vertical.engine.checkpoint import SavedStates
from hansa.vertical.linear.he_gradients import TERM_FRAC_BITS
from hansa.vertical.psi import protocol as intersection
from hansa.vertical.psi.common_rows import SameRows
from hansa.vertical.transfer_learning import protocol as transfer_learning
from hansa.vertical.transfer_learning.gradients import (
    GradientTerms,
    compute_guest_terms,
    compute_host_terms,
    compute_translator,
)
from hansa.vertical.transfer_learning.he_matmul import EncryptedMatmul
from hansa.vertical.transfer_learning.protocol import (
    DecryptedSums,
    EncryptedRepresentations,
    HiddenSums,
    HostScores,
    Translator,
    apply_step,
    blend_targets,
)

RNG = np.random.default_rng(4)
X = RNG.normal(size=(70, 5))
Y = (X @ [1.0, 0.5, 1.0, -1.0, 0.5] > 0).astype(np.int64)
GUEST_END, HOST_START = 50, 25
"""The guest has the rows before ``GUEST_END`` and the host those from ``HOST_START`` on; the overlap is aligned."""


def tables(guest_end: int = GUEST_END, host_start: int = HOST_START, y: Array = Y) -> dict[str, Any]:
    ids = np.arange(len(X))
    bank = hs.data.arrays(X[:guest_end, :2], y[:guest_end], ids=ids[:guest_end])
    return {"guest": bank, "host": hs.data.arrays(X[host_start:, 2:], None, ids=ids[host_start:])}


def plan(**settings: Any) -> hs.Plan:
    return hs.Plan(TransferLearning(**{"epochs": 2, "width": 2, "level": "toy", "deadline": 20.0, **settings}))


def reset_part(run: hs.Run, name: str, weights: Array) -> TransferPart:
    """Return a party's model part with the given weights and a fresh optimizer state."""
    part = run.results[name]
    assert isinstance(part, TransferPart)
    slots = [Tensor(np.zeros((1, weights.size))) for _ in part.slots]
    return replace(part, epoch=0, weights=Tensor(weights), slots=slots)


def plaintext_gradient(local: GradientTerms, remote: GradientTerms, rows: int) -> Array:
    """Return a party's gradient, computed without encryption."""
    result: Array = np.einsum("kra,rk->ak", local.factors, remote.statistics) / rows + local.local_term
    return result


def test_gradient_terms_give_the_joint_loss_gradient() -> None:
    parts = hs.simulate(plan(epochs=1), tables()).raise_if_failed()
    guest, host = (
        reset_part(parts, name, RNG.normal(size=(columns + 1, 2))) for name, columns in (("guest", 2), ("host", 3))
    )
    labels, common, alignment = 2.0 * Y[:GUEST_END] - 1, np.arange(HOST_START, GUEST_END), 0.7
    x_guest, x_host = X[:GUEST_END, :2], X[HOST_START:GUEST_END, 2:]

    def loss(by_guest: Array, by_host: Array) -> float:
        a, b = (
            replace(guest, weights=Tensor(by_guest)).represent(x_guest),
            replace(host, weights=Tensor(by_host)).represent(x_host),
        )
        predicted = b @ (a * labels[:, None]).mean(axis=0)
        taylor = np.log(2) - labels[common] * predicted / 2 + predicted**2 / 8
        return float((taylor + alignment / 2 * np.square(a[common] - b).sum(axis=1)).mean())

    terms = (
        compute_guest_terms(guest, x_guest, labels, common, labels[common], alignment),
        compute_host_terms(host, x_host),
    )
    weights = [guest.weights.array, host.weights.array]
    for index, actual in enumerate(
        (plaintext_gradient(terms[0], terms[1], 25), plaintext_gradient(terms[1], terms[0], 25))
    ):
        for entry in np.ndindex(actual.shape):
            step = np.zeros_like(weights[index])
            step[entry] = 1e-5
            up, down = (
                [w + sign * step * (p == index) if p == index else w for p, w in enumerate(weights)] for sign in (1, -1)
            )
            assert actual[entry] == pytest.approx((loss(*up) - loss(*down)) / 2e-5, abs=1e-7)


def test_encrypted_training_matches_plaintext() -> None:
    run = hs.simulate(plan(epochs=3, test=0.0, optimizer=hs.SGD(0.5), label_share=0.3), tables()).raise_if_failed()
    parts = {name: run.results[name] for name in ("guest", "host")}
    initial = hs.simulate(plan(epochs=1, test=0.0, optimizer=hs.SGD(1e-12)), tables()).raise_if_failed()
    guest, host = (reset_part(initial, name, initial.results[name].weights.array) for name in parts)
    rows = parts["guest"].alignment.rows.array, parts["host"].alignment.rows.array
    protocol: Any = plan(epochs=3, optimizer=hs.SGD(0.5), label_share=0.3).protocol
    x_guest, signs = X[:GUEST_END, :2], 2.0 * Y[:GUEST_END] - 1
    for step in (1, 2, 3):
        terms = (
            compute_guest_terms(
                guest, x_guest, signs, rows[0], blend_targets(protocol, guest.columns(x_guest), signs, rows[0]), 0.01
            ),
            compute_host_terms(host, X[HOST_START:, 2:][rows[1]]),
        )
        gradients = (
            plaintext_gradient(terms[0], terms[1], len(rows[0])),
            plaintext_gradient(terms[1], terms[0], len(rows[0])),
        )
        guest, host = (apply_step(protocol, part, g, step) for part, g in zip((guest, host), gradients, strict=True))
    np.testing.assert_allclose(parts["guest"].weights.array, guest.weights.array, atol=2e-3)
    np.testing.assert_allclose(parts["host"].weights.array, host.weights.array, atol=2e-3)


def test_only_the_mask_holder_learns_the_products() -> None:
    sums, secret, mask = EncryptedMatmul("paillier", "toy", 6, 2), bytes(32), b"m" * 32
    matrix, factors = RNG.normal(size=(6, 2)), RNG.normal(size=(2, 6, 3))
    key = list(secret_key("paillier", secret, "toy").public.numbers)
    masked = sums.multiply(key, sums.encrypt(secret, matrix, b"c" * 32), factors, mask, b"d" * 32)
    opened = sums.decrypt_masked(secret, key, masked)
    expected = np.einsum("kra,rk->ka", factors, matrix) / 6
    np.testing.assert_allclose(sums.unmask(key, opened, mask, 6), expected, atol=1e-3)
    assert np.abs(sums.unmask(key, opened, b"n" * 32, 6)).min() > 1e6  # the key owner does not know the mask


def test_malicious_party_gets_a_decryption_oracle() -> None:
    """As the threat model states, nothing proves that a ciphertext is a well-formed sum."""
    sums, secret, matrix = EncryptedMatmul("paillier", "toy", 1, 2), bytes(32), np.array([[0.5, -0.25]])
    key = list(secret_key("paillier", secret, "toy").public.numbers)
    opened = sums.decrypt_masked(secret, key, sums.encrypt(secret, matrix, b"c" * 32))
    actual = [int.from_bytes(row.tobytes(), "little", signed=True) / 2**TERM_FRAC_BITS for row in opened]
    assert actual == [0.5, -0.25]


def test_discloses_only_declared_messages() -> None:
    peer_messages: set[type[Message]] = {
        SameRows, SavedStates, intersection.ListSize, intersection.Blinded, intersection.Places, EncryptedRepresentations, HiddenSums, DecryptedSums,
    }  # fmt: skip
    received: dict[str, set[type[Message]]] = {
        "guest": {*peer_messages, HostScores},
        "host": {*peer_messages, intersection.Common, Translator},
    }
    laws.discloses_only(plan(), tables_by_role(), received)


@pytest.mark.slow
def test_host_predicts_rows_outside_the_overlap() -> None:
    run = hs.simulate(plan(epochs=20, optimizer=hs.Adam(0.1)), tables(60, 20)).raise_if_failed()
    part = run.results["host"]
    probs = part.predict(X[60:, 2:])
    ranked = np.mean([probs[i] > probs[j] for i in np.flatnonzero(Y[60:]) for j in np.flatnonzero(1 - Y[60:])])
    assert ranked > 0.7 and part.labels is None
    assert part.table()["probability"].shape == (50,)


@pytest.mark.slow
def test_restart_resume_network_and_failure_conformance() -> None:
    laws.survives_state_loss(plan(), tables_by_role())
    laws.resumes_identically(plan(), tables_by_role())
    laws.runs_over_a_network(plan(), tables_by_role())
    laws.never_deadlocks(plan(), tables_by_role(), examples=8)


def tables_by_role() -> dict[str, hs.data.Columns]:
    result = tables()
    return {"guest": hs.data.Columns({"guest": result["guest"]}), "host": hs.data.Columns({"shop": result["host"]})}


@pytest.mark.parametrize(
    ("data", "kind", "error"),
    [
        (tables(20, 25), QuorumNotReached, "common"),
        (tables(28, 25), DataError, "only 2 aligned training rows"),
        (tables(y=np.arange(70) % 3), DataError, "needs binary labels"),
    ],
)
def test_small_overlap_or_non_binary_labels_fail_the_run(data: Any, kind: Any, error: str) -> None:
    run = hs.simulate(plan(), data)
    assert isinstance(run.error, kind) and error in f"{run.error} {[failure.error for failure in run.failures]}"


def untrained(x: Array, weights: Array) -> TransferPart:
    (center, scale), none = moments(x), Alignment(0, Tensor(np.zeros(0, np.int64)), b"", b"")
    return TransferPart(0, Tensor(weights), [], Tensor(center), Tensor(scale), none)


def test_gradient_with_as_many_coordinates_as_rows_leaks_labels() -> None:
    """This is the reason for the limit: given the translator, the host solves its first gradient for the labels."""
    rng = np.random.default_rng(0)
    rows, width, labels, common = 12, 4, 2.0 * Y[:GUEST_END] - 1, np.arange(HOST_START, HOST_START + 12)
    guest, host = (untrained(x, rng.normal(size=(x.shape[1] + 1, width))) for x in (X[:GUEST_END, :2], X[common, 2:]))
    x = X[common, 2:]
    gradient = plaintext_gradient(
        compute_host_terms(host, x),
        compute_guest_terms(guest, X[:GUEST_END, :2], labels, common, labels[common], 0.01),
        rows,
    )
    translator = compute_translator(guest.represent(X[:GUEST_END, :2]), labels)
    u = host.represent(x)
    jacobian = host.columns(x) * (1 - u.T[..., None] ** 2) / rows
    without = np.einsum("kia,ik->ka", jacobian, u @ (np.outer(translator, translator) / 4 + 0.01 * np.eye(width)))
    by_label = (jacobian * translator[:, None, None] / 2).transpose(0, 2, 1).reshape(-1, rows)
    actual = np.linalg.lstsq(by_label, (without - gradient.T).ravel(), rcond=None)[0]
    assert (np.sign(actual) == labels[common]).mean() > 0.9


@pytest.mark.parametrize("honest", [True, False])
def test_peer_also_rejects_an_oversized_gradient(honest: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    if not honest:
        monkeypatch.setattr(transfer_learning, "_init_part", partial(_unchecked, transfer_learning._init_part))
    run = hs.simulate(plan(width=5), tables())  # 20 aligned training rows, and 5 x 4 gradient coordinates
    assert "the gradient of 'host' has 20 coordinates, but there are only 20 aligned" in f"{[run.error, *run.failures]}"


async def _unchecked(begin: Any, protocol: Any, me: Any, train: Any) -> Any:
    """Initialize a party that skips the check of its own gradient size."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(transfer_learning, "require_enough_rows", lambda *_: None)
        return await begin(protocol, me, train)


@pytest.mark.parametrize(
    "protocol",
    [
        plan(epochs=1).protocol,
        VerticalRegression(epochs=1, level="toy"),
        SplitLearning(epochs=1),
        SecureBoost(trees=GradientBoosting(rounds=1, depth=1, min_samples_leaf=5), level="toy"),
    ],
    ids=lambda protocol: type(protocol).__name__,
)
def test_randomized_labels_are_stable_across_attempts(protocol: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    """A host may have seen the first attempt's gradients, and a new attempt has different secrets."""
    secret, actual = SimulatedParty.secret, list[Array]()
    for attempt in ("1", "2"):
        monkeypatch.setattr(
            SimulatedParty, "secret", lambda me, label, *of, attempt=attempt: secret(me, attempt + label, *of)
        )
        run = hs.simulate(hs.Plan(dataclasses.replace(protocol, label_epsilon=0.5)), tables())
        actual.append(run.raise_if_failed().results["guest"].labels.array)
    assert actual[0].tolist() == actual[1].tolist()


def test_training_uses_the_randomized_labels() -> None:
    part = hs.simulate(plan(epochs=1, label_epsilon=0.1), tables()).raise_if_failed().results["guest"]
    assert 0.2 < np.mean(part.labels.array != 2.0 * Y[:GUEST_END] - 1) < 0.8
    with pytest.raises(ConfigError, match="label_epsilon must be above 0"):
        plan(label_epsilon=0.0)
