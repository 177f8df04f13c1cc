"""A resumed run continues at once, although its peers had reached different rounds."""

import numpy as np
import pytest

import hansa as hs
from hansa.decentralized import D2, Choco, ExactDiffusion, Exponential, GoSGD, GradientTracking, PushSum, Ring
from hansa.deployment.guard.egress import NodeEgress
from hansa.deployment.wire import api
from hansa.deployment.wire.bodies import round_of
from hansa.simulation.simulate import try_simulate
from tests.decentralized.helpers import DATA, LEARNER
from tests.deployment.federation import drive, federation

pytestmark = pytest.mark.slow

ROUNDS = 6
METHODS = {
    "d_psgd": lambda rounds: hs.decentralized.DecentralizedSGD(rounds=rounds, evaluate_every=1),
    "d_psgd, one peer per round": lambda rounds: hs.decentralized.DecentralizedSGD(
        rounds=rounds, topology=Exponential(one_peer=True)
    ),
    "gradient_tracking": lambda rounds: GradientTracking(rounds=rounds),
    "exact_diffusion": lambda rounds: ExactDiffusion(rounds=rounds),
    "d2": lambda rounds: D2(rounds=rounds, topology=Ring(2)),
    "push_sum": lambda rounds: PushSum(rounds=rounds, topology=Exponential(one_peer=True)),
    "choco": lambda rounds: Choco(rounds=rounds, codec=hs.quantize(8), gamma=0.5),
    "gosgd": lambda rounds: GoSGD(rounds=rounds),
}


def check_resume(name, behind, round, folder, monkeypatch):
    """Lose the messages to ``behind`` from ``round`` on, and stop and resume the run once a sender has passed that round."""
    send, finished, lost, passed = NodeEgress.send, NodeEgress.finished, set(), set()

    def send_or_lose(self, spec, sender, receiver, body):
        number = round_of(body, None)
        if number > round and name != "gosgd":  # whose peers wait for each other only at the end
            passed.add(sender)
        if spec.attempt == 1 and receiver == behind and (number >= round or name == "gosgd"):
            lost.add(sender)
        else:
            send(self, spec, sender, receiver, body)

    def note_finished(self, spec, party, result):
        passed.add(party)
        finished(self, spec, party, result)

    monkeypatch.setattr(NodeEgress, "send", send_or_lose)
    monkeypatch.setattr(NodeEgress, "finished", note_finished)

    async def scenario():
        async with federation(folder) as fed:
            run = await fed.submit(hs.Plan(METHODS[name](ROUNDS), hs.learners.Softmax()).to_toml())
            await fed.until(lambda: lost & passed)
            await fed.caller.ask(api.StopRun(run), api.Done)
            assert (await fed.end(run)).status == "stopped"
            await fed.caller.ask(api.ResumeRun(run), api.Submitted)
            view = await fed.end(run)
            assert (view.status, view.round) == ("completed", ROUNDS), view.cause
            assert fed.models(run).keys() == set(fed.names)

    drive(scenario())  # its timeout is shorter than the methods' 600 s


def test_first_peer_waits_for_neither_models_nor_metrics_of_passed_rounds(tmp_path, monkeypatch):
    check_resume("d_psgd", "node-0", 3, tmp_path, monkeypatch)


@pytest.mark.parametrize(("behind", "round"), [("node-1", 3), ("node-0", ROUNDS)])
@pytest.mark.parametrize("name", METHODS)
def test_peer_that_is_behind_waits_for_no_timeout(name, behind, round, tmp_path, monkeypatch):
    check_resume(name, behind, round, tmp_path, monkeypatch)


class Interrupter:
    def begin(self, info):
        pass

    def round(self, record):
        if record.round == 3:
            raise KeyboardInterrupt

    def end(self, end):
        pass


@pytest.mark.parametrize("name", METHODS)
def test_interrupted_simulation_can_be_extended(name, tmp_path):
    def simulate(rounds, **options):
        return try_simulate(hs.Plan(METHODS[name](rounds), LEARNER), DATA, progress=False, **options)

    assert simulate(ROUNDS, folder=tmp_path / "run", trackers=[Interrupter()]).status == "interrupted"
    extended = simulate(ROUNDS + 3, folder=tmp_path / "run", resume=True).raise_if_failed()
    for peer, params in simulate(ROUNDS + 3).results.items():
        np.testing.assert_array_equal(extended.results[peer].flat, params.flat)
