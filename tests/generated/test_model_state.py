"""Every way to train a PyTorch module equals a plain loop at each party, whatever state the module has.

The oracle averages whole ``state_dict``s over several rounds. The result is read from the run's model file, with ``strict=True``.
"""

import itertools
from functools import partial

import pytest
import torch
from safetensors.torch import load_file

import hansa as hs
from hansa import client
from hansa.artifacts import model_file
from tests.generated.seeds import seed_of
from tests.generated.stateful_models import (
    EPOCHS,
    LAYERS,
    RATE,
    ROUNDS,
    Net,
    make_parties,
    train_alone,
    train_federated,
)
from tests.learners.script.in_thread import simulate_script

pytestmark = pytest.mark.filterwarnings("ignore:.*(quantization|quant_min|reduce_range)")

FULL_BATCH = 64
PROTOCOL = hs.FedAvg(rounds=ROUNDS, cohort=3, quorum=1.0)


def make_torch(model, engine="auto"):
    return hs.learners.Torch(model=model, optimizer=hs.SGD(RATE), batch_size=FULL_BATCH, epochs=EPOCHS, engine=engine)


def simulate_learner(make_learner, layers, parties, folder, aggregation=None):
    """Return the run from the values of a new module, and that module."""
    initial = Net(*layers)
    start = folder / "initial.safetensors"
    model_file.save(start, {name: value.numpy() for name, value in initial.state_dict().items()}, {})

    plan = hs.Plan(PROTOCOL, make_learner(partial(Net, *layers)), aggregation=aggregation or hs.mean())
    data = hs.data.from_parties(parties, test=0)
    return hs.simulate(plan, data, inputs={"model": start}, progress=False), initial


def simulate_own_script(is_declared, layers, parties, folder):
    """Return the run of a script that builds its own module at each party, and the initial module."""
    initial = Net(*layers)

    def script(party):
        model = Net(*layers)
        x, y = map(torch.tensor, parties[party])
        if is_declared:
            for _ in client.rounds(model):
                train_alone(model, [(x, y)])
                client.send(model, examples=len(y))
            return

        while client.is_running():
            model.load_state_dict(client.receive().params)
            train_alone(model, [(x, y)])
            client.send(model.state_dict(), examples=len(y))

    return simulate_script(script, PROTOCOL, lambda: initial, folder, tuple(parties)), initial


WAYS = {
    **{
        engine: partial(simulate_learner, partial(make_torch, engine=engine))
        for engine in ("auto", "sequential", "layerwise", "batched")
    },
    "secure_sum": partial(
        simulate_learner, make_torch, aggregation=hs.clip(10.0) | hs.secure_sum(weights="examples", max_weight=32)
    ),
    "own_loop": partial(
        simulate_learner, lambda model: hs.learners.TorchLoop(model=model, train=train_alone, batch_size=FULL_BATCH)
    ),
    "lightning": partial(
        simulate_learner, lambda model: hs.learners.Lightning(model=model, batch_size=FULL_BATCH, epochs=EPOCHS)
    ),
    "script": partial(simulate_own_script, True),
    "state_dict_script": partial(simulate_own_script, False),
}

# Each layer is also followed by another, so that the entries meet in one model.
_NAMES = list(LAYERS)
_MODELS = [*_NAMES, *(f"{name}+{_NAMES[(3 * index + 5) % len(_NAMES)]}" for index, name in enumerate(_NAMES))]


@pytest.mark.slow(except_for=["auto-minimum_from_infinity", "batched-cumulative_batch_norm+half_precision_count"])
@pytest.mark.essential(cover=["way"])
@pytest.mark.grid(cover=["way", "layers"])
@pytest.mark.parametrize(("way", "layers"), list(itertools.product(WAYS, _MODELS)))
def test_training_equals_a_plain_loop(way, layers, tmp_path):
    torch.manual_seed(seed_of(layers))
    layers = layers.split("+")
    parties = make_parties(seed_of(*layers))

    run, initial = WAYS[way](layers, parties, tmp_path)
    run.raise_if_failed()
    expected = train_federated(initial, parties)

    path = tmp_path / "model.safetensors"
    model_file.write(path, run.params, run.plan.learner)
    seen = Net(*layers).eval()
    seen.load_state_dict(load_file(path), strict=True)

    # The count of a BatchNorm with a momentum has no effect, and stays with the parties.
    for name, tensor in expected.state_dict().items():
        layer = expected.get_submodule(name.rpartition(".")[0])
        if not (name.endswith("num_batches_tracked") and layer.momentum):
            torch.testing.assert_close(
                seen.state_dict()[name],
                tensor,
                rtol=1e-3,
                atol=2e-5,
                equal_nan=True,
                msg=lambda text, name=name: f"{name}: {text}",
            )

    x = torch.tensor(parties["a"][0])
    torch.testing.assert_close(seen(x), expected(x), rtol=1e-3, atol=1e-4)
