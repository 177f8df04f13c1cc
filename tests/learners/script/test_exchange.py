"""The files and pipes through which a node and a script exchange tasks and answers."""

import os
import re
import sys
import time

import numpy as np
import pytest
from safetensors import safe_open

import hansa as hs
from hansa.client import doorbell, exchange
from hansa.client.doorbell import Doorbell
from tests.learners.script.scripts import simulate

pytestmark = pytest.mark.skipif(sys.platform == "win32", reason="scripts need POSIX")

FOREVER = 10**6
"""A pause that a test would not outlive."""


@pytest.fixture
def bells():
    pair = Doorbell(), Doorbell()
    yield pair
    for bell in pair:
        bell.close()


def test_safetensors_reads_a_message_as_an_earlier_release_would(tmp_path):
    dtypes = ("?", "u1", "i1", "u2", "i2", "u4", "i4", "u8", "i8", "f2", "f4", "f8")
    tensors = {dtype: np.arange(15).reshape(3, 5).astype(dtype) for dtype in dtypes}
    tensors["scalar"] = np.array(1.5)
    tensors["empty"] = np.zeros((0, 3))
    tensors["größe"] = np.arange(12.0).reshape(3, 4).T
    tensors["strided"] = np.arange(12.0)[::3]
    exchange.write_message(tmp_path / "1.task", {"round": 1}, {**tensors, "big-endian": np.arange(3, dtype=">i4")})

    with safe_open(tmp_path / "1.task", "np") as oracle, exchange.open_message(tmp_path / "1.task") as message:
        for file in (oracle, message):
            assert exchange.read_header(file)["round"] == 1
            assert file.get_tensor("big-endian").tolist() == [0, 1, 2]
            for name, tensor in tensors.items():
                np.testing.assert_array_equal(file.get_tensor(name), tensor, strict=True)
                assert file.get_tensor(name).flags.writeable


@pytest.mark.parametrize("former_size", [None, 1, 1000])
def test_recycled_file_leaves_no_trace_in_a_message(tmp_path, former_size):
    if former_size is not None:
        exchange.write_message(tmp_path / "1.answer", {}, {"w": np.ones(former_size)})
    exchange.write_message(tmp_path / "2.answer", {}, {"w": np.arange(9.0)}, recycled=tmp_path / "1.answer")

    assert os.listdir(tmp_path) == ["2.answer"]
    with safe_open(tmp_path / "2.answer", "np") as oracle:
        assert oracle.get_tensor("w").tolist() == list(range(9))


@pytest.mark.parametrize(
    ("shape", "dtype", "fits"), [((2, 3), "f4", True), ((3, 2), "f4", False), ((2, 3), "i4", False)]
)
def test_tensor_is_read_into_a_buffer_only_if_it_fits(tmp_path, shape, dtype, fits):
    tensor = np.arange(6, dtype="f4").reshape(2, 3)
    buffer = np.zeros(shape, dtype)
    exchange.write_message(tmp_path / "1.answer", {}, {"w": tensor})

    with exchange.open_message(tmp_path / "1.answer") as message:
        np.testing.assert_array_equal(message.get_tensor("w", buffer=buffer), tensor, strict=True)
    assert buffer.any() == fits


def test_tensor_of_an_unknown_dtype_is_named():
    with pytest.raises(TypeError, match="'labels'"):
        exchange.encode_message({}, {"labels": np.array(["a"])})


def test_bell_that_has_rung_ends_the_next_pause_and_never_blocks(tmp_path, bells):
    node, script = bells
    node.create(tmp_path / "bell")
    script.open(tmp_path / "bell")

    for _ in range(70_000):  # more than a pipe holds
        node.ring()
    script.wait(FOREVER)


@pytest.mark.parametrize("fault", ["missing", "unsupported"])
def test_without_a_pipe_a_pause_has_its_full_length(tmp_path, bells, monkeypatch, fault):
    def refuse(path):
        raise PermissionError

    pauses = []
    monkeypatch.setattr(doorbell.time, "sleep", pauses.append)
    node, script = bells
    if fault == "unsupported":
        monkeypatch.setattr(os, "mkfifo", refuse)
        node.create(tmp_path / "bell")
    script.open(tmp_path / "bell")

    node.ring()
    script.wait(5.0)
    assert pauses == [5.0]


@pytest.mark.slow
def test_node_rings_for_each_task_and_script_for_each_answer(tmp_path, monkeypatch):
    # Neither side empties its pipe, so the script finds in each the number of rings so far.
    source = """
        import os, time
        import numpy as np
        from hansa import client

        client.doorbell.Doorbell.wait = lambda self, seconds: time.sleep(seconds)
        folder = os.environ["HANSA_EXCHANGE"]
        pipes = {name: os.open(f"{folder}/{name}", os.O_RDONLY | os.O_NONBLOCK) for name in ("task-bell", "answer-bell")}
        model = {"w": np.zeros(2)}
        for task in client.rounds(model):
            client.send(model, examples=1)

        for name, pipe in pipes.items():
            print(name, len(os.read(pipe, 100)))
    """
    monkeypatch.setattr(Doorbell, "wait", lambda self, seconds: time.sleep(seconds))
    simulate(tmp_path, source=source, parties={"a": {"target": 0}}, protocol=hs.FedAvg(rounds=3, cohort=1))

    log = (tmp_path / "run/logs/party-a.log").read_text()
    answers = len(re.findall(r" (train|evaluate), round", log))
    assert answers >= 3
    assert f"answer-bell {answers}\n" in log
    assert re.search(f"task-bell ({answers}|{answers + 1})\n", log)  # the ring for the final model may still be due


@pytest.mark.slow
@pytest.mark.parametrize("is_linked", [False, True])
def test_task_overwrites_an_earlier_one_unless_its_file_has_another_name(tmp_path, is_linked):
    # The script holds every task's file open, so that no new file can get the inode of a deleted one.
    source = f"""
        import os, pathlib
        import numpy as np
        from hansa import client

        folder = pathlib.Path(os.environ["HANSA_EXCHANGE"])
        model = {{"w": np.zeros(2)}}
        files = []
        for task in client.rounds(model):
            path = max(folder.glob("*.task"), key=lambda path: int(path.stem))
            files.append(path.open("rb"))
            if {is_linked}:
                os.link(path, path.with_suffix(".kept"))
            model["w"] += 1
            client.send(model, examples=1)

        print("files:", len({{os.fstat(file.fileno()).st_ino for file in files}}), "model:", model["w"])
    """
    simulate(tmp_path, source=source, parties={"a": {"target": 0}}, protocol=hs.FedAvg(rounds=5, cohort=1))

    expected_files = 5 if is_linked else 2
    assert f"files: {expected_files} model: [5. 5.]" in (tmp_path / "run/logs/party-a.log").read_text()
