"""Zero-knowledge proof that a Pedersen-committed vector has a bounded L2 and, optionally, L-infinity norm.

**Experimental**: no cryptographer has reviewed this construction.

An integer vector x has |x| <= B iff 4 |x|^2 + y_1^2 + y_2^2 + y_3^2 = 4 B^2 + 1 for some integers y
(:mod:`hansa.crypto.zk.three_squares`). The witness w is x followed by three roots for the norm, and three more for each
bounded coordinate. Given the commitment C = Com(x), the prover shows two things:

1. *No wraparound* modulo the group order (an approximate range proof). It reveals 128 random subset sums of w, each
   under a 112-bit mask mu, and each must fit 112 bits. A witness with a larger entry passes one with probability at
   most 1/2.
2. *The equations hold* modulo the group order, and hence over the integers. A random linear combination merges them
   into one, <W w, w> = t with a diagonal W, which a sigma protocol proves.

The protocol is made non-interactive by the Fiat-Shamir transform. Blinding factors are omitted here::

    prover      A = Com(y, mu)
    challenge   a binary matrix R, and the weights in W
    prover      p = R w + mu
    challenge   gamma, which defines the linear form f(w, mu) = <gamma, R w + mu>
    prover      for a random d = (d_x, d_aux):  D = Com(d_x),  D' = Com(d_aux),  v = f(d),
                T_0 = Com(<W d, d>),  T_1 = Com(2 <W d, w>)
    challenge   e
    prover      z = d + e (w, mu)
    verifier    Com(z_x) = D + e C,  Com(z_aux) = D' + e A,  f(z) = v + e <gamma, p>,
                Com(<W z, z> - e^2 t) = T_0 + e T_1

*Soundness*: the committed vector satisfies the bounds exactly, with no slack. In the random oracle model, a cheating
prover succeeds with probability below 2^-126 per hash query, unless it computes discrete logarithms in secp256k1.

*Zero knowledge*: a proof reveals only the bounds, up to a statistical distance of 2^-54. The proving time depends
slightly on the vector: by about 10% with an L-infinity bound.

*Not proved*: that the prover adds this vector to a sum, which
:meth:`CommittedSum.verify <hansa.crypto.CommittedSum.verify>` checks; or that a vector within the bounds is harmless.

PINE (draft-chen-cfrg-vdaf-pine) also combines wraparound checks with an L2 bound, for vectors shared by two servers.
"""

from __future__ import annotations

import hmac
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from hashlib import sha512, shake_256
from math import isqrt
from operator import mul
from typing import Final, NamedTuple, final

import numpy as np

from hansa.core.tensor import Array
from hansa.crypto.zk.committed_sum import CommittedSum
from hansa.crypto.zk.pedersen import (
    ORDER,
    POINT_BYTES,
    Points,
    combine_commitments,
    commitment,
    generators,
    is_commitment,
)
from hansa.crypto.zk.three_squares import three_squares
from hansa.errors import AuditError, ConfigError

_N_PROJECTIONS: Final = 128
"""The number of random subset sums; each halves the probability that a wraparound goes undetected."""
_MASK_BITS: Final = 112
"""The bit length of a masked subset sum. Squares then have 224 bits, so 2^28 of them do not wrap around."""
_ROOTS: Final = 3
"""The number of roots that each bound adds to the witness."""
_SEARCH_OFFSETS: Final = 64
"""The number of start offsets through which the three-squares search cycles."""
_WEIGHT_BYTES: Final = 16
"""The size of a random weight in bytes."""
_MAX_SIZE: Final = 1_000_000
"""The maximum vector length: proving and verifying it each take over a minute and 1 GB of memory."""
_LINF_SLOWDOWN: Final = 5
"""The factor by which an L-infinity bound slows down proving and verifying."""
_FIXED_SECONDS: Final = 0.1
"""The fixed CPU time of proving and verifying, in seconds, measured by ``python -m bench crypto/norm_proof``."""
_SECONDS_PER_COORD: Final = 5e-5
"""The time per coordinate of proving, and also of verifying."""
_BATCH_SECONDS_PER_COORD: Final = 5e-6
"""The time per coordinate of each further proof in a batch verification."""
_SCALAR_BYTES: Final = 32
"""The size of a scalar in bytes."""
_SUM_BYTES: Final = _MASK_BITS // 8
"""The size of a masked subset sum in bytes."""
_N_POINTS: Final = 5
"""The number of points in a proof: A, D, D', T_0 and T_1."""
_N_EQUATIONS: Final = 3
"""The number of commitment equations that the verifier checks; a proof has a blinding factor for each."""
_LIMB_BITS: Final = 16
"""In limbs of this size, the product of gamma with R fits int64."""
_UNIFORM_BYTES: Final = 64
"""The random bytes from which a scalar is reduced; twice its size makes the bias negligible."""
_BLOCK: Final = 8192
"""The number of witness entries for which the matrix R is unpacked at a time."""


class _Proof(NamedTuple):
    """A parsed proof, in the notation of the module docstring.

    Args:
        aux: A, the commitment to the roots and the masks.
        nonce, aux_nonce: D and D', the commitments to the nonces d.
        constant, linear: T_0 and T_1, the commitments to the coefficients of <W z, z> as a polynomial in e.
        sums: p, the masked subset sums.
        form: v = f(d).
        blinds: the blinding factors that open the three commitment equations.
        numbers: the response z.
    """

    aux: bytes
    nonce: bytes
    aux_nonce: bytes
    constant: bytes
    linear: bytes
    sums: Sequence[int]
    form: int
    blinds: Sequence[int]
    numbers: Sequence[int]


class _GroupEquations(NamedTuple):
    """The three equations Com(scalars; blind) = P + e Q that remain after a proof's scalar checks.

    Args:
        digest: the hash of the proof and its statement.
        numbers, blinds: the scalars and the blinding factor of each equation's left side.
        points: (P, Q) of each equation.
        challenge: the challenge e.
    """

    digest: bytes
    numbers: tuple[Sequence[int], ...]
    blinds: Sequence[int]
    points: tuple[tuple[bytes, bytes], ...]
    challenge: int


@final
@dataclass(frozen=True)
class NormProof:
    """Proves and verifies an L2 bound, and optionally an L-infinity bound, on each vector of a committed sum.

    *Guarantees*: :meth:`verify` rejects a commitment to a vector that exceeds a bound, up to the soundness error, and
    any proof made for another run, round, party, commitment or bound. A proof reveals only that the vector is within
    the bounds.

    >>> import secrets
    >>> committed = CommittedSum("5f1c09d2a7b34e68", 1, ("bank", "phone", "shop"), size=2)
    >>> keys = {"phone": bytes([1] * 32), "shop": bytes([2] * 32)}  # see agreed_key
    >>> values = np.array([3, -4])
    >>> point, bound = committed.commit("bank", values, keys), NormProof(committed, norm=5)
    >>> bound.verify("bank", point, bound.prove("bank", point, values, keys, secrets.token_bytes(32)))
    >>> NormProof(committed, norm=4).prove("bank", point, values, keys, secrets.token_bytes(32))
    Traceback (most recent call last):
    hansa.errors.ConfigError: the vector's norm is above 4; clip it before it is committed
    >>> NormProof(committed, norm=5, largest=3).prove("bank", point, values, keys, secrets.token_bytes(32))
    Traceback (most recent call last):
    hansa.errors.ConfigError: a coordinate's magnitude is above 3; clip it before it is committed

    Args:
        committed: the sum to which the vectors are committed.
        norm: the L2 bound in fixed-point units, an integer below 2^31.
        largest: the L-infinity bound in the same units, or None. It makes proofs five times as expensive.

    Raises:
        ConfigError: a bound is out of range, or the vectors are too long to prove: over 1,000,000 coordinates, or
            200,000 with ``largest``.
    """

    committed: CommittedSum
    norm: int
    largest: int | None = None

    def __post_init__(self) -> None:
        for bound in (self.norm, self.largest):
            if bound is not None and not 0 < bound < 2**31:
                raise ConfigError(f"a norm bound must be between 1 and {2**31 - 1} fixed-point units, got {bound}")

        size = self.committed.size
        per_coordinate = self.largest is not None
        max_size = max_proof_size(each=per_coordinate)
        if size > max_size:
            slowdown = _LINF_SLOWDOWN if per_coordinate else 1
            seconds = 2 * _SECONDS_PER_COORD * size * slowdown
            raise ConfigError(
                f"proving and verifying {size:,} coordinates would take about {seconds:,.0f} s; "
                f"prove at most {max_size:,}, for example an adapter's"
            )

    def prove(self, party: str, point: bytes, values: Array, keys: Mapping[str, bytes], coins: bytes) -> bytes:
        """Prove that a party's vector is within the bounds.

        Args:
            party, values, keys: as passed to :meth:`CommittedSum.commit <hansa.crypto.CommittedSum.commit>`.
            point: the commitment.
            coins: 32 secret random bytes. The proof is deterministic given the vector and the coins.

        Raises:
            ConfigError: the vector exceeds a bound, or is not valid for this sum.
        """
        vector = self.committed.numbers(values)
        squares = [x * x for x in vector]
        if sum(squares) > self.norm**2:
            raise ConfigError(f"the vector's norm is above {self.norm}; clip it before it is committed")

        # The roots are the y of the module docstring: three for the norm, and then three per bounded coordinate.
        roots = list(three_squares(_target(self.norm) - 4 * sum(squares)))
        if self.largest is not None:
            if max(squares) > self.largest**2:
                raise ConfigError(f"a coordinate's magnitude is above {self.largest}; clip it before it is committed")

            # Vary the start of the search: otherwise zeros would be solved at once, and timing would leak their count.
            for index, square in enumerate(squares):
                roots += three_squares(_target(self.largest) - 4 * square, index % _SEARCH_OFFSETS)

        blind = self.committed.blind(party, keys)
        return _serialize(self._prove_witness(party, point, [*vector, *roots], blind, coins))

    def _prove_witness(self, party: str, point: bytes, witness: Sequence[int], blind: int, coins: bytes) -> _Proof:
        """Run the prover of the module docstring on the witness w: the vector, followed by its roots."""
        size = self.committed.size

        # The seed includes the commitment, so that nonces are never reused for another vector.
        seed = hmac.digest(coins, self._hash_transcript(party, point, b""), "sha512")
        aux_blind, nonce_blind, aux_nonce_blind, constant_blind, linear_blind = _sample_scalars(seed + b"blinds", 5)
        masks = self._sample_masks(seed, len(witness))
        extended = [*witness, *masks]  # (w, mu)
        nonces = _sample_scalars(seed + b"numbers", len(extended))  # d

        # A = Com(y, mu). The roots are much shorter than the masks, so separate multi-scalar multiplications are faster.
        roots_commitment = commitment(self._aux_bases[:-_N_PROJECTIONS], witness[size:], aux_blind)
        masks_commitment = commitment(self._aux_bases[-_N_PROJECTIONS:], masks, 0)
        aux = combine_commitments([roots_commitment, masks_commitment], [1, 1])
        transcript = self._hash_transcript(party, point, aux)

        # p = R w + mu
        sums = [mask + subset_sum for mask, subset_sum in zip(masks, _project(transcript, witness), strict=True)]

        # The first message of the sigma protocol: D, D', T_0, T_1 and v.
        weights, _ = self._merge_equations(transcript)
        weighted_nonces = _hadamard(weights, nonces)  # W d; the masks have no weight, so this is as long as w
        nonce = commitment(self._bases, nonces[:size], nonce_blind)
        aux_nonce = commitment(self._aux_bases, nonces[size:], aux_nonce_blind)
        constant = commitment(_get_square_base(), [_dot(weighted_nonces, nonces)], constant_blind)
        linear = commitment(_get_square_base(), [2 * _dot(weighted_nonces, witness)], linear_blind)
        form_value = _dot(_linear_form(transcript, sums, len(witness)), nonces)

        # z = d + e (w, mu), and likewise the blinding factor of each of the verifier's three equations.
        e = _derive_challenge(transcript, sums, (nonce, aux_nonce, constant, linear), form_value)
        z = [(d + e * scalar) % ORDER for d, scalar in zip(nonces, extended, strict=True)]
        blinds = [
            (nonce_blind + e * blind) % ORDER,
            (aux_nonce_blind + e * aux_blind) % ORDER,
            (constant_blind + e * linear_blind) % ORDER,
        ]

        return _Proof(
            aux=aux,
            nonce=nonce,
            aux_nonce=aux_nonce,
            constant=constant,
            linear=linear,
            sums=sums,
            form=form_value,
            blinds=blinds,
            numbers=z,
        )

    def _sample_masks(self, seed: bytes, witness_size: int) -> list[int]:
        """Return the masks mu, with enough margin at both ends that every honest masked sum fits its bits."""
        max_squared_norm = _target(self.norm)
        if self.largest is not None:
            max_squared_norm += self.committed.size * _target(self.largest)

        # By the Cauchy-Schwarz inequality, this bounds the magnitude of any subset sum of the witness.
        max_sum = isqrt(witness_size * max_squared_norm) + 1
        span = 2**_MASK_BITS - 2 * max_sum
        return [max_sum + scalar % span for scalar in _sample_scalars(seed + b"masks", _N_PROJECTIONS)]

    def verify(self, party: str, point: bytes, proof: bytes) -> None:
        """Verify that the vector behind a party's commitment is within the bounds.

        Raises:
            AuditError: the proof is malformed or invalid.
        """
        if not self._verify_batch([self._reduce_to_equations(party, point, proof)]):
            raise self._rejection(party)

    def verify_all(self, points: Mapping[str, bytes], proofs: Mapping[str, bytes]) -> None:
        """Batch-verify several parties' proofs, at little more than the cost of one.

        *Guarantees*: it rejects whatever :meth:`verify` rejects, except with probability 2^-128 per hash query.

        Args:
            points: each party's commitment.
            proofs: each party's proof.

        Raises:
            AuditError: a proof is invalid; the message names one such party.
        """
        batch = (self._reduce_to_equations(party, points[party], proof) for party, proof in proofs.items())
        if self._verify_batch(batch):
            return

        # Find the culprit by verifying one by one; if all others pass, it is the last.
        *others, last = proofs
        for party in others:
            self.verify(party, points[party], proofs[party])

        raise self._rejection(last)

    def _reduce_to_equations(self, party: str, point: bytes, proof: bytes) -> _GroupEquations:
        """Parse a proof, run its scalar check, and return the group equations that remain.

        Raises:
            AuditError: the proof is malformed, or fails the check of the linear form.
        """
        size = self.committed.size
        witness_size = size + self._n_roots
        parsed = _parse(proof, witness_size)
        if parsed is None or not is_commitment(point):
            raise AuditError(f"the proof of {party!a} is malformed for a vector of {size} coordinates")

        transcript = self._hash_transcript(party, point, parsed.aux)
        announcement = (parsed.nonce, parsed.aux_nonce, parsed.constant, parsed.linear)
        e = _derive_challenge(transcript, parsed.sums, announcement, parsed.form)
        z = parsed.numbers

        # f(z) = v + e <gamma, p>. The form's coefficients for the masks are gamma.
        form = _linear_form(transcript, parsed.sums, witness_size)
        gamma = form[witness_size:]
        if _dot(form, z) != (parsed.form + e * _dot(gamma, parsed.sums)) % ORDER:
            raise self._rejection(party)

        # <W z, z> - e^2 t, which the third group equation commits to.
        weights, target = self._merge_equations(transcript)
        square = _dot(_hadamard(weights, z), z) - e**2 * target

        return _GroupEquations(
            digest=sha512(transcript + proof).digest(),
            numbers=(z[:size], z[size:], [square % ORDER]),
            blinds=parsed.blinds,
            points=((parsed.nonce, point), (parsed.aux_nonce, parsed.aux), (parsed.constant, parsed.linear)),
            challenge=e,
        )

    def _verify_batch(self, batch: Iterable[_GroupEquations]) -> bool:
        """Return whether a random linear combination of all proofs' group equations holds.

        Each weight is a hash of the proofs up to its own, so only one proof is in memory at a time.
        """
        bases = (self._bases, self._aux_bases, _get_square_base())

        # For each of the three equations, these are the running sums of its left side, Com(scalars; blind), and the
        # points of its right side. All three share the factors by which those points are multiplied.
        scalars = [[0] * len(basis) for basis in bases]
        blinds = [0] * len(bases)
        points = [list[bytes]() for _ in bases]
        factors = list[int]()

        seed = b""
        for equations in batch:
            seed = sha512(seed + equations.digest).digest()
            # The first proof needs no random weight. The right side P + e Q gives two points, and so two factors.
            is_first = not factors
            weight = 1 if is_first else int.from_bytes(seed[:_WEIGHT_BYTES], "little")
            factors += [weight, weight * equations.challenge % ORDER]

            for index, added in enumerate(equations.numbers):
                scalars[index] = [
                    (total + weight * scalar) % ORDER for total, scalar in zip(scalars[index], added, strict=True)
                ]
                blinds[index] += weight * equations.blinds[index]
                points[index] += equations.points[index]

        return all(
            commitment(basis, total, blind) == combine_commitments(terms, factors)
            for basis, total, blind, terms in zip(bases, scalars, blinds, points, strict=True)
        )

    def _rejection(self, party: str) -> AuditError:
        """Build the error for a proof that is well formed but invalid."""
        per_coordinate = "" if self.largest is None else f", and no coordinate above {self.largest}"
        return AuditError(
            f"the proof of {party!a} does not show that its vector has a norm of at most {self.norm}{per_coordinate}"
        )

    def _merge_equations(self, transcript: bytes) -> tuple[Sequence[int], int]:
        """Merge the bounds' equations with random weights; return the diagonal of W and the target t."""
        size = self.committed.size
        target = _target(self.norm)
        if self.largest is None:
            return [4] * size + [1] * _ROOTS, target

        stream = shake_256(b"bounds" + transcript).digest(_WEIGHT_BYTES * size)
        weights = _decode_ints(stream, _WEIGHT_BYTES)

        # The norm's equation has the weight 1, and each coordinate's its own. x_i^2 occurs in both, times 4.
        vector_weights = [4 * (1 + weight) for weight in weights]
        root_weights = [weight for weight in (1, *weights) for _ in range(_ROOTS)]
        return vector_weights + root_weights, target + sum(weights) * _target(self.largest)

    @property
    def _bases(self) -> Points:
        """The generators of the commitment to the vector x."""
        return generators("sum", self.committed.size)

    @property
    def _aux_bases(self) -> Points:
        """The generators of the commitment A: one per root, and then one per mask."""
        return generators("aid", self._n_roots + _N_PROJECTIONS)

    @property
    def _n_roots(self) -> int:
        """The number of roots in the witness."""
        n_bounds = 1 if self.largest is None else 1 + self.committed.size
        return _ROOTS * n_bounds

    def _hash_transcript(self, party: str, point: bytes, aux: bytes) -> bytes:
        """Return the Fiat-Shamir hash of the statement and A, from which R and W are derived."""
        bounds = b"hansa/norm-proof/3/%d/%d" % (self.norm, self.largest or 0)
        return sha512(bounds + self.committed.context(party) + point + aux).digest()


def proof_seconds(size: int, parties: int, *, each: bool = False) -> float:
    """Estimate a party's time to commit, prove, and verify all proofs and the sum, in seconds.

    Args:
        size: the length of each vector.
        parties: the number of parties.
        each: whether there is an L-infinity bound.
    """
    slowdown = _LINF_SLOWDOWN if each else 1
    proofs_per_coordinate = slowdown * (2 * _SECONDS_PER_COORD + _BATCH_SECONDS_PER_COORD * parties)
    return _FIXED_SECONDS + size * (_SECONDS_PER_COORD + proofs_per_coordinate)


def max_proof_size(*, each: bool) -> int:
    """Return the maximum vector length; ``each`` is whether there is an L-infinity bound."""
    return _MAX_SIZE // _LINF_SLOWDOWN if each else _MAX_SIZE


def _get_square_base() -> Points:
    """Return the single generator of T_0 and T_1, the commitments to scalars."""
    return generators("square", 1)


def _target(bound: int) -> int:
    """Return 4 B^2 + 1, the right-hand side of the equation for a bound B."""
    return 4 * bound**2 + 1


def _projection_blocks(transcript: bytes, count: int) -> Iterator[tuple[slice, Array]]:
    """Yield the transpose of R in blocks of witness entries: 0 or 1, int64 of shape (block, 128)."""
    stream = shake_256(b"sums" + transcript).digest(count * _N_PROJECTIONS // 8)
    packed = np.frombuffer(stream, np.uint8).reshape(count, -1)
    for start in range(0, count, _BLOCK):
        block = slice(start, start + _BLOCK)
        yield block, np.unpackbits(packed[block], axis=1).astype(np.int64)


def _project(transcript: bytes, witness: Sequence[int]) -> list[int]:
    """Return the subset sums R w."""
    w = np.array(witness, np.int64)
    total = np.zeros(_N_PROJECTIONS, np.int64)
    for block, r in _projection_blocks(transcript, len(witness)):
        total += w[block] @ r
    return total.tolist()


def _linear_form(transcript: bytes, sums: Sequence[int], count: int) -> list[int]:
    """Return the coefficients of f: R^T gamma for the ``count`` entries of the witness, then gamma for the masks."""
    seed = b"combination" + transcript + _encode_ints(sums, _SUM_BYTES)
    gamma_bytes = shake_256(seed).digest(_WEIGHT_BYTES * _N_PROJECTIONS)

    # Row j of `limbs` holds the digits of gamma_j, least significant first, and `powers` recombines them.
    limbs = np.frombuffer(gamma_bytes, "<u2").reshape(_N_PROJECTIONS, -1).astype(np.int64)
    powers = [1 << (_LIMB_BITS * limb) for limb in range(limbs.shape[1])]

    coefficients: list[int] = []
    for _, r in _projection_blocks(transcript, count):
        coefficients += ((r @ limbs).astype(object) @ powers).tolist()

    coefficients += (limbs.astype(object) @ powers).tolist()
    return coefficients


def _derive_challenge(transcript: bytes, sums: Sequence[int], announcement: Sequence[bytes], form: int) -> int:
    """Return the sigma protocol's challenge e."""
    text = (
        b"factor"
        + transcript
        + _encode_ints(sums, _SUM_BYTES)
        + b"".join(announcement)
        + _encode_ints([form], _SCALAR_BYTES)
    )
    return int.from_bytes(sha512(text).digest(), "little") % ORDER


def _sample_scalars(seed: bytes, count: int) -> list[int]:
    """Derive uniform scalars from a seed."""
    stream = shake_256(seed).digest(_UNIFORM_BYTES * count)
    return [number % ORDER for number in _decode_ints(stream, _UNIFORM_BYTES)]


def _hadamard(weights: Sequence[int], scalars: Sequence[int]) -> list[int]:
    """Multiply element-wise, stopping at the end of ``weights``."""
    return list(map(mul, weights, scalars, strict=False))


def _dot(a: Sequence[int], b: Sequence[int]) -> int:
    """Return the inner product modulo the group order, over the length of the shorter argument."""
    total: int = sum(map(mul, a, b, strict=False))
    return total % ORDER


def _encode_ints(numbers: Sequence[int], width: int) -> bytes:
    return b"".join(number.to_bytes(width, "little") for number in numbers)


def _decode_ints(raw: bytes, width: int) -> list[int]:
    return [int.from_bytes(raw[start : start + width], "little") for start in range(0, len(raw), width)]


def _serialize(proof: _Proof) -> bytes:
    """Return a proof's bytes: the five points, the masked sums, and then v, the blinding factors and z."""
    points = b"".join((proof.aux, proof.nonce, proof.aux_nonce, proof.constant, proof.linear))
    sums = _encode_ints(proof.sums, _SUM_BYTES)
    scalars = _encode_ints([proof.form, *proof.blinds, *proof.numbers], _SCALAR_BYTES)
    return points + sums + scalars


def _parse(raw: bytes, count: int) -> _Proof | None:
    """Parse a proof for a witness of ``count`` entries; return None for a wrong length, scalar or point."""
    sums_start = _N_POINTS * POINT_BYTES
    scalars_start = sums_start + _N_PROJECTIONS * _SUM_BYTES
    response_size = count + _N_PROJECTIONS
    n_scalars = 1 + _N_EQUATIONS + response_size  # These are v, the blinding factors and z.
    if len(raw) != scalars_start + _SCALAR_BYTES * n_scalars:
        return None

    points = [raw[start : start + POINT_BYTES] for start in range(0, sums_start, POINT_BYTES)]
    sums = _decode_ints(raw[sums_start:scalars_start], _SUM_BYTES)
    form, *scalars = _decode_ints(raw[scalars_start:], _SCALAR_BYTES)
    if not all(map(is_commitment, points)) or max(form, *scalars) >= ORDER:
        return None

    aux, nonce, aux_nonce, constant, linear = points
    return _Proof(
        aux=aux,
        nonce=nonce,
        aux_nonce=aux_nonce,
        constant=constant,
        linear=linear,
        sums=sums,
        form=form,
        blinds=scalars[:_N_EQUATIONS],
        numbers=scalars[_N_EQUATIONS:],
    )
