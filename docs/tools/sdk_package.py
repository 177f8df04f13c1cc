"""The MkDocs hook that writes the SDK's version into the name of its package's file, so that the name cannot go stale."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any, Final

MANIFEST: Final = Path(__file__).resolve().parents[2] / "sdk" / "package.json"
PLACEHOLDER: Final = "hansa-device-VERSION.tgz"


def on_page_markdown(markdown: str, **_: Any) -> str:
    """Replace the placeholder by the name of the file that ``npm pack`` writes."""
    version = json.loads(MANIFEST.read_text(encoding="utf-8"))["version"]
    return markdown.replace(PLACEHOLDER, f"hansa-device-{version}.tgz")
