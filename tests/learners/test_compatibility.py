"""Every registered protocol with every registered learner, on arrays and lazy data: it completes or is rejected early.

A new learner joins through the registry. If it has required settings, give them in ``SETTINGS``.
"""

import dataclasses
import os
import sys
import tempfile

import numpy as np
import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import hansa as hs
from hansa.config import registry
from hansa.core.capabilities import get_capabilities
from hansa.core.examples import Examples, Shard
from hansa.errors import ConfigError, DataError, PlanError
from hansa.horizontal import Evaluation, PersonalizationBaselines
from hansa.simulation.simulate import try_simulate
from tests.generated import small_driver

X = np.random.default_rng(0).normal(size=(36, 3)).astype(np.float32)
Y = np.arange(36) % 2
NAMES = ("north", "south", "west")


def make_model():
    return nn.Sequential(nn.Linear(3, 4), nn.Tanh(), nn.Linear(4, 2))


def train(model, batches, context):
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    context.keep(optimizer=optimizer)
    for x, y in batches:
        optimizer.zero_grad()
        nn.functional.cross_entropy(model(x), y).backward()
        optimizer.step()


def make_lightning_module():
    import lightning

    class Classifier(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.net = make_model()

        def forward(self, x):
            return self.net(x)

        def training_step(self, batch, index):
            return nn.functional.cross_entropy(self(batch[0]), batch[1])

        def validation_step(self, batch, index):
            self.log("val_loss", nn.functional.cross_entropy(self(batch[0]), batch[1]))

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), 0.1)

    return Classifier()


def loader(split, part):
    return DataLoader(TensorDataset(torch.from_numpy(X[part::3]), torch.from_numpy(Y[part::3])), 12)


def make_trainer(model, part):
    from transformers import Trainer, TrainingArguments

    rows = [{"input": x, "labels": y} for x, y in zip(X[part::3], Y[part::3], strict=True)]
    settings = {"num_train_epochs": 1, "optim": "sgd", "save_strategy": "no", "report_to": [], "use_cpu": True}
    arguments = TrainingArguments(tempfile.gettempdir(), per_device_train_batch_size=12, disable_tqdm=True, **settings)
    return Trainer(model, arguments, train_dataset=rows, eval_dataset=rows)


class ModelWithLoss(nn.Module):
    def __init__(self):
        super().__init__()
        self.net = make_model()

    def forward(self, input, labels):
        return {"loss": nn.functional.cross_entropy(self.net(input), labels)}


def make_flower_app():
    os.environ["FLWR_TELEMETRY_ENABLED"] = "0"
    pytest.importorskip("flwr")
    from flwr.app import Message, MetricRecord, RecordDict
    from flwr.clientapp import ClientApp

    def reply(message, context, **records):
        metrics = MetricRecord({"num-examples": 12, "loss": 1.0})
        return Message(RecordDict({"metrics": metrics, **records}), reply_to=message)

    app = ClientApp()
    app.train()(lambda message, context: reply(message, context, arrays=message.content["arrays"]))
    app.evaluate()(reply)
    return app


SCRIPT = """
import numpy as np
from hansa import client
model = {"body.w": np.zeros(2), "head.w": np.zeros(2)}
for task in client.rounds(model, evaluate=lambda: (12, {"loss": 1.0})):
    model["body.w"] -= task.proximal_mu * (model["body.w"] - task.tensors["body.w"])
    client.send(model, examples=12)
"""
SETTINGS = {
    "hugging_face": {"model": ModelWithLoss, "trainer": make_trainer},
    "flower": {"initial": make_model},
    "script": {"program": "p", "initial": lambda: {"body.w": np.zeros(2), "head.w": np.zeros(2)}},
    "torch": {"model": make_model, "engine": "sequential"},
    "torch_loop": {"model": make_model, "train": train},
    "lightning": {"model": make_lightning_module},
    "sklearn": {"estimator": "sklearn.linear_model:SGDClassifier"},
    "xgboost": {"params": {"objective": "binary:logistic"}},
    "lightgbm": {"params": {"objective": "binary"}},
    "mlp": {"hidden": (4,)},
}
PROTOCOL_SETTINGS = {
    "rounds": 2,
    "cohort": 3,
    "mu": 0.1,
    "concurrency": 3,
    "buffer_size": 2,
    "edges": 1,
    "main": small_driver.REFERENCE,
}
SHORT = {"head_epochs": 2, "finetune_epochs": 2, "local_steps": 2, "inner_steps": 1}
NEEDS_OTHER_INPUTS = {
    "fedbn", "rolora", "fedex_lora", "flora", "hetlora", "fedmd", "feddf", "fedgkt", "one_shot", "split_learning",
}  # fmt: skip
"""Protocols that need BatchNorm, adapters, public data or vertical data, which their own tests provide."""


def make_protocol(name):
    kind = registry.find("protocols", name)
    fields = {field.name: field for field in dataclasses.fields(kind)}
    required = {n for n, f in fields.items() if f.default is f.default_factory is dataclasses.MISSING}
    if name in NEEDS_OTHER_INPUTS or not required <= PROTOCOL_SETTINGS.keys():
        return None
    settings = {n: PROTOCOL_SETTINGS[n] for n in required | {"rounds", "cohort"} & fields.keys()}
    protocol = kind(**settings, **{n: value for n, value in SHORT.items() if n in fields})
    return protocol if "learner" in protocol.uses else None


def make_learner(name):
    settings = SETTINGS.get(name, {}) | ({"app": make_flower_app()} if name == "flower" else {})
    try:
        return registry.find("learners", name)(**settings)
    except TypeError as error:
        pytest.skip(f"no settings for {name}: {error}")


def make_data(is_lazy):
    if is_lazy:
        return hs.data.local({name: {"part": i} for i, name in enumerate(NAMES)}, loader=loader)
    return hs.data.from_parties({name: Shard(*[Examples(X[i::3], Y[i::3])] * 2) for i, name in enumerate(NAMES)})


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:.* this one has an unknown one:UserWarning")  # the optimizer of a user's own loop
@pytest.mark.parametrize("is_lazy", [False, True], ids=["arrays", "lazy"])
@pytest.mark.parametrize("name", registry.BUILT_IN["learners"])
def test_pair_completes_or_is_rejected_before_round_one(name, is_lazy, tmp_path, monkeypatch):
    # Trainers collect garbage several times per call, which takes minutes in total on a test worker's large heap.
    monkeypatch.setattr("gc.collect", lambda *_: 0)
    learner, data, problems, completed = make_learner(name), make_data(is_lazy), {}, set()
    (tmp_path / "train.py").write_text(SCRIPT)
    programs = {"p": {"command": [sys.executable, "train.py"], "folder": tmp_path}}
    for protocol_name in registry.BUILT_IN["protocols"]:
        if (protocol := make_protocol(protocol_name)) is None:
            continue
        try:
            run = try_simulate(hs.Plan(protocol, learner), data, workers=1, progress=False, programs=programs)
        except ConfigError, DataError:
            continue
        if run.status == "failed" and "head" in run.cause and not run.history:
            continue  # the server finds no head to personalize in the initial model
        if name == "script" and run.status == "failed" and "ignored the algorithm's request" in run.cause:
            continue  # what a script can do shows only once it runs, and this one has no optimizer
        if run.status != "completed" or run.failures:
            problems[protocol_name] = run.cause or str(run.failures)
        elif counts := [metric for metric in run.metrics if "examples" in metric]:
            problems[protocol_name] = f"reports {counts}"
        completed.add(protocol_name)
    assert not problems, "\n".join(f"{protocol}: {cause}" for protocol, cause in problems.items())
    assert ("driver" in completed) == ("fedavg" in completed)
    if is_lazy and get_capabilities(learner).lazy_data in ("supported", "preferred"):
        assert completed >= {"fedavg", "cyclic", "fedbuff", "hierarchical", "cross_site"}
    if name == "torch_loop":
        assert completed >= {"scaffold", "ditto", "d_psgd", "gosgd", "cyclic", "fedbuff", "hierarchical", "cross_site"}


@pytest.mark.parametrize(
    "protocol",
    [
        hs.FedProx(rounds=1, cohort=3, mu=0.1),
        registry.find("protocols", "feddyn")(rounds=1, cohort=3),
        registry.find("protocols", "d_psgd")(rounds=1),
        hs.FedAvg(rounds=1, cohort=3, evaluation=Evaluation(compare=PersonalizationBaselines(("finetuned",)))),
    ],
)
def test_rejection_names_algorithm_and_learner(protocol):
    subject = f"({type(protocol).__name__}|PersonalizationBaselines)"
    with pytest.raises(PlanError, match=rf"{subject} needs .* Sklearn does not support"):
        hs.Plan(protocol, make_learner("sklearn"))


def test_gossip_can_leave_the_length_of_training_to_the_learner(tmp_path):
    plan = hs.Plan(registry.find("protocols", "d_psgd")(rounds=1, steps="epochs"), make_learner("sklearn"))
    (tmp_path / "plan.toml").write_text(plan.to_toml())
    assert hs.simulate(hs.Plan.load(tmp_path / "plan.toml"), make_data(False)).status == "completed"


def test_comparison_on_lazy_data():
    def run(*models):
        protocol = hs.FedAvg(
            rounds=1, cohort=3, evaluation=Evaluation(compare=PersonalizationBaselines(models, local_epochs=2))
        )
        return hs.simulate(hs.Plan(protocol, make_learner("torch_loop")), make_data(True), workers=1)

    metrics = run("global", "finetuned", "local").raise_if_failed().metrics
    assert "party_local_loss" in metrics and not any("examples" in name for name in metrics)
    with pytest.raises(ConfigError, match=r"PersonalizationBaselines needs arrays.*'prior'.*TorchLoop"):
        run("prior")
