"""EIP-1559 Ethereum transactions for on-chain timestamps: an account sends data to itself, with zero value.

**Experimental**: supported for compatibility, but not under further development.

References: EIP-1559 (fields and signature); Wood, "Ethereum: a secure decentralised generalised transaction ledger",
appendix B (RLP encoding).
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, TypeAlias

from Crypto.Hash import keccak

from hansa.crypto.primitives.secp256k1 import public_key, sign

_TYPE: Final = b"\x02"
"""The first byte of an EIP-1559 transaction."""

# An RLP item starts with one of these offsets plus its length. A single byte below _RLP_STRING stands for itself. A
# length above _RLP_MAX_SHORT follows in bytes of its own, and the first byte then counts those.
_RLP_STRING: Final = 0x80
_RLP_LIST: Final = 0xC0
_RLP_MAX_SHORT: Final = 55

Item: TypeAlias = "int | bytes | Sequence[Item]"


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
    fields: list[Item] = [chain, number, tip, fee, gas, _address_bytes(key), 0, data, []]
    r, s, parity = sign(key, _keccak256(_TYPE + _encode_rlp(fields)))
    return _TYPE + _encode_rlp([*fields, parity, r, s])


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
    long_list = _RLP_LIST + _RLP_MAX_SHORT
    if len(transaction) < 3 or transaction[:1] != _TYPE or transaction[1] <= long_list:
        raise ValueError("not an EIP-1559 transaction")

    length_bytes = transaction[1] - long_list
    rest = transaction[2 + length_bytes :]

    # The first six fields are strings of at most 32 bytes: chain, nonce, tip, fee, gas and recipient.
    fields = list[bytes]()
    while rest and len(fields) < 6 and rest[0] <= _RLP_STRING + 32:
        if rest[0] < _RLP_STRING:
            fields.append(rest[:1])
            rest = rest[1:]
        else:
            end = 1 + rest[0] - _RLP_STRING
            fields.append(rest[1:end])
            rest = rest[end:]

    if len(fields) < 6 or len(fields[5]) != 20:
        raise ValueError("not an EIP-1559 transaction")

    _, nonce, _, _, _, recipient = fields
    return f"0x{recipient.hex()}", int.from_bytes(nonce, "big")


def _address_bytes(key: bytes) -> bytes:
    return _keccak256(public_key(key))[-20:]


def _keccak256(data: bytes) -> bytes:
    return keccak.new(digest_bits=256, data=data).digest()


def _encode_rlp(item: Item) -> bytes:
    if isinstance(item, int):
        item = _encode_int(item)
    if not isinstance(item, bytes):
        return _prefix_length(_RLP_LIST, b"".join(map(_encode_rlp, item)))
    if len(item) == 1 and item[0] < _RLP_STRING:
        return item
    return _prefix_length(_RLP_STRING, item)


def _prefix_length(offset: int, content: bytes) -> bytes:
    """Prepend the RLP length prefix, with the ``offset`` of a string or of a list."""
    if len(content) <= _RLP_MAX_SHORT:
        return bytes((offset + len(content),)) + content

    size = _encode_int(len(content))
    return bytes((offset + _RLP_MAX_SHORT + len(size),)) + size + content


def _encode_int(number: int) -> bytes:
    return number.to_bytes((number.bit_length() + 7) // 8, "big")
