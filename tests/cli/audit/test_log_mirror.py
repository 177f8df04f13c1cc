"""``hansa audit --log``: verifying a mirror, in a folder or on a web server, with only the log's public key."""

from __future__ import annotations

import functools
import http.server
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from hansa.cli import main
from hansa.crypto.transparency import opentimestamps
from hansa.crypto.transparency.merkle_tree import leaf_hash
from hansa.crypto.transparency.opentimestamps import write_branches
from hansa.crypto.transparency.signed_note import (
    Checkpoint,
    open_checkpoint,
    read_checkpoint,
    sign_checkpoint,
    write_key,
)
from hansa.crypto.transparency.witness import write_request
from hansa.deployment.audit_log import opentimestamps as anchoring
from hansa.deployment.audit_log.export import export
from hansa.deployment.audit_log.witness_server import WitnessServer, digest_of
from hansa.deployment.audit_log.writer import AuditLog
from tests.deployment.machine.chain import serving

KEY = Ed25519PrivateKey.from_private_bytes(bytes(range(32)))


def run_cli(capfd: pytest.CaptureFixture[str], *arguments: str, code: int = 0) -> str:
    with pytest.raises(SystemExit) as exit_info:
        main(["audit", *arguments])
    out, err = capfd.readouterr()
    assert (exit_info.value.code or 0) == code, err
    return out + err


def write_mirror(folder: Path, count: int) -> str:
    """Grow a log to ``count`` records, export its mirror, and return its verifier key."""
    with AuditLog(folder / "audit.log", lambda: 0.0, key=KEY, durable=False) as log:
        while log.head.n < count:
            log.append("admitted")
    export(folder / "audit.log", folder / "copy", KEY.public_key())
    return write_key(read_checkpoint((folder / "copy/checkpoint").read_text()).origin, KEY.public_key())


@pytest.fixture
def url(tmp_path: Path) -> Iterator[str]:
    """Serve the mirror from a static web server."""

    class Quiet(http.server.SimpleHTTPRequestHandler):
        def log_message(self, format: str, *args: object) -> None: ...

    with http.server.ThreadingHTTPServer(
        ("127.0.0.1", 0), functools.partial(Quiet, directory=tmp_path / "copy")
    ) as server:
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        yield f"http://127.0.0.1:{server.server_port}/"
        server.shutdown()
        thread.join()


def test_mirror_supports_verify_prove_and_watch(tmp_path: Path, url: str, capfd: pytest.CaptureFixture[str]) -> None:
    key, head_file = write_mirror(tmp_path, 5), tmp_path / "kept"
    options = ("--log", url, "--key", key, "--home", str(tmp_path / "none"))
    assert "5 records, mirror intact" in run_cli(capfd, "verify", *options)
    assert run_cli(capfd, "prove", "3", *options).startswith("c2sp.org/tlog-proof@v1\n")
    assert "5 records" in run_cli(capfd, "watch", "--head", str(head_file), *options)
    write_mirror(tmp_path, 9)
    assert "previous head at 5" in run_cli(capfd, "watch", "--head", str(head_file), *options)
    assert "consistent with the given head" in run_cli(capfd, "verify", "--head", str(head_file), *options)
    assert "HTTP 404 Not Found" in run_cli(capfd, "verify", "--log", f"{url}other", *options[2:], code=1)


def test_single_record_is_counted_in_the_singular(tmp_path: Path, capfd: pytest.CaptureFixture[str]) -> None:
    key = write_mirror(tmp_path, 1)
    options = ("--log", str(tmp_path / "copy"), "--key", key, "--home", str(tmp_path / "none"))

    assert run_cli(capfd, "verify", *options).startswith("1 record, mirror intact")
    assert run_cli(capfd, "watch", "--head", str(tmp_path / "head"), *options).startswith("1 record;")


def test_replaced_log_keeps_both_heads_as_evidence(tmp_path: Path, capfd: pytest.CaptureFixture[str]) -> None:
    first, second, head_file = tmp_path / "a", tmp_path / "b", tmp_path / "kept"
    for folder in (first, second):
        folder.mkdir()
        write_mirror(folder, 5)
    name = read_checkpoint((first / "copy/checkpoint").read_text()).origin
    home = ("--home", str(tmp_path / "none"))
    key = tmp_path / "key"
    key.write_text(write_key(name, KEY.public_key()))
    run_cli(capfd, "watch", "--head", str(head_file), "--log", str(first / "copy"), "--key", str(key), *home)
    output = run_cli(capfd, "verify", "--log", str(second / "copy"), "--key", str(key), *home, code=2)
    assert "the key belongs to" in output
    other = write_key(read_checkpoint((second / "copy/checkpoint").read_text()).origin, KEY.public_key())
    before = head_file.read_bytes()
    output = run_cli(
        capfd, "watch", "--head", str(head_file), "--log", str(second / "copy"), "--key", other, *home, code=2
    )
    assert "checkpoint origin mismatch" in output and f"{head_file}.other" in output
    assert head_file.read_bytes() == before
    assert (tmp_path / "kept.other").read_bytes() == (second / "copy/checkpoint").read_bytes()


@pytest.mark.parametrize(
    ("arguments", "why"),
    [
        (("verify", "--log", "x"), "public key is unknown"),
        (("verify", "--log", "x", "--key", "hurts+1+AQ"), "invalid log verifier key"),
        (("verify", "--log", "x", "--key", "hub.key"), "hub.key cannot be read: No such file"),
        (("watch",), "Missing option '--log'"),
        (("summary", "--log", "x"), "No such option"),
        (("prove", "--log", "x"), "Missing argument"),
        (("verify", "7", "--log", "x"), "unexpected extra argument"),
    ],
)
def test_invalid_arguments_are_reported(
    arguments: tuple[str, ...], why: str, tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    assert why in run_cli(capfd, *arguments, "--home", str(tmp_path / "none"), code=2)


def test_split_view_between_witnesses_keeps_both_heads(
    tmp_path: Path, capfd: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    """The log signs two different heads of the same size and sends one to each witness."""
    name, mirrors = "log", []
    key = write_key(name, KEY.public_key())
    serve_forever = WitnessServer.serve_forever

    def serve_until_ready(witness, address, on_ready):
        def interrupt(bound):
            on_ready(bound)
            raise KeyboardInterrupt

        serve_forever(witness, address, interrupt)

    monkeypatch.setattr(WitnessServer, "serve_forever", serve_until_ready)
    output = run_cli(capfd, "witness", str(tmp_path / "a.example"), "--key", key, "--listen", "127.0.0.1:0")
    assert "for hubs and nodes: a.example+" in output and "listens at http://127.0.0.1:" in output
    for root in (b"a", b"b"):
        folder = tmp_path / f"{root.decode()}.example"
        head = sign_checkpoint(Checkpoint(name, 1, leaf_hash(root)), KEY)
        WitnessServer(folder, {name: KEY.public_key()}).answer("/add-checkpoint", write_request(0, (), head))
        mirrors.append(folder / digest_of(name))
    head_file = tmp_path / "kept"
    options = ("watch", "--head", str(head_file), "--key", key, "--home", str(tmp_path / "none"))
    run_cli(capfd, *options, "--log", str(mirrors[0]))
    assert "the log signed both" in run_cli(capfd, *options, "--log", str(mirrors[1]), code=2)
    heads = [open_checkpoint(file.read_text(), KEY.public_key()) for file in (head_file, tmp_path / "kept.other")]
    assert heads[0].size == heads[1].size and heads[0].root != heads[1].root
    assert "Missing argument" in run_cli(capfd, "witness", "--key", key, code=2)


def test_mirror_head_is_timestamped_on_bitcoin(
    tmp_path: Path, capfd: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    calendar = anchoring.CALENDARS[0].encode()
    pending = write_branches(
        [opentimestamps.Branch((), bytes.fromhex("83dfe30d2ef90c8e"), bytes((len(calendar),)) + calendar)]
    )
    monkeypatch.setattr(anchoring, "_request", lambda *_: pending)
    key, folder = write_mirror(tmp_path, 5), tmp_path / "anchors"
    options = ("anchor", str(folder), "--log", str(tmp_path / "copy"), "--key", key, "--home", str(tmp_path / "none"))
    assert "5 records: no block yet" in run_cli(capfd, *options)
    monkeypatch.setattr(
        anchoring,
        "_request",
        lambda *_: write_branches([opentimestamps.Branch((), bytes.fromhex("0588960d73d71901"), b"\x07")]),
    )
    assert (
        f"5 records: Bitcoin block 7, according to the calendar; verify with: ots verify {folder}/5.head.ots"
        in run_cli(capfd, *options)
    )
    assert (folder / "5.head").read_text() == (tmp_path / "copy/checkpoint").read_text()


def test_mirror_head_is_timestamped_on_ethereum(tmp_path: Path, capfd: pytest.CaptureFixture[str]) -> None:
    key, folder = write_mirror(tmp_path, 5), tmp_path / "anchors"
    with serving() as chain:
        options = ("--ethereum", chain.address, "--home", str(tmp_path / "home"))
        send = ("anchor", str(folder), "--log", str(tmp_path / "copy"), "--key", key, *options)
        assert "5 records: no block yet" in run_cli(capfd, *send)
        chain.mine()
        output = run_cli(capfd, "verify-proof", str(folder / "5.head.ethereum-1"), *options)
        assert "5 records: mined at 1970-01-01 00:16:40 UTC with 0 later blocks" in output
        assert "No such option" in run_cli(capfd, "verify", *options, code=2)
