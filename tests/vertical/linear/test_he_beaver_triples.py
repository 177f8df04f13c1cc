"""Beaver triples generated with homomorphic encryption, without a dealer, are consistent and private."""

from __future__ import annotations

from dataclasses import replace
from itertools import product
from typing import Any

import numpy as np
import pytest

from hansa.core.tensor import Array
from hansa.crypto.he.modular_arithmetic import FixedBaseTable
from hansa.crypto.he.schemes import secret_key
from hansa.errors import MessageError
from hansa.vertical.linear.he_beaver_triples import TripleGenerator
from hansa.vertical.linear.mpc_epoch import EpochParams

COLUMNS = {"guest": 3, "host": 2}
MATRICES = {name: np.random.default_rng(size).integers(-(2**20), 2**20, (45, size)) for name, size in COLUMNS.items()}


def make_generators(scheme: Any) -> tuple[TripleGenerator, TripleGenerator]:
    epochs = range(1, TripleGenerator.epochs_per_plaintext(scheme, "toy") + 1)
    descents = tuple(EpochParams(COLUMNS, (20, 45), "logistic", 0.5, epoch) for epoch in epochs)
    secrets = {name: name.encode().ljust(32) for name in COLUMNS}
    guest, host = (
        TripleGenerator(descents, name, secret, secret[::-1], scheme, "toy", MATRICES[name])
        for name, secret in secrets.items()
    )
    return guest, host


@pytest.mark.parametrize("scheme", ["okamoto-uchiyama", "paillier"])
def test_triples_are_consistent_in_each_epoch(scheme: Any) -> None:
    guest, host = make_generators(scheme)
    requests = guest.request(), host.request()
    triples = guest.numbers(host.respond(*requests[0])), host.numbers(guest.respond(*requests[1]))
    assert len(triples[0]) == len(guest.descents) == (3 if scheme == "paillier" else 1)
    for index, (owner, peer) in product(range(len(triples[0])), [("guest", "host"), ("host", "guest")]):
        local, remote = (triples[name == "host"][index] for name in (owner, peer))
        for batch, rows in enumerate(guest.descents[0].batches):
            scores = local.matrix[rows] @ remote.weights[owner][batch]
            assert np.array_equal(scores, local.own_scores[rows] + remote.scores[owner][rows])
            gradient = local.matrix[rows].T @ remote.residuals[rows]
            assert np.array_equal(gradient, local.own_gradients[batch] + remote.gradients[owner][batch])
        # No mask is reused across epochs.
        assert index == 0 or not np.intersect1d(local.residuals, triples[owner == "host"][index - 1].residuals).size


@pytest.mark.parametrize("scheme", ["okamoto-uchiyama", "paillier"])
def test_products_are_rerandomized(scheme: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    """The key owner knows its ciphertexts' randomness. Only an exponent longer than their order hides the factors."""
    guest, host = make_generators(scheme)
    requests, random, calls = guest.request(), FixedBaseTable.random, list[tuple[int, int]]()

    def spy(self: FixedBaseTable, count: int, bits: int, coins: bytes) -> Array:
        calls.append((count, bits))
        return random(self, count, bits, coins)

    monkeypatch.setattr(FixedBaseTable, "random", spy)
    answer = host.respond(*requests)
    order = secret_key(scheme, guest.key, "toy").public.order_bits
    assert sum(count for count, bits in calls if bits >= order + 64) == sum(map(len, answer))


def test_factors_give_the_same_triples_as_their_product():
    rng = np.random.default_rng(0)
    left = rng.integers(0, 2, (45, 6)).astype(np.int8)
    right = rng.integers(-(2**16), 2**16, (6, COLUMNS["host"]))
    guest, host = make_generators("okamoto-uchiyama")
    dense_host = replace(host, matrix=left @ right)
    factored_host = replace(dense_host, factors=(left, right))

    (expected,) = guest.numbers(dense_host.respond(*guest.request()))
    (actual,) = guest.numbers(factored_host.respond(*guest.request()))
    assert np.array_equal(actual.scores["host"], expected.scores["host"])
    assert np.array_equal(actual.gradients["host"], expected.gradients["host"])


def test_wrong_triple_lengths_are_rejected() -> None:
    guest, host = make_generators("okamoto-uchiyama")
    key, vectors = host.request()
    with pytest.raises(MessageError, match="triple request length mismatch"):
        guest.respond(key, vectors._replace(cuts=vectors.cuts[1:]))
    answer = host.respond(*guest.request())
    with pytest.raises(MessageError, match="expected 45 products from 'host', got 44"):
        guest.numbers(answer._replace(weights=answer.weights[1:]))


@pytest.mark.slow
@pytest.mark.parametrize("level", ["112-bit", "128-bit"])
def test_a_forged_product_passes_the_range_check_only_by_guessing_32_bits(level: Any) -> None:
    key = secret_key("okamoto-uchiyama", bytes(32), level)
    checked_bits = 8 * 27 * TripleGenerator.epochs_per_plaintext("okamoto-uchiyama", level) + 1

    assert key.public.plaintext_bits - checked_bits >= 31
