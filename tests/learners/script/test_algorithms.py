"""Algorithms that change local steps, in scripts: against the managed ``Torch`` learner, and what a script cannot apply."""

import sys
from dataclasses import dataclass

import numpy as np
import pytest

import hansa as hs
from hansa import client
from hansa.algorithms import Algorithm, Feature, Requirements, Synchronous, fedavg_step
from hansa.client import exchange
from hansa.client.round_spec import UnsupportedTraining
from hansa.core.examples import Examples, Shard
from hansa.core.learner import LocalWork
from tests.learners.script.in_thread import simulate_script

torch = pytest.importorskip("torch")
nn = torch.nn
pytestmark = [pytest.mark.slow, pytest.mark.skipif(sys.platform == "win32", reason="scripts need POSIX")]

# Each party repeats one example, so any order gives the managed learner the same batches. The parties' step counts differ.
BATCH_SIZE = 4
STEPS = {"a": 2, "b": 3}
BATCHES = {
    "a": (torch.tensor([[1.0, -0.5, 0.3]] * BATCH_SIZE), torch.tensor([0] * BATCH_SIZE)),
    "b": (torch.tensor([[0.4, 0.9, -1.0]] * BATCH_SIZE), torch.tensor([1] * BATCH_SIZE)),
}


def make_model():
    """Return a model with two equal tensors, which a script that does not declare its model makes hard to tell apart."""
    generator = torch.Generator().manual_seed(0)
    model = nn.Sequential(nn.Linear(3, 2), nn.Tanh(), nn.Linear(2, 2))
    for layer in (model[0], model[2]):
        nn.init.normal_(layer.weight, generator=generator)
        nn.init.zeros_(layer.bias)
    return model


def train(model, optimizer, party):
    x, y = BATCHES[party]
    for _ in range(STEPS[party]):
        optimizer.zero_grad()
        nn.functional.cross_entropy(model(x), y).backward()
        optimizer.step()


def with_rounds(party):
    model = make_model()
    optimizer = torch.optim.SGD(model.parameters(), 0.2)
    client.patch(optimizer)
    for _ in client.rounds(model, evaluate=lambda: (0, {})):
        train(model, optimizer, party)
        client.send(model, examples=BATCH_SIZE * STEPS[party])


def with_receive(party, order=list):
    model = make_model()
    while task := client.receive():
        if task.kind == "train":
            model.load_state_dict(task.state_dict())
            train(model, torch.optim.SGD(order([*model.parameters()]), 0.2), party)
        client.send(model.state_dict(), examples=BATCH_SIZE * STEPS[party])


def with_own_proximal_term(party):
    model = make_model()
    for task in client.rounds(model, evaluate=lambda: (0, {})):
        optimizer = torch.optim.SGD(model.parameters(), 0.2)
        x, y = BATCHES[party]
        for _ in range(STEPS[party]):
            distance = sum((w - task.params[name]).square().sum() for name, w in model.named_parameters())
            optimizer.zero_grad()
            (nn.functional.cross_entropy(model(x), y) + task.proximal_mu / 2 * distance).backward()
            optimizer.step()
        client.send(model, examples=BATCH_SIZE * STEPS[party])


def simulate_managed(protocol):
    shards = {}
    for party, (x, y) in BATCHES.items():
        examples = Examples(x.numpy().repeat(STEPS[party], 0), y.numpy().repeat(STEPS[party]))
        shards[party] = Shard(examples, examples)

    learner = hs.learners.Torch(model=make_model(), optimizer=hs.SGD(0.2), batch_size=BATCH_SIZE, engine="sequential")
    return hs.simulate(hs.Plan(protocol, learner), hs.data.from_parties(shards), workers=1)


@dataclass(frozen=True, kw_only=True)
class CalibratedHead(Synchronous):
    """Trains only the output layer, with offsets on its logits."""

    def requirements(self):
        return Requirements(features={Feature.FROZEN_TENSORS, Feature.LOGIT_OFFSETS})

    def algorithm(self, learner):
        def work(local):
            head = frozenset({"2.weight", "2.bias"})
            return LocalWork(local.round, trainable=head, logit_offsets=np.array([1.0, -0.5]))

        return Algorithm(fedavg_step, work=work)


SCAFFOLD = hs.Scaffold(rounds=3, cohort=2)
FEDDYN = hs.FedDyn(rounds=3, cohort=2, alpha=0.5)
FEDNOVA = hs.FedNova(rounds=3, cohort=2, mu=0.3)


@pytest.mark.parametrize(
    ("protocol", "script"),
    [
        (SCAFFOLD, with_rounds),
        (SCAFFOLD, with_receive),
        (FEDDYN, with_rounds),
        (FEDDYN, with_receive),
        (FEDDYN, with_own_proximal_term),
        (FEDNOVA, with_receive),
        (hs.FedCM(rounds=3, cohort=2, alpha=0.4), with_rounds),
        (CalibratedHead(rounds=2, cohort=2), with_rounds),
    ],
    ids=lambda value: getattr(value, "__name__", type(value).__name__),
)
def test_script_equals_the_managed_learner(protocol, script, tmp_path):
    run = simulate_script(script, protocol, make_model, tmp_path, parties=BATCHES).raise_if_failed()
    np.testing.assert_allclose(run.params.flat, simulate_managed(protocol).params.flat, atol=1e-5)


def with_numpy(party):
    while task := client.receive():
        client.send({name: array + 1 for name, array in task.tensors.items()}, examples=1)


def with_manual_head(party):
    model = make_model()
    for _ in client.rounds(model):
        train(model, torch.optim.SGD(model[0].parameters(), 0.2), party)
        model[2].bias.data -= 0.1
        client.send(model, examples=1)


@pytest.mark.parametrize(
    ("protocol", "script", "message"),
    [
        (FEDDYN, with_numpy, "request for a linear correction of the gradient .*torch.optim optimizer"),
        (CalibratedHead(rounds=2, cohort=2), with_receive, r"offsets on the logits .*client.rounds\(model\)"),
        (FEDDYN, with_manual_head, "without the algorithm's corrections .*'2.bias'"),
        (
            hs.FedRep(rounds=2, cohort=1, head=("2.*",)),
            with_rounds,
            r"number of local epochs .*client.patch\(trainer\)",
        ),
    ],
    ids=["numpy", "offsets", "manual", "epochs"],
)
def test_request_that_a_script_cannot_apply_fails_in_round_one(protocol, script, message, tmp_path):
    run = simulate_script(script, protocol, make_model, tmp_path, parties=BATCHES)
    assert run.status == "failed"
    with pytest.raises(hs.errors.HansaError, match=message):
        run.raise_if_failed()


def test_client_that_writes_no_receipt_is_told_to_upgrade(tmp_path, monkeypatch):
    write_message = exchange.write_message

    def write_as_earlier_release(path, header, tensors, recycled=None):
        write_message(path, {name: value for name, value in header.items() if name != "receipt"}, tensors)

    monkeypatch.setattr(exchange, "write_message", write_as_earlier_release)
    fedprox = hs.FedProx(rounds=1, cohort=1, mu=0.5)
    simulate_script(with_rounds, fedprox, make_model, tmp_path / "fedprox").raise_if_failed()

    run = simulate_script(with_rounds, hs.Scaffold(rounds=1, cohort=1), make_model, tmp_path / "scaffold")
    assert "older than the node's" in str(run.failures)


def test_equal_tensors_in_another_order_are_not_mistaken(tmp_path):
    with pytest.raises(UnsupportedTraining, match=r"client\.rounds\(model\)"):
        simulate_script(lambda party: with_receive(party, reversed), SCAFFOLD, make_model, tmp_path, parties=BATCHES)
