"""OpenTimestamps: anchor audit log checkpoints in Bitcoin, so that neither the signer nor witnesses can backdate a log.

OpenTimestamps needs no account, key or fee, and a completed proof outlives the calendar server that issued it.
:mod:`hansa.deployment.audit_log.ethereum` timestamps on Ethereum instead, which needs all three.

A *calendar* server first answers a digest with a *pending* attestation, a promise to include it in a Bitcoin block. A later
call *upgrades* the proof by fetching the path to that block. A proof has one *branch* for each calendar that answered.
"""

from __future__ import annotations

import asyncio
import hashlib
from pathlib import Path
from typing import Final

from hansa.core.plurals import format_count
from hansa.crypto.transparency.opentimestamps import (
    MAX_STEPS,
    MAX_TIMESTAMP,
    Branch,
    read_branches,
    read_timestamp,
    write_timestamp,
)
from hansa.crypto.transparency.signed_note import read_checkpoint
from hansa.deployment.identity.files import private_folder, read_private, write_private
from hansa.deployment.process.http_client import request
from hansa.errors import AuditError, LinkError

CALENDARS: Final = (
    "https://alice.btc.calendar.opentimestamps.org",
    "https://bob.btc.calendar.opentimestamps.org",
    "https://finney.calendar.eternitywall.com",
)
"""Public calendar servers. All are queried, and one response is enough."""
MAX_RESPONSE_BYTES: Final = MAX_TIMESTAMP // (2 * len(CALENDARS) + 1)
"""Maximum bytes read from a response. Each calendar contributes at most two, so the proof stays within MAX_TIMESTAMP."""
HTTP_TIMEOUT: Final = 20.0
"""Timeout for a calendar's response, in seconds."""


def anchor(note: str, folder: Path) -> list[tuple[int, int]]:
    """Timestamp a checkpoint, and upgrade the pending proofs of earlier ones.

    In the folder, ``<size>.head`` is a signed checkpoint and ``<size>.head.ots`` its proof. Only the checkpoint's
    SHA-256 leaves the machine.

    Args:
        note: the signed checkpoint.
        folder: created if missing.

    Returns:
        The size and Bitcoin block height of each checkpoint in the folder; the height is 0 while it is pending.

    Raises:
        AuditError: the folder has a different checkpoint of this size, or an invalid file.
        LinkError: no calendar responds.
    """
    store_checkpoint(note, folder)
    sizes = sorted(int(file.stem) for file in folder.glob("*.head") if file.stem.isdecimal())
    for size in sizes:  # also retries earlier checkpoints that got no timestamp
        _stamp(folder / f"{size}.head")
    return [(size, _upgrade_proof(folder / f"{size}.head")) for size in sizes]


def store_checkpoint(note: str, folder: Path) -> Path:
    """Store a signed checkpoint as ``<size>.head`` in ``folder``, creating the folder if needed, and return its path.

    Raises:
        AuditError: the folder has a different checkpoint of this size.
    """
    size = read_checkpoint(note).size
    file = private_folder(folder) / f"{size}.head"
    if not file.exists():
        write_private(file, note.encode())
    elif read_checkpoint(read_private(file).decode(errors="replace")) != read_checkpoint(note):
        raise AuditError(
            f"{file} is a different checkpoint of {format_count(size, 'record')}: the log was rewritten, or is another log"
        )

    return file


def _proof_path(file: Path) -> Path:
    return file.with_name(f"{file.name}.ots")


def _stamp(file: Path) -> None:
    """Obtain pending attestations from the calendars for a checkpoint that has no proof yet.

    Raises:
        LinkError: no calendar returned one.
    """
    proof_file = _proof_path(file)
    if proof_file.exists():
        return

    checkpoint = read_private(file)

    async def submit_all() -> list[Branch | str]:
        digest = hashlib.sha256(checkpoint).digest()
        return await asyncio.gather(*(asyncio.to_thread(_submit_digest, digest, calendar) for calendar in CALENDARS))

    results = asyncio.run(submit_all())
    branches = [result for result in results if isinstance(result, Branch)]
    if not branches:
        errors = "; ".join(str(result) for result in results)
        raise LinkError(f"no calendar returned a timestamp ({errors}); try again later")

    write_private(proof_file, write_timestamp(checkpoint, branches))


def _submit_digest(digest: bytes, calendar: str) -> Branch | str:
    """Submit a digest to a calendar, and return its pending attestation or an error message."""
    try:
        branches = read_branches(_request(f"{calendar}/digest", digest))
    except (LinkError, AuditError) as error:
        return f"{calendar}: {error}"

    for branch in branches:
        if branch.calendar == calendar:
            return branch
    return f"{calendar}: its pending attestation names another calendar"


def _upgrade_proof(file: Path) -> int:
    """Return a checkpoint's block height, first trying to upgrade its proof if it is still pending."""
    checkpoint = read_private(file)
    proof_file = _proof_path(file)
    branches = read_timestamp(checkpoint, read_private(proof_file))

    if not any(branch.block for branch in branches):
        digest = hashlib.sha256(checkpoint).digest()
        branches = [_upgrade_branch(branch, branch.result(digest)) for branch in branches]
        if any(branch.block for branch in branches):
            write_private(proof_file, write_timestamp(checkpoint, branches), replace=True)

    return min((branch.block for branch in branches if branch.block), default=0)


def _upgrade_branch(branch: Branch, digest: bytes) -> Branch:
    """Extend a pending branch to a Bitcoin attestation, or return it unchanged if its calendar has none yet."""
    if branch.calendar not in CALENDARS:
        return branch

    try:
        extensions = read_branches(_request(f"{branch.calendar}/timestamp/{digest.hex()}"))
    except LinkError, AuditError:  # still pending, or the calendar is unavailable
        return branch

    for extension in extensions:
        if extension.block:
            upgraded = branch.followed_by(extension)
            if len(upgraded.steps) <= MAX_STEPS:  # a longer one could not be read back
                return upgraded

    return branch


def _request(address: str, body: bytes | None = None) -> bytes:
    """POST ``body`` to a calendar, or GET if there is none, and return the body of a successful response."""
    method = "GET" if body is None else "POST"
    headers = {"Accept": "application/vnd.opentimestamps.v1"}
    response = request(method, address, body=body, headers=headers, timeout=HTTP_TIMEOUT, max_bytes=MAX_RESPONSE_BYTES)
    if not response.ok:
        raise LinkError(response.status_text)

    return response.body
