"""The run folder: its files, checkpoints, and crash consistency."""

from __future__ import annotations

import csv
import json
import math
import os
import signal
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st
from safetensors.numpy import load_file

from hansa.core.params import Params
from hansa.errors import ConfigError, ResumeError
from hansa.monitoring import RoundRecord, RunEnd, RunFolder, RunInfo
from hansa.monitoring.run_folder import environment, numbered

INFO = RunInfo("digits", 'name = "digits"\n', "abc", 5, 3, 650, settings={"workers": 1})
END = RunEnd("completed", "", 1.5, {"TrainTask": {"messages": 3, "bytes": 99}})


def record(number: int, loss: float = 0.5) -> RoundRecord:
    parties = {f"client-{i}": {"accuracy": number / 7 + i, "examples": 4.0} for i in range(3)}
    return RoundRecord(number, {"test_loss": loss, "test_accuracy": 1 / (number + 3)}, parties, "", 2.0 * number, 0.1)


def start_run(path: Path, rounds: int = 0) -> tuple[RunFolder, list[RoundRecord]]:
    folder = RunFolder(path)
    folder.begin(INFO)
    records = [record(number) for number in range(rounds)]
    for entry in records:
        folder.round(entry)
    return folder, records


def status(path: Path) -> str:
    return str(json.loads((path / "status.json").read_text())["status"])


def lines(path: Path) -> list[str]:
    return (path / "metrics.jsonl").read_text().splitlines()


def test_status_is_updated_at_begin_and_end(tmp_path: Path) -> None:
    folder, _ = start_run(tmp_path / "run", 2)
    assert status(folder.path) == "running"
    folder.end(RunEnd("failed", "client-1, round 1: it broke", 1.0, {}, {"client-1": "ValueError: x"}))
    content = json.loads((folder.path / "status.json").read_text())
    assert (content["status"], content["cause"]) == ("failed", "client-1, round 1: it broke")
    assert content["failures"] == {"client-1": "ValueError: x"}
    assert (folder.path / "report.html").exists()


def test_round_is_flushed_immediately(tmp_path: Path) -> None:
    folder, _ = start_run(tmp_path, 3)
    assert [json.loads(line)["round"] for line in lines(tmp_path)] == [0, 1, 2]
    assert json.loads(lines(tmp_path)[2])["metrics"]["test_accuracy"] == 1 / 5
    folder.round(record(3))
    assert len(lines(tmp_path)) == 4


def test_csv_has_union_of_columns(tmp_path: Path) -> None:
    folder, records = start_run(tmp_path, 1)
    folder.round(
        RoundRecord(1, {"train_loss": 0.25}, {'a "b", c': {"accuracy": 1.0}}, "client-2: late\nand wrong", 0, 0.1)
    )
    folder.end(END)
    with (tmp_path / "metrics.csv").open(newline="") as table:
        rows = list(csv.DictReader(table))
    assert rows[0]["test_loss"] == repr(records[0].metrics["test_loss"]) and rows[0]["train_loss"] == ""
    assert rows[1]["train_loss"] == "0.25" and rows[1]["note"] == "client-2: late\nand wrong"
    with (tmp_path / "parties.csv").open(newline="") as table:
        assert [row["party"] for row in csv.DictReader(table)] == ["client-0", "client-1", "client-2", 'a "b", c']


def test_model_round_trips(tmp_path: Path) -> None:
    params = Params.of({"weight": np.arange(6, dtype=np.float32).reshape(2, 3), "bias": np.ones(2, np.float32)})
    RunFolder(tmp_path).write_model(params)
    tensors = load_file(tmp_path / "model.safetensors")
    assert tensors["weight"].tolist() == [[0, 1, 2], [3, 4, 5]] and tensors["bias"].tolist() == [1, 1]


def test_existing_run_is_not_overwritten(tmp_path: Path) -> None:
    folder, _ = start_run(tmp_path / "run")
    with pytest.raises(ConfigError, match="already holds a run"):
        RunFolder(folder.path)
    RunFolder(folder.path, resume=True)


def test_replace_deletes_only_run_files(tmp_path: Path) -> None:
    folder, _ = start_run(tmp_path / "run", 3)
    folder.end(END)
    (folder.path / "notes.txt").write_text("mine")
    again = RunFolder(folder.path, replace=True)
    assert (folder.path / "report.html").exists(), "the old run stays until the new one begins"
    again.begin(INFO)
    assert lines(folder.path) == [] and not (folder.path / "report.html").exists()
    assert (folder.path / "notes.txt").read_text() == "mine"


def test_folders_are_numbered(tmp_path: Path) -> None:
    assert numbered(tmp_path / "run") == tmp_path / "run"
    for name in ("run-1", "run-9", "run-old", "run-10"):
        (tmp_path / name).mkdir()
    assert numbered(tmp_path / "run-*") == tmp_path / "run-11"
    assert numbered(tmp_path / "new" / "run-*") == tmp_path / "new" / "run-1"


def test_uncreatable_folder_is_reported(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("")
    with pytest.raises(ConfigError, match="cannot be created"):
        RunFolder(tmp_path / "file" / "run")


def test_environment_has_no_user_or_host_data() -> None:
    content = json.dumps(environment())
    for secret in (os.getcwd(), os.path.expanduser("~"), *filter(lambda v: len(v) > 6, os.environ.values())):
        assert secret not in content


@pytest.fixture(autouse=True, scope="module")
def opaque_snapshots():
    """Let any bytes stand for a snapshot, whose content is no concern of a run folder."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("hansa.artifacts.checkpoint_file.upgrade_snapshot", lambda content: content)
        yield


def load_checkpoint(folder: RunFolder) -> tuple[bytes, list[RoundRecord]]:
    snapshot, records = folder.checkpoint()
    return bytes(snapshot), records


values = st.floats(allow_nan=True, allow_infinity=True)


@given(st.lists(st.dictionaries(st.text(max_size=5), values, max_size=3), max_size=6), st.binary(max_size=50))
def test_checkpoint_round_trips(
    tmp_path_factory: pytest.TempPathFactory, rounds: list[dict[str, float]], frame: bytes
) -> None:
    path = tmp_path_factory.mktemp("run")
    folder, _ = start_run(path)
    history = [RoundRecord(i, metrics, {"p": metrics}, "", 0.5, 0.1) for i, metrics in enumerate(rounds)]
    for entry in history:
        folder.round(entry)
    folder.write_checkpoint([frame[:7], memoryview(frame)[7:]], history)
    again, records = RunFolder(path, resume=True).checkpoint()
    assert again == frame
    for before, after in zip(history, records, strict=True):
        expected = {name: value if math.isfinite(value) else None for name, value in before.metrics.items()}
        assert {name: value if math.isfinite(value) else None for name, value in after.metrics.items()} == expected


def test_resume_discards_rounds_after_checkpoint(tmp_path: Path) -> None:
    folder, records = start_run(tmp_path, 3)
    folder.write_checkpoint([b"frame"], records)
    checkpointed = lines(tmp_path)
    folder.round(record(3))
    with (tmp_path / "metrics.jsonl").open("a") as out:
        out.write('{"round": 4, "metr')  # killed in the middle of a line
    resumed = RunFolder(tmp_path, resume=True)
    assert load_checkpoint(resumed) == (b"frame", records)
    assert len(lines(tmp_path)) == 5, "nothing is truncated before begin()"
    resumed.begin(INFO)
    assert lines(tmp_path) == checkpointed
    resumed.round(record(3))
    resumed.write_checkpoint([b"later"], [*records, record(3)])
    assert load_checkpoint(RunFolder(tmp_path, resume=True)) == (b"later", [*records, record(3)])


def test_checkpoint_writes_unreported_history(tmp_path: Path) -> None:
    folder, _ = start_run(tmp_path)
    folder.write_checkpoint([b"frame"], [record(0), record(1)])
    assert load_checkpoint(RunFolder(tmp_path, resume=True)) == (b"frame", [record(0), record(1)])


def test_checkpoint_size_is_independent_of_history(tmp_path: Path) -> None:
    folder, records = start_run(tmp_path, 1)
    folder.write_checkpoint([b"frame"], records)
    size = (tmp_path / "checkpoint.bin").stat().st_size
    for number in range(1, 200):
        folder.round(record(number))
        records.append(record(number))
    folder.write_checkpoint([b"frame"], records)
    assert (tmp_path / "checkpoint.bin").stat().st_size == size


def test_missing_checkpoint_is_reported(tmp_path: Path) -> None:
    with pytest.raises(ResumeError, match="holds no checkpoint"):
        RunFolder(tmp_path / "new", resume=True).checkpoint()


@pytest.mark.parametrize("offset", range(0, 60, 7))
def test_corrupt_checkpoint_is_rejected(tmp_path: Path, offset: int) -> None:
    folder, records = start_run(tmp_path, 2)
    folder.write_checkpoint([bytes(40)], records)
    path = tmp_path / "checkpoint.bin"
    raw = bytearray(path.read_bytes())
    for damage in (bytes([*raw[:offset], raw[offset] ^ 1, *raw[offset + 1 :]]), bytes(raw[:offset]), bytes(raw) + b"x"):
        path.write_bytes(damage)
        with pytest.raises(ResumeError, match="is damaged"):
            RunFolder(tmp_path, resume=True).checkpoint()


@pytest.mark.parametrize("damage", ["gone", "short", "changed"])
def test_mismatched_metrics_file_is_rejected(tmp_path: Path, damage: str) -> None:
    folder, records = start_run(tmp_path, 2)
    folder.write_checkpoint([b"frame"], records)
    path = tmp_path / "metrics.jsonl"
    if damage == "gone":
        path.unlink()
    else:
        path.write_bytes(path.read_bytes()[:-1] if damage == "short" else path.read_bytes().replace(b"0.5", b"0.6"))
    with pytest.raises(ResumeError, match=r"metrics.jsonl in .* does not match the checkpoint"):
        RunFolder(tmp_path, resume=True).checkpoint()


WRITER_SCRIPT = """
import sys
from pathlib import Path
from hansa.monitoring import RunFolder
from tests.monitoring.test_run_folder import INFO, record
folder = RunFolder(Path(sys.argv[1]))
folder.begin(INFO)
history = []
print("begun", flush=True)
while True:
    history.append(record(len(history)))
    folder.round(history[-1])
    folder.write_checkpoint([len(history).to_bytes(4, "big")] * 50_000, history)
    print(len(history), flush=True)
"""


@pytest.mark.slow
@pytest.mark.parametrize("after", [1, 2, 9])
def test_checkpoint_survives_sigkill(tmp_path: Path, after: int) -> None:
    root = Path(__file__).parents[2]
    path = tmp_path / "run"
    writer = subprocess.Popen(
        [sys.executable, "-c", WRITER_SCRIPT, str(path)], cwd=root, stdout=subprocess.PIPE, text=True,
        env={**os.environ, "PYTHONPATH": os.pathsep.join([str(root / "src"), str(root)])},
    )  # fmt: skip
    assert writer.stdout is not None
    for line in writer.stdout:
        if line.strip() == str(after):
            break
    writer.send_signal(signal.SIGKILL)
    writer.wait()
    writer.stdout.close()
    frame, records = RunFolder(path, resume=True).checkpoint()
    count = int.from_bytes(frame[:4], "big")
    assert count >= after and frame == bytes(frame[:4]) * 50_000
    assert records == [record(number) for number in range(count)]
    assert status(path) == "running"


def test_message_statistics_are_sorted(tmp_path: Path) -> None:
    counts = {"messages": 1, "bytes": 2}
    for name, kinds in (("a", ("TrainTask", "Contribution")), ("b", ("Contribution", "TrainTask"))):
        folder, _ = start_run(tmp_path / name)
        folder.end(RunEnd("completed", "", 1.0, dict.fromkeys(kinds, counts)))
    assert (tmp_path / "a/messages.json").read_bytes() == (tmp_path / "b/messages.json").read_bytes()
