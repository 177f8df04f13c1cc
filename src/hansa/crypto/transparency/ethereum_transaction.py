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
    if len(transaction) < 3 or transaction[:1] != _TYPE or transaction[1] < 0xF8:
        raise ValueError("not an EIP-1559 transaction")

    rest = transaction[2 + transaction[1] - 0xF7 :]
    fields = list[bytes]()
    while rest and len(fields) < 6 and rest[0] <= 0x80 + 32:  # the first six fields are short strings
        start, end = (0, 1) if rest[0] < 0x80 else (1, 1 + rest[0] - 0x80)
        fields.append(rest[start:end])
        rest = rest[end:]

    if len(fields) < 6 or len(fields[5]) != 20:
        raise ValueError("not an EIP-1559 transaction")
    return f"0x{fields[5].hex()}", int.from_bytes(fields[1], "big")


def _address_bytes(key: bytes) -> bytes:
    return _keccak256(public_key(key))[-20:]


def _keccak256(data: bytes) -> bytes:
    return keccak.new(digest_bits=256, data=data).digest()


def _encode_rlp(item: Item) -> bytes:
    if isinstance(item, int):
        item = _encode_int(item)
    if not isinstance(item, bytes):
        return _prefix_length(0xC0, b"".join(map(_encode_rlp, item)))
    return item if len(item) == 1 and item[0] < 0x80 else _prefix_length(0x80, item)


def _prefix_length(offset: int, content: bytes) -> bytes:
    """Prepend the RLP length prefix; ``offset`` is 0x80 for a string and 0xC0 for a list."""
    if len(content) < 56:
        return bytes((offset + len(content),)) + content
    size = _encode_int(len(content))
    return bytes((offset + 55 + len(size),)) + size + content


def _encode_int(number: int) -> bytes:
    return number.to_bytes(-(-number.bit_length() // 8), "big")
