"""Verifiable aggregation with Pedersen commitments: only the true sum opens the sum of the parties' commitments.

**Experimental**: no cryptographer has reviewed this construction.

Party i commits to its vector as C_i = Com(x_i; r_i) (:mod:`hansa.crypto.zk.pedersen`). The blinding factors r_i are
derived from pairwise keys and cancel like pairwise masks, so anyone can check a published sum s by

    sum_i C_i = Com(s; 0)

*Soundness*: s is the sum of vectors to which the parties were bound before they saw each other's commitments. There is
no statistical error: a false sum passes only for an adversary that computes discrete logarithms in secp256k1 or finds
SHA-256 collisions.

*Not proved*: that a vector is small (see :class:`~hansa.crypto.NormProof`), or that it results from training. If a
party contributes a vector other than the one it committed to, verification fails without identifying the party.
"""

from __future__ import annotations

import hmac
import json
from collections.abc import Mapping
from dataclasses import dataclass
from hashlib import sha256
from typing import Final, final

from hansa.core.tensor import Array
from hansa.crypto.zk.pedersen import ORDER, combine_commitments, commitment, generators, is_commitment
from hansa.errors import AuditError, ConfigError

MIN_PARTIES: Final = 3
"""The minimum number of parties: of two, each could subtract its own vector and learn the other's."""
_MAX_MAGNITUDE: Final = 2**31 - 1
"""The maximum magnitude of a coordinate, so that no sum overflows 64 bits."""


@final
@dataclass(frozen=True)
class CommittedSum:
    """One round's sum of integer vectors, with commitments that make it verifiable.

    Each party computes its commitment and publishes a digest of it. Once it has every party's digest, it publishes the
    commitment and contributes its vector to the sum. Anyone who holds the digests can verify the published sum.

    *Guarantees*: :meth:`verify` accepts only the sum of the committed vectors, and rejects commitments made for another
    run, round, party or set of parties. With two or more honest parties, the commitments reveal only the sum of their
    vectors.

    >>> from itertools import combinations
    >>> import numpy as np
    >>> names = ("bank", "phone", "shop")
    >>> common = {pair: sha256(str(pair).encode()).digest() for pair in combinations(names, 2)}  # see agreed_key
    >>> keys = {me: {(set(pair) - {me}).pop(): key for pair, key in common.items() if me in pair} for me in names}
    >>> committed = CommittedSum("5f1c09d2a7b34e68", 1, names, size=2)
    >>> points = {name: committed.commit(name, np.array([5, -7]), keys[name]) for name in names}
    >>> digests = {name: committed.digest(name, point) for name, point in points.items()}
    >>> committed.verify(np.array([15, -21]), points, digests)
    >>> committed.verify(np.array([15, -20]), points, digests)
    Traceback (most recent call last):
    hansa.errors.AuditError: the published sum is not the sum of the committed vectors

    Args:
        run, round: identify the sum.
        parties: the contributing parties, at least three. If one drops out, the others restart without it, with new
            keys.
        size: the length of each vector.

    Raises:
        ConfigError: the parties are too few or not distinct, or ``size`` is below 1.
    """

    run: str
    round: int
    parties: tuple[str, ...]
    size: int

    def __post_init__(self) -> None:
        if len(set(self.parties)) != len(self.parties) or len(self.parties) < MIN_PARTIES:
            raise ConfigError(f"a committed sum needs at least {MIN_PARTIES} distinct parties, got {self.parties}")
        if self.size < 1:
            raise ConfigError(f"a committed sum needs vectors of size at least 1, got {self.size}")

    def commit(self, party: str, values: Array, keys: Mapping[str, bytes]) -> bytes:
        """Return a party's 33-byte commitment to its vector.

        Args:
            party: the party's name.
            values: signed integers of magnitude below 2^31, shape (size,).
            keys: the 32-byte key shared with each other party, from :func:`~hansa.crypto.agreed_key`. Commit to only
                one vector per round: two commitments under the same keys reveal the difference of their vectors.

        Raises:
            ConfigError: the vector or the keys do not match this sum.
        """
        return commitment(generators("sum", self.size), self.numbers(values), self.blind(party, keys))

    def digest(self, party: str, point: bytes) -> bytes:
        """Return the 32-byte digest that binds a party to its commitment without revealing it."""
        return sha256(self.context(party) + point).digest()

    def verify(self, total: Array, points: Mapping[str, bytes], digests: Mapping[str, bytes]) -> None:
        """Verify that a published sum is the sum of the committed vectors.

        Args:
            total: the sum, signed integers of shape (size,).
            points: each party's commitment.
            digests: each party's digest, as the verifier received it before any commitment was published.

        Raises:
            AuditError: the sum is wrong, or a commitment is missing, malformed or does not match its digest.
        """
        if not set(points) == set(digests) == set(self.parties):
            raise AuditError(
                f"the sum needs a commitment and a digest of each of its parties: {', '.join(self.parties)}"
            )
        if total.shape != (self.size,) or total.dtype.kind != "i":
            raise AuditError(f"the sum must hold {self.size} signed integers, not {total.dtype} of shape {total.shape}")

        for party, point in points.items():
            if self.digest(party, point) != digests[party]:
                raise AuditError(f"the commitment of {party!a} is not the one of its digest in this run and round")
            if not is_commitment(point):
                raise AuditError(f"the commitment of {party!a} is not a valid curve point")

        sum_of_commitments = combine_commitments(list(points.values()), [1] * len(points))
        commitment_to_sum = commitment(generators("sum", self.size), total.tolist(), blind=0)
        if sum_of_commitments != commitment_to_sum:
            raise AuditError("the published sum is not the sum of the committed vectors")

    def numbers(self, values: Array) -> list[int]:
        """Validate a vector and return it as Python integers.

        Raises:
            ConfigError: its shape, dtype or range does not match this sum.
        """
        if values.shape != (self.size,) or values.dtype.kind != "i":
            raise ConfigError(
                f"the vector must hold {self.size} signed integers, not {values.dtype} of shape {values.shape}"
            )
        if values.min() < -_MAX_MAGNITUDE or values.max() > _MAX_MAGNITUDE:
            raise ConfigError(
                f"a coordinate is not between -{_MAX_MAGNITUDE} and {_MAX_MAGNITUDE}; lower the fixed-point scale"
            )

        return values.tolist()

    def blind(self, party: str, keys: Mapping[str, bytes]) -> int:
        """Return a party's secret blinding factor. The factors of all parties sum to 0 modulo the group order.

        Raises:
            ConfigError: ``keys`` does not hold exactly one key for each other party.
        """
        if {party, *keys} != set(self.parties) or party in keys:
            raise ConfigError(f"{party!a} needs one key with each other party of the sum: {', '.join(self.parties)}")

        # Both parties of a pair derive the same term. The first in alphabetical order adds it, the other subtracts it.
        total = 0
        for peer, key in keys.items():
            pair_context = self.context(*sorted((party, peer)))
            term = int.from_bytes(hmac.digest(key, pair_context, "sha512"), "little")
            total += term if party < peer else -term

        return total % ORDER

    def context(self, *parties: str) -> bytes:
        """Return the domain-separation string of one party's commitment and proofs, or of a pair's blinding term."""
        fields = ["hansa/committed-sum/1", self.run, self.round, sorted(self.parties), self.size, *parties]
        return json.dumps(fields).encode()
