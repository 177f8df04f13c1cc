"""crypto/committed_sum and crypto/norm_proof: vector commitments and zero-knowledge norm proofs.

The baseline is one libsecp256k1 scalar multiplication per vector element.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from time import process_time
from typing import Final

import numpy as np

from bench.figure import Figure, Figures, Size
from hansa.crypto import CommittedSum, NormProof
from hansa.crypto.zk.pedersen import combine_commitments, commitment, generators

_LENGTHS: Final = {"": 10_000, "/1000": 1000, "/100000": 100_000}
_COMMITMENT_ONLY_LENGTHS: Final = {"/1000000": 1_000_000}
"""Lengths for commitments only, without norm proofs."""
_MAX_ABS: Final = 2**23
"""The L-infinity bound on the vectors."""
_ME: Final = "party-0"


def measure_commitments(size: Size) -> Figures:
    """Time a commitment, and the verification of a three-party sum."""
    lengths = {**_LENGTHS, **_COMMITMENT_ONLY_LENGTHS}
    return [figure for name, length in lengths.items() for figure in _measure_commitment(name, size.of(length, 10))]


def measure_proofs(size: Size) -> Figures:
    """Time L2 proofs, their verification alone and in a batch of ten, and proofs that also bound each element."""
    l2 = [figure for name, length in _LENGTHS.items() for figure in _measure_proof(name, size.of(length, 10))]
    l2_and_linf = [
        figure for name in ("", "/1000") for figure in _measure_proof(f"/each{name}", size.of(_LENGTHS[name], 10))
    ]
    return [*l2, *_measure_batch(size.of(_LENGTHS[""], 10)), *l2_and_linf]


def _measure_commitment(name: str, length: int) -> Figures:
    values = _values(length)
    vectors = _sum(length, 3)
    local_commitment = vectors.commit(_ME, values, _keys(vectors, _ME))
    blinds = {party: vectors.blind(party, _keys(vectors, party)) for party in vectors.parties}

    # The same vector under each party's blinding factor.
    points = {
        party: combine_commitments([local_commitment, commitment((), (), blind - blinds[_ME])], [1, 1])
        if party != _ME
        else local_commitment
        for party, blind in blinds.items()
    }
    digests = {party: vectors.digest(party, point) for party, point in points.items()}

    return _time_against_baseline(
        f"crypto/committed_sum{name}",
        length,
        {
            "": lambda: vectors.commit(_ME, values, _keys(vectors, _ME)),
            "/check": lambda: vectors.verify(3 * values, points, digests),
        },
    )


def _measure_proof(name: str, length: int) -> Figures:
    values = _values(length)
    vectors = _sum(length, 3)
    bound, keys, proofs = _bound(vectors, values), _keys(vectors, _ME), list[bytes]()
    if name.startswith("/each"):
        bound = replace(bound, largest=_MAX_ABS)

    assert bound._aux_bases  # cached per process, so outside the timing
    point = vectors.commit(_ME, values, keys)

    return _time_against_baseline(
        f"crypto/norm_proof{name}",
        length,
        {
            "": lambda: proofs.append(bound.prove(_ME, point, values, keys, bytes(32))),
            "/check": lambda: bound.verify(_ME, point, proofs[0]),
        },
    )


def _measure_batch(length: int) -> Figures:
    values = _values(length)
    vectors = _sum(length, 10)

    bound = _bound(vectors, values)
    points = dict[str, bytes]()
    proofs = dict[str, bytes]()
    for party in vectors.parties:
        keys = _keys(vectors, party)
        points[party] = vectors.commit(party, values, keys)
        proofs[party] = bound.prove(party, points[party], values, keys, bytes(32))

    return _time_against_baseline("crypto/norm_proof", length, {"/ten": lambda: bound.verify_all(points, proofs)})


def _sum(length: int, parties: int) -> CommittedSum:
    return CommittedSum("5f1c09d2a7b34e68", 1, tuple(f"party-{number}" for number in range(parties)), length)


def _keys(vectors: CommittedSum, me: str) -> dict[str, bytes]:
    return {other: f"{min(me, other)} {max(me, other)}".encode() for other in vectors.parties if other != me}


def _bound(vectors: CommittedSum, values: np.ndarray[tuple[int], np.dtype[np.int64]]) -> NormProof:
    return NormProof(vectors, int(np.sqrt(float(values @ values))) + 1)


def _values(length: int) -> np.ndarray[tuple[int], np.dtype[np.int64]]:
    return np.random.default_rng(1).integers(-_MAX_ABS, _MAX_ABS, length)


def _time_against_baseline(name: str, length: int, sides: dict[str, Callable[[], object]]) -> Figures:
    """Time a single call of each function; each is slow enough not to need repeats."""
    points = generators("reference", min(length, 1000))
    scalar = bytes([7] * 32)
    baseline = _time_call(lambda: [point.multiply(scalar) for point in points]) * length / len(points)

    return [
        Figure(name + side, _time_call(call), "s", "d scalar multiplications", baseline) for side, call in sides.items()
    ]


def _time_call(call: Callable[[], object]) -> float:
    start = process_time()
    call()
    return process_time() - start
