"""Hubs share spooled frames through a folder or an S3 bucket, with the same guarantees for both."""

from __future__ import annotations

import asyncio
import contextlib
import threading
import time
from collections.abc import Callable, Collection, Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from unittest.mock import Mock

import pytest

from hansa.deployment.identity.keys import SealingKeys
from hansa.deployment.machine.retention import Retention
from hansa.deployment.process.logs import Log
from hansa.deployment.process.spool import Spool
from hansa.deployment.store import Database
from hansa.deployment.store.backends.blob_replicas import open_replicas
from hansa.errors import ConfigError, StoreError, Unavailable
from tests.deployment.s3 import KEY, SECRET, Bucket, bucket, use_bucket

BIG = 9 << 20
"""More than one part of an upload."""
KEYS = SealingKeys.make()


@pytest.fixture(autouse=True)
def _no_metadata_service(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "true")


class SharedStorage:
    """The frame storage that a federation's hubs share: a folder or a bucket."""

    def __init__(self, folder: Path, served: Bucket | None) -> None:
        self.folder, self.served = folder, served

    def machine(self, name: str, epoch: str = "e") -> Spool:
        if self.served is None:
            return Spool(self.folder / "shared", shared=True)
        return Spool(self.folder / name, copies=open_replicas("s3://hearts/frames", epoch, KEYS))

    def replica_path(self, frame: str) -> Path:
        """Return the file from which other machines read a frame."""
        if self.served is None:
            return self.folder / "shared" / frame
        return self.served.folder / "frames" / "e" / frame


@pytest.fixture(scope="module")
def served(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Bucket]:
    with bucket(tmp_path_factory.mktemp("s3")) as server:
        yield server


@pytest.fixture(params=["folder", pytest.param("s3", marks=pytest.mark.slow)])
def place(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> SharedStorage:
    if request.param == "folder":
        return SharedStorage(tmp_path, None)
    return SharedStorage(tmp_path, use_bucket(request.getfixturevalue("served"), monkeypatch))


def write_shared(spool: Spool, *parts: bytes) -> str:
    name = spool.write(parts)
    asyncio.run(spool.share(name))
    return name


def test_shared_frame_is_readable_on_other_machine(place: SharedStorage) -> None:
    first, second = place.machine("first"), place.machine("second")
    large, small = write_shared(first, bytes(BIG), b"end"), write_shared(first, b"small")
    second.verify(large)
    assert bytes(second.map(large)) == bytes(BIG) + b"end"
    second.fetch([small, "0" * 40])  # a missing frame raises only when it is read
    assert second.path(small).read_bytes() == b"small"
    with pytest.raises(StoreError, match=r"has no frame|not found"):
        second.map("0" * 40)


@pytest.mark.parametrize("harm", ["changed", "cut", "exchanged"])
def test_tampered_frame_is_rejected(harm: str, place: SharedStorage) -> None:
    name, other = (write_shared(place.machine("first"), content) for content in (b"frame" * 100, b"other" * 100))
    data = place.replica_path(name).read_bytes()
    corrupted = {
        "changed": data[:-1] + bytes([data[-1] ^ 1]),
        "cut": data[:-1],
        "exchanged": place.replica_path(other).read_bytes(),
    }
    place.replica_path(name).write_bytes(corrupted[harm])
    with pytest.raises(StoreError, match=r"checksum mismatch|corrupt copy"):
        place.machine("second").verify(name)


def test_remove_and_sweep_delete_replicas(place: SharedStorage) -> None:
    first, second = place.machine("first"), place.machine("second")
    referenced, removed, orphan = (write_shared(first, content) for content in (b"kept", b"removed", b"left"))
    first.remove(removed)
    first.purge()
    assert not place.replica_path(removed).exists()
    assert second.sweep({referenced}, second.files()) == 1
    second.purge()
    assert place.replica_path(referenced).exists() and not place.replica_path(orphan).exists()
    with pytest.raises(StoreError, match=r"has no frame|not found"):
        place.machine("third").map(orphan)


class BlockingReplicas:
    """A replica store whose uploads block until released."""

    def __init__(self) -> None:
        self.stored, self.started, self.released = set[str](), threading.Event(), threading.Event()

    def put(self, name: str, _: Path) -> None:
        self.started.set()
        self.released.wait(10)
        self.stored.add(name)

    def get(self, name: str, path: Path) -> None:
        raise StoreError(f"no {name} for {path}")

    def remove(self, names: Collection[str]) -> None:
        self.stored -= {*names}

    def names(self) -> list[str]:
        return [*self.stored]


def test_cancelled_upload_leaves_no_replica(tmp_path: Path) -> None:
    copies = BlockingReplicas()
    spool = Spool(tmp_path, copies=copies)
    name = spool.write([b"the update of hospital-a"])

    async def scenario() -> None:
        sharing = asyncio.ensure_future(spool.share(name))
        await asyncio.to_thread(copies.started.wait, 10)
        sharing.cancel()
        await asyncio.wait([sharing])
        spool.purge()  # the run is deleted
        copies.released.set()

    asyncio.run(scenario())  # returns once the upload has finished
    spool.purge()
    assert spool.files() == []


def test_matched_frames_are_read_without_the_store(tmp_path: Path) -> None:
    """A new leader matches in a thread, so that its event loop finds each frame intact or known to be lost."""
    first = Spool(tmp_path, shared=True)
    damaged, missing, lost = (first.write([content]) for content in (b"a", b"b", b"c"))
    replicas = {damaged: b"a", missing: b"b"}
    first.path(damaged).write_bytes(b"")
    first.path(missing).unlink()
    first.path(lost).unlink()

    def get(name: str, path: Path) -> None:
        if name not in replicas:
            raise StoreError("not found")
        path.write_bytes(replicas[name])

    copies = Mock(get=get, names=lambda: [*replicas])
    spool = Spool(tmp_path, copies=copies)
    spool.match([], [damaged, missing, lost])
    copies.get = lambda *_: pytest.fail("the store was asked")
    spool.verify(damaged)
    assert [bytes(spool.map(name)) for name in replicas] == [b"a", b"b"]
    with pytest.raises(StoreError, match="has no frame"):
        spool.verify(lost)


def test_stalled_store_delays_only_the_record_of_a_deletion(tmp_path: Path) -> None:
    released, audit = threading.Event(), Mock()
    spool = Spool(tmp_path / "spool", copies=Mock(remove=lambda _: released.wait(30)))
    name, orphan = spool.write([b"the update of hospital-a"]), spool.write([b"left by a crash"])

    async def scenario() -> None:
        with contextlib.closing(Database(tmp_path / "hub.db")) as database:
            retention = Retention(
                database, spool, audit, Log("hub"), 0, Mock(), lambda _: spool.remove(name), Mock(), time.time
            )
            spool.sweep((), [orphan])
            retention.forget("0" * 16, {})
            await asyncio.sleep(0.01)
            assert not audit.append.called and database.read("SELECT run FROM removals")
            released.set()
            async with asyncio.timeout(30):
                while database.read("SELECT run FROM removals"):  # noqa: ASYNC110
                    await asyncio.sleep(0.001)
            audit.append.assert_called_once_with("forgot", run="0" * 16)

    asyncio.run(scenario())


@contextlib.contextmanager
def serve_response(body: Callable[[BaseHTTPRequestHandler], bytes], status: int, pause: float = 0.0) -> Iterator[str]:
    """Serve one answer to all requests, with a pause before each 100 bytes; yield the address."""

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            self.send_response(status)
            sent = body(self)
            for name, value in (
                ("Content-Length", str(len(sent))),
                ("ETag", '"x"'),
                ("Last-Modified", "Thu, 01 Jan 2026 00:00:00 GMT"),
            ):
                self.send_header(name, value)
            self.end_headers()
            with contextlib.suppress(ConnectionError):
                for start in range(0, len(sent), 100):
                    time.sleep(pause)
                    self.wfile.write(sent[start : start + 100])

        def log_message(self, *_: object) -> None:
            pass

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        yield f"http://127.0.0.1:{server.server_port}"
        server.shutdown()


@pytest.mark.slow
def test_errors_omit_credentials_echoed_by_store(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    pytest.importorskip("obstore", reason="the extra 'site' is not installed")
    token = "tokenofatest"

    def echo_credentials(request: BaseHTTPRequestHandler) -> bytes:
        credentials = f"{request.headers['x-amz-security-token']} {request.headers['authorization']}"
        return f"{credentials}<Error><Code>ExpiredToken</Code><Token-0>{credentials}</Token-0></Error>".encode()

    with serve_response(echo_credentials, 400) as endpoint:
        credentials = {"AWS_ACCESS_KEY_ID": KEY, "AWS_SECRET_ACCESS_KEY": SECRET, "AWS_SESSION_TOKEN": token}
        for name, value in {"HOME": "/nowhere", "AWS_ENDPOINT_URL": endpoint, **credentials}.items():
            monkeypatch.setenv(name, value)
        copies = open_replicas("s3://hearts/frames", "e", KEYS)
        assert copies is not None
        with pytest.raises(Unavailable, match=r"status code: 400 ExpiredToken$") as raised:
            copies.get("0" * 40, tmp_path / "frame")
    assert not [secret for secret in (KEY, SECRET, token) if secret in str(raised.value)]
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", f"{SECRET}\n")  # as when read from a file
    with pytest.raises(ConfigError, match=r"^AWS_SECRET_ACCESS_KEY contains a newline"):
        open_replicas("s3://hearts/frames", "e", KEYS)


def test_oversized_download_is_aborted(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    pytest.importorskip("obstore", reason="the extra 'site' is not installed")
    monkeypatch.setattr("hansa.deployment.store.backends.s3._MAX_SEALED_BYTES", 1 << 10)
    with serve_response(lambda _: bytes(1 << 12), 200) as endpoint:
        for name, value in (
            ("AWS_ENDPOINT_URL", endpoint),
            ("AWS_ACCESS_KEY_ID", KEY),
            ("AWS_SECRET_ACCESS_KEY", SECRET),
        ):
            monkeypatch.setenv(name, value)
        copies = open_replicas("s3://hearts/frames", "e", KEYS)
        assert copies is not None
        with pytest.raises(StoreError, match="maximum frame size"):
            copies.get("0" * 40, tmp_path / "frame")
    assert not [*tmp_path.iterdir()]


@pytest.mark.slow
def test_download_may_outlast_the_timeout_while_it_progresses(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    pytest.importorskip("obstore", reason="the extra 'site' is not installed")
    monkeypatch.setattr("hansa.deployment.store.backends.s3._STALL_TIMEOUT", "2s")
    monkeypatch.setattr("hansa.deployment.store.backends.s3._RETRY_CONFIG", {"max_retries": 0})
    for pause, size, reason in ((0.05, 6000, "corrupt copy"), (3.5, 100, "(?i)timed ?out")):
        with serve_response(lambda _, size=size: bytes(size), 200, pause) as endpoint:
            for name, value in Bucket(tmp_path, endpoint).variables.items():
                monkeypatch.setenv(name, value)
            copies = open_replicas("s3://hearts/frames", "e", KEYS)
            assert copies is not None
            with pytest.raises(StoreError, match=reason):  # only a complete download is found to be corrupt
                copies.get("0" * 40, tmp_path / "frame")


@pytest.mark.slow
def test_corrupt_local_file_and_lost_replica_are_repaired(
    served: Bucket, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    place = SharedStorage(tmp_path, use_bucket(served, monkeypatch))
    spool = place.machine("first")
    name = write_shared(spool, b"frame")
    spool.path(name).write_bytes(b"FRAME")  # corrupted by a power failure
    spool.verify(name)
    assert spool.path(name).read_bytes() == b"frame"
    place.replica_path(name).unlink()
    restarted = place.machine("first")
    restarted.match([name, "0" * 40], [])
    assert place.replica_path(name).exists()
    restored = place.machine("restored", epoch="another")
    restored.sweep((), restored.files())
    restored.purge()
    assert place.replica_path(name).exists()


@pytest.mark.slow
def test_replicas_are_encrypted_and_errors_hide_credentials(
    served: Bucket, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    place = SharedStorage(tmp_path, use_bucket(served, monkeypatch))
    name = write_shared(place.machine("first"), b"the update of hospital-a" * 100)
    assert b"hospital" not in place.replica_path(name).read_bytes()
    texts = [str(place.machine("first").copies), repr(place.machine("first").copies)]

    def assert_unavailable(change: Callable[[], object]) -> None:
        change()
        with pytest.raises(Unavailable, match="the object store s3://hearts/frames: ") as raised:
            place.machine("third").map(name)
        texts.append(str(raised.value))

    assert_unavailable(lambda: monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", f"{SECRET}x"))
    assert_unavailable(lambda: monkeypatch.setenv("AWS_ENDPOINT_URL", "http://127.0.0.1:1"))
    assert not [text for text in texts if SECRET in text or KEY in text or "\n" in text]


@pytest.mark.slow
def test_credentials_are_read_from_aws_files(served: Bucket, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    place = SharedStorage(tmp_path, use_bucket(served, monkeypatch))
    for name in served.variables.keys() - {"AWS_EC2_METADATA_DISABLED"}:
        monkeypatch.delenv(name)
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("AWS_PROFILE", "hearts")
    (tmp_path / ".aws").mkdir()
    (tmp_path / ".aws" / "config").write_text(f"[profile hearts]\nendpoint_url = {served.endpoint}\n")
    file = tmp_path / ".aws" / "credentials"
    file.write_text(
        f"[default]\naws_access_key_id = x\n[hearts]\naws_access_key_id={KEY}\naws_secret_access_key={SECRET}\n"
    )
    assert place.replica_path(write_shared(place.machine("first"), b"frame")).exists()
    file.write_text(f"aws_secret_access_key={SECRET}\n")
    with pytest.raises(ConfigError, match="not a valid AWS configuration file") as raised:
        place.machine("first")
    assert SECRET not in str(raised.value)


@pytest.mark.parametrize(
    "url", ["s3://", "s3://a", "https://hearts/frames", "s3://hearts/../x", "s3://key:secret@hearts"]
)
def test_invalid_bucket_url_is_rejected(url: str) -> None:
    pytest.importorskip("obstore", reason="the extra 'site' is not installed")
    with pytest.raises(ConfigError, match="invalid objects URL"):
        open_replicas(url, "e", KEYS)
