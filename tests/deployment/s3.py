"""A local S3-compatible object store for tests: rclone serving a folder on the loopback interface."""

from __future__ import annotations

import contextlib
import os
import shutil
import socket
import subprocess
import time
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from importlib.util import find_spec
from pathlib import Path

import pytest

BUCKET, KEY, SECRET = "hearts", "keyofatest", "geheimesecretofatest"


@dataclass(frozen=True)
class Bucket:
    """A running object store with one bucket, whose objects are the files in ``folder``."""

    folder: Path
    endpoint: str

    @property
    def variables(self) -> Mapping[str, str]:
        """The environment variables for its clients."""
        return {
            "AWS_ACCESS_KEY_ID": KEY,
            "AWS_SECRET_ACCESS_KEY": SECRET,
            "AWS_ENDPOINT_URL": self.endpoint,
            "AWS_EC2_METADATA_DISABLED": "true",
        }

    def objects(self) -> list[Path]:
        """Return the files of all objects."""
        return [path for path in self.folder.rglob("*") if path.is_file()]


@contextlib.contextmanager
def bucket(folder: Path) -> Iterator[Bucket]:
    """Serve an empty bucket; the test is skipped where the programs are missing."""
    program = shutil.which("rclone")
    if program is None:
        pytest.skip("needs rclone from 1.65 on; conda-forge has it")
    if find_spec("obstore") is None:
        pytest.skip("the extra 'site' is not installed")
    (folder / BUCKET).mkdir(parents=True)
    with socket.create_server(("127.0.0.1", 0)) as probe:
        port = int(probe.getsockname()[1])
    address = f"127.0.0.1:{port}"
    process = subprocess.Popen(
        [program, "serve", "s3", "--addr", address, "--auth-key", f"{KEY},{SECRET}", "--dir-cache-time", "0s", "--no-cleanup", str(folder)],
        stderr=subprocess.DEVNULL, env={"PATH": os.environ["PATH"], "HOME": str(folder)},
    )  # fmt: skip
    try:
        deadline = time.monotonic() + 30
        while True:
            with contextlib.suppress(OSError), socket.create_connection(("127.0.0.1", port)):
                break
            assert process.poll() is None and time.monotonic() < deadline, "rclone does not start"
            time.sleep(0.01)
        yield Bucket(folder / BUCKET, f"http://{address}")
    finally:
        process.kill()
        process.wait()


def use_bucket(served: Bucket, monkeypatch: pytest.MonkeyPatch) -> Bucket:
    monkeypatch.setenv("HOME", "/nowhere")
    for name, value in served.variables.items():
        monkeypatch.setenv(name, value)
    for path in served.objects():
        path.unlink()
    return served
