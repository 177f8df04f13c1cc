"""Small runs on the second device, which must equal the CPU's. ``test_devices.py`` runs them in one process."""

import sys
from functools import partial

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn import functional as F
from torch.utils.data import Subset, TensorDataset

import hansa as hs
from hansa.config import registry
from hansa.core.examples import Examples, LocalData
from hansa.core.learner import LocalWork
from hansa.core.rng import Key
from hansa.errors import HansaError
from hansa.learners import DPSGDConfig, Lightning, Pretrained, Torch, TorchLoop
from hansa.learners.torch.model import device as device_rules
from tests.learners import plain_loop
from tests.learners.engine_checks import forbid_fallbacks
from tests.learners.second_device import DEVICE

X = np.random.default_rng(0).normal(size=(24, 3, 2))
Y = (X[:, -1, 0] > 0).astype(np.int64)
DATA = Examples(X, Y)
REJECTED_BY_CUDNN = []


@pytest.fixture(autouse=True)
def backend(request, monkeypatch):
    """Give the device the restrictions of both MPS and cuDNN, unless the test's parameter allows float64."""
    module = torch.get_device_module(DEVICE)
    has_float64 = getattr(request, "param", "") == "with float64"

    monkeypatch.setattr(module, "has_float64", has_float64)
    monkeypatch.setattr(device_rules, "WITHOUT_FLOAT64", () if has_float64 else (DEVICE,))
    monkeypatch.setattr(device_rules, "WITH_CUDNN", (DEVICE,))
    REJECTED_BY_CUDNN.clear()
    yield module
    assert not REJECTED_BY_CUDNN


with_and_without_float64 = pytest.mark.parametrize("backend", ["with float64", "without float64"], indirect=True)


def assert_same_on_both(compute, tolerance=1e-5):
    """Compare ``compute(device)`` on the CPU and on the second device, which must have done some of the work."""
    expected = compute("cpu")

    backend = torch.get_device_module(DEVICE)
    backend.operations = 0
    np.testing.assert_allclose(compute(DEVICE), expected, atol=tolerance)
    assert backend.operations


def simulate(protocol, learner, data=None):
    data = data or hs.data.arrays(X, Y).partition(hs.data.IID(), parties=2)
    return hs.simulate(hs.Plan(protocol, learner), data, workers=1, progress=False).raise_if_failed()


def summarize(run):
    """Return a run's weights and losses as one vector."""
    losses = [value for name, value in sorted(run.metrics.items()) if name.endswith("loss")]
    assert losses
    return np.concatenate([run.params.flat, losses])


class Recurrent(nn.Module):
    """Notes where cuDNN would fail, which has no backward pass for a recurrent layer in evaluation mode."""

    def __init__(self):
        super().__init__()
        self.rnn = nn.RNN(2, 4, batch_first=True)
        self.head = nn.Linear(4, 2)

    def forward(self, x):
        states, _ = self.rnn(x)
        if states.requires_grad and not states.is_cpu and not self.training and torch.backends.cudnn.enabled:
            states.register_hook(REJECTED_BY_CUDNN.append)
        return self.head(states[:, -1])


class NamesDevice(nn.Module):
    """Makes its first state on the program's device, as many recurrent networks do."""

    def __init__(self, device, is_lazy=False):
        super().__init__()
        self.place = device
        self.cell = nn.LazyLinear(4) if is_lazy else nn.Linear(6, 4)
        self.head = nn.Linear(4, 2)

    def forward(self, x):
        state = torch.zeros(len(x), 4).to(self.place)
        for step in x.unbind(1):
            state = self.cell(torch.cat([step, state], 1)).tanh()
        return self.head(state)

    def training_step(self, batch, index):
        return F.cross_entropy(self(batch[0]), batch[1])

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.1)


def dense(outputs=2):
    return nn.Sequential(nn.Flatten(), nn.Linear(6, 4), nn.Tanh(), nn.Linear(4, outputs))


def train(model, batches):
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    for x, y in batches:
        optimizer.zero_grad()
        F.cross_entropy(model(x), y).backward()
        optimizer.step()


LEARNERS = {
    "torch": partial(Torch, metrics=("accuracy", "roc_auc")),
    "loop": partial(TorchLoop, train=train),
    "lightning": Lightning,
}


@pytest.mark.parametrize(
    ("mistake", "message"),
    [
        (lambda: torch.ones(2, device=DEVICE) + torch.ones(2), "same device"),
        (lambda: torch.ones(2).to(DEVICE).numpy(), "numpy"),
        (lambda: torch.ones(2, device=DEVICE).normal_(generator=torch.Generator()), "generator"),
        (lambda: torch.ones(2, device=DEVICE).double(), "float64"),
    ],
)
def test_the_device_enforces_its_rules(mistake, message):
    with pytest.raises((RuntimeError, TypeError), match=message):
        mistake()


# Programs that name the device themselves.


@pytest.mark.parametrize("learner", LEARNERS)
@pytest.mark.parametrize("is_lazy", [False, True])
def test_forward_may_name_the_device(learner, is_lazy):
    def compute(device):
        trainer = LEARNERS[learner](model=partial(NamesDevice, device, is_lazy), device=device)
        run = simulate(hs.FedAvg(rounds=1, cohort=2), trainer)

        assert trainer.output_type(run.params, X) == "logits"
        assert trainer.find_layers("head", run.params, DATA) == {"head.weight", "head.bias"}
        return np.concatenate([summarize(run), trainer.predict(run.params, X).ravel()])

    assert_same_on_both(compute)


@pytest.mark.parametrize("learner", [*LEARNERS, "pretrained"])
def test_factory_may_build_on_the_device(learner, backend):
    """The frozen layer draws from the device's generator, so the parties agree on it only if that is seeded."""

    def make_model(device):
        model = NamesDevice(device).to(device)
        with torch.no_grad():
            model.cell.requires_grad_(False).weight.uniform_(-1, 1)
        return model

    def make_base(device):
        return nn.Sequential(nn.Flatten(), nn.Linear(6, 4, device=device))

    def compute(device):
        if learner == "pretrained":
            trainer = Pretrained(base=partial(make_base, device), device=device)
        else:
            trainer = LEARNERS[learner](model=partial(make_model, device), device=device)
        return summarize(simulate(hs.FedAvg(rounds=1, cohort=2), trainer))

    # Both generators give the same numbers for a seed, but the CPU's has first drawn the layers' default values.
    state = backend.get_rng_state()
    if learner == "pretrained":
        assert_same_on_both(compute)
    else:
        np.testing.assert_array_equal(compute(DEVICE), compute(DEVICE))
    assert torch.equal(backend.get_rng_state(), state)


def test_lazy_layer_may_be_built_on_the_device():
    def compute(device):
        learner = Torch(model=lambda: nn.Sequential(nn.Flatten(), nn.LazyLinear(2, device=device)), device=device)
        return summarize(simulate(hs.FedAvg(rounds=1, cohort=2), learner))

    assert_same_on_both(compute)


@pytest.mark.parametrize("kind", ["regression", "probabilities"])
def test_loss_may_hold_tensors_of_the_device(kind):
    """Trials of the loss decide that its targets need another shape or dtype, and what its outputs mean."""

    def compute(device):
        weight = torch.tensor([2.0], device=device)
        if kind == "regression":
            learner = Torch(model=partial(dense, 1), loss=lambda z, y: (weight * (z - y) ** 2).mean(), device=device)
        else:
            learner = Torch(
                model=lambda: nn.Sequential(dense(1), nn.Sigmoid()),
                loss=lambda z, y: F.binary_cross_entropy(z, y, weight),
                device=device,
            )

        params = learner.init(Key.root(0), DATA)
        delta = learner.fit(params, DATA, LocalWork(), Key.root(1)).delta.array
        _, slope = learner.loss_and_grad(learner.predict(params, X), Y.astype(np.float32))
        return np.concatenate([delta, slope.ravel(), list(learner.evaluate(params, DATA).values())])

    assert_same_on_both(compute)


@pytest.mark.parametrize("learner", ["torch", "loop", "pretrained"])
def test_dataset_may_be_on_the_device(learner):
    def compute(device):
        tensors = torch.tensor(X, dtype=torch.float32, device=device), torch.tensor(Y, device=device)
        datasets = {"north": TensorDataset(*tensors), "south": Subset(TensorDataset(*tensors), range(12))}
        if learner == "pretrained":
            trainer = Pretrained(base=dense, head=hs.learners.Softmax(classes=2), device=device)
        else:
            trainer = LEARNERS[learner](model=dense, device=device)

        return summarize(simulate(hs.FedAvg(rounds=1, cohort=2), trainer, hs.data.from_parties(datasets)))

    assert_same_on_both(compute)


# Hansa's own handling of the device.


@pytest.mark.parametrize(("learner", "model"), [("torch", Recurrent), ("loop", dense)])
def test_every_algorithm_gives_the_same_loss(learner, model, backend):
    settings = {"fedprox": {"mu": 0.1}, "pfedme": {"local_steps": 2, "inner_steps": 2}}
    compared = set()
    for name in registry.BUILT_IN["protocols"]:
        kind = registry.find("protocols", name)
        try:
            protocol = kind(rounds=1, cohort=2, **settings.get(name, {}))
            expected = simulate(protocol, LEARNERS[learner](model=model)).metrics
        except TypeError, HansaError:  # it needs other settings, data or learners
            continue
        if "learner" not in protocol.uses:
            continue

        backend.operations = 0
        actual = simulate(protocol, LEARNERS[learner](model=model, device=DEVICE)).metrics
        assert backend.operations, name
        assert actual.get("test_loss") == pytest.approx(expected.get("test_loss"), abs=1e-5), name
        compared.add(name)

    assert {"fedavg", "fedprox"} <= compared
    assert learner != "torch" or {"fedsam", "moon", "scaffold", "ditto"} <= compared


@pytest.mark.parametrize("optimizer", plain_loop.OPTIMIZERS)
def test_training_equals_a_plain_loop(optimizer):
    plain_loop.assert_equals_plain_loop(optimizer, None, device=DEVICE)


@pytest.mark.parametrize(("protocol", "settings"), plain_loop.SETTINGS)
def test_settings_and_algorithms_act_as_on_the_cpu(protocol, settings):
    assert_same_on_both(lambda device: plain_loop.train_dense(protocol, rows=20, device=device, **settings))


@with_and_without_float64
@pytest.mark.parametrize("engine", ["sequential", "layerwise", "batched"])
def test_engines(engine, backend):
    def compute(device):
        learner = Torch(model=dense, device=device, engine=engine, optimizer=hs.SGD(0.1, weight_decay=0.1))
        weighted = Examples(X, Y, weights=np.linspace(1.0, 2.0, len(Y)))
        params = learner.init(Key.root(0), DATA)
        delta = learner.fit_many(params, [DATA, weighted], [LocalWork()] * 2, [Key.root(1)] * 2)[1].delta
        loss = learner.evaluate(params, weighted)["loss"]
        return np.concatenate([delta.rows.norms(), delta.rows.gram().ravel(), delta.array, [loss]])

    with forbid_fallbacks():
        assert_same_on_both(compute, tolerance=1e-6)


@with_and_without_float64
@pytest.mark.parametrize("model", [dense, Recurrent])
def test_dp_sgd(model, backend):
    def compute(device):
        learner = Torch(model=model, device=device, dp_sgd=DPSGDConfig(1.0), batch_size=8, steps=2)
        return learner.fit(learner.init(Key.root(0), DATA), DATA, LocalWork(), Key.of_secret(bytes(32))).delta.array

    assert_same_on_both(compute)


@pytest.mark.parametrize("learner", ["torch", "loop"])
def test_dropout_follows_the_key_and_leaves_the_generator_unchanged(learner, backend):
    trainer = LEARNERS[learner](model=lambda: nn.Sequential(nn.Dropout(), dense()), device=DEVICE)
    lazy = LocalData(lambda: [(torch.tensor(X, dtype=torch.float32), torch.tensor(Y))])
    state = backend.get_rng_state()

    for data in (DATA, lazy):
        params = trainer.init(Key.root(0), data)
        first, same, other = (trainer.fit(params, data, LocalWork(), Key.root(key)).delta.array for key in (1, 1, 2))
        np.testing.assert_array_equal(first, same)
        assert not np.allclose(first, other, atol=1e-4)
        assert np.isfinite(trainer.evaluate(params, data)["loss"])

    assert torch.equal(backend.get_rng_state(), state)


def test_lightnings_trainer():
    lightning = pytest.importorskip("lightning.pytorch")

    class Module(NamesDevice, lightning.LightningModule):
        pass

    class Accelerator(lightning.accelerators.CPUAccelerator):
        def setup_device(self, device):
            pass

    # Lightning knows how to set up CUDA and MPS. For another device, it needs an accelerator and a strategy.
    lightning.accelerators.AcceleratorRegistry.register(DEVICE, Accelerator)

    def make_settings():
        return {"strategy": lightning.strategies.SingleDeviceStrategy(DEVICE)}

    def compute(device):
        settings = {} if device == "cpu" else make_settings
        learner = Lightning(model=partial(Module, device), device=device, trainer=settings)
        return summarize(simulate(hs.FedProx(rounds=1, cohort=2, mu=0.1), learner))

    assert_same_on_both(compute)


def test_hugging_face_trains_on_the_device_that_its_trainer_selects(monkeypatch, tmp_path):
    pytest.importorskip("trl")
    from tests.learners import hf_programs

    def make_model():
        """Omit dropout, for which the two devices would draw different masks."""
        base = hf_programs.make_llama()
        base.model.layers[0].self_attn.attention_dropout = 0.0
        return hf_programs.peft.get_peft_model(base, hf_programs.peft.LoraConfig(task_type="CAUSAL_LM", r=2))

    def compute(device):
        selected = property(lambda arguments: arguments._setup_devices and torch.device(device))
        monkeypatch.setattr(hf_programs.transformers.TrainingArguments, "device", selected)
        monkeypatch.setattr(sys.modules["accelerate"].Accelerator, "device", torch.device(device))

        learner = hs.learners.HuggingFace(model=make_model, trainer=hf_programs.make_trainer)
        options = {"folder": tmp_path / device, "rows": 4, "optim": "adamw_torch", "dataloader_pin_memory": False}
        data = hs.data.local(dict.fromkeys("ab", options))
        return summarize(simulate(hs.FedProx(rounds=2, cohort=2, mu=0.1), learner, data))

    assert_same_on_both(compute)
