"""Run folders of earlier releases open, and their interrupted runs resume to the end that the release itself reached."""

import json
import shutil
import tarfile
from pathlib import Path

import numpy as np
import pytest

import hansa as hs
from hansa.aggregation.contributions import Contribution
from hansa.cli.app import main
from hansa.core.message import decode, encode, tag_in
from hansa.core.params import Params
from hansa.core.tensor import Tensor
from hansa.deployment.guard.policy import Policy, RunRequest, check
from hansa.errors import ConfigError, MalformedMessage, PolicyRefused, ResumeError
from hansa.horizontal import TrainTask
from hansa.migrations.frames import buffer_order, upgrade_frame
from hansa.migrations.messages import SnapshotV1, TrainTaskV1
from hansa.simulation import FaultPlan, Simulation
from tests.compat import old_runs
from tests.compat.old_runs import CASES, Interrupt, simulate

RELEASES = Path(__file__).parent.parent / "releases"
SLOW = ("sklearn", "torch", "secure")


def cases(*releases):
    return [
        pytest.param(release, name, marks=[pytest.mark.slow] * (name in SLOW))
        for release in releases
        for name in CASES[release]
        if name != "small-roster"
    ]


@pytest.fixture
def stored(tmp_path):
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


def hansa(command):
    with pytest.raises(SystemExit) as end:
        main(command.split())
    return end.value.code or 0


@pytest.mark.slow
@pytest.mark.parametrize(("release", "name"), cases(*CASES))
def test_resumes_to_same_model_across_a_second_interruption(stored, release, name):
    cut = stored / f"{name}-cut"
    copy = shutil.copytree(cut, stored / "copy")
    assert simulate(release, name, cut, resume=True, trackers=[Interrupt(4)]).status == "interrupted"
    run, expected = simulate(release, name, cut, resume=True).raise_if_failed(), hs.read_run(stored / name)
    # In "secure", one client had sent a masked input in 0.2.0's encoding for a closed round. Its program is dropped, which
    # shifts the random faults after the checkpoint of round 2. So its model is compared with a single resume.
    reference = simulate(release, name, copy, resume=True) if name == "secure" else expected
    for tensor, values in reference.params.tensors().items():
        np.testing.assert_allclose(run.params[tensor], values, atol=1e-5)
    times, expected_times = ([record.time for record in records] for records in (run.history, expected.records))
    end = 3 if name == "secure" else None
    assert len(times) == len(expected_times) and times[:end] == pytest.approx(expected_times[:end])


@pytest.mark.slow
def test_client_in_a_secure_sum_below_todays_threshold_is_dropped(stored):
    run = simulate("0.2.0", "small-roster", stored / "small-roster-cut", resume=True)
    assert [record.round for record in run.history] == [*range(7)]

    # So many messages are lost that every round misses its quorum.
    assert run.status == "failed"
    assert "no round had enough updates" in str(run.error)


@pytest.mark.parametrize(("release", "name"), [("0.1.0", "fedbuff"), ("0.2.0", "secure")])
def test_old_checkpoint_of_other_settings_is_refused(stored, release, name):
    cut = stored / f"{name}-cut"
    others = [Simulation(faults=old_runs.FAULTS), Simulation(faults=FaultPlan(drop=0.1), devices=old_runs.DEVICES)]
    for change in [{"seed": 1}, *({"settings": settings} for settings in others)]:
        with pytest.raises(ResumeError, match="resume with its original settings"):
            simulate(release, name, cut, resume=True, **change)


@pytest.mark.slow(except_for=["True-0.1.0-fedbuff"])
@pytest.mark.parametrize(("release", "name"), cases("0.1.0"))
@pytest.mark.parametrize("checkpoint", [True, False])
def test_model_without_layout_has_its_original_order(stored, release, name, checkpoint):
    if not checkpoint:  # as in a fetched run
        (stored / name / "checkpoint.bin").unlink()
    np.testing.assert_array_equal(hs.read_run(stored / name).params.flat, np.load(stored / name / "flat.npy"))


def test_best_model_that_was_not_kept_is_not_invented(first_release):
    frame = Path("runs/fedavg/checkpoint.bin").read_bytes()[40:]
    snapshot = decode(upgrade_frame(frame), SnapshotV1)
    role = hs.Plan.load("fedavg.toml").protocol.roles(hs.learners.Softmax(), hs.mean())["server"]
    state = decode(snapshot.letters[snapshot.states["server"]], role.saves)
    assert state.best.round < state.round
    assert role.best(state, None) is None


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
    Path("next.toml").write_text(Path("fedadam.toml").read_text() + '\n[inputs]\nmodel = "run:fedadam"\n')
    first = hs.simulate("next.toml").raise_if_failed().history[0]
    assert first.metrics["test_loss"] == pytest.approx(hs.read_run("runs/fedadam").metrics["test_loss"])


def test_policy_accepts_the_dpsgd_digest_of_either_release(first_release):
    plan, former = hs.Plan.load("dpsgd.toml"), hs.read_run("runs/dpsgd").status["digest"]
    assert plan.digests == ("013f34031f48f8f87b340dea78fb16b6bf292fd7ed2b69421070521773fec6e1", former)
    assert (str(plan.digest), plan.digest == former, plan.digest != "0" * 64) == (plan.digests[0], True, True)

    def judge(listed, requested):
        lists = {"protocols": ("dpsgd",), "learners": ("softmax",), "submitters": ("ada",), "data": ("d",)}
        policy = Policy(**lists, digests=(listed,), least_parties=1)
        check(policy, plan, RunRequest("r", requested, "ada", "d", ("a", "b", "c"), ""))

    judge(former, plan.digests[0])
    judge(plan.digests[0], former)
    with pytest.raises(PolicyRefused, match="digests"):
        judge("0" * 64, former)


def test_dpsgd_plan_with_a_stage_of_the_first_release_opens_with_a_warning():
    with pytest.warns(UserWarning, match="uses no aggregation"):
        plan = hs.Plan(hs.decentralized.DecentralizedSGD(rounds=2), hs.learners.Softmax(), hs.clip(1.0) | hs.mean())
    assert 'name = "clip"' in plan.to_toml()
    with pytest.raises(ConfigError, match="uses no aggregation"):
        hs.Plan(hs.decentralized.DecentralizedSGD(rounds=2), hs.learners.Softmax(), hs.clip(1.0) | hs.secure_sum())


def test_upgrade_frame_is_idempotent(stored):
    for name in CASES["0.1.0"]:
        snapshot = upgrade_frame((stored / f"{name}-cut" / "checkpoint.bin").read_bytes()[40:])
        assert upgrade_frame(snapshot) == snapshot
        frames = decode(snapshot, SnapshotV1).letters
        assert [*map(upgrade_frame, frames)] == frames
        assert not {"hansa.train-task/1", "hansa.peer-state/1"} & {*map(tag_in, frames)}


def test_upgrade_frame_moves_buffers_last():
    params = Params.of({"a": np.array([1.0]), "b": np.array([2.0]), "c": np.array([3.0])}, buffers=["c"])
    # Today's Layout refuses a buffer in front, so the names are swapped in the frame.
    old = encode(TrainTaskV1(1, params)).replace(b"\x93\xa1a\xa1b\xa1c", b"\x93\xa1c\xa1a\xa1b")
    task = decode(upgrade_frame(old), TrainTask)
    assert (task.params.layout.names, task.params.flat.tolist()) == (("a", "b", "c"), [2, 3, 1])
    scaffold = encode(Contribution(1, Tensor(np.array([1.0, 2, 3, 0, 5, 6])), 1.0, {}))
    contribution = decode(upgrade_frame(scaffold, order=buffer_order(old)), Contribution)
    assert contribution.delta.array.tolist() == [2, 3, 5, 6, 1]
    with pytest.raises(MalformedMessage):
        upgrade_frame(old[:-20])
