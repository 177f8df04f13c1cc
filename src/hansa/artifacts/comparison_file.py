"""The file with an owner's comparison with training alone. A node reads it, so this imports no learner."""

from __future__ import annotations

from pathlib import Path
from typing import Final

import msgspec

from hansa.core.assessment import OwnComparison
from hansa.core.platforms import write_atomically

FILE: Final = "own-comparison.json"


def write_own_comparison(folder: Path, own: OwnComparison) -> Path:
    """Write an owner's comparison into a folder, and return its file."""
    write_atomically(folder / FILE, msgspec.json.encode(own))
    return folder / FILE


def read_own_comparison(folder: Path) -> OwnComparison | None:
    """Return the owner's comparison in a folder; None if it is missing or damaged."""
    try:
        return msgspec.json.decode((folder / FILE).read_bytes(), type=OwnComparison)
    except OSError, ValueError, msgspec.DecodeError:
        return None
