"""On-chain timestamps for audit log checkpoints on Ethereum; see also :mod:`hansa.deployment.audit_log.opentimestamps`.

**Experimental**: supported for compatibility, but not under further development.

The operator's account sends itself a transaction whose data is the SHA-256 of a signed checkpoint, and pays the fee.
The signed transaction is persisted before it is broadcast, and rebroadcast while the chain lacks it, so no checkpoint
is paid for twice and an Ethereum node cannot substitute another transaction. Nodes index only recent transactions by
hash, so the block is recorded next to the transaction once it is known. A *node* in this module is always an Ethereum
node, and a *nonce* is a transaction's number in its account, which the chain accepts only once.

**Not verified:** the block, its timestamp and its confirmations are taken on trust from the queried Ethereum node.
Query your own node, or several.
"""

from __future__ import annotations

import hashlib
import secrets
from bisect import bisect_left
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Annotated, Any, Final, NamedTuple, final

import msgspec

from hansa.crypto.transparency.ethereum_transaction import (
    derive_address,
    hash_transaction,
    read_account_and_nonce,
    sign_transaction,
)
from hansa.deployment.audit_log.opentimestamps import store_checkpoint
from hansa.deployment.identity.files import private_folder, read_private, write_private
from hansa.deployment.process.http_client import check_url, request
from hansa.errors import AuditError, ConfigError, LinkError, Unreachable

MAX_FEE_WEI: Final = 10**16
"""Maximum cost of a transaction: 0.01 ether. The gas price comes from the Ethereum node, which is untrusted."""
RPC_TIMEOUT: Final = 20.0
"""JSON-RPC timeout, in seconds."""
_MAX_RESPONSE_BYTES: Final = 1 << 24
_ETHER: Final = 10**18
UNLOCATED: Final = -1
""":attr:`Anchored.blocks` of a transaction whose nonce is spent, but which the node cannot find."""
_SEARCHED_BLOCKS: Final = 256
"""How many blocks are searched for a transaction that the node has not indexed."""
_CLOCK_SKEW: Final = 120
"""The seconds by which this machine's clock may be ahead of the chain's."""
_MAX_BLOCKS: Final = 1 << 40
"""A bound on the chain's length, which the untrusted node reports."""
_Number = Annotated[str, msgspec.Meta(pattern=r"\A0x[0-9a-f]{1,64}\Z")]
"""An integer in a JSON-RPC response, which is a hexadecimal string."""
_Time = Annotated[str, msgspec.Meta(pattern=r"\A0x[0-9a-f]{1,9}\Z")]
"""A POSIX time in that form, up to the year 4147."""
_JSON_ERRORS: Final = (msgspec.DecodeError, UnicodeDecodeError, RecursionError)


class Anchored(NamedTuple):
    """A checkpoint whose hash has been submitted to a chain.

    Args:
        size: the number of log records at this checkpoint.
        transaction: the transaction hash.
        time: the block's timestamp in POSIX seconds; 0 while the transaction is pending.
        blocks: the number of confirmations, counting that block. More make a reorganization less likely.
            :data:`UNLOCATED` if the transaction was replaced, or is older than the node's index.
    """

    size: int
    transaction: str
    time: int
    blocks: int


def anchor_on_ethereum(note: str, folder: Path, address: str, key: Path) -> list[Anchored]:
    """Submit a checkpoint's hash to the chain, and look up the status of earlier checkpoints.

    In the folder, ``<size>.head`` is a signed checkpoint and ``<size>.head.ethereum-<chain>`` its signed transaction.
    ``<size>.head.ethereum-<chain>.block`` has the number and hash of its block.

    Args:
        note: the signed checkpoint.
        folder: created if missing.
        address: the JSON-RPC URL of an Ethereum node.
        key: the file with the account's private key as 64 hex digits; created if missing.

    Raises:
        AuditError: the folder has a different checkpoint of this size.
        ConfigError: the balance is too low, the fee exceeds the cap, or the key file is invalid.
        LinkError: the node is unreachable or rejects a transaction.
    """
    checkpoint_file = store_checkpoint(note, folder)
    node = Node(address)
    chain = node.number("eth_chainId")
    suffix = f".head.ethereum-{chain}"

    # Earlier transactions come first, because one that the chain refuses would block the new one.
    anchors = [_refresh(node, file) for file in _list_transactions(folder, suffix)]

    transaction_file = checkpoint_file.with_name(checkpoint_file.stem + suffix)
    if not transaction_file.exists():
        account_key = _load_or_create_key(key)
        digest = hashlib.sha256(read_private(checkpoint_file)).digest()
        write_private(transaction_file, _build_transaction(node, chain, account_key, digest))
        anchors.append(node.send(transaction_file))

    return anchors


def check_on_ethereum(file: Path, address: str) -> Anchored:
    """Check that the chain has a transaction with the hash of a signed checkpoint.

    Args:
        file: the signed transaction, next to its checkpoint as :func:`anchor_on_ethereum` wrote them.
        address: the JSON-RPC URL of an Ethereum node.

    Raises:
        AuditError: the transaction does not contain the hash, or is unknown to the chain.
        LinkError: the node is unreachable.
    """
    anchor = Node(address).find(file)
    if anchor is None:
        raise AuditError(
            f"the transaction in {file} was not found on the chain. If it is older than the node's transaction index, "
            f'write its block as {{"number": N}} into {_block_file(file).name}'
        )

    return anchor


def _list_transactions(folder: Path, suffix: str) -> list[Path]:
    """Return the transaction files with a chain's suffix, by the size of their checkpoints."""
    files = []
    for file in folder.glob(f"*{suffix}"):
        size = file.name.removesuffix(suffix)
        if size.isdecimal():
            files.append((int(size), file))
    return [file for _, file in sorted(files)]


def _refresh(node: Node, file: Path) -> Anchored:
    """Return a stored transaction's status; record its block, or rebroadcast it if it can still be mined."""
    status = node.find(file, record=True)
    if status is not None:
        return status
    if node.is_nonce_spent(file):
        _, pending = _load_transaction(file)
        return pending._replace(blocks=UNLOCATED)
    return node.send(file)


def _block_file(file: Path) -> Path:
    """Return the file that records the block of the transaction in ``file``."""
    return file.with_name(f"{file.name}.block")


def _read_block_number(file: Path) -> int | None:
    """Return the recorded block of a transaction. It is only a hint: the node's block must list the transaction."""
    try:
        return msgspec.json.decode(_block_file(file).read_bytes(), type=_BlockRecord).number
    except FileNotFoundError:
        return None
    except (OSError, *_JSON_ERRORS):
        raise AuditError(f'{_block_file(file)} cannot be read; expected {{"number": N}}') from None


def _load_transaction(file: Path) -> tuple[bytes, Anchored]:
    """Load a signed transaction, and return it with a pending status.

    Raises:
        AuditError: it does not contain the hash of the checkpoint next to it.
    """
    size, _, chain = file.name.partition(".head.ethereum-")
    if not (size.isdecimal() and chain):
        raise AuditError(f"{file} is not an on-chain timestamp file; expected a name like 128.head.ethereum-1")

    try:
        signed = file.read_bytes()
        head = file.with_name(f"{size}.head").read_bytes()
    except OSError as error:
        raise AuditError(f"{error.filename} cannot be read: {error.strerror}") from None

    # The position does not matter: the hash appearing anywhere proves that the checkpoint already existed.
    if hashlib.sha256(head).digest() not in signed:
        raise AuditError(f"{file} does not carry the hash of {size}.head")
    return signed, Anchored(size=int(size), transaction=hash_transaction(signed), time=0, blocks=0)


def _load_or_create_key(file: Path) -> bytes:
    """Load the account key from ``file``, generating it if the file does not exist."""
    if not file.exists():
        private_folder(file.parent)
        write_private(file, f"{secrets.token_hex(32)}\n".encode())

    try:
        key = bytes.fromhex(read_private(file).decode("ascii").strip().removeprefix("0x"))
        derive_address(key)  # raises if the bytes are not a valid key
    except ValueError:
        raise ConfigError(f"{file} is not an Ethereum private key of 64 hexadecimal digits") from None

    return key


def _build_transaction(node: Node, chain: int, key: bytes, digest: bytes) -> bytes:
    """Build and sign the transaction for ``digest``.

    Raises:
        ConfigError: the balance is too low, or the fee exceeds the cap.
    """
    account = derive_address(key)
    gas = node.number("eth_estimateGas", {"from": account, "to": account, "data": f"0x{digest.hex()}"})
    tip = node.number("eth_maxPriorityFeePerGas")

    # Allow the base fee to double while the transaction is pending; only the block's actual base fee is charged.
    latest_block: _Fees = node.ask(_Fees, "eth_getBlockByNumber", "latest", False)
    fee = 2 * int(latest_block.baseFeePerGas, 16) + tip
    cost = gas * fee
    if cost > MAX_FEE_WEI:
        raise ConfigError(
            f"the transaction may cost {cost / _ETHER:g} ether, above the fee cap of {MAX_FEE_WEI / _ETHER:g}; "
            "try again when gas is cheaper"
        )

    balance = node.number("eth_getBalance", account, "latest")
    if balance < cost:
        raise ConfigError(
            f"insufficient funds: the account {account} has {balance / _ETHER:g} ether on chain {chain}, and the "
            f"transaction may cost {cost / _ETHER:g}"
        )

    nonce = node.number("eth_getTransactionCount", account, "pending")
    return sign_transaction(key, digest, chain=chain, number=nonce, gas=gas, fee=fee, tip=tip)


# These are the fields that are read from JSON-RPC responses, and from a block file (`_BlockRecord`).


class _Response(msgspec.Struct):
    result: Any = None
    error: dict[str, Any] | None = None


class _Block(msgspec.Struct):
    timestamp: _Time
    transactions: list[str]
    hash: _Number | None = None


class _BlockRecord(msgspec.Struct):
    number: Annotated[int, msgspec.Meta(ge=0)]
    hash: str | None = None


class _Fees(msgspec.Struct):
    baseFeePerGas: _Number  # noqa: N815 - the name on the wire


class _Transaction(msgspec.Struct):
    blockNumber: _Number | None = None  # noqa: N815 - the name on the wire


@final
class Node:
    """A JSON-RPC client for an Ethereum node.

    Args:
        address: the node's URL. It may contain ``user:password@`` or an API key, so errors show only its host.

    Raises:
        ConfigError: the URL is invalid.
    """

    def __init__(self, address: str) -> None:
        try:
            check_url(address)
        except ConfigError:
            raise ConfigError(
                "invalid Ethereum node URL: use http:// or https://[user:password@]host[:port][/path], with special "
                "characters in the password percent-encoded"
            ) from None
        self._address = address

    def find(self, file: Path, *, record: bool = False) -> Anchored | None:
        """Look up the status of the transaction in ``file``; None if the node does not know it.

        Args:
            file: the signed transaction.
            record: whether to save its block's number and hash next to it.

        Raises:
            AuditError: the file was not written by :func:`anchor_on_ethereum`.
            LinkError: the node is unreachable.
        """
        _, pending = _load_transaction(file)
        indexed: _Transaction | None = self.ask(_Transaction | None, "eth_getTransactionByHash", pending.transaction)

        # The node's index names the block, or says that the transaction is pending, or no longer has it.
        candidates: Iterable[int]
        if indexed is None:
            candidates = self._guess_blocks(file)
        elif indexed.blockNumber:
            candidates = [int(indexed.blockNumber, 16)]
        else:
            return pending

        for number in candidates:
            block = self._get_block(number)
            if block is None or pending.transaction not in block.transactions:
                continue  # a wrong guess, or a reorganization has replaced the block

            if record:
                block_record = msgspec.json.encode(_BlockRecord(number, block.hash))
                write_private(_block_file(file), block_record, replace=True)

            # Behind a load balancer, the next answer may come from a node that lags.
            confirmations = max(self.number("eth_blockNumber") - number + 1, 1)
            return pending._replace(time=int(block.timestamp, 16), blocks=confirmations)

        return None if indexed is None else pending

    def is_nonce_spent(self, file: Path) -> bool:
        """Return whether the chain has a transaction, this or another, with the account and nonce of that in ``file``."""
        try:
            signed, _ = _load_transaction(file)
            account, nonce = read_account_and_nonce(signed)
        except ValueError as error:
            raise AuditError(f"{file} is {error}") from None
        return self.number("eth_getTransactionCount", account, "latest") > nonce

    def _guess_blocks(self, file: Path) -> Iterator[int]:
        """Yield the recorded block of an unindexed transaction, then those mined just after its file was written."""
        recorded = _read_block_number(file)
        if recorded is not None:
            yield recorded

        if not self.is_nonce_spent(file):
            return

        def get_time(number: int) -> int:
            block = self._get_block(number)
            return int(block.timestamp, 16) if block else 0

        # Block times ascend, so a binary search finds the first block that can hold the transaction.
        blocks = range(min(self.number("eth_blockNumber") + 1, _MAX_BLOCKS))
        earliest_time = file.stat().st_mtime - _CLOCK_SKEW
        first = bisect_left(blocks, earliest_time, key=get_time)
        yield from blocks[first : first + _SEARCHED_BLOCKS]

    def _get_block(self, number: int) -> _Block | None:
        """Return a block; None if the node has pruned it, which some report as an error."""
        try:
            block: _Block | None = self.ask(_Block | None, "eth_getBlockByNumber", hex(number), False)
        except LinkError as error:
            if isinstance(error, Unreachable) or "pruned" not in str(error):
                raise
            return None
        return block

    def send(self, file: Path) -> Anchored:
        """Send the transaction in a file.

        Raises:
            LinkError: the node does not answer, or refuses it.
        """
        signed, pending = _load_transaction(file)
        try:
            self.ask(str, "eth_sendRawTransaction", f"0x{signed.hex()}")
        except Unreachable:
            raise
        except LinkError as error:
            raise LinkError(f"{error}; to send another transaction in its place, remove {file}") from None

        return pending

    def number(self, method: str, *arguments: Any) -> int:
        """Call a JSON-RPC method that returns a hex-encoded integer."""
        return int(self.ask(_Number, method, *arguments), 16)

    def ask(self, kind: Any, method: str, *arguments: Any) -> Any:
        """Call a JSON-RPC method and convert its result to the type ``kind``.

        Raises:
            LinkError: the node is unreachable or returned an error.
        """
        payload = msgspec.json.encode({"jsonrpc": "2.0", "id": 1, "method": method, "params": arguments})
        headers = {"Content-Type": "application/json"}
        try:
            response = request(
                "POST", self._address, body=payload, headers=headers, timeout=RPC_TIMEOUT, max_bytes=_MAX_RESPONSE_BYTES
            )
        except Unreachable as error:
            raise Unreachable(f"the Ethereum node cannot be queried: {error}") from None

        if not response.ok:
            raise Unreachable(f"the Ethereum node returned {response.status_text} for {method}")

        try:
            reply = msgspec.json.decode(response.body, type=_Response)
            if reply.error is None:
                return msgspec.convert(reply.result, kind)
            message = str(reply.error.get("message"))
        except _JSON_ERRORS:
            raise Unreachable(f"the Ethereum node returned a malformed response to {method}") from None

        raise LinkError(f"the Ethereum node rejected {method}: {message[:200]!a}")
