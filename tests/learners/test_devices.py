"""The rules of CUDA and MPS, on a fake device, for the torch learners and the algorithms of the registry."""

import subprocess
import sys
import warnings

import numpy as np
import pytest
import torch
from torch import nn

import hansa as hs
from hansa.config import registry
from hansa.core.examples import Examples, LocalData
from hansa.core.learner import LocalWork
from hansa.core.platforms import CAN_FORK, CPU_FALLBACK
from hansa.core.rng import Key
from hansa.errors import ConfigError, HansaError
from hansa.learners import DPSGDConfig, Lightning, Torch, TorchLoop
from tests.learners.engine_checks import forbid_fallbacks
from tests.learners.fake_accelerator import fake_accelerator

KINDS = ["cuda", "mps"]
X = np.random.default_rng(0).normal(size=(40, 3, 2))
Y = (X[:, -1, 0] > 0).astype(np.int64)
DATA = Examples(X, Y)


class Recurrent(nn.Module):
    def __init__(self):
        super().__init__()
        self.rnn, self.head = nn.GRU(2, 4, batch_first=True), nn.Linear(4, 2)

    def forward(self, x):
        return self.head(self.rnn(x)[0][:, -1])


def dense():
    return nn.Sequential(nn.Flatten(), nn.Linear(6, 4), nn.Tanh(), nn.Linear(4, 2))


def train(model, batches):
    optimizer = torch.optim.SGD(model.parameters(), 0.1, foreach=False)
    for x, y in batches:
        optimizer.zero_grad()
        nn.functional.cross_entropy(model(x), y).backward()
        optimizer.step()


LEARNERS = {
    "torch": lambda device: Torch(model=Recurrent, device=device, metrics=("accuracy", "roc_auc")),
    "loop": lambda device: TorchLoop(model=Recurrent, train=train, device=device),
}


def simulate(protocol, learner, **settings):
    data = hs.data.arrays(X, Y).partition(hs.data.IID(), parties=4)
    return hs.simulate(hs.Plan(protocol, learner), data, progress=False, **settings).raise_if_failed()


@pytest.mark.parametrize(
    ("kind", "mistake", "message"),
    [
        ("cuda", lambda: torch.ones(2, device="cuda") + torch.ones(2), "on the CPU"),
        ("cuda", lambda: torch.ones(2).to("cuda").numpy(), "numpy"),
        ("cuda", lambda: Recurrent().to("cuda").eval()(torch.ones(1, 3, 2).cuda()).sum().backward(), "training mode"),
        ("mps", lambda: torch.ones(2, device="mps").double(), "float64"),
    ],
)
def test_the_fake_device_enforces_its_rules(kind, mistake, message):
    with fake_accelerator(kind), pytest.raises((RuntimeError, TypeError), match=message):
        mistake()


@pytest.mark.slow
@pytest.mark.parametrize("learner", LEARNERS)
def test_every_algorithm_that_runs_on_the_cpu_gives_the_same_metrics_on_a_device(learner):
    compared = set()
    for name in registry.BUILT_IN["protocols"]:
        kind = registry.find("protocols", name)
        try:
            protocol = kind(rounds=1, cohort=2, **({"mu": 0.1} if name == "fedprox" else {}))
            expected = simulate(protocol, LEARNERS[learner]("cpu")).metrics
        except (TypeError, HansaError):  # it needs other settings, data or learners
            continue
        for device in KINDS if "learner" in protocol.uses else ():
            with fake_accelerator(device) as fake:
                actual = simulate(protocol, LEARNERS[learner](device)).metrics
            assert fake.operations, name
            assert actual.get("test_loss") == pytest.approx(expected.get("test_loss"), abs=1e-5), name
            compared.add(name)
    assert {"fedavg", "fedprox"} <= compared
    assert learner != "torch" or {"fedsam", "moon", "scaffold", "ditto"} <= compared


@pytest.mark.slow
@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("engine", ["sequential", "layerwise", "batched"])
def test_engines_train_on_a_device(kind, engine):
    def fit(device):
        learner = Torch(model=dense, device=device, engine=engine, optimizer=hs.SGD(0.1, weight_decay=0.1))
        weighted = Examples(X, Y, weights=np.linspace(1.0, 2.0, len(Y)))
        params = learner.init(Key.root(0), DATA)
        delta = learner.fit_many(params, [DATA, weighted], [LocalWork()] * 2, [Key.root(1)] * 2)[1].delta
        loss = learner.evaluate(params, weighted)["loss"]
        return np.concatenate([delta.rows.norms(), delta.rows.gram().ravel(), delta.array, [loss]])

    expected = fit("cpu")
    with fake_accelerator(kind), forbid_fallbacks():
        np.testing.assert_allclose(fit(kind), expected, atol=1e-6)


@pytest.mark.slow
@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("model", [dense, Recurrent])
def test_dp_sgd_trains_on_a_device(kind, model):
    def fit(device):
        learner = Torch(model=model, device=device, private=DPSGDConfig(1.0), batch_size=8, steps=2)
        return learner.fit(learner.init(Key.root(0), DATA), DATA, LocalWork(), Key.of_secret(bytes(32))).delta.array

    expected = fit("cpu")
    with fake_accelerator(kind):
        np.testing.assert_allclose(fit(kind), expected, atol=1e-5)


@pytest.mark.slow
@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("learner", LEARNERS)
def test_training_seeds_and_restores_the_device_generator(kind, learner):
    lazy = LocalData(lambda: torch.utils.data.TensorDataset(torch.tensor(X, dtype=torch.float32), torch.tensor(Y)))
    for data in (DATA, lazy):
        seeds = []
        for key in (1, 1, 2):
            with fake_accelerator(kind) as fake:
                trainer = LEARNERS[learner](kind)
                params = trainer.init(Key.root(0), data)
                trainer.fit(params, data, LocalWork(), Key.root(key))
                seeds.append(fake.seeds[-1])
                assert np.isfinite(trainer.evaluate(params, data)["loss"])
            assert fake.rng_state == "initial"
        assert seeds[0] == seeds[1] != seeds[2]


def test_mps_rejects_a_float64_model():
    with fake_accelerator("mps"), pytest.raises(ConfigError, match=r"float64.*mps"):
        Torch(model=lambda: dense().double(), device="mps").init(Key.root(0), DATA)


@pytest.mark.parametrize("learner", LEARNERS)
def test_only_the_parties_need_the_device(learner, monkeypatch):
    trainer = LEARNERS[learner]("cuda:77")
    params = trainer.init(Key.root(0), DATA)
    assert trainer.evaluate(params, DATA) == LEARNERS[learner]("cpu").evaluate(params, DATA)
    assert trainer.predict(params, X).shape == (40, 2)
    with pytest.raises(ConfigError, match="cuda:77"):
        simulate(hs.FedAvg(rounds=1, cohort=2), trainer)
    monkeypatch.setenv(CPU_FALLBACK, "1")
    assert trainer.fit(params, DATA, LocalWork(), Key.root(1)).delta.array.any()


def test_hidden_gpus_are_explained(monkeypatch):
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "")
    monkeypatch.setattr(torch.cuda, "is_available", lambda: False)
    with pytest.raises(ConfigError, match=r"\[limits\] gpus"):
        Torch(model=dense, device="cuda").check_device()


@pytest.mark.skipif(not CAN_FORK, reason="no fork")
@pytest.mark.parametrize("device", ["cuda", "auto"])
def test_workers_are_not_forked_for_a_gpu(device):
    with fake_accelerator("cuda"), warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        simulate(hs.FedAvg(rounds=1, cohort=2), Torch(model=dense, device=device), workers=2)
    assert any("one process" in str(warning.message) for warning in caught)


@pytest.mark.slow
@pytest.mark.skipif(not CAN_FORK, reason="no fork")
def test_workers_are_not_forked_after_autograd_started_device_threads():
    program = """
import os, torch
from hansa.simulation.workers.fork_safety import explain_unsafe_fork
torch.utils.backend_registration._setup_privateuseone_for_python_backend()
before = explain_unsafe_fork(None)
torch.ones(1, requires_grad=True).sum().backward()
print(bool(before), bool(explain_unsafe_fork(None)), flush=True)
os._exit(0)
"""
    assert subprocess.check_output([sys.executable, "-c", program], text=True).split() == ["False", "True"]


@pytest.mark.slow
@pytest.mark.parametrize("kind", KINDS)
def test_lightning_trains_on_a_device_that_only_the_parties_need(kind, monkeypatch):
    lightning = pytest.importorskip("lightning")

    class Module(Recurrent, lightning.LightningModule):
        def training_step(self, batch, index):
            return nn.functional.cross_entropy(self(batch[0]), batch[1])

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), 0.1, foreach=False)

    protocol, learner = hs.FedProx(rounds=1, cohort=2, mu=0.1), Lightning(model=Module, device=kind)
    expected = simulate(protocol, Lightning(model=Module, device="cpu"))
    assert np.isfinite(Lightning(model=Module, device="cuda:77").evaluate(expected.params, DATA)["loss"])
    accelerator = getattr(lightning.pytorch.accelerators, f"{kind.upper()}Accelerator")
    monkeypatch.setattr(accelerator, "is_available", staticmethod(lambda: True))
    monkeypatch.setattr(accelerator, "parse_devices", staticmethod(lambda _: [0]))
    for hook in ("setup_device", "setup", "teardown"):
        monkeypatch.setattr(accelerator, hook, lambda *_: None)
    with fake_accelerator(kind) as fake:
        actual = simulate(protocol, learner)
    assert fake.operations
    assert fake.seeds
    np.testing.assert_allclose(actual.params.flat, expected.params.flat, atol=1e-6)


@pytest.mark.slow
@pytest.mark.parametrize("kind", KINDS)
def test_hugging_face_trains_on_the_device_that_its_trainer_selects(kind, monkeypatch, tmp_path):
    pytest.importorskip("trl")
    from tests.learners import hf_programs

    def run():
        learner = hs.learners.HuggingFace(model=hf_programs.make_lora, trainer=hf_programs.make_trainer)
        options = {"folder": tmp_path, "rows": 4, "optim": "adamw_torch", "dataloader_pin_memory": False}
        plan = hs.Plan(hs.FedProx(rounds=2, cohort=2, mu=0.1), learner)
        return hs.simulate(
            plan, hs.data.local(dict.fromkeys("ab", options)), workers=1, progress=False
        ).raise_if_failed()

    expected = run()
    device = property(lambda arguments: arguments._setup_devices and torch.device(kind))
    monkeypatch.setattr(hf_programs.transformers.TrainingArguments, "device", device)
    monkeypatch.setattr(sys.modules["accelerate"].Accelerator, "device", torch.device(kind))
    with fake_accelerator(kind) as fake:
        actual = run()
    assert fake.operations
    np.testing.assert_allclose(actual.params.flat, expected.params.flat, atol=1e-6)
    assert actual.metrics["party_loss"] == pytest.approx(expected.metrics["party_loss"], abs=1e-5)


def test_engine_trials_run_without_tf32(monkeypatch):
    from hansa.learners.torch.accelerators import trial

    seen, compare = [], trial._relative_error
    monkeypatch.setattr(
        trial,
        "_relative_error",
        lambda *args: seen.append(torch.backends.cudnn.allow_tf32) or compare(*args),
    )
    learner = Torch(model=dense, engine="layerwise")
    learner.fit_many(learner.init(Key.root(77), DATA), [DATA] * 2, [LocalWork()] * 2, [Key.root(1)] * 2)
    assert seen == [False] and torch.backends.cudnn.allow_tf32
