"""Certificate Transparency's published Merkle proofs, and the corruptions from transparency-dev/merkle's test data."""

from __future__ import annotations

import base64
from collections.abc import Iterator

import pytest

from hansa.crypto.transparency.merkle_tree import verify_consistency, verify_inclusion
from hansa.errors import AuditError
from tests.crypto.transparency.vectors import ENTRIES, ROOTS

INCLUSION = {
    (0, 1): "",
    (0, 8): "lqKW0iTyhcZ77pPDD4owkVfw2qNdxbh+QQt4YwoJz8c= Xwg/ChozygdqlSeYMlgNs+DvRYS9/x9UyKNg9Q3jAx4= a0eq8p7jwq+a+Im8H7klTavTEXfxYjLdaqsDXKOb9uQ=",
    (5, 8): "vBoGQ7EuTS18d5GPROD095qDi2z57FtcKD4fTYhZnms= yoVOoSjtBQtBs1/8G4e46yveRh6eO1WW7Oa51ZdaCuA= 037kGJdt2VdTwcc4Yrk5j6Kiz5tP8P3+izDNlSCWFLc=",
    (2, 3): "+sVCA+fMaWzw38tCySodnbr3CtnmIfS9jZhmLwDjwSU=",
    (1, 5): "bjQLnP+zepicpUTmu3gKLHiQHT+zNzh2hRGjBhevoB0= Xwg/ChozygdqlSeYMlgNs+DvRYS9/x9UyKNg9Q3jAx4= vBoGQ7EuTS18d5GPROD095qDi2z57FtcKD4fTYhZnms=",
}  # fmt: skip
CONSISTENCY = {
    (1, 1): "",
    (1, 8): INCLUSION[0, 8],
    (6, 8): "DrxdNDf74tsVi58Sah0RjjCBgQMdCpSfje3t68VY72o= yoVOoSjtBQtBs1/8G4e46yveRh6eO1WW7Oa51ZdaCuA= 037kGJdt2VdTwcc4Yrk5j6Kiz5tP8P3+izDNlSCWFLc=",
    (2, 5): "Xwg/ChozygdqlSeYMlgNs+DvRYS9/x9UyKNg9Q3jAx4= vBoGQ7EuTS18d5GPROD095qDi2z57FtcKD4fTYhZnms=",
    (6, 7): "DrxdNDf74tsVi58Sah0RjjCBgQMdCpSfje3t68VY72o= sIaT7C5yFZcTBkHoIR5+7cy0wmQTlj7ubB4u0W/7Gl8= 037kGJdt2VdTwcc4Yrk5j6Kiz5tP8P3+izDNlSCWFLc=",
}  # fmt: skip
Proof = list[bytes]


def parse_proof(text: str) -> Proof:
    return [base64.b64decode(entry) for entry in text.split()]


def corruptions(proof: Proof, *roots: bytes) -> Iterator[Proof]:
    """Yield corruptions of a proof: a flipped bit, missing hashes, and extra hashes at either end."""
    for position, part in enumerate(proof):
        yield [*proof[:position], bytes([part[0] ^ 16]) + part[1:], *proof[position + 1 :]]
    if proof:
        yield from ([], proof[:-1], proof[1:], [proof[0], *proof])
    for extra in (b"", bytes(32), *roots):
        yield from ([extra, *proof], [*proof, extra])


@pytest.mark.parametrize(("index", "size"), INCLUSION)
def test_inclusion(index: int, size: int) -> None:
    proof, root = parse_proof(INCLUSION[index, size]), bytes.fromhex(ROOTS[size])
    verify_inclusion(ENTRIES[index], index, size, proof, root)
    wrong = [(index, size, entry, root) for entry in corruptions(proof, root)]
    wrong += [(position, size, proof, root) for position in (index - 1, index + 1, index ^ 2)]
    wrong += [
        (index, index, proof, root),
        (index, 0, proof, root),
        (index, size, proof, b""),
        (index, size, proof, bytes(32)),
    ]
    if proof:  # wrong tree sizes are tried only for non-empty proofs
        wrong += [(index, size * 2, proof, root), (index, size // 2, proof, root)]
    for position, entries, path, top in wrong:
        with pytest.raises(AuditError):
            verify_inclusion(ENTRIES[index], position, entries, path, top)
    with pytest.raises(AuditError):
        verify_inclusion(b"another", index, size, proof, root)


@pytest.mark.parametrize(("old", "size"), CONSISTENCY)
def test_consistency(old: int, size: int) -> None:
    proof, before, after = parse_proof(CONSISTENCY[old, size]), bytes.fromhex(ROOTS[old]), bytes.fromhex(ROOTS[size])
    verify_consistency(old, before, size, after, proof)
    wrong = [(old, before, size, after, entry) for entry in corruptions(proof, before, after)]
    wrong += [(0, before, size, after, proof), (0, before, size, after, []), (size + 1, before, size, after, proof)]
    wrong += [(old, bytes(32), size, after, proof), (old, before, size, bytes(32), proof)]
    if proof:
        wrong += [(other, before, size, after, proof) for other in (old - 1, old + 1, old ^ 2)]
        wrong += [
            (old, before, size * 2, after, proof),
            (old, before, size // 2, after, proof),
            (old, after, size, before, proof),
        ]
    for case in wrong:
        with pytest.raises(AuditError):
            verify_consistency(*case)
