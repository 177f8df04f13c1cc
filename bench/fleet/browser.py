"""Headless Chromium, and a web site on loopback that holds the built TypeScript SDK."""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Iterator, Mapping
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from importlib.util import find_spec
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from bench.figure import Unavailable
from tests.offline import CHROMIUM, CHROMIUM_ARGUMENTS

if TYPE_CHECKING:
    from playwright.sync_api import Browser

SDK: Final = Path(__file__).resolve().parents[2] / "sdk"

_PAGE: Final = """<!doctype html>
<title>A device</title>
<link rel="icon" href="data:,">
<script type="module" src="app.js"></script>
"""


def find_obstacle() -> str:
    """Return why the SDK cannot run in a browser on this machine, or an empty string."""
    if CHROMIUM is None or find_spec("playwright") is None:
        return "needs Chromium and Playwright"
    if not (SDK / "dist" / "browser" / "index.js").exists():
        return "needs the built TypeScript SDK: run `npm ci` in sdk/"
    return ""


@contextlib.contextmanager
def launch_chromium() -> Iterator[Browser]:
    """Start the system's Chromium, which can reach only loopback.

    Raises:
        Unavailable: see :func:`find_obstacle`.
    """
    if obstacle := find_obstacle():
        raise Unavailable(obstacle)

    from playwright.sync_api import sync_playwright

    with sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=CHROMIUM, args=CHROMIUM_ARGUMENTS)
        with contextlib.closing(browser):
            yield browser


def write_app(folder: Path, module: str = "/hansa/index.js") -> None:
    """Write a page that imports the SDK from ``module`` as ``window.hansa``, and link the SDK's files as ``hansa/``."""
    folder.mkdir(parents=True, exist_ok=True)
    (folder / "index.html").write_text(_PAGE, encoding="utf-8")
    (folder / "app.js").write_text(f'import * as hansa from "{module}";\nwindow.hansa = hansa;\n', encoding="utf-8")
    (folder / "hansa").symlink_to(SDK / "dist" / "browser")


@contextlib.contextmanager
def serve_folder(folder: Path, headers: Mapping[str, str] | None = None) -> Iterator[str]:
    """Serve a folder's files with these further headers, and yield the site's origin."""

    class Handler(_QuietHandler):
        def end_headers(self) -> None:
            for name, value in (headers or {}).items():
                self.send_header(name, value)
            super().end_headers()

    with ThreadingHTTPServer(("127.0.0.1", 0), partial(Handler, directory=folder)) as server:
        thread = threading.Thread(target=server.serve_forever, args=(0.05,))
        thread.start()
        try:
            yield f"http://127.0.0.1:{server.server_port}"
        finally:
            server.shutdown()
            thread.join()


class _QuietHandler(SimpleHTTPRequestHandler):
    def handle(self) -> None:
        with contextlib.suppress(ConnectionError):  # a tab may close during a download
            super().handle()

    def log_message(self, format: str, *args: Any) -> None:
        pass
