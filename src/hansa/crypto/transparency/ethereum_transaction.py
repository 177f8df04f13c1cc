"""EIP-1559 Ethereum transactions for on-chain timestamps: an account sends data to itself, with zero value.

**Experimental**: supported for compatibility, but not under further development.

References: EIP-1559 (fields and signature); Wood, "Ethereum: a secure decentralised generalised transaction ledger",
appendix B (RLP encoding).
"""

from __future__ import annotations

from contextlib import suppress
from typing import Final

import rlp
from Crypto.Hash import keccak

from hansa.crypto.primitives.secp256k1 import public_key, sign

_TYPE: Final = b"\x02"
"""The first byte of an EIP-1559 transaction."""


def derive_address(key: bytes) -> str:
    """Return the account address of a private key.

    >>> derive_address(bytes([1] * 32))
    '0x1a642f0e3c3af545e7acbd38b07251b3990914f1'

    Raises:
        ValueError: the private key is invalid.
    """
    return f"0x{_address_bytes(key).hex()}"


def sign_transaction(key: bytes, data: bytes, *, chain: int, number: int, gas: int, fee: int, tip: int) -> bytes:
    """Return a signed raw transaction from an account to itself.

    Args:
        key: the account's private key.
        data: the calldata.
        chain: the chain ID, which prevents replay on other chains.
        number: the nonce: how many transactions the account has sent before.
        gas: the gas limit.
        fee: the maximum fee per gas, in wei.
        tip: the maximum priority fee per gas, in wei.

    Raises:
        ValueError: the private key is invalid.
    """
    fields = [chain, number, tip, fee, gas, _address_bytes(key), 0, data, []]
    r, s, parity = sign(key, _keccak256(_TYPE + rlp.encode(fields)))
    return _TYPE + rlp.encode([*fields, parity, r, s])


def hash_transaction(transaction: bytes) -> str:
    """Return the transaction hash of a signed transaction."""
    return f"0x{_keccak256(transaction).hex()}"


def read_account_and_nonce(transaction: bytes) -> tuple[str, int]:
    """Return the account and nonce of a transaction from :func:`sign_transaction`, whose recipient is its sender.

    >>> read_account_and_nonce(sign_transaction(bytes([1] * 32), b"", chain=1, number=300, gas=1, fee=1, tip=0))
    ('0x1a642f0e3c3af545e7acbd38b07251b3990914f1', 300)

    Raises:
        ValueError: it is not such a transaction.
    """
    if transaction.startswith(_TYPE):
        with suppress(rlp.DecodingError, RecursionError):
            match rlp.decode(transaction.removeprefix(_TYPE)):
                case [_chain, bytes(nonce), _tip, _fee, _gas, bytes(recipient), *_]:
                    if len(nonce) <= 32 and len(recipient) == 20:
                        return f"0x{recipient.hex()}", int.from_bytes(nonce, "big")
    raise ValueError("not an EIP-1559 transaction")


def _address_bytes(key: bytes) -> bytes:
    return _keccak256(public_key(key))[-20:]


def _keccak256(data: bytes) -> bytes:
    return keccak.new(digest_bits=256, data=data).digest()
