"""``hansa audit anchor --ethereum`` and ``verify-proof --ethereum``: on-chain timestamps (experimental)."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from hansa.cli.home import date
from hansa.cli.output import emit, show
from hansa.core.plurals import format_count
from hansa.errors import MissingExtra

if TYPE_CHECKING:
    from hansa.deployment.audit_log.ethereum import Anchored


def anchor_on_chain(note: str, folder: Path, endpoint: str, account: Path, json: bool) -> None:
    """Timestamp a signed head in a transaction paid by the key in ``account``, and print the folder's timestamps."""
    _require_extra()
    from hansa.deployment.audit_log.ethereum import anchor_on_ethereum

    _print_timestamps(anchor_on_ethereum(note, folder, endpoint, account), json)


def check_on_chain(file: Path, endpoint: str, json: bool) -> None:
    """Verify a timestamp against the chain, and print it."""
    _require_extra()
    from hansa.deployment.audit_log.ethereum import check_on_ethereum

    _print_timestamps([check_on_ethereum(file, endpoint)], json)


def _require_extra() -> None:
    try:
        import hansa.deployment.audit_log.ethereum  # noqa: F401
    except ImportError:
        raise MissingExtra("an Ethereum timestamp", "secp256k1") from None


def _print_timestamps(timestamps: Sequence[Anchored], json: bool) -> None:
    if json:
        rows = [
            {"records": stamp.size, "transaction": stamp.transaction, "time": stamp.time, "blocks": stamp.blocks}
            for stamp in timestamps
        ]
        emit(rows)
        return

    for stamp in timestamps:
        show(f"{format_count(stamp.size, 'record')}: {_describe_status(stamp)}; transaction {stamp.transaction}")


def _describe_status(stamp: Anchored) -> str:
    if stamp.blocks < 0:
        return "not found, though its nonce is spent: replaced, or older than the node's index; keep the file"
    if not stamp.time:
        return "no block yet; run this again in a minute"
    return f"mined at {date(stamp.time)} UTC with {stamp.blocks - 1:,} later blocks, according to the endpoint"
