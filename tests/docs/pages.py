"""The documentation's pages, and the fenced blocks in them."""

from __future__ import annotations

import re
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
PAGES = [ROOT / "README.md", ROOT / "CONTRIBUTING.md", *sorted((ROOT / "docs").rglob("*.md"))]
PAGES += [ROOT / "examples" / "README.md", *sorted((ROOT / "examples").glob("*/README.md"))]
PAGES += [*sorted((ROOT / "specs").glob("*.md")), *sorted((ROOT / "bench").glob("*.md"))]
GENERATED = [
    ROOT / "docs" / "reference" / name
    for name in (
        "api",
        "protocols",
        "components",
        "command-line.md",
        "plan-file.md",
        "hub-and-node-settings.md",
        "former-spellings.md",
    )
]
GENERATED += [ROOT / "docs" / "reference" / name for name in ("maturity.md", "gateway.md")]

DOCS = ROOT / "docs"


def blocks(text: str, language: str) -> list[str]:
    """Return the fenced blocks of a language, except doctests."""
    fenced = re.findall(rf"^```{language}\n(.*?)^```$", text, flags=re.MULTILINE | re.DOTALL)
    return [block for block in fenced if ">>> " not in block]


def page_name(page: Path) -> str:
    """Return a page's test ID."""
    return str(page.relative_to(ROOT)) if page.name == "README.md" else page.name
