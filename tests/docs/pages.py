"""The documentation's pages, and the fenced blocks in them."""

from __future__ import annotations

import re
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
PAGES = [ROOT / "README.md", ROOT / "CONTRIBUTING.md", *sorted((ROOT / "docs").rglob("*.md"))]
PAGES += [ROOT / "examples" / "README.md", *sorted((ROOT / "examples").glob("*/README.md"))]
PAGES += [*sorted((ROOT / "specs").glob("*.md")), *sorted((ROOT / "bench").glob("*.md"))]

# These pages need a browser or downloaded data, or have further results to check, so tests of their own follow them.
FOLLOWED_ELSEWHERE = {
    "compare.md": "test_grid_tutorials.py",
    "first-federation.md": "test_operate.py",
    "images-and-text.md": "test_images_tutorial.py",
    "language-models.md": "test_language_model_tutorial.py",
    "scorecard.md": "test_scorecard.py",
    "study.md": "test_multi_centre_study.py",
    "vertical.md": "test_vertical.py",
    "web-app.md": "test_web_app.py",
    "your-script.md": "test_pytorch_script.py",
}
GENERATED = [
    ROOT / "docs" / "reference" / name
    for name in (
        "api",
        "protocols",
        "components",
        "command-line.md",
        "plan-file.md",
        "hub-and-node-settings.md",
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
