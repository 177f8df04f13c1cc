"""Whatever another process puts into a shared folder, nothing outside it is read, written or deleted."""

import os
import sys
from pathlib import Path

import numpy as np
import pytest
from safetensors.numpy import save

from hansa.client.tensor_file import TensorFile
from hansa.core import untrusted_folder
from hansa.core.untrusted_folder import SizeLimitError, UnsafeEntryError, UntrustedFolder

pytestmark = pytest.mark.skipif(sys.platform == "win32", reason="scripts are launched only on Linux and macOS")

PLANTS = {
    "link to a file": lambda path, outside: path.symlink_to(outside / "key"),
    "link to a folder": lambda path, outside: path.symlink_to(outside),
    "relative link": lambda path, outside: path.symlink_to(os.path.relpath(outside / "key", path.parent)),
    "link to nowhere": lambda path, outside: path.symlink_to(outside / "new"),
    "link to itself": lambda path, _: path.symlink_to(path.name),
    "hard link": lambda path, outside: path.hardlink_to(outside / "key"),
    "fifo": lambda path, _: os.mkfifo(path),
}


@pytest.fixture
def outside(tmp_path: Path):
    """A folder of the node's own, which every test must leave unchanged."""
    path = tmp_path / "outside"
    path.mkdir()
    path.chmod(0o750)
    (path / "key").write_text("secret")
    yield path
    assert {file.name: file.read_text() for file in path.iterdir()} == {"key": "secret"}
    assert path.stat().st_mode & 0o777 == 0o750


@pytest.fixture
def folder(tmp_path: Path, outside: Path):
    (tmp_path / "exchange" / "state" / "inner").mkdir(parents=True)
    (tmp_path / "kept").mkdir()
    opened = UntrustedFolder(tmp_path / "exchange")
    yield opened
    opened.delete()


@pytest.mark.parametrize("plant", PLANTS)
def test_planted_entry_is_neither_read_nor_written(folder, outside, tmp_path, plant):
    PLANTS[plant](folder.path / "entry", outside)
    PLANTS[plant](folder.path / "state" / "inner" / "entry", outside)
    for use in (
        lambda: folder.open("entry", 100),
        lambda: folder.overwrite("entry", b"new"),
        lambda: folder.is_empty("entry"),
        lambda: folder.copy_out("entry", tmp_path / "kept", 100),
        lambda: folder.copy_out("state", tmp_path / "kept", 100),
    ):
        with pytest.raises(UnsafeEntryError):
            use()
    with pytest.raises(FileExistsError):
        folder.copy_in("entry", tmp_path / "kept")

    folder.publish("entry", b"task")
    folder.remove("state")
    assert {path.name: path.read_bytes() for path in folder.path.iterdir()} == {"entry": b"task"}


@pytest.mark.parametrize("plant", PLANTS)
def test_entry_that_is_swapped_after_its_check_is_not_read(folder, outside, monkeypatch, plant):
    folder.publish("answer")
    get_status = untrusted_folder._get_status

    def check_and_swap(parent, name):
        status = get_status(parent, name)
        (folder.path / name).unlink()
        PLANTS[plant](folder.path / name, outside)
        return status

    with monkeypatch.context() as patches:
        patches.setattr(untrusted_folder, "_get_status", check_and_swap)
        with pytest.raises(OSError, match=r"symbolic link|regular file|hard links"):
            folder.open("answer", 100)


def test_replacing_the_folder_itself_redirects_nothing(folder, outside, tmp_path):
    folder.path.rename(tmp_path / "moved")
    folder.path.symlink_to(outside)
    folder.publish("stop")
    folder.remove("key")
    assert not folder.has("key") and (tmp_path / "moved" / "stop").exists()


def test_state_keeps_its_files_times_and_inner_links(folder, tmp_path):
    state = folder.path / "state"
    (state / "inner" / "weights").write_text("1")
    os.utime(state / "inner" / "weights", (5, 5))
    (state / "last").symlink_to("inner")
    (state / "best").symlink_to(state / "inner" / "weights")

    folder.copy_out("state", tmp_path / "kept", 3)
    folder.copy_in("next", tmp_path / "kept")
    for name in ("inner/weights", "last/weights", "best"):
        copy = folder.path / "next" / name
        assert (copy.read_text(), copy.stat().st_mtime, copy.resolve()) == ("1", 5, copy)


def test_sizes_and_counts_are_bounded(folder, tmp_path, monkeypatch):
    for name in ("answer", "state/a", "state/b"):
        (folder.path / name).write_bytes(bytes(60))
    with pytest.raises(SizeLimitError):
        folder.open("answer", 59)
    with pytest.raises(SizeLimitError):
        folder.copy_out("state", tmp_path / "kept", 100)

    (tmp_path / "other").mkdir()
    monkeypatch.setattr(untrusted_folder, "MAX_ENTRIES", 2)
    with pytest.raises(UnsafeEntryError, match="more than 2 files"):
        folder.copy_out("state", tmp_path / "other", 1000)


def test_deep_and_read_only_tree_is_rejected_and_removed(folder, tmp_path):
    deepest = folder.path.joinpath("state", *["d"] * 40)
    deepest.mkdir(parents=True)
    deepest.parent.chmod(0o500)
    with pytest.raises(UnsafeEntryError, match="levels"):
        folder.copy_out("state", tmp_path / "kept", 100)

    folder.remove("state")
    assert not list(folder.path.iterdir())


def test_answer_reads_like_safetensors_and_survives_truncation(folder):
    dtypes = ("?", "u1", "i1", "u2", "i2", "u4", "i4", "u8", "i8", "f2", "f4", "f8")
    tensors = {dtype: np.arange(40_000).reshape(2, -1).astype(dtype) for dtype in dtypes}  # above the read buffer
    tensors |= {"scalar": np.array(1.5), "empty": np.zeros((0, 3))}
    folder.publish("answer", save(tensors, {"key": "value"}))

    with folder.open("answer", 10**7) as stream:
        answer = TensorFile(stream, 10**7)
        assert answer.metadata() == {"key": "value"}
        for name, tensor in tensors.items():
            np.testing.assert_array_equal(answer.get_tensor(name), tensor, strict=True)

        os.truncate(folder.path / "answer", 10)
        with pytest.raises(ValueError, match="ends within"):
            answer.get_tensor("f8")
