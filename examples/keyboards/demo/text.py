"""The text that the virtual phones have typed."""

from __future__ import annotations

import re
from pathlib import Path
from pydoc_data.topics import topics

SHAKESPEARE = Path(__file__).resolve().parents[1] / "data" / "input.txt"
_PHONES = 6246
"""As many as Tiny Shakespeare yields, so that the same plan fits."""


def load_text(file: Path) -> tuple[str, str]:
    """Return the speeches in ``file``, and a name for them. Without the file, Python's reference manual stands in."""
    if file.exists():
        return file.read_text("ascii"), "Shakespeare"

    print(f"{file} is missing, so the virtual phones type Python's reference manual, which comes with Python.")
    print("examples/keyboards/README.md says how to download Shakespeare.\n")

    manual = re.sub("[^a-z]+", " ", " ".join(topics.values()).lower())
    length = len(manual) // _PHONES
    speeches = [f"PYTHON:\n{manual[index * length : (index + 1) * length]}" for index in range(_PHONES)]
    return "\n\n".join(speeches), "Python's reference manual"
