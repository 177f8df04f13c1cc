"""The app's backend: it serves the keyboard page and the SDK, issues admission tokens, and tells the run's progress."""

from __future__ import annotations

import json
import secrets
import time
from collections.abc import Mapping
from http import HTTPStatus
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

from hansa.fleet.gateway.tokens import issue_token

PAGE = Path(__file__).parent / "page"
SDK = Path(__file__).resolve().parents[3] / "sdk" / "dist" / "browser"
TOKEN_SECONDS = 300


class Backend(ThreadingHTTPServer):
    """The server. It listens from the start, because the gateway's settings need its origin.

    Attributes:
        settings: what a real app would ship in its code, such as the gateway's URL and the two public keys.
        token_secret: the secret that it shares with the gateway.
        status: the run's status, such as "running".
    """

    def __init__(self, port: int) -> None:
        super().__init__(("127.0.0.1", port), _Handler)
        self.origin = f"http://127.0.0.1:{self.server_port}"
        self.settings: dict[str, Any] = {}
        self.token_secret = b""
        self.status = "running"
        self._history: list[dict[str, float | None]] = []
        self._round_start: float | None = None

    def record_round(self, round: int, metrics: Mapping[str, float]) -> None:
        """Record a finished round. Round 0 is the initial model."""
        self._round_start = time.monotonic()
        if round > 0:
            self._history.append(
                {
                    "round": round,
                    "reports": metrics.get("reports_accepted"),
                    "accuracy": metrics.get("device_accuracy"),
                    "epsilon": metrics.get("epsilon"),
                }
            )

    def describe_progress(self) -> dict[str, Any]:
        """Return the run's status, its finished rounds, and the time that is left in the current one."""
        seconds_left = None
        if self._round_start is not None:
            seconds_left = max(self.settings["roundSeconds"] - (time.monotonic() - self._round_start), 0.0)
        return {"status": self.status, "history": self._history, "secondsLeft": seconds_left}


class _Handler(SimpleHTTPRequestHandler):
    server: Backend
    extensions_map = {".js": "text/javascript", ".wasm": "application/wasm"}

    def do_GET(self) -> None:
        if self.path == "/api/settings":
            self._send_json(self.server.settings)
        elif self.path == "/api/progress":
            self._send_json(self.server.describe_progress())
        else:
            super().do_GET()

    def do_POST(self) -> None:
        if self.path != "/api/token":
            self.send_error(HTTPStatus.NOT_FOUND)
            return

        # The demo admits every visitor. A real backend authenticates the user first, and keeps one pseudonym for each
        # installation, so that nobody can fill a round with invented devices.
        population = self.server.settings["population"]
        self._send_json(
            {"token": issue_token(self.server.token_secret, population, secrets.token_hex(8), TOKEN_SECONDS)}
        )

    def translate_path(self, path: str) -> str:
        """Return the file for a URL's path: the SDK's below /hansa/, and otherwise the page's."""
        self.directory = str(SDK if path.startswith("/hansa/") else PAGE)
        return super().translate_path(path.removeprefix("/hansa"))

    def log_message(self, format: str, *args: Any) -> None:
        """Log nothing, because the terminal shows the rounds."""

    def _send_json(self, value: Any) -> None:
        body = json.dumps(value).encode()
        self.send_response(HTTPStatus.OK)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(body)))
        self.send_header("Cache-Control", "no-store")
        self.end_headers()
        self.wfile.write(body)
