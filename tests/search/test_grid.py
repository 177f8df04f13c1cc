"""A grid equals separate simulations, summarized by NumPy and pandas, however it is specified, run or interrupted."""

from __future__ import annotations

import json
import signal
import subprocess
import sys
from dataclasses import dataclass, replace
from functools import cache
from pathlib import Path

import numpy as np
import pandas as pd
import pytest

import hansa as hs
from hansa.errors import ConfigError
from hansa.monitoring.run_folder import RunFolder
from hansa.simulation import Device, Devices, FaultPlan
from hansa.simulation.simulate import try_simulate
from tests.search.plans import PLAN_TEXT

LEARNER = hs.learners.Softmax(optimizer=hs.SGD(0.1))
PLAN = hs.Plan(hs.FedAvg(rounds=3, cohort=2), LEARNER)
SLOW_DEVICES = Devices(kinds=((0.5, Device(examples_per_second=10.0)), (0.5, Device(examples_per_second=100.0))))

pytestmark = pytest.mark.slow


@cache
def split_iris(seed: int, alpha: float = 1.0):
    return hs.data.load("sklearn:iris").partition(hs.data.Dirichlet(alpha=alpha), parties=3, seed=seed)


@pytest.fixture
def plan_file(tmp_path: Path) -> Path:
    file = tmp_path / "plan.toml"
    file.write_text(PLAN_TEXT)
    return file


def list_losses(result) -> list[list[float]]:
    return [experiment.list_final_values("test_loss") for experiment in result.experiments]


def test_files_and_python_values_equal_separate_simulations(plan_file):
    protocols = {"fedavg": PLAN.protocol, "fedprox(mu=0.5)": hs.FedProx(rounds=3, cohort=2, mu=0.5)}
    rows = []
    for name, protocol in protocols.items():
        for alpha in (0.5, 10):
            for seed in (0, 1):
                run = hs.simulate(hs.Plan(protocol, LEARNER), split_iris(seed, alpha), seed=seed)
                rows.append({"protocol": name, "alpha": alpha, "loss": run.metrics["test_loss"]})
    expected = pd.DataFrame(rows).groupby(["protocol", "alpha"])["loss"].agg(["mean", "std"])

    names = ["fedavg", {"name": "fedprox", "mu": 0.5}]
    from_file = hs.grid(plan_file, {"protocol": names, "data.partition.alpha": [0.5, 10]}, seeds=2)
    from_python = hs.grid(PLAN, {"data.alpha": np.array([0.5, 10])}, methods=protocols, seeds=2, data=split_iris)

    for result in (from_file, from_python):
        frame = result.to_pandas("test_loss")
        assert frame.iloc[:, :2].to_numpy().tolist() == [list(index) for index in expected.index]
        np.testing.assert_allclose(frame[["mean", "std"]], expected, rtol=1e-12)
        assert "redraw the partition" in str(result)

    cells = [f"{mean:.4f} ± {std:.4f}" for mean, std in expected.to_numpy()]
    assert f"| fedprox(mu=0.5) | {cells[2]} | {cells[3]} |" in from_file.to_markdown("test_loss")
    assert f"fedavg & {cells[0]} & {cells[1]} \\\\".replace("±", r"$\pm$") in from_file.to_latex("test_loss")
    assert from_file.plot().svg.count('fill-opacity="0.15"') == 4
    (axes,) = from_file.plot(x="alpha").to_matplotlib().axes
    assert [(line.get_marker(), len(line.get_xdata())) for line in axes.lines] == [("o", 2)] * 2


@pytest.mark.parametrize("source", ["plan", "function", "value"])
def test_partition_can_be_fixed(plan_file, source):
    options = {
        "plan": {"redraw_partition": False},
        "function": {"redraw_partition": False, "data": split_iris},
        "value": {"data": split_iris(0)},
    }[source]
    result = hs.grid(plan_file, seeds=[4, 9], **options)
    assert list_losses(result) == [
        [hs.simulate(PLAN, split_iris(0), seed=seed).metrics["test_loss"] for seed in (4, 9)]
    ]
    assert "share one partition" in str(result)


def test_natural_partition_is_not_said_to_be_redrawn():
    rows = split_iris(0).central_test
    sites = {"north": hs.data.arrays(rows.x[::2], rows.y[::2]), "south": hs.data.arrays(rows.x[1::2], rows.y[1::2])}
    result = hs.grid(PLAN, seeds=2, data=lambda seed: hs.data.from_parties(sites, seed=seed))
    assert "share one partition, and also redraw the test split" in str(result)


@pytest.mark.parametrize("axis", ["round", "bytes", "time"])
def test_curves_are_the_mean_of_step_functions(axis):
    settings = hs.Simulation(devices=SLOW_DEVICES, faults=FaultPlan(duplicate=0.2))
    result = hs.grid(PLAN, seeds=3, data=split_iris, settings=settings)

    columns = []
    for seed in range(3):
        run = hs.simulate(PLAN, split_iris(seed), seed=seed, settings=settings)
        positions = [getattr(record, "traffic" if axis == "bytes" else axis) for record in run.history]
        columns.append(pd.Series([record.metrics["test_loss"] for record in run.history], index=positions))

        # The entries of the message log are independent of the counters behind a record's traffic.
        reports = [index for index, entry in enumerate(run.log.entries) if "Progress" in entry.kind]
        sizes = [0 if "Progress" in entry.kind else entry.nbytes for entry in run.log.entries]
        assert [record.traffic for record in run.history] == [sum(sizes[:index]) for index in reports]

    expected = pd.concat(columns, axis=1).sort_index().ffill().dropna()
    curve = result.curves_to_pandas("test_loss", axis)
    np.testing.assert_allclose(curve, np.c_[expected.index, expected.mean(axis=1), expected.std(axis=1)], atol=1e-12)
    assert 'fill-opacity="0.15"' in result.plot("test_loss", axis).svg


@pytest.mark.parametrize(
    ("vary", "options", "named"),
    [
        ({"protocol.cohort": [2, 4]}, {}, "cohort = 4"),
        ({"protocol": ["fedavg", "fedprocs"]}, {}, "fedprocs"),
        ({"learner.batch_sise": [5]}, {}, "batch_sise"),
        ({"simulation.record": [["client-0"], ["nobody"]]}, {}, "nobody"),
        ({"simulation.faults.crashes": [[{"party": "nobody", "at": 1.0}]]}, {}, "nobody"),
        ({"protocol.rounds": [1, 1]}, {}, "protocol.rounds"),
        ({"protocol.rounds": 5}, {}, "protocol.rounds"),
        ({"protocol.rounds": [1]}, {"methods": {"short": {"protocol.rounds": 2}}}, "set twice"),
        ({"seed": [1, 2]}, {}, "seeds"),
        ({}, {"seeds": [1, 1]}, "seeds"),
        ({"data.beta": [1]}, {"data": split_iris}, "beta"),
        ({"data.partition.alpha": [1]}, {"data": "value"}, "data.partition.alpha"),
    ],
)
def test_invalid_cell_is_rejected_before_anything_runs(plan_file, tmp_path, vary, options, named):
    if options.get("data") == "value":
        options = {"data": split_iris(0)}
    with pytest.raises(ConfigError, match=named):
        hs.grid(plan_file, vary, folder=tmp_path / "grid", **options)
    assert not (tmp_path / "grid").exists()


def test_interrupted_grid_says_so_and_resumes_within_its_run(tmp_path, monkeypatch):
    append_round = RunFolder.round
    written = []

    def interrupt_once(folder, record):
        written.append(record.round)
        if len(written) == 7:  # round 2 of the second seed
            raise KeyboardInterrupt
        append_round(folder, record)

    monkeypatch.setattr(RunFolder, "round", interrupt_once)
    partial = hs.grid(PLAN, data=split_iris, folder=tmp_path)
    resumed = hs.grid(PLAN, data=split_iris, folder=tmp_path)
    assert written[7:] == [2, 3, 0, 1, 2, 3]

    runs = [try_simulate(PLAN, split_iris(seed), seed=seed) for seed in range(3)]
    losses = [run.metrics["test_loss"] for run in runs]
    assert (partial.status, list_losses(partial)) == ("interrupted", [losses[:1]])
    assert f"{losses[0]:.4f} (1 of 3)" in partial.to_latex("test_loss")
    assert "seed 1 interrupted; seed 2 not started" in partial.to_markdown()
    assert (resumed.status, resumed.reused, list_losses(resumed)) == ("completed", 1, [losses])
    assert resumed.experiments[0].runs[1].records[-1].traffic == runs[1].history[-1].traffic


def test_only_runs_with_the_same_manifest_are_reused(tmp_path):
    def count_reused(plan=PLAN, vary=None, seeds=1, data=split_iris, **options):
        return hs.grid(plan, vary, seeds=seeds, data=data, folder=tmp_path, **options).reused

    assert count_reused() == 0
    assert count_reused(vary={"protocol.cohort": [2, 3]}, seeds=2) == 1
    assert count_reused(data=lambda seed: split_iris(seed, 5.0)) == 0
    assert count_reused(replace(PLAN, learner=hs.learners.Softmax(l2=0.1))) == 0
    assert count_reused(settings=hs.Simulation(devices=SLOW_DEVICES)) == 0

    (first,) = hs.grid(PLAN, seeds=1, data=split_iris, folder=tmp_path).experiments[0].runs
    hs.simulate(PLAN, split_iris(1), folder=first.folder, replace=True)
    assert count_reused() == 0

    (second,) = hs.grid(PLAN, seeds=1, data=split_iris, folder=tmp_path).experiments[0].runs
    (second.folder / "status.json").write_text("{")
    assert (count_reused(), count_reused()) == (0, 1)


def test_failed_runs_are_not_averaged():
    methods = {"sound": {}, "lossy": {"simulation.faults.drop": 0.99, "protocol.deadline": 1.0}}
    result = hs.grid(PLAN, methods=methods, seeds=2, data=split_iris)

    frame = result.to_pandas("test_loss")
    assert result.status == "failed"
    assert (frame["runs"].tolist(), frame["left_out"].tolist(), frame["mean"].isna().tolist()) == (
        [2, 0],
        [0, 2],
        [False, True],
    )
    assert result.runs_to_pandas()["test_loss"].isna().tolist() == [False, False, True, True]
    assert "lossy & failed" in result.to_latex() and "seeds 0, 1 failed" in str(result)
    assert "lossy (0 of 2 runs)" in result.plot().svg


def test_baseline_without_privacy_runs_once_per_seed(tmp_path):
    private = hs.Plan(PLAN.protocol, LEARNER, privacy=hs.privacy.PrivacyBudget(epsilon=1.0, unit="example"))
    methods = {"plain": {"privacy": None}, "private": {}}
    data = hs.data.load("sklearn:digits").partition(hs.data.IID(), parties=2, seed=0)
    private = replace(private, learner=replace(LEARNER, classes=10))
    result = hs.grid(private, {"privacy.epsilon": [2.0, 8.0]}, methods=methods, seeds=1, data=data, folder=tmp_path)

    assert len(list(tmp_path.iterdir())) == 3
    assert [run.metrics.get("epsilon") for experiment in result.experiments for run in experiment.runs] == [
        None,
        None,
        2,
        8,
    ]


def run_python(folder: Path, *arguments: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [sys.executable, *arguments], cwd=folder, capture_output=True, text=True, timeout=600, check=False
    )


KILLED_SCRIPT = """
import os, signal, sys
from dataclasses import dataclass
import hansa as hs
from hansa.monitoring.run_folder import RunFolder

def script_function(): ...

@dataclass(frozen=True, kw_only=True)
class Mine(hs.horizontal.Synchronous):
    helper: object = None  # A worker knows this script's module by another name.

    def algorithm(self, learner):
        return hs.FedAvg(rounds=1, cohort=1).algorithm(learner)

append_round = RunFolder.round

def kill_grid(folder, record):
    if sys.argv[1] == "kill" and "seed2" in folder.path.name and record.round == 2:
        os.kill(os.getppid(), signal.SIGKILL)
        os.kill(os.getpid(), signal.SIGKILL)
    append_round(folder, record)

RunFolder.round = kill_grid

if __name__ == "__main__":
    result = hs.grid("plan.toml", methods=[Mine(rounds=3, cohort=2, helper=script_function)], folder="grid", workers=int(sys.argv[2]))
    print([result.reused, result.experiments[0].list_final_values("test_loss")])
"""


def test_parallel_grid_resumes_after_it_was_killed(plan_file, tmp_path):
    (tmp_path / "script.py").write_text(KILLED_SCRIPT)
    killed = run_python(tmp_path, "script.py", "kill", "2")
    assert killed.returncode == -signal.SIGKILL, killed.stderr

    resumed = run_python(tmp_path, "script.py", "resume", "1")
    n_reused, losses = json.loads(resumed.stdout)
    assert n_reused >= 1 and not resumed.stderr
    assert losses == [hs.simulate(PLAN, split_iris(seed), seed=seed).metrics["test_loss"] for seed in range(3)]


def test_plan_that_cannot_be_pickled_runs_in_one_process():
    @dataclass(frozen=True, kw_only=True)
    class Local(hs.horizontal.Synchronous):
        def algorithm(self, learner):
            return PLAN.protocol.algorithm(learner)

    with pytest.warns(RuntimeWarning, match="one process"):
        result = hs.grid(PLAN, methods=[Local(rounds=1, cohort=2)], seeds=2, data=split_iris, workers=2)
    assert result.status == "completed"


def test_ray_returns_the_same_run_folders(plan_file, tmp_path):
    pytest.importorskip("ray")
    on_ray = hs.grid(plan_file, seeds=2, folder=tmp_path / "grid", backend="ray", workers=2)  # on loopback only
    assert list_losses(on_ray) == list_losses(hs.grid(plan_file, seeds=2))
    assert hs.grid(plan_file, seeds=2, folder=tmp_path / "grid").reused == 2


def test_methods_that_no_digest_tells_apart_have_their_own_runs(tmp_path):
    torch = pytest.importorskip("torch")

    def make_learner(weight_seed):
        def build():
            torch.manual_seed(weight_seed)
            return torch.nn.Linear(4, 3)

        return hs.learners.Torch(model=build, loss="cross_entropy")

    learners = {"first": make_learner(1), "second": make_learner(2)}
    result = hs.grid(PLAN, {"learner": learners}, data=split_iris, seeds=1, folder=tmp_path)

    runs = [hs.simulate(replace(PLAN, learner=learner), split_iris(0), seed=0) for learner in learners.values()]
    assert list_losses(result) == [[run.metrics["test_loss"]] for run in runs]
    assert "the same recorded settings, but different results" in " ".join(hs.compare(tmp_path).notes)


def test_run_without_baselines_is_not_reused_when_they_are_requested(tmp_path):
    hs.grid(PLAN, data=split_iris, seeds=1, folder=tmp_path)
    result = hs.grid(PLAN, {"simulation.baselines": [False, True]}, data=split_iris, seeds=1, folder=tmp_path)
    assert result.reused == 1
    assert [experiment.runs[0].gains is not None for experiment in result.experiments] == [False, True]


def test_table_shows_a_metric_that_all_methods_have():
    methods = {"__central__": PLAN.protocol, "gossip": hs.Plan(hs.decentralized.DecentralizedSGD(rounds=1), LEARNER)}
    table = hs.grid(PLAN, methods=methods, data=split_iris, seeds=1).to_markdown()
    assert "party_accuracy" in table and "–" not in table
    assert r"\_\_central\_\_" in table


def test_extended_run_is_not_overwritten(tmp_path):
    def run_grid():
        return hs.grid(PLAN, data=split_iris, seeds=1, folder=tmp_path)

    first = run_grid()
    folder = first.experiments[0].runs[0].folder
    longer = replace(PLAN, protocol=replace(PLAN.protocol, rounds=5))
    hs.simulate(longer, split_iris(0), seed=0, folder=folder, resume=True)

    assert list_losses(run_grid()) == list_losses(first)
    assert hs.read_run(folder).records[-1].round == 5
    assert run_grid().reused == 1
