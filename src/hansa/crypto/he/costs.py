"""The CPU time of each scheme's operations on this machine, for estimates that must not wait for a key."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final, NamedTuple

from hansa.core.durations import measure_seconds
from hansa.crypto.he.additive import MODULUS_BITS, Level
from hansa.crypto.he.modular_arithmetic import product, sample_below, sample_bits
from hansa.crypto.he.schemes import Scheme


class Costs(NamedTuple):
    """The cost of each operation of a scheme.

    Args:
        setup: generating a key, and the tables of its owner and of one other party.
        encrypt: one encryption by the key's owner.
        hide, decrypt: re-randomizing a ciphertext against the key's owner, and decrypting one.
        add: one homomorphic addition, which is a multiplication modulo the ciphertext modulus.
    """

    setup: float
    encrypt: float
    hide: float
    decrypt: float
    add: float = 1.0


_ADDITIONS: Final[Mapping[Scheme, Costs]] = {
    "textbook-paillier": Costs(setup=650_000, encrypt=110, hide=300, decrypt=800),
    "paillier": Costs(setup=70_000, encrypt=17, hide=390, decrypt=800),
    "okamoto-uchiyama": Costs(setup=190_000, encrypt=15, hide=190, decrypt=150),
}
"""The costs for a 2048-bit key, as multiples of an addition. These ratios vary little between machines."""
_SAMPLE_SIZE: Final = 200


def measure_costs(scheme: Scheme, level: Level) -> Costs:
    """Return the costs in seconds, from the time of a few hundred additions."""
    key_bits = MODULUS_BITS[level]
    ciphertext_bits = key_bits if scheme == "okamoto-uchiyama" else 2 * key_bits
    modulus = sample_bits(bytes(32), "modulus", ciphertext_bits)
    factors = sample_below(bytes(32), _SAMPLE_SIZE, modulus)
    addition = measure_seconds(lambda: product(factors, modulus)) / _SAMPLE_SIZE

    # The other operations are exponentiations, whose exponents grow with the key.
    setup, encrypt, hide, decrypt, _ = (additions * addition * key_bits / 2048 for additions in _ADDITIONS[scheme])
    return Costs(setup, encrypt, hide, decrypt, addition)
