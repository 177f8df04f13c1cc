"""A round's sum of accepted reports, which replaces their files so that the spool does not grow with the cohort."""

from __future__ import annotations

import secrets
from pathlib import Path
from typing import Final

import msgspec
import numpy as np

from hansa.core.tensor import Array
from hansa.device.report import get_modulus
from hansa.device.task import Envelope, Task
from hansa.fleet.intake.folder import IntakeFolder

_ELEMENT: Final = np.dtype("<u4")


def list_unsummed(folder: IntakeFolder, round_id: int) -> list[str]:
    """Return the files of the accepted reports that are not in the sum yet."""
    rows = folder.execute(
        "SELECT file FROM reports WHERE round_id = ? AND verdict = 'accepted' AND file IS NOT NULL", round_id
    )
    return [row["file"] for row in rows]


def update_sum(folder: IntakeFolder, round_id: int) -> tuple[int, Array]:
    """Add the accepted reports to the round's sum, and return the number of reports in it and the sum modulo the task's modulus.

    The new sum goes to a new file. One transaction then switches to that file and marks the reports as added, so a crash
    at any point counts each report once. Only the round's own program may call this function.

    A file that is missing or has another length is left out of both the sum and the count. The count then differs from
    the helper's, which makes the server leave out this gateway's sum.
    """
    ((size, old_file, count, envelope),) = folder.execute(
        "SELECT size, sum_file, sum_count, envelope FROM rounds WHERE id = ?", round_id
    )
    round_folder = folder.get_round_folder(round_id)

    total = np.zeros(size, _ELEMENT)
    if old_file is not None and not _read_vector(round_folder / old_file, total):
        total.fill(0)
        count = 0

    files = list_unsummed(folder, round_id)
    if not files:
        return count, total

    wide_total = total.astype(np.uint64)
    vector = np.empty(size, _ELEMENT)
    for file in files:
        if _read_vector(round_folder / file, vector):
            wide_total += vector
            count += 1

    task = msgspec.json.decode(msgspec.json.decode(envelope, type=Envelope).payload, type=Task)
    total[:] = wide_total % get_modulus(task)

    new_file = f"sum-{secrets.token_hex(8)}"
    round_folder.mkdir(mode=0o700, exist_ok=True)
    (round_folder / new_file).write_bytes(total.data)
    with folder.transaction():
        folder.execute("UPDATE rounds SET sum_file = ?, sum_count = ? WHERE id = ?", new_file, count, round_id)
        folder.execute(
            "UPDATE reports SET file = NULL WHERE round_id = ? AND verdict = 'accepted' AND file IS NOT NULL", round_id
        )

    for file in filter(None, (old_file, *files)):
        (round_folder / file).unlink(missing_ok=True)
    return count, total


def _read_vector(path: Path, vector: Array) -> bool:
    """Read a file into ``vector``, and return whether it exists and has exactly that length."""
    try:
        with path.open("rb") as file:
            return file.readinto(vector.data) == vector.nbytes and not file.read(1)
    except FileNotFoundError:
        return False
