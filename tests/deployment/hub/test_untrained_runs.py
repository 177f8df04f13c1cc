"""A run in which no round counted fails in both runtimes, and leaves no model."""

from __future__ import annotations

import asyncio
from dataclasses import replace

import pytest

import hansa as hs
from hansa.core.patterns.skipped_rounds import explain_untrained
from hansa.core.protocol import Progress
from hansa.deployment.outputs.fetching import fetch
from hansa.deployment.wire import api
from hansa.errors import QuorumNotReached
from hansa.horizontal import Cyclic, Scaffold
from hansa.simulation import FaultPlan
from hansa.simulation.simulate import try_simulate
from tests.deployment.federation import MEAN, PLAN, drive, federation, iris


def train_once(fed):
    return fed.train(fed.initial_model()).model


SKIPPING = {
    "fedavg": hs.FedAvg(rounds=2, cohort=4, missed_quorum="skip"),
    "scaffold": Scaffold(rounds=2, cohort=4, missed_quorum="skip"),
    "fedbuff": hs.FedBuff(rounds=2, concurrency=4, buffer_size=2, missed_quorum="skip"),
    "cyclic": Cyclic(rounds=2, quorum=0.25),
    "driver": hs.Driven(main=train_once, rounds=1, missed_quorum="skip"),
}
LOST_UPDATES = FaultPlan(drop=0.999999, only=("Contribution",))


@pytest.mark.slow(except_for=["fedavg"])
@pytest.mark.parametrize("name", SKIPPING)
def test_simulation_without_updates_fails_and_has_no_model(name, tmp_path):
    plan = hs.Plan(SKIPPING[name], hs.learners.Softmax(), hs.mean())
    run = try_simulate(plan, iris(), faults=LOST_UPDATES, folder=tmp_path / "run")

    assert run.status == "failed" and isinstance(run.error, QuorumNotReached)
    assert "untrained" in run.cause and "0 of" in run.cause and "raise the deadline" in run.cause
    assert run.params is None and run.best is None and "server" not in run.results
    assert not list(run.folder.rglob("*.safetensors"))


@pytest.mark.slow
def test_rounds_before_a_resumption_count(tmp_path, monkeypatch):
    plan = hs.Plan(SKIPPING["fedavg"], hs.learners.Softmax())
    first = hs.simulate(plan, iris(), folder=tmp_path / "run")

    async def miss_quorum(*arguments, **keywords):
        raise QuorumNotReached("nobody answered")

    monkeypatch.setattr("hansa.horizontal.engine.server.gather", miss_quorum)
    longer = replace(plan, protocol=replace(plan.protocol, rounds=4))
    resumed = hs.simulate(longer, iris(), folder=first.folder, resume=True)
    assert resumed.history[-1].round == 4 and resumed.params.equals(first.params)


def test_driver_that_only_evaluates_completes():
    def evaluate(fed):
        fed.evaluate(fed.initial_model())

    plan = hs.Plan(hs.Driven(main=evaluate, rounds=1, missed_quorum="skip"), hs.learners.Softmax())
    assert hs.simulate(plan, iris()).status == "completed"


@pytest.mark.parametrize(
    ("report", "fails"),
    [
        (Progress(0, {}), False),
        (Progress(1, {"parties": 3}), False),
        (Progress(1, {}, note="cohort: not all answered"), False),
        (Progress(1, {"contributors": 2}, note="quorum: a site of this name was late"), False),
        (Progress(1, {}, note="cohort: no site was drawn, the model stays"), True),
        (Progress(1, {"contributors": 0}), True),
    ],
)
def test_only_skipped_training_fails(report, fails):
    assert (explain_untrained([report]) is not None) == fails


@pytest.mark.slow
@pytest.mark.parametrize("server", ["hub", "node-0"])
def test_run_on_nodes_fails_and_no_model_is_fetched(server, tmp_path):
    settings = 'cohort = 3\nquorum = 1.0\ndeadline = 0.000001\nmissed_quorum = "skip"'
    plan = PLAN.format(name="fedavg").replace("cohort = 4", settings) + MEAN
    plan += '[preparation]\nstandardize = "none"\nmissing = "error"\n'  # a run cannot skip the agreement on scales

    async def scenario():
        async with federation(tmp_path) as fed:
            run = await fed.submit(plan, server=server)
            view = await fed.end(run)
            assert view.status == "failed" and "untrained" in view.cause and "deadline" in view.remedy

            # The second attempt has no round left, and must not complete for that reason.
            await fed.caller.ask(api.ResumeRun(run), api.Submitted)
            assert "untrained" in (await fed.end(run)).cause

            credentials = fed.nodes["node-0"].credentials
            files = await asyncio.to_thread(fetch, credentials, run, tmp_path / "fetched", fed.models(run))
            assert files and not [file for file in files if file.suffix == ".safetensors"]

    drive(scenario())
