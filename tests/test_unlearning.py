"""Machine unlearning: the model equals retraining without the party, and membership inference finds nothing."""

from __future__ import annotations

import json
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import hansa as hs
from hansa.cli.app import main
from hansa.core.examples import Examples, Shard
from hansa.data import FederatedData
from hansa.errors import ConfigError
from hansa.horizontal import FedEraser
from hansa.simulation import FaultPlan
from hansa.simulation.removed_parties import WithoutParty
from hansa.testing import SmallData, regression
from hansa.unlearning import unlearn_party

NAMES = [f"client-{i}" for i in range(8)]
DATA = regression([6] * 8, names=NAMES)
LEARNER = hs.learners.Linear(optimizer=hs.SGD(0.05))
UNSCALED = {"standardize": "none", "missing": "error"}
"""Every party takes part in agreeing on scales, so only a run without that has checkpoints that precede a party."""


def train(folder: Path, data: FederatedData = DATA, aggregation: Any = None, **settings: Any) -> hs.Run:
    options = {name: settings.pop(name) for name in ("keep_checkpoints", "faults") if name in settings}
    protocol = hs.FedAvg(**{"rounds": 12, "cohort": 3, **settings})
    plan = hs.Plan(protocol, LEARNER, aggregation or hs.mean(), seed=5, preparation=UNSCALED)
    return hs.simulate(plan, data, folder=folder, progress=False, **options)


def with_other_rows(party: str) -> SmallData:
    """Return the data set with one party's rows changed."""
    arrays = [(x, y) if name != party else (9 * x, 9 - y) for name, (x, y) in zip(NAMES, DATA.arrays, strict=True)]
    return SmallData(arrays, NAMES)


@pytest.mark.slow
def test_unseen_clients_do_not_shift_restart_round(tmp_path: Path) -> None:
    train(tmp_path / "run", rounds=5, keep_checkpoints=1, evaluation=hs.Evaluation(held_out_clients=2))
    outcome = unlearn_party(tmp_path / "run", "client-1", DATA, out=tmp_path / "without").run
    retrained = hs.simulate(outcome.plan, WithoutParty(DATA, "client-1"), progress=False)
    assert outcome.params is not None
    assert outcome.params.equals(retrained.params), "the party left a trace in the checkpoint"


@pytest.mark.slow
@pytest.mark.parametrize(
    "aggregation",
    [
        hs.top_k(0.5) | hs.mean(),
        hs.mean(),
        hs.clip(5.0) | hs.secure_sum(),
    ],
    ids=["error feedback", "mean", "secure sum"],
)
def test_unlearned_model_is_independent_of_party_data(aggregation: Any, tmp_path: Path) -> None:
    """Two runs that differ only in one party's rows give different models, but equal ones after unlearning it."""
    before, after = [], []
    for name, data in (("a", DATA), ("b", with_other_rows("client-2"))):
        before.append(train(tmp_path / name, data, aggregation, rounds=4, cohort=8).params)
        actual = unlearn_party(tmp_path / name, "client-2", data, out=tmp_path / f"{name}-without")
        after.append(actual.run.params)
    assert before[0] is not None
    assert after[0] is not None
    assert not before[0].equals(before[1])
    assert after[0].equals(after[1])


@pytest.mark.slow
def test_gbdt_supports_unlearning(tmp_path: Path) -> None:
    trees = hs.learners.BoostedTrees(loss="squared_error", min_samples_leaf=3)
    after = []
    for name, data in (("a", DATA), ("b", with_other_rows("client-2"))):
        plan = hs.Plan(hs.FederatedGBDT(rounds=1, reveal_histograms=True), trees)
        hs.simulate(plan, data, folder=tmp_path / name, progress=False)
        after.append(unlearn_party(tmp_path / name, "client-2", data, out=tmp_path / f"{name}-without"))
    assert after[0].run.params is not None
    assert after[0].run.params.equals(after[1].run.params)
    assert "without client-2" in str(after[0])


@pytest.mark.slow
def test_restarts_from_last_unaffected_checkpoint(tmp_path: Path) -> None:
    train(tmp_path / "run", rounds=5, keep_checkpoints=1)
    since = {}
    for party in NAMES[:3]:
        actual = unlearn_party(tmp_path / "run", party, DATA, out=tmp_path / party)
        since[party] = actual.since
        retrained = hs.simulate(actual.run.plan, WithoutParty(DATA, party), progress=False)
        assert actual.run.params is not None
        assert actual.run.params.equals(retrained.params), f"{party} left a trace in the checkpoint"
        assert [record.round for record in actual.run.history] == list(range(6))
    assert len(set(since.values())) > 1, "all began at the same round, so nothing was tested"


@pytest.mark.slow
def test_membership_inference_fails_after_unlearning(tmp_path: Path) -> None:
    rng = np.random.default_rng(1)
    clinics = {f"clinic-{i}": (rng.normal(size=(60, 300)), rng.integers(2, size=60)) for i in range(3)}
    data = hs.data.from_parties(clinics)
    overfitted = hs.learners.Softmax(optimizer=hs.SGD(1.0), epochs=20)
    plan = hs.Plan(hs.FedAvg(rounds=3, cohort=3), overfitted)
    hs.simulate(plan, data, folder=tmp_path / "run", progress=False)
    aucs = unlearn_party(tmp_path / "run", "clinic-1", data, out=tmp_path / "without").found
    assert aucs is not None
    assert aucs[0] > 0.85
    assert abs(aucs[1] - 0.5) < 0.2


@pytest.mark.slow
def test_federaser_replays_run_and_approximates_retraining(
    tmp_path: Path,
) -> None:
    plan = hs.Plan(FedEraser(rounds=8, cohort=8), replace(LEARNER, epochs=4), hs.mean(), seed=5)
    run = hs.simulate(plan, DATA, folder=tmp_path / "run", progress=False)
    flat = hs.simulate(replace(plan, protocol=hs.FedAvg(rounds=8, cohort=8)), DATA)
    assert run.params is not None
    assert run.params.equals(flat.params), "without a history it is FedAvg"
    again = hs.simulate(plan, DATA, inputs={"history": run})
    assert run.params.equals(again.params)

    exact, approximate = (
        unlearn_party(tmp_path / "run", "client-2", DATA, out=tmp_path / f"without-{epochs}", epochs=epochs)
        for epochs in (None, 1)
    )
    assert (exact.exact, approximate.exact) == (True, False)
    assert [actual.run.metrics["train_steps"] for actual in (exact, approximate)] == [4, 1], "a calibration is shorter"
    left = approximate.run.states.get("client-2")
    assert left is None or not any(value.array.any() for value in getattr(left, "slots", {}).values())
    assert exact.run.params is not None
    assert approximate.run.params is not None
    distance = np.linalg.norm(approximate.run.params.flat - exact.run.params.flat)
    assert exact.distance is not None
    assert 0 < distance < 0.5 * exact.distance


@pytest.mark.parametrize("settings", [{}, {"emulate_secure_sums": True}], ids=["by default", "as stated"])
def test_retraining_emulates_the_secure_sum_as_the_run_did(settings, tmp_path):
    hs.simulate(hs.Plan(hs.FedAvg(rounds=1), LEARNER), DATA, folder=tmp_path / "run", **settings)

    retrained = unlearn_party(tmp_path / "run", "client-2", DATA, out=tmp_path / "without").run

    assert retrained.secure_sum_emulation == "direct"


@pytest.mark.parametrize("is_passed", [False, True], ids=["stored plan", "passed plan"])
def test_unlearned_parties_do_not_count_towards_the_full_quorum(is_passed, tmp_path):
    plan = hs.Plan(hs.FedAvg(rounds=1), LEARNER, hs.mean())
    passed = plan if is_passed else None
    hs.simulate(plan, DATA, folder=tmp_path / "run")

    first = unlearn_party(tmp_path / "run", "client-1", DATA, out=tmp_path / "first", plan=passed)
    second = unlearn_party(tmp_path / "first", "client-2", DATA, out=tmp_path / "second", plan=passed)
    longer = replace(plan, protocol=hs.FedAvg(rounds=2))
    extended = hs.simulate(longer, DATA, folder=tmp_path / "second", resume=True)

    assert [run.metrics["contributors"] for run in (first.run, second.run, extended)] == [7, 6, 6]


@pytest.mark.parametrize(("seed", "is_secret"), [(None, True), (3, False)])
def test_retraining_has_secret_noise_if_the_run_had(seed, is_secret, tmp_path):
    aggregation = hs.clip(1.0) | hs.mean("uniform") | hs.gaussian(1.0)
    hs.simulate(hs.Plan(hs.FedAvg(rounds=1), LEARNER, aggregation), DATA, folder=tmp_path / "run", seed=seed)

    retrained = unlearn_party(tmp_path / "run", "client-2", DATA, out=tmp_path / "without").run

    assert retrained.provenance.has_secret_noise == is_secret


def test_party_test_rows_leave_central_test_set() -> None:
    rows = np.arange(60.0)
    data = hs.data.arrays(rows[:, None], rows).partition(hs.data.IID(), parties=5, seed=0)
    left = WithoutParty(data, data.names[1])
    assert len(left.central_test) == len(data.central_test) - len(data.shard(1).test) > 0
    shard: Shard = left.shard(1)
    assert (len(shard.train), len(shard.test)) == (0, 0)
    assert isinstance(left.shard(0).train, Examples)


@pytest.mark.slow
def test_unsupported_runs_are_rejected(tmp_path: Path) -> None:
    train(tmp_path / "run", rounds=1)
    with pytest.raises(ConfigError, match="no party is named 'client-9'"):
        unlearn_party(tmp_path / "run", "client-9", DATA, out=tmp_path / "out")
    with pytest.raises(ConfigError, match="already holds a run"):
        unlearn_party(tmp_path / "run", "client-1", DATA, out=tmp_path / "run")
    with pytest.raises(ConfigError, match=r"no \[data\] table"):
        unlearn_party(tmp_path / "run", "client-1", out=tmp_path / "out")
    train(tmp_path / "single", rounds=1, cohort=2, sampling=hs.horizontal.Fixed(tuple(NAMES[:2])), quorum=1.0)
    with pytest.raises(ConfigError, match="without client-1, round 1 misses its quorum"):
        unlearn_party(tmp_path / "single", "client-1", DATA, out=tmp_path / "out")
    train(tmp_path / "faulty", rounds=1, faults=FaultPlan(duplicate=0.5))
    with pytest.raises(ConfigError, match="had faults"):
        unlearn_party(tmp_path / "faulty", "client-1", DATA, out=tmp_path / "other")
    pooled = hs.data.arrays(np.arange(60.0)[:, None], np.arange(60.0), standardize="global")
    with pytest.raises(ConfigError, match="standardize=global leaves traces"):
        unlearn_party(tmp_path / "run", "client-1", pooled.partition(hs.data.IID(), parties=8), out=tmp_path / "pooled")
    with pytest.raises(ConfigError, match="omit epochs"):
        unlearn_party(tmp_path / "run", "client-1", DATA, out=tmp_path / "other", epochs=1)
    with pytest.raises(ConfigError, match="multiple of checkpoint_every"):
        hs.Simulation(checkpoint_every=2, keep_checkpoints=3)


def without(*parties: str) -> SmallData:
    """Return the data set as if some parties had never had a row."""
    arrays = [(x[:0], y[:0]) if name in parties else (x, y) for name, (x, y) in zip(NAMES, DATA.arrays, strict=True)]
    return SmallData(arrays, NAMES)


@pytest.mark.slow
@pytest.mark.parametrize("keep_checkpoints", [0, 1])
def test_earlier_parties_stay_removed_when_unlearning_again_and_extending(
    keep_checkpoints: int, tmp_path: Path
) -> None:
    run = train(tmp_path / "run", rounds=5, quorum=0.3, keep_checkpoints=keep_checkpoints)
    first = unlearn_party(tmp_path / "run", "client-1", DATA, out=tmp_path / "first")
    with pytest.raises(ConfigError, match="already unlearned"):
        unlearn_party(tmp_path / "first", "client-1", DATA, out=tmp_path / "second")

    # The first party's rows are no longer needed.
    second = unlearn_party(tmp_path / "first", "client-2", with_other_rows("client-1"), out=tmp_path / "second")
    fresh = hs.simulate(run.plan, without("client-1", "client-2"))
    assert first.exact and second.exact and "left out again: client-1" in str(second)
    assert second.run.params.equals(fresh.params)
    assert second.run.metrics["test_loss"] == fresh.metrics["test_loss"]

    longer = replace(run.plan, protocol=replace(run.plan.protocol, rounds=9))
    extended = hs.simulate(longer, DATA, folder=tmp_path / "second", resume=True)
    assert extended.params.equals(hs.simulate(longer, without("client-1", "client-2")).params)
    assert extended.manifest.removed == ("client-1", "client-2")


@pytest.mark.slow
@pytest.mark.parametrize("way", ["memory", "run", "file", "through another run"])
def test_warm_start_must_be_unlearned_first(way: str, tmp_path: Path) -> None:
    pretrained = train(tmp_path / "pretrained", rounds=2, cohort=8, quorum=0.8)
    plan = hs.Plan(hs.FedAvg(rounds=2, cohort=2, sampling=hs.horizontal.Fixed(("client-0", "client-1"))), LEARNER)
    start: Any = pretrained
    if way == "memory":
        start = replace(pretrained, folder=None)
    elif way == "file":
        start = tmp_path / "pretrained" / "model.safetensors"
    elif way == "through another run":
        start = hs.simulate(plan, WithoutParty(DATA, "client-5"), inputs={"model": start}, folder=tmp_path / "between")
    hs.simulate(plan, DATA, inputs={"model": start}, keep_checkpoints=1, folder=tmp_path / "tuned")

    with pytest.raises(ConfigError, match="unlearn the party there first"):
        unlearn_party(tmp_path / "tuned", "client-5", DATA, out=tmp_path / "out")
    with pytest.raises(ConfigError, match="depends on client-5"):
        unlearn_party(tmp_path / "tuned", "client-5", DATA, out=tmp_path / "out", inputs={"model": start})

    unlearn_party(tmp_path / "pretrained", "client-5", DATA, out=tmp_path / "clean")
    result = unlearn_party(
        tmp_path / "tuned", "client-5", DATA, out=tmp_path / "out", inputs={"model": tmp_path / "clean"}
    )
    fresh_start = hs.simulate(pretrained.plan, without("client-5"))
    assert (result.exact, result.since) == (True, 0)
    assert result.run.params.equals(hs.simulate(plan, without("client-5"), inputs={"model": fresh_start}).params)


@pytest.mark.slow
def test_command_accepts_a_file_of_unknown_origin_only_if_it_is_passed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def hansa(command: str) -> int:
        with pytest.raises(SystemExit) as end:
            main(command.split())
        return int(end.value.code or 0)

    monkeypatch.chdir(tmp_path)
    Path("plan.toml").write_text(
        '[protocol]\nname = "fedavg"\nrounds = 1\ncohort = 4\n[learner]\nname = "softmax"\n'
        '[data]\nsource = "sklearn:digits"\npartition = "iid"\nparties = 4\n'
    )
    hs.simulate("plan.toml", folder="runs/first")
    Path("runs/first/model.safetensors").rename("start.safetensors")
    hs.simulate("plan.toml", folder="runs/second", inputs={"model": "start.safetensors"})

    assert hansa("unlearn runs/second client-1") == 2
    assert "--input model=PATH" in " ".join(capsys.readouterr().err.split())
    assert hansa("unlearn runs/second client-1 --input model") == 2

    capsys.readouterr()
    assert hansa("unlearn runs/second client-1 --input model=start.safetensors --json") == 0
    result = json.loads(capsys.readouterr().out)
    assert (result["exact"], result["removed"], len(result["traces"])) == (False, ["client-1"], 1)
