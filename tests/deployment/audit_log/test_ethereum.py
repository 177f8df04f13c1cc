"""On-chain timestamps: each checkpoint is paid for once, and the Ethereum node's responses are validated."""

from __future__ import annotations

import json
import os
import traceback
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from hansa.crypto.transparency.signed_note import read_checkpoint, sign_checkpoint
from hansa.deployment.audit_log.ethereum import UNLOCATED, Anchored, Node, anchor_on_ethereum, check_on_ethereum
from hansa.deployment.audit_log.opentimestamps import store_checkpoint
from hansa.errors import AuditError, ConfigError, HansaError, IdentityError, LinkError
from tests.deployment.audit_log.checkpoints import make_checkpoint
from tests.deployment.machine.chain import Chain, serving


@pytest.fixture
def chain() -> Iterator[Chain]:
    with serving() as server:
        yield server


def timestamp(chain: Chain, folder: Path, size: int) -> list[Anchored]:
    return anchor_on_ethereum(make_checkpoint(size), folder / "dates", chain.address, folder / "ethereum.key")


def capture_error(chain: Chain, folder: Path, size: int, kind: type[HansaError]) -> str:
    with pytest.raises(kind) as caught:
        timestamp(chain, folder, size)
    assert "secret" not in str(caught.value), "the node's URL may contain an API key"
    return str(caught.value)


def test_checkpoint_is_timestamped_and_paid_once(tmp_path: Path, chain: Chain) -> None:
    (first,) = timestamp(chain, tmp_path, 9)
    assert (first.size, first.time) == (9, 0) and timestamp(chain, tmp_path, 9) == [first]
    chain.mine()
    assert timestamp(chain, tmp_path, 9) == [first._replace(time=1000, blocks=1)] and len(chain.block) == 1
    _, second = timestamp(chain, tmp_path, 12)
    chain.mine()
    assert timestamp(chain, tmp_path, 12) == [
        first._replace(time=1000, blocks=2),
        second._replace(time=2000, blocks=1),
    ]
    assert check_on_ethereum(tmp_path / "dates" / "9.head.ethereum-1", chain.address).time == 1000

    chain.block.clear()  # a reorganization drops the block
    with pytest.raises(AuditError, match="not found on the chain"):
        check_on_ethereum(tmp_path / "dates" / "9.head.ethereum-1", chain.address)
    assert timestamp(chain, tmp_path, 12) == [first, second] and {*chain.block} == {
        first.transaction,
        second.transaction,
    }


def test_anchor_outlives_the_transaction_index(tmp_path: Path, chain: Chain) -> None:
    (first,) = timestamp(chain, tmp_path, 9)
    chain.mine()
    timestamp(chain, tmp_path, 9)
    file = tmp_path / "dates" / "9.head.ethereum-1"
    assert json.loads(Path(f"{file}.block").read_text()) == {"number": 1, "hash": f"0x{1:064x}"}
    chain.unindexed.add(first.transaction)
    assert check_on_ethereum(file, chain.address).time == 1000
    assert [anchor.time for anchor in timestamp(chain, tmp_path, 12)] == [1000, 0]
    Path(f"{file}.block").write_text('{"number": 2}')
    with pytest.raises(AuditError, match="not found on the chain"):  # the record alone proves nothing
        check_on_ethereum(file, chain.address)


def test_unindexed_anchor_without_block_record_is_found_by_its_time(tmp_path: Path, chain: Chain) -> None:
    (first,) = timestamp(chain, tmp_path, 9)
    chain.block[first.transaction], chain.answers["eth_blockNumber"] = 703, hex(5000)
    chain.unindexed.add(first.transaction)
    unlocated, second = timestamp(chain, tmp_path, 12)
    assert unlocated.blocks == UNLOCATED and second.transaction in chain.block
    file = tmp_path / "dates" / "9.head.ethereum-1"
    os.utime(file, (700_000, 700_000))
    assert timestamp(chain, tmp_path, 12)[0] == first._replace(time=703_000, blocks=4298)
    assert json.loads(Path(f"{file}.block").read_text())["number"] == 703


def test_stored_checkpoint_with_other_signatures_is_reused(tmp_path: Path, chain: Chain) -> None:
    """Signatures on a checkpoint can change, so the transaction must hash the stored file."""
    stored = store_checkpoint(
        sign_checkpoint(read_checkpoint(make_checkpoint(9)), Ed25519PrivateKey.generate()), tmp_path / "dates"
    )
    assert stored.read_text() != make_checkpoint(9)
    (first,) = timestamp(chain, tmp_path, 9)
    assert timestamp(chain, tmp_path, 9) == [first]


def test_transaction_missing_from_block_is_pending(tmp_path: Path, chain: Chain) -> None:
    (first,) = timestamp(chain, tmp_path, 9)
    chain.answers["eth_getTransactionByHash"] = {"blockNumber": "0x7"}
    assert timestamp(chain, tmp_path, 9) == [first]


def test_transaction_must_match_its_checkpoint(tmp_path: Path, chain: Chain) -> None:
    timestamp(chain, tmp_path, 9)
    timestamp(chain, tmp_path, 12)
    folder = tmp_path / "dates"
    (folder / "12.head.ethereum-1").write_bytes((folder / "9.head.ethereum-1").read_bytes())
    for file, reason in (
        ("12.head.ethereum-1", "does not carry the hash of 12.head"),
        ("7.head.ethereum-1", "cannot be read"),
        ("9.head", "not an on-chain timestamp file"),
    ):
        with pytest.raises(AuditError, match=reason):
            check_on_ethereum(folder / file, chain.address)
    with pytest.raises(AuditError, match="different checkpoint of 9 records"):
        anchor_on_ethereum(make_checkpoint(9, b"\x01" * 32), folder, chain.address, tmp_path / "ethereum.key")


def test_low_balance_or_high_fee_sends_nothing(tmp_path: Path, chain: Chain) -> None:
    chain.balance = 10**12
    assert "0x" in (message := capture_error(chain, tmp_path, 9, ConfigError)) and "insufficient funds" in message
    chain.balance, chain.price = 10**20, 10**12
    assert "fee cap of 0.01" in capture_error(chain, tmp_path, 9, ConfigError)
    assert not chain.block and not [*(tmp_path / "dates").glob("*ethereum*")]


def test_rejected_transaction_blocks_later_ones(tmp_path: Path, chain: Chain) -> None:
    """Both would have the same nonce, so the chain would accept only one."""
    chain.answers["eth_sendRawTransaction"] = {"error": {"code": -32000, "message": "nonce too low"}}
    for size in (9, 12):
        message = capture_error(chain, tmp_path, size, LinkError)
        assert "nonce too low" in message and f"remove {tmp_path}/dates/9.head.ethereum-1" in message


@pytest.mark.parametrize("answer", [None, "0x", 7, "0xzz", {"error": {}}, {"error": {"message": "\x1b[2J"}}])
def test_malformed_rpc_response_is_rejected(tmp_path: Path, chain: Chain, answer: Any) -> None:
    chain.answers["eth_chainId"] = answer
    assert "\x1b" not in capture_error(chain, tmp_path, 9, LinkError)


@pytest.mark.parametrize(
    "url",
    [
        "http://ada:hunter2@127.0.0.1:1",
        "http://ada:[hunter2@127.0.0.1:1",
        "http://127.0.0.1:hunter2/x@127.0.0.1:1",  # an unescaped slash makes the password parse as a port
        "http://127.0.0.1:1/key hunter2",
        "http://127.0.0.1:1/hunter2\u00e9",
    ],
)
def test_errors_never_show_url_password(url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("no_proxy", "*")
    with pytest.raises(HansaError, match="Ethereum node") as caught:
        Node(url).ask(str, "eth_chainId")
    assert "hunter2" not in "".join(traceback.format_exception(caught.value))


def test_invalid_key_file_or_url_scheme_is_rejected(tmp_path: Path, chain: Chain) -> None:
    key = tmp_path / "ethereum.key"
    key.write_text("ab" * 31)
    os.chmod(key, 0o600)
    assert "64 hexadecimal digits" in capture_error(chain, tmp_path, 9, ConfigError)
    os.chmod(key, 0o644)
    assert "others can read" in capture_error(chain, tmp_path, 9, IdentityError)
    with pytest.raises(ConfigError, match="https://"):
        anchor_on_ethereum(make_checkpoint(9), tmp_path / "dates", "file:///etc/passwd", key)
