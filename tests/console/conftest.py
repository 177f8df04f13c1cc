"""Fixtures for a console whose clock the test controls."""

from __future__ import annotations

from pathlib import Path

import pytest

from hansa.console.app import Console
from hansa.console.folders import Folders
from hansa.console.sessions import Sessions
from tests.console.asgi_client import HOST, Browser, Clock


@pytest.fixture
def clock() -> Clock:
    return Clock()


@pytest.fixture
def browser(tmp_path: Path, clock: Clock, monkeypatch: pytest.MonkeyPatch) -> Browser:
    """Return the owner's logged-in browser, with caching disabled."""
    for name in ("PERIOD", "_TTL_FACTOR"):
        monkeypatch.setattr(f"hansa.console.cached_value.{name}", 0.0)
    sessions = Sessions(clock)
    return Browser(
        Console(Folders(tmp_path), sessions, frozenset({HOST}), lambda _: None), sessions.open(sessions.link())
    )
