"""An interrupted driver continues to the undisturbed result, by replay or from its checkpoint."""

import random

import numpy as np
import pytest

import hansa as hs
from hansa.analytics import Statistics
from hansa.simulation.simulate import try_simulate
from hansa.testing import laws
from tests.driver.iris import LEARNER, LENGTH, iris


class Workflow:
    """Server momentum with random cohorts and noise. It fails once, before the round ``fails_at``."""

    def __init__(self, checkpoints=False, fails_at=None):
        self.checkpoints = checkpoints
        self.fails_at = fails_at
        self.rate = 1.0
        self.first_rounds = []

    def main(self, fed):
        state = fed.restore() or {"round": 0, "model": fed.initial_model(), "momentum": 0, "mean": fed.query("mean")}
        self.first_rounds.append(state["round"])

        while state["round"] < fed.rounds:
            if state["round"] == self.fails_at:
                self.fails_at = None
                raise OSError("the disk is full")

            model = state["model"]
            settings = {"lr_scale": self.rate / state["mean"]["mean"][LENGTH]}
            result = fed.train(model, random.sample(fed.parties, 3), settings=settings)
            momentum = 0.5 * state["momentum"] + result.model.flat - model.flat
            noise = np.random.normal(0, 0.01, model.size)  # noqa: NPY002
            state |= {"round": result.round, "model": model + (momentum + noise), "momentum": momentum}
            fed.evaluate(state["model"])
            if self.checkpoints and result.round % 2 == 0:
                fed.checkpoint(state)

        return state["model"]

    def make_plan(self, **settings):
        queries = {"mean": Statistics(columns=(LENGTH,))}
        return hs.Plan(hs.Driven(main=self.main, rounds=5, queries=queries, **settings), LEARNER)


def interrupt(workflow, folder, **settings):
    plan = workflow.make_plan(**settings)
    run = try_simulate(plan, iris(), folder=folder, checkpoint_every=1)
    assert "the disk is full" in run.cause
    return run, lambda **more: try_simulate(plan, iris(), folder=folder, checkpoint_every=1, resume=True, **more)


@pytest.mark.parametrize("checkpoints", [False, True])
@pytest.mark.slow
def test_resumed_driver_gives_the_undisturbed_run(checkpoints, tmp_path):
    expected = hs.simulate(Workflow().make_plan(), iris())
    workflow = Workflow(checkpoints, fails_at=3)
    _, resume = interrupt(workflow, tmp_path)
    run = resume().raise_if_failed()

    assert run.params.equals(expected.params)
    assert [record.metrics for record in run.history] == [record.metrics for record in expected.history]
    assert workflow.first_rounds == [0, 2 if checkpoints else 0]
    assert not list(tmp_path.rglob("*.call"))


@pytest.mark.slow
def test_driver_that_diverges_is_stopped(tmp_path):
    workflow = Workflow(fails_at=3)
    _, resume = interrupt(workflow, tmp_path)
    workflow.rate = 2.0
    with pytest.raises(hs.errors.ResumeError, match="different code"):
        resume()

    assert "diverged" in resume(resume_despite=["code"]).cause


def test_damaged_journal_is_named(tmp_path):
    _, resume = interrupt(Workflow(fails_at=3), tmp_path)
    (entry,) = tmp_path.rglob("3.call")
    entry.write_bytes(entry.read_bytes()[:-1])
    assert f"{entry} is damaged" in resume().cause


@pytest.mark.slow
def test_full_journal_is_announced_and_stays_within_its_limit(tmp_path):
    run, resume = interrupt(Workflow(fails_at=3), tmp_path, max_journal_size=2500)

    assert sum("max_journal_size" in record.note for record in run.history) == 1
    assert 0 < sum(path.stat().st_size for path in tmp_path.rglob("*.call")) <= 2500
    assert "max_journal_size" in resume().cause


@pytest.mark.slow
@pytest.mark.parametrize("law", [laws.survives_state_loss, laws.survives_replay, laws.resumes_identically])
@pytest.mark.parametrize("checkpoints", [False, True])
def test_laws_of_recovery(law, checkpoints):
    law(Workflow(checkpoints).make_plan(), iris())


@pytest.mark.slow
def test_no_schedule_deadlocks_a_driver():
    laws.never_deadlocks(Workflow().make_plan(quorum=0.5), iris(), examples=10)
