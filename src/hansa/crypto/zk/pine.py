"""PINE: a proof that a secret-shared vector of integers has a bounded L2 norm, which two aggregators verify in one exchange.

The client splits its vector x into a long share for the leader and a seed for the helper. With it, it shares

- the bits of |x|^2 and of bound^2 - |x|^2, modulo the field's prime;
- the bits of <r, x> for 100 random vectors r in {-1, 0, 1}^d. If |x|^2 has wrapped around the prime, each of these is too
  large for its bits with probability above 0.42, provided that the bound is at most :data:`MAX_NORM_BOUND`.

One fully linear proof shows that the claimed |x|^2 is right, and five more that the bits are bits and fit together. All
challenges that the client may know are hashes of the two shares. The query points derive from the *verification key*,
which the client must not know. Each report may be queried under one key only.

This is ``Pine32HmacSha256Aes128`` of draft-chen-cfrg-vdaf-pine-02 for two aggregators, with its default parameters and the
bytes of its reference code. It differs in two ways, neither of which changes a byte:

- The helper alone decides. It compares both aggregators' parts of the joint randomness with the public share, which stands
  for the draft's comparison of seeds, so no prepare message is sent. The caller must authenticate the helper's public share.
- A client does not test its own vector. A valid one fails a wraparound check with probability below 2^-100, and an invalid
  one gets a proof that the aggregators reject.

Source: Rothblum, Omri, Chen and Talwar, "PINE: Efficient Verification of a Euclidean Norm Bound of a Secret-Shared Vector",
USENIX Security 2024.
"""

from __future__ import annotations

import hmac
import math
from collections.abc import Callable
from dataclasses import dataclass
from enum import IntEnum
from typing import Final

import numpy as np
from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes

from hansa.core.tensor import Array
from hansa.crypto.zk.field32 import MODULUS, dot, list_powers, reduce, subtract
from hansa.crypto.zk.fully_linear_proof import Gadget
from hansa.errors import ConfigError

MAX_NORM_BOUND: Final = 1883
"""The largest bound at which a wraparound check allows projections of at most 2^14, a quarter of the prime's square root.

The draft's reference code allows larger bounds, at which the checks miss vectors that are far too long.
``specs/pine-bound.md`` has the argument for this one.
"""

SEED_BYTES: Final = 32
HELPER_SHARE_BYTES: Final = 4 * SEED_BYTES
"""The seeds of its shares of the measurement and of the proofs, and its two blinds."""
PUBLIC_SHARE_BYTES: Final = 4 * SEED_BYTES
"""The leader's and the helper's part of the wraparound checks' joint randomness, and then those of the proofs'."""
RANDOM_BYTES: Final = HELPER_SHARE_BYTES + 3 * SEED_BYTES
"""The helper's share, the leader's two blinds, and the seed of the proofs' blinds."""

_DOMAIN: Final = bytes.fromhex("01ffff1005")
"""The draft's version, and the algorithm's ID."""
_LEADER: Final = b"\0"
_HELPER: Final = b"\1"
_ALPHA: Final = 8.7
_N_CHECKS: Final = 100
_N_NORM_PROOFS: Final = 1
_N_PROOFS: Final = 5
_PROOF_COUNTS: Final = bytes([_N_NORM_PROOFS, _N_PROOFS])

_SIGNS: Final = np.array([-1.0, 0.0, 0.0, 1.0])[(np.arange(256)[:, None] >> np.arange(0, 8, 2)) & 3]
"""The four entries of a random vector that each byte stands for."""
_BLOCK_CHECKS: Final = 25
_BLOCK_BYTES: Final = 512
"""The wraparound checks go through their random vectors in blocks that fit the cache. A block's sums are exact in float64,
and too short for BLAS to start threads."""


class _Usage(IntEnum):
    """The purposes of the XOF."""

    MEASUREMENT_SHARE = 1
    PROOF_SHARE = 2
    JOINT_RANDOMNESS = 3
    PROVE_RANDOMNESS = 4
    QUERY_RANDOMNESS = 5
    JOINT_SEED = 6
    JOINT_PART = 7
    WRAPAROUND_RANDOMNESS = 8
    WRAPAROUND_SEED = 9
    WRAPAROUND_PART = 10


@dataclass(frozen=True)
class Pine:
    """PINE for vectors of ``dimension`` integers whose L2 norm is at most ``norm_bound``.

    >>> pine = Pine(dimension=2, norm_bound=5, chunk_length=57, norm_chunk_length=2)
    >>> nonce, random, key = bytes(16), bytes(range(RANDOM_BYTES)), bytes(32)
    >>> def is_accepted(vector):
    ...     leader_share, public_share = pine.shard(np.array(vector), nonce, random)
    ...     prepare_share = pine.prepare_leader(key, nonce, public_share, leader_share)
    ...     return pine.decide(key, nonce, public_share, random[:HELPER_SHARE_BYTES], prepare_share)
    >>> is_accepted([3, -4]), is_accepted([4, -4])
    (True, False)

    Args:
        dimension, norm_bound: as above.
        chunk_length, norm_chunk_length: the number of products, and of squares, in one call of a gadget. They affect only
            the proofs' length.

    Raises:
        ConfigError: ``norm_bound`` exceeds :data:`MAX_NORM_BOUND`.
    """

    dimension: int
    norm_bound: int
    chunk_length: int
    norm_chunk_length: int

    def __post_init__(self) -> None:
        if self.norm_bound > MAX_NORM_BOUND:
            raise ConfigError(
                f"PINE: norm_bound must be at most {MAX_NORM_BOUND}, not {self.norm_bound}, or the proof may accept a"
                " vector whose squared norm wraps around the field's prime"
            )

    @property
    def leader_share_bytes(self) -> int:
        """The length of the leader's share: its shares of the measurement and of the proofs, and its two blinds."""
        return 4 * (self._measurement_length + self._proofs_length) + 2 * SEED_BYTES

    def shard(self, vector: Array, nonce: bytes, random: bytes) -> tuple[bytes, bytes]:
        """Return the leader's share and the public share. The helper's share is the beginning of ``random``.

        Args:
            vector: signed integers.
            nonce: the report's ID, of 16 bytes.
            random: :data:`RANDOM_BYTES` fresh random bytes.
        """
        _, _, helper_check_blind, helper_blind, leader_check_blind, leader_blind, prove_seed = _split_seeds(random)
        helper_measurement, helper_proofs = self._expand_helper_share(random)

        def commit(measurement: Array, usage: _Usage, blinds: tuple[bytes, bytes]) -> bytes:
            helper_share = helper_measurement[: measurement.size]
            leader_part = _derive_part(_LEADER, blinds[0], usage, nonce, subtract(measurement, helper_share))
            return leader_part + _derive_part(_HELPER, blinds[1], usage, nonce, helper_share)

        elements = reduce(vector.astype(np.int64))
        squared_norm = dot(elements, elements)
        slack = subtract(np.array([self.norm_bound**2], np.uint64), squared_norm)
        norm_bits = _to_bits(np.concatenate([squared_norm, slack]), self._n_norm_bits)
        measurement = np.concatenate([elements, norm_bits.ravel()])
        check_parts = commit(measurement, _Usage.WRAPAROUND_PART, (leader_check_blind, helper_check_blind))

        # Each check's result is followed by a bit that says that it is in range.
        projections = _project(elements, check_parts)
        check_bits = _to_bits(reduce(projections + (self._check_bound - 1)), self._n_check_bits + 1)
        check_bits[:, -1] = 1
        measurement = np.concatenate([measurement, check_bits.ravel()])
        proof_parts = commit(measurement, _Usage.JOINT_PART, (leader_blind, helper_blind))

        inputs = self._list_inputs(measurement, projections, _expand_challenges(proof_parts), one=1)
        arities = [gadget.arity for gadget in self._gadgets]
        blinds = _expand(prove_seed, _Usage.PROVE_RANDOMNESS, _PROOF_COUNTS, _count_all(arities))
        proofs = map(Gadget.prove, self._gadgets, inputs, _split_by_gadget(blinds, arities), strict=False)

        leader_proofs = subtract(np.concatenate(list(proofs), axis=None), helper_proofs)
        leader_share = _encode(subtract(measurement, helper_measurement)) + _encode(leader_proofs)
        return leader_share + leader_check_blind + leader_blind, check_parts + proof_parts

    def prepare_leader(self, key: bytes, nonce: bytes, public_share: bytes, leader_share: bytes) -> bytes:
        """Return the leader's prepare share under the verification ``key``; empty if it cannot query the report."""
        try:
            elements = _decode(leader_share[: -2 * SEED_BYTES], self._measurement_length + self._proofs_length)
            measurement, proofs = np.split(elements, [self._measurement_length])
            blinds = leader_share[-2 * SEED_BYTES :]
            return self._prepare(_LEADER, key, nonce, public_share, measurement, proofs, blinds)
        except ValueError:
            return b""

    def prepare_helper(self, key: bytes, nonce: bytes, public_share: bytes, helper_share: bytes) -> bytes:
        """Return the helper's prepare share.

        Raises:
            ValueError: it cannot query the report.
        """
        measurement, proofs = self._expand_helper_share(helper_share)
        return self._prepare(_HELPER, key, nonce, public_share, measurement, proofs, helper_share[2 * SEED_BYTES :])

    def decide(self, key: bytes, nonce: bytes, public_share: bytes, helper_share: bytes, prepare_share: bytes) -> bool:
        """Return whether a report is valid, given the helper's share of it and the leader's ``prepare_share``."""
        lengths = [gadget.arity + 2 for gadget in self._gadgets]
        try:
            leader_verifiers = _decode(prepare_share[: -2 * SEED_BYTES], _count_all(lengths))
            own_share = self.prepare_helper(key, nonce, public_share, helper_share)
        except ValueError:
            return False

        leader_parts = _split_seeds(prepare_share[-2 * SEED_BYTES :])
        own_parts = _split_seeds(own_share[-2 * SEED_BYTES :])
        if public_share != leader_parts[0] + own_parts[0] + leader_parts[1] + own_parts[1]:
            return False

        verifiers = reduce(leader_verifiers + _decode(own_share[: -2 * SEED_BYTES], leader_verifiers.size))
        return all(map(Gadget.decide, self._gadgets, _split_by_gadget(verifiers, lengths), strict=False))

    @property
    def _n_norm_bits(self) -> int:
        return (self.norm_bound**2).bit_length()

    @property
    def _check_bound(self) -> int:
        """A wraparound check passes if its projection is above the negative of this power of two, and at most the power."""
        return 1 << math.ceil(_ALPHA * self.norm_bound).bit_length()

    @property
    def _n_check_bits(self) -> int:
        return self._check_bound.bit_length()

    @property
    def _n_bits(self) -> int:
        return 2 * self._n_norm_bits + _N_CHECKS * (self._n_check_bits + 1)

    @property
    def _measurement_length(self) -> int:
        return self.dimension + self._n_bits

    @property
    def _proofs_length(self) -> int:
        return _count_all([gadget.proof_length for gadget in self._gadgets])

    @property
    def _gadgets(self) -> tuple[Gadget, Gadget]:
        """The gadget of the squared norm, and that of all other checks."""
        n_norm_calls = math.ceil(self.dimension / self.norm_chunk_length)
        n_calls = math.ceil(self._n_bits / self.chunk_length) + math.ceil(_N_CHECKS / self.chunk_length)
        return (
            Gadget(self.norm_chunk_length, n_norm_calls, _N_NORM_PROOFS, is_squares=True),
            Gadget(2 * self.chunk_length, n_calls, _N_PROOFS, is_squares=False),
        )

    def _expand_helper_share(self, seeds: bytes) -> tuple[Array, Array]:
        """Return the helper's shares of the measurement and of the proofs."""
        proof_seed = seeds[SEED_BYTES : 2 * SEED_BYTES]
        proofs = _expand(proof_seed, _Usage.PROOF_SHARE, _PROOF_COUNTS + _HELPER, self._proofs_length)
        return expand_helper_vector(seeds, self._measurement_length), proofs

    def _unpack(self, measurement: Array) -> tuple[Array, Array, Array]:
        """Return the squared norm with its slack, each wraparound check's claimed result, and each one's success bit."""
        norm_bits, check_bits = np.split(measurement[self.dimension :], [2 * self._n_norm_bits])
        check_bits = check_bits.reshape(_N_CHECKS, -1)
        return _from_bits(norm_bits.reshape(2, -1)), _from_bits(check_bits[:, :-1]), check_bits[:, -1]

    def _list_inputs(self, measurement: Array, projections: Array, challenges: Array, one: int) -> tuple[Array, Array]:
        """Return the inputs of both gadgets, or shares of them. ``one`` is the caller's share of the constant 1."""
        elements, bits = np.split(measurement, [self.dimension])
        _, claimed, successes = self._unpack(measurement)
        errors = subtract(reduce(projections + (self._check_bound - 1) * one), claimed)

        # The checks b (b - 1) = 0 and error * success = 0 are each combined by the powers of a challenge.
        calls = []
        for index, (left, right) in enumerate([(bits, subtract(bits, one)), (errors, successes)]):
            weighted = reduce(list_powers(challenges[:, index, None], left.size) * left)
            pairs = np.stack(np.broadcast_arrays(weighted, right), axis=-1)
            calls.append(_split_into_calls(pairs.reshape(_N_PROOFS, -1), 2 * self.chunk_length))

        norm_calls = _split_into_calls(np.tile(elements, (_N_NORM_PROOFS, 1)), self.norm_chunk_length)
        return norm_calls, np.concatenate(calls, axis=1)

    def _prepare(
        self,
        party: bytes,
        key: bytes,
        nonce: bytes,
        public_share: bytes,
        measurement: Array,
        proofs: Array,
        blinds: bytes,
    ) -> bytes:
        """Return an aggregator's prepare share: its shares of the verifiers, and its two parts of the joint randomness."""
        check_blind, proof_blind = _split_seeds(blinds)
        before_checks = measurement[: self.dimension + 2 * self._n_norm_bits]
        check_part = _derive_part(party, check_blind, _Usage.WRAPAROUND_PART, nonce, before_checks)
        proof_part = _derive_part(party, proof_blind, _Usage.JOINT_PART, nonce, measurement)

        parts = _split_seeds(public_share)
        parts[ord(party) :: 2] = check_part, proof_part
        projections = _project(measurement[: self.dimension], b"".join(parts[:2]))
        challenges = _expand_challenges(b"".join(parts[2:]))

        half = pow(2, -1, MODULUS)
        inputs = self._list_inputs(measurement, projections, challenges, one=half)
        proofs_by_gadget = _split_by_gadget(proofs, [gadget.proof_length for gadget in self._gadgets])
        points = _expand(key, _Usage.QUERY_RANDOMNESS, _PROOF_COUNTS + nonce, sum(_PROOF_COUNTS))
        queries = map(
            Gadget.query, self._gadgets, inputs, proofs_by_gadget, _split_by_gadget(points, [1, 1]), strict=False
        )
        (squares, norm_values), (products, values) = queries

        # Both circuits output zero for a valid report. The second is a random combination of its four checks.
        norms, _, successes = self._unpack(measurement)
        norm_output = subtract(norms[:1], reduce(squares.sum(axis=1, keepdims=True)))

        n_bit_calls = math.ceil(self._n_bits / self.chunk_length)
        checks = np.zeros((_N_PROOFS, 4), np.uint64)
        checks[:, 0] = products[:, :n_bit_calls].sum(axis=1)
        checks[:, 1] = (int(norms.sum()) - self.norm_bound**2 * half) % MODULUS
        checks[:, 2] = products[:, n_bit_calls:].sum(axis=1)
        checks[:, 3] = (int(successes.sum()) - _N_CHECKS * half) % MODULUS
        output = dot(reduce(checks), list_powers(challenges[:, 2:], 4))

        verifiers = _encode(np.hstack([norm_output, norm_values])) + _encode(np.hstack([output, values]))
        return verifiers + check_part + proof_part


def choose_chunk_lengths(dimension: int) -> tuple[int, int]:
    """Return the ``chunk_length`` and the ``norm_chunk_length`` that give the shortest proofs at the largest norm bound.

    >>> choose_chunk_lengths(100_000)
    (57, 393)
    """
    n_points = min((2**exponent for exponent in range(1, 20)), key=lambda points: dimension / (points - 1) + 2 * points)
    return 57, math.ceil(dimension / (n_points - 1))


def expand_helper_vector(helper_share: bytes, length: int) -> Array:
    """Return the first elements of the helper's share of the measurement, which begins with the vector."""
    return _expand(helper_share[:SEED_BYTES], _Usage.MEASUREMENT_SHARE, _HELPER, length)


def _open_stream(seed: bytes, usage: _Usage, binder: bytes) -> Callable[[int], bytes]:
    """Return a function that reads the next bytes of the draft's ``XofHmacSha256Aes128``.

    The draft's counter has 64 bits, and this one 128. They differ only if the former wraps, for one seed in 2^40 or fewer.
    """
    tag = _DOMAIN + usage.to_bytes(2)
    digest = hmac.digest(seed, bytes([len(tag)]) + tag + binder, "sha256")
    encryptor = Cipher(algorithms.AES128(digest[:16]), modes.CTR(digest[16:])).encryptor()
    return lambda length: encryptor.update(bytes(length))


def _expand(seed: bytes, usage: _Usage, binder: bytes, length: int) -> Array:
    """Return pseudorandom field elements, by rejection sampling."""
    read = _open_stream(seed, usage, binder)
    accepted = []
    while length:
        words = np.frombuffer(read(4 * length), "<u4")
        accepted.append(words[words < MODULUS])
        length -= accepted[-1].size
    return np.concatenate(accepted, dtype=np.uint64)


def _derive_part(party: bytes, blind: bytes, usage: _Usage, nonce: bytes, share: Array) -> bytes:
    """Return an aggregator's part of some joint randomness, which commits to its share."""
    return _open_stream(blind, usage, party + nonce + _encode(share))(SEED_BYTES)


def _expand_challenges(parts: bytes) -> Array:
    """Return each proof's three challenges: for the bits, for the wraparound checks, and for the final combination."""
    seed = _open_stream(bytes(SEED_BYTES), _Usage.JOINT_SEED, parts)(SEED_BYTES)
    return _expand(seed, _Usage.JOINT_RANDOMNESS, bytes([_N_PROOFS]), 3 * _N_PROOFS).reshape(_N_PROOFS, 3)


def _project(elements: Array, parts: bytes) -> Array:
    """Return the inner products of a vector with the random vectors of the wraparound checks."""
    seed = _open_stream(bytes(SEED_BYTES), _Usage.WRAPAROUND_SEED, parts)(SEED_BYTES)
    quadruples = _split_into_calls(elements[None], 4)[0].astype(np.float64)
    read = _open_stream(seed, _Usage.WRAPAROUND_RANDOMNESS, b"")

    projections = np.zeros(_N_CHECKS, np.int64)
    for group in projections.reshape(-1, _BLOCK_CHECKS):
        random_bytes = np.frombuffer(read(_BLOCK_CHECKS * len(quadruples)), np.uint8).reshape(_BLOCK_CHECKS, -1)
        for start in range(0, len(quadruples), _BLOCK_BYTES):
            block = slice(start, start + _BLOCK_BYTES)
            signs = _SIGNS.take(random_bytes[:, block], axis=0).reshape(_BLOCK_CHECKS, -1)
            group += np.vecdot(signs, quadruples[block].ravel()).astype(np.int64)
    return reduce(projections)


def _split_into_calls(rows: Array, arity: int) -> Array:
    """Return each row in chunks of ``arity``, the last of which is padded with zeros."""
    n_rows, length = rows.shape
    padding = np.zeros((n_rows, -length % arity), np.uint64)
    return np.hstack([rows, padding]).reshape(n_rows, -1, arity)


def _count_all(lengths: list[int]) -> int:
    """Return the number of elements of all proofs, given that of one proof of each gadget."""
    return _N_NORM_PROOFS * lengths[0] + _N_PROOFS * lengths[1]


def _split_by_gadget(elements: Array, lengths: list[int]) -> tuple[Array, Array]:
    """Return each gadget's part of the elements of all proofs, with one row for each proof."""
    of_norm, of_others = np.split(elements, [_N_NORM_PROOFS * lengths[0]])
    return of_norm.reshape(_N_NORM_PROOFS, -1), of_others.reshape(_N_PROOFS, -1)


def _split_seeds(seeds: bytes) -> list[bytes]:
    return [seeds[start : start + SEED_BYTES] for start in range(0, len(seeds), SEED_BYTES)]


def _to_bits(values: Array, n_bits: int) -> Array:
    return (values[:, None] >> np.arange(n_bits, dtype=np.uint64)) & 1


def _from_bits(bits: Array) -> Array:
    return dot(bits, 1 << np.arange(bits.shape[1], dtype=np.uint64))[:, 0]


def _encode(elements: Array) -> bytes:
    return elements.astype("<u4").tobytes()


def _decode(encoded: bytes, length: int) -> Array:
    """Return ``length`` field elements, or raise ``ValueError``."""
    words = np.frombuffer(encoded, "<u4")
    if words.size != length or words.max() >= MODULUS:
        raise ValueError("these are not the expected field elements")
    return words.astype(np.uint64)
