"""Run folders of earlier releases open, and their interrupted runs give a model from which a new run starts."""

import json
import re
import shlex
import sys
import tarfile
from pathlib import Path

import numpy as np
import pytest

import hansa as hs
from hansa.artifacts.model_file import UNFINISHED
from hansa.artifacts.unfinished_model import read_mark
from hansa.cli.app import main
from hansa.core.message import encode
from hansa.core.params import Params
from hansa.core.tensor import Tensor
from hansa.errors import ConfigError, ResumeError
from hansa.horizontal import TrainTask
from hansa.migrations.frames import buffer_order, read_saved_model
from tests.migrations import old_runs
from tests.migrations.old_runs import CASES, simulate

RELEASES = Path(__file__).parent.parent / "releases"
WITHOUT_LEARNING = "learner.optimizer.learning_rate=1e-9"
"""A run with this setting ends with its initial model, whichever rows today's defaults hold out for testing."""
SLOW = ("sklearn", "torch", "secure")


def cases(*releases):
    return [
        pytest.param(release, name, marks=[pytest.mark.slow] * (name in SLOW))
        for release in releases
        for name in CASES[release]
        if name != "small-roster"
    ]


@pytest.fixture
def stored(tmp_path, monkeypatch):
    monkeypatch.setitem(sys.modules, old_runs.STORED_MODULE, old_runs)
    for release in CASES:
        with tarfile.open(old_runs.ARCHIVES / f"{release}.tar.xz") as archive:
            archive.extractall(tmp_path, filter="data")
    return tmp_path


@pytest.fixture
def first_release(tmp_path, monkeypatch):
    """Work in what 0.1.0 stored of plans with a ``[data]`` table."""
    with tarfile.open(RELEASES / "d7f8cfc" / "stored.tar.xz") as archive:
        archive.extractall(tmp_path, [one for one in archive if not one.name.startswith("homes")], filter="data")
    monkeypatch.chdir(tmp_path)


def predict_probabilities(folder):
    return hs.read_run(folder).predict_proba("tables/new.csv")["yes"]


def hansa(command):
    with pytest.raises(SystemExit) as end:
        main(command.split())
    return end.value.code or 0


@pytest.mark.parametrize(("release", "name"), cases(*CASES))
def test_interrupted_run_is_refused_and_its_last_model_starts_a_new_run(stored, release, name):
    cut = stored / f"{name}-cut"
    log = (cut / "metrics.jsonl").read_bytes()
    with pytest.raises(ResumeError, match=r"cannot resume.*Start a new run from that model"):
        simulate(release, name, folder=cut, resume=True)
    assert (cut / "metrics.jsonl").read_bytes() == log

    run = simulate(release, name, inputs={"model": cut / "model.safetensors"}).raise_if_failed()
    saved_round = int(read_mark(cut / "model.safetensors")[UNFINISHED])
    recorded = hs.read_run(cut).records[saved_round].metrics
    if name not in ("dpsgd", "secure"):  # peers each have a model of their own, and the secure run evaluates none
        assert run.history[0].metrics["test_loss"] == pytest.approx(recorded["test_loss"], rel=1e-4)


def test_refusal_gives_a_command_that_works(first_release, capsys):
    assert hansa("simulate fedavg.toml --resume runs/fedavg-interrupted") == 2
    message = " ".join(capsys.readouterr().err.split())
    with pytest.warns(UserWarning, match="last saved after round 2"):
        expected = predict_probabilities("runs/fedavg-interrupted")

    command = re.search(r"that model with: hansa (.*) \(in Python", message)[1]
    assert hansa(" ".join([*shlex.split(command), "--set", WITHOUT_LEARNING, "--out", "runs/warm"])) == 0
    assert predict_probabilities("runs/warm") == pytest.approx(expected, abs=1e-5)


@pytest.mark.slow(except_for=["True-0.1.0-fedbuff"])
@pytest.mark.parametrize(("release", "name"), cases("0.1.0"))
@pytest.mark.parametrize("checkpoint", [True, False])
def test_model_without_layout_has_its_original_order(stored, release, name, checkpoint):
    if not checkpoint:  # as in a fetched run
        (stored / name / "checkpoint.bin").unlink()
    np.testing.assert_array_equal(hs.read_run(stored / name).params.flat, np.load(stored / name / "flat.npy"))


@pytest.mark.slow
def test_commands_work_on_a_run_without_features(first_release, capsys):
    assert hansa("predict runs/fedavg tables/new.csv --json") == 0
    rows = np.loadtxt("tables/new.csv", delimiter=",", skiprows=1)
    truth = np.where(rows[:, :3].sum(axis=1) > 0, "yes", "no")
    assert np.mean(truth == json.loads(capsys.readouterr().out)) >= 0.9
    for run in ("runs/fedadam", "fetched/ada"):
        assert hansa(f"export {run} model.onnx") == 0
    assert hansa("watermark embed fetched/ada --key mark.key --out marked.safetensors") == 0
    assert hansa("watermark detect marked.safetensors --key mark.key") == 0


def test_predict_refuses_data_that_changed_since_the_run(first_release):
    table = Path("tables/rows/north.csv")
    table.write_text(table.read_text().replace("yes", "no"))
    with pytest.raises(ConfigError, match="no longer give the recorded test metrics"):
        hs.read_run("runs/fedavg").predict("tables/new.csv")


@pytest.mark.slow
def test_warm_start_from_a_run_without_states(first_release):
    assert hansa(f"simulate fedavg.toml --set inputs.model=run:fedavg --set {WITHOUT_LEARNING} --out runs/warm") == 0
    assert predict_probabilities("runs/warm") == pytest.approx(predict_probabilities("runs/fedavg"), abs=1e-5)


def test_saved_model_has_its_buffers_last():
    params = Params.of({"a": np.array([1.0]), "b": np.array([2.0]), "c": np.array([3.0])}, buffers=["c"])
    # Today's Layout refuses a buffer in front, so the names are swapped in the frame.
    old = encode(TrainTask(1, params)).replace(b"\x93\xa1a\xa1b\xa1c", b"\x93\xa1c\xa1a\xa1b")

    saved = read_saved_model(old)
    assert (saved.params.layout.names, saved.params.flat.tolist()) == (("a", "b", "c"), [2, 3, 1])
    assert buffer_order(old).apply(Tensor(np.array([4.0, 5, 6]))).array.tolist() == [5, 6, 4]
