"""The Lightning learner, compared with Lightning's own training and with the Torch learner."""

from __future__ import annotations

import signal
from copy import deepcopy
from importlib.util import find_spec

import numpy as np
import pytest

import hansa as hs
from hansa.core.examples import Examples, LocalData
from hansa.core.learner import LocalWork
from hansa.core.rng import Key
from hansa.core.site import Site
from hansa.errors import ConfigError
from hansa.learners import SGD, Lightning, Torch
from hansa.learners.schedules import StepDecay

DRAW = np.random.default_rng(4)
X, Y = DRAW.normal(size=(40, 5)).astype(np.float32), np.arange(40) % 3
KEY = Key.root(6)
MODULES = "tests.learners.lightning_modules"
"""Imported lazily, because importing Lightning takes seconds."""
pytestmark = [pytest.mark.slow, pytest.mark.skipif(find_spec("lightning") is None, reason="Lightning is not installed")]


def test_training_matches_torch_learner() -> None:
    """Cover every ``LocalWork`` setting, with dropout and running statistics."""
    lightning = Lightning(model=f"{MODULES}:Classifier", batch_size=8, epochs=3)
    decay = StepDecay(every=1, gamma=0.5, over="epochs")
    reference = Torch(
        model=f"{MODULES}:Classifier", batch_size=8, epochs=3, optimizer=SGD(0.3, momentum=0.5, schedule=decay)
    )
    data = Examples(X, Y)
    start = lightning.init(KEY, data)
    assert start.equals(reference.init(KEY, data))
    vector = DRAW.normal(size=start.size).astype(np.float32) * (np.arange(start.size) < start.layout.trained)
    works = [
        LocalWork(lr_scale=0.5),
        LocalWork(proximal=0.7, gradient_correction=vector, steps=4),
        LocalWork(initial_params=start.flat + 0.1 * vector, proximal=0.2),
        LocalWork(trainable=frozenset({"net.3.weight", "net.3.bias"}), full_batch=True),
    ]
    for work in works:
        update, expected_update = (learner.fit(start, data, work, KEY) for learner in (lightning, reference))
        np.testing.assert_allclose(update.delta.array, expected_update.delta.array, rtol=1e-4, atol=1e-5)
        assert (
            update.scalars == pytest.approx(expected_update.scalars, rel=1e-5)
            and update.weight == expected_update.weight
        )
    metrics, expected = lightning.evaluate(start, data), reference.evaluate(start, data)
    assert metrics == pytest.approx({"loss": expected["loss"], "val_accuracy": expected["accuracy"]})


def train_plainly(kind, epochs, settings, **data):
    """Return a module after Lightning's own training, and its validation metrics."""
    from hansa.learners.torch.trainers.lightning_setup import embedded, find_package

    module = kind()
    quiet = dict.fromkeys(("logger", "enable_checkpointing", "enable_progress_bar", "enable_model_summary"), False)
    with embedded():
        trainer = find_package(module).Trainer(max_epochs=epochs, accelerator="cpu", **quiet, **deepcopy(settings))
        trainer.fit(module, **data)
    return module, trainer.callback_metrics


def assert_same_weights(params, module, atol=1e-5):
    for name, value in params.tensors().items():
        np.testing.assert_allclose(value, module.state_dict()[name].numpy(), rtol=0, atol=atol, err_msg=name)


@pytest.mark.filterwarnings("ignore:You have overridden")
@pytest.mark.parametrize(
    ("name", "settings", "source"),
    [("Cycle", {"accumulate_grad_batches": 4, "gradient_clip_val": 0.1}, "datamodule"), ("OldPackage", {}, "loader"),
     ("EverySecondEpoch", {"callbacks": "Shrink"}, "seeded loader"), ("Plateau", {}, "validated loader"),
     ("QuasiNewton", {}, "loader"), ("Manual", {}, "datamodule"), ("Teacher", {}, "loader"),
     ("LateHead", {}, "datamodule"), ("LateBlock", {}, "datamodule"), ("SizedByData", {}, "datamodule"),
     ("Reconfigured", {}, "datamodule")],
)  # fmt: skip
def test_one_party_equals_lightning(name, settings, source, tmp_path, monkeypatch, capfd):
    from tests.learners import lightning_modules as modules

    monkeypatch.chdir(tmp_path)
    settings = {"callbacks": [modules.Shrink()]} if "callbacks" in settings else settings
    kind, options = getattr(modules, name), {"seeded": True} if source == "seeded loader" else {}
    if source == "datamodule":
        learner, data = Lightning(model=kind, epochs=2, data=modules.Data, trainer=settings), hs.data.local({"a": {}})
        own = {"datamodule": modules.Data()}
    else:
        learner, data = (
            Lightning(model=kind, epochs=2, trainer=settings),
            hs.data.local({"a": options}, loader=modules.loader),
        )
        own = {"train_dataloaders": modules.loader("train", **options)}
        own |= {"val_dataloaders": modules.loader("test")} if source == "validated loader" else {}
    run = hs.simulate(hs.Plan(hs.FedAvg(rounds=3, cohort=1), learner), data, progress=False)
    assert not [*tmp_path.iterdir()] and capfd.readouterr() == ("", "")
    module, metrics = train_plainly(kind, 6, settings, **own)
    assert_same_weights(run.params, module, atol=0)
    if "val_loss" in metrics:
        assert run.metrics["party_loss"] == pytest.approx(float(metrics["val_loss"]), abs=1e-5)


def test_party_that_missed_rounds_joins_the_schedule(tmp_path):
    from tests.learners.lightning_modules import OneCycle

    data = Examples(X, Y).at(Site("a", tmp_path, rounds=4))
    full_rate, half_rate = (
        Lightning(model=f"{MODULES}:{name}", batch_size=16) for name in ("OneCycle", "OneCycleHalfRate")
    )
    start = full_rate.init(KEY, data)
    present = [half_rate.fit(start, data, LocalWork(round=round), KEY) for round in (1, 2, 3)][-1]
    OneCycle.positions.clear()
    late = full_rate.fit(start, data.at(Site("b", tmp_path / "b", rounds=4)), LocalWork(3, lr_scale=0.5), KEY)
    assert OneCycle.positions == [(2, 6), (2, 7), (2, 8)]
    np.testing.assert_allclose(late.delta.array, present.delta.array, atol=1e-6)


def test_replayed_round_repeats_its_update(tmp_path):
    from tests.learners.lightning_modules import Cycle, loader

    learner, data = Lightning(model=Cycle), LocalData(lambda: loader("train")).at(Site("a", tmp_path, rounds=2))
    start = learner.init(KEY, LocalData.empty())
    first, second, replay = (learner.fit(start, data, LocalWork(round), KEY).delta.array for round in (1, 2, 2))
    assert np.array_equal(second, replay) and not np.allclose(first, second)
    assert {path.suffix for path in tmp_path.rglob("round-*/**/*") if path.is_file()} == {".safetensors"}


def test_one_cycle_sized_for_a_round_restarts(tmp_path):
    learner, data = Lightning(model=f"{MODULES}:CyclePerRound", batch_size=8), Examples(X, Y).at(Site("a", tmp_path))
    start = learner.init(KEY, data)
    first, second = (learner.fit(start, data, LocalWork(round), KEY).delta.array for round in (1, 2))
    np.testing.assert_allclose(second[: start.layout.trained], first[: start.layout.trained], atol=1e-6)


@pytest.mark.parametrize("batches", [list, iter])
def test_list_or_stream_of_batches_is_counted(batches):
    from tests.learners.lightning_modules import Classifier, loader

    learner, data = Lightning(model=Classifier, epochs=2), LocalData(lambda: batches([*loader("test")]))
    start = learner.init(KEY, LocalData.empty())
    update = learner.fit(start, data, LocalWork(), KEY)
    assert (update.weight, update.scalars["steps"], learner.evaluate(start, data)["examples"]) == (22, 12, 22)


def test_keyboard_interrupt_reaches_the_caller():
    learner, handler = Lightning(model=f"{MODULES}:Interrupted"), signal.getsignal(signal.SIGINT)
    with pytest.raises(KeyboardInterrupt):
        learner.fit(learner.init(KEY, Examples(X, Y)), Examples(X, Y), LocalWork(), KEY)
    assert signal.getsignal(signal.SIGINT) is handler


def test_logged_torchmetric_covers_all_batches() -> None:
    learner, data = Lightning(model=f"{MODULES}:OneCycle", batch_size=7), Examples(X, Y)
    start = learner.init(KEY, data)
    predictions = learner.predict(start, X).argmax(1)
    predicted, true = (np.equal.outer(range(3), classes) for classes in (predictions, Y))
    f1_per_class = 2 * (predicted & true).sum(1) / (predicted.sum(1) + true.sum(1))
    for _ in range(2):
        assert learner.evaluate(start, data)["val_f1"] == pytest.approx(np.mean(f1_per_class), abs=1e-6)  # the macro F1


@pytest.mark.parametrize(
    ("protocol", "settings"), [("FedAvg", {}), ("FedProx", {"mu": 0.1}), ("Ditto", {}), ("FedRep", {})]
)
def test_protocol_trains_lightning_module(protocol, settings) -> None:
    parties = hs.data.arrays(X, Y).partition(hs.data.IID(), parties=2, seed=0)
    plan = hs.Plan(
        getattr(hs.horizontal, protocol)(rounds=2, cohort=2, **settings), Lightning(model=f"{MODULES}:Classifier")
    )
    run = hs.simulate(plan, parties)
    assert any(name.endswith("val_accuracy") for name in run.metrics) and type(run.model()).__name__ == "Classifier"


def test_layer_sized_by_a_party_s_examples_is_rejected() -> None:
    with pytest.raises(ConfigError, match="pass their sizes to the constructor"):
        Lightning(model=f"{MODULES}:SizedByExamples", data=f"{MODULES}:Data").init(KEY, LocalData.empty())


def test_plain_module_is_rejected() -> None:
    with pytest.raises(ConfigError, match=r"has no training_step.*Torch"):
        Lightning(model=f"{MODULES}:Plain").init(KEY, Examples(X, Y))


@pytest.mark.parametrize(
    ("settings", "message"),
    [({"max_epochs": 3}, "Lightning.epochs"), ({"default_root_dir": "/srv"}, "function"), ({"strategy": "ddp"}, "function"),
     ({"callbacks": ["os:abort"]}, "function"), ({"gradient_clip": 1}, "gradient_clip_val"), ({"devices": 2}, "one device")],
)  # fmt: skip
def test_trainer_setting_is_rejected(settings, message) -> None:
    with pytest.raises(ConfigError, match=message):
        Lightning(model=f"{MODULES}:Classifier", trainer=settings).init(KEY, Examples(X, Y))
