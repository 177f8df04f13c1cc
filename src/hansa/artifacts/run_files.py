"""Read the text and JSON files of a run folder, any of which may be missing."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

from hansa.artifacts import formats
from hansa.errors import ConfigError


def is_complete(folder: Path) -> bool:
    """Return whether a folder holds a run that did all its rounds, or met its own stop rule."""
    path = folder / "status.json"
    return formats.RUN.unmark(read_json_object(path), path).get("status") == "completed"


def read_text(path: Path) -> str:
    """Return a file's text; empty if it is missing."""
    try:
        return path.read_text(encoding="utf-8") if path.is_file() else ""
    except OSError as error:
        raise ConfigError(f"{path} cannot be read: {error.strerror or error}") from None
    except UnicodeDecodeError:
        raise ConfigError(f"{path} is not valid UTF-8; the run folder is damaged") from None


def read_json_object(path: Path) -> dict[str, Any]:
    """Return the JSON object in a file; empty if it is missing."""
    text = read_text(path)
    if not text.strip():
        return {}

    try:
        value = json.loads(text)
    except ValueError, RecursionError:
        raise ConfigError(f"{path} is not valid JSON; the run folder is damaged") from None

    if not isinstance(value, dict):
        raise ConfigError(f"{path} is not a JSON object; the run folder is damaged")
    return value
