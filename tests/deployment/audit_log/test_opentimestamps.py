"""OpenTimestamps: checkpoints get pending attestations from calendars, which are later upgraded to Bitcoin blocks."""

from __future__ import annotations

import hashlib
import http.server
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest

from hansa.crypto.transparency import opentimestamps
from hansa.crypto.transparency.opentimestamps import read_timestamp, write_branches
from hansa.deployment.audit_log import opentimestamps as anchoring
from hansa.deployment.audit_log.mirror import reader
from hansa.deployment.audit_log.opentimestamps import anchor
from hansa.errors import AuditError, LinkError
from tests.deployment.audit_log.checkpoints import make_checkpoint

PENDING, BITCOIN = bytes.fromhex("83dfe30d2ef90c8e"), bytes.fromhex("0588960d73d71901")


class Calendar:
    """A fake calendar: returns a pending attestation, and a Bitcoin one once ``block`` is set."""

    def __init__(self) -> None:
        self.address = ""
        self.claimed_address = ""
        self.block = b""
        self.repeats = 1
        self.digests: set[str] = set()

    def answer(self, path: str, body: bytes) -> bytes | None:
        if path == "/digest":
            self.digests.add(hashlib.sha256(body).hexdigest())
            address = (self.claimed_address or self.address).encode()
            pending = opentimestamps.Branch(((8, b""),), PENDING, bytes((len(address),)) + address)
            return write_branches([pending] * self.repeats)
        if self.block and path.removeprefix("/timestamp/") in self.digests:
            paths = [((0xF0, b"more" + bytes(n)), (8, b"")) for n in range(self.repeats)]
            return write_branches([opentimestamps.Branch(steps, BITCOIN, self.block) for steps in paths])
        return None


@pytest.fixture
def calendar(monkeypatch: pytest.MonkeyPatch) -> Iterator[Calendar]:
    fake = Calendar()

    class Handler(http.server.BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            body = fake.answer(self.path, self.rfile.read(int(self.headers.get("content-length", 0))))
            self.send_response(404 if body is None else 200)
            self.end_headers()
            self.wfile.write(body or b"")

        def do_POST(self) -> None:
            self.do_GET()

        def log_message(self, format: str, *args: object) -> None: ...

    with http.server.HTTPServer(("127.0.0.1", 0), Handler) as server:
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        fake.address = f"http://127.0.0.1:{server.server_port}"
        monkeypatch.setattr(anchoring, "CALENDARS", ("http://127.0.0.1:1", fake.address))  # the first one is down
        yield fake
        server.shutdown()
        thread.join()


def test_pending_proof_is_upgraded_to_block(tmp_path: Path, calendar: Calendar) -> None:
    folder = tmp_path / "anchors"
    assert anchor(make_checkpoint(9), folder) == [(9, 0)]
    assert anchor(make_checkpoint(12), folder) == [(9, 0), (12, 0)]
    calendar.block = b"\x07"
    assert anchor(make_checkpoint(12), folder) == [(9, 7), (12, 7)]
    (branch,) = read_timestamp(make_checkpoint(9).encode(), (folder / "9.head.ots").read_bytes())
    assert branch.steps == ((8, b""), (0xF0, b"more"), (8, b""))
    calendar.block = b""
    assert anchor(make_checkpoint(12), folder) == [(9, 7), (12, 7)], "a completed proof needs no calendar"


def test_rewritten_log_or_corrupt_proof_is_rejected(tmp_path: Path, calendar: Calendar) -> None:
    assert anchor(make_checkpoint(9), tmp_path / "anchors") == [(9, 0)]
    with pytest.raises(AuditError, match="different checkpoint of 9 records"):
        anchor(make_checkpoint(9, b"\x01" * 32), tmp_path / "anchors")
    (tmp_path / "anchors" / "9.head.ots").write_bytes(b"damaged")
    with pytest.raises(AuditError, match="invalid OpenTimestamps proof"):
        anchor(make_checkpoint(9), tmp_path / "anchors")


def test_attestation_naming_other_calendar_is_rejected(tmp_path: Path, calendar: Calendar) -> None:
    calendar.claimed_address = "http://intranet.example"
    with pytest.raises(LinkError, match="no calendar returned a timestamp"):
        anchor(make_checkpoint(9), tmp_path / "anchors")
    calendar.claimed_address = ""
    assert anchor(make_checkpoint(9), tmp_path / "anchors") == [(9, 0)], "it can be tried again"


def test_flooding_calendar_leaves_readable_proof(tmp_path: Path, calendar: Calendar) -> None:
    """Extending every pending branch with every attestation would grow the proof past its size limit."""
    calendar.repeats, calendar.block = 60, b"\x07"
    assert anchor(make_checkpoint(9), tmp_path / "anchors") == [(9, 7)]
    assert anchor(make_checkpoint(9), tmp_path / "anchors") == [(9, 7)]


def test_failed_timestamp_is_retried_with_next_checkpoint(tmp_path: Path, calendar: Calendar) -> None:
    folder, calendar.claimed_address = tmp_path / "anchors", "http://intranet.example"
    with pytest.raises(LinkError):
        anchor(make_checkpoint(9), folder)
    (folder / "old.head.ots").write_bytes(b"a file of another tool")
    calendar.claimed_address = ""
    assert anchor(make_checkpoint(12), folder) == [(9, 0), (12, 0)]


def test_malformed_http_response_raises_link_error(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    class Garbled(http.server.BaseHTTPRequestHandler):
        def handle(self) -> None:
            self.wfile.write(b"what is this\r\n")
            self.rfile.read()

    with http.server.HTTPServer(("127.0.0.1", 0), Garbled) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        url = f"http://127.0.0.1:{server.server_port}"
        monkeypatch.setattr(anchoring, "CALENDARS", (url,))
        with pytest.raises(LinkError, match="not HTTP"):
            anchor(make_checkpoint(9), tmp_path / "anchors")
        with pytest.raises(LinkError, match="not HTTP") as raised:
            reader(f"{url}/hunter2?key=hunter2")("checkpoint", 9)
        server.shutdown()
    assert "hunter2" not in str(raised.value)
