"""Merges the sites' descriptions of their tables, and encodes each site's rows accordingly."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Any

from hansa.deployment.worker.data.binding import Binding


def bind(
    path: Path,
    wards: Sequence[str] = ("day", "icu"),
    *,
    classes: Sequence[str] = ("no", "yes"),
    rare: Sequence[str] = (),
    header: str = "age,ward,sick",
    options: dict[str, Any] | None = None,
    **settings: Any,
) -> Binding:
    """Write 36 rows that cycle through the wards and classes, and then the ``rare`` lines."""
    lines = [header]
    for row in range(36):
        cells = {"age": row + 0.5, "ward": wards[row % len(wards)], "sick": classes[row // 3 % len(classes)]}
        lines.append(",".join(str(cells.get(name.lower(), row % 7)) for name in header.split(",")))

    path.write_text("\n".join([*lines, *rare]) + "\n")
    return Binding(f"csv:{path}", test=0.0, options={"target": "sick", **(options or {})}, **settings)
