"""Three rounds of one party must equal three epochs of the same script without Hansa."""

import sys
from importlib.util import find_spec

import numpy as np
import pytest
from safetensors.numpy import load_file

import hansa as hs

pytest.importorskip("torch")
pytestmark = [pytest.mark.slow, pytest.mark.skipif(sys.platform == "win32", reason="scripts need POSIX")]

MODEL = """
import torch
from torch import nn
def build(base=nn.Module):
    torch.manual_seed(0)
    model = base()
    model.net = nn.Sequential(
        nn.Linear(4, 4, bias=False), nn.BatchNorm1d(4), nn.Linear(4, 4).requires_grad_(False), nn.Linear(4, 1)
    )
    return model, torch.randn(16, 4), torch.randn(16, 1)
"""
# One process does both trainings, because importing the libraries takes longer than either.
MAIN = """
import os
from safetensors.torch import save_file
from hansa import client
plain = train(False)
if os.environ.get("RANK", "0") == "0":
    save_file({name: tensor.float() for name, tensor in plain.state_dict().items()}, "plain.safetensors")
train(True)
"""
LOOP = """
def train(federated):
    model, x, y = (part.to(DTYPE) for part in build())
    rank, net = int(os.environ.get("RANK", 0)), model.net
    if "RANK" in os.environ:
        torch.distributed.is_initialized() or torch.distributed.init_process_group("gloo")
        net = nn.parallel.DistributedDataParallel(net)
    optimizer = torch.optim.SGD(net.parameters(), 0.1, momentum=0.9)
    schedule = torch.optim.lr_scheduler.StepLR(optimizer, 1, 0.5)
    evaluate = lambda: (16, {"loss": model.net(x).mean()})
    for task in client.rounds(model, evaluate=evaluate, keep=[optimizer, schedule]) if federated else range(3):
        optimizer.zero_grad()
        nn.functional.mse_loss(net(x[rank::2]), y[rank::2]).backward()
        optimizer.step()
        schedule.step()
        if federated:
            client.send(model.state_dict(), examples=16)
            if task.round == 2 and net is model.net:
                os._exit(1)
    return model
"""
HUGGING_FACE = """
from transformers import Trainer, TrainingArguments
class Model(nn.Module):
    def forward(self, x, labels):
        return {"loss": nn.functional.mse_loss(self.net(x), labels)}
def train(federated):
    model, x, y = build(Model)
    rows = [{"x": a, "labels": b} for a, b in zip(x, y)]
    arguments = TrainingArguments(
        "out", num_train_epochs=1 if federated else 3, learning_rate=0.1, per_device_train_batch_size=4,
        save_strategy="no", report_to=[], use_cpu=True, ddp_backend="gloo",
    )
    trainer = Trainer(model, arguments, train_dataset=rows, eval_dataset=rows)
    if federated:
        client.patch(trainer)
    trainer.train()
    return model
"""
LIGHTNING = """
import lightning as L
class Model(L.LightningModule):
    def training_step(self, batch):
        return nn.functional.mse_loss(self.net(batch[0]), batch[1])
    def validation_step(self, batch):
        self.log("val_loss", self.training_step(batch))
    def configure_optimizers(self):
        optimizer = torch.optim.Adam(self.parameters())
        schedule = torch.optim.lr_scheduler.OneCycleLR(optimizer, 0.1, self.trainer.estimated_stepping_batches)
        return [optimizer], [{"scheduler": schedule, "interval": "step"}]
def train(federated):
    model, x, y = build(Model)
    batches = torch.utils.data.DataLoader([*zip(x, y)], 4)
    trainer = L.Trainer(max_epochs=1 if federated else 3, accelerator="cpu", logger=False, enable_checkpointing=False)
    if federated:
        client.patch(trainer)
    if not (federated and POLLS):
        trainer.fit(model, batches, batches)
    while federated and POLLS and client.is_running():
        trainer.validate(model, batches)
        trainer.fit(model, batches)
    return model
"""
TORCHRUN = ["-m", "torch.distributed.run", "--nproc-per-node=2", "--rdzv-backend=c10d", "--rdzv-endpoint=127.0.0.1:0"]


def make_model():
    namespace = {}
    exec(MODEL, namespace)
    return namespace["build"]()[0]


def compare(folder, source, launcher=(), initial=make_model):
    (folder / "train.py").write_text(MODEL + source + MAIN)
    protocol = hs.FedAvg(rounds=3, cohort=1, evaluation=hs.Evaluation(parties_every=1))
    run = hs.simulate(
        hs.Plan(protocol, hs.learners.Script(program="p", initial=initial)), hs.data.local({"a": {}}),
        programs={"p": {"command": [sys.executable, *launcher, "train.py"], "folder": folder}}, on_failure="stop",
    )  # fmt: skip
    assert "party_loss" in run.summary()
    plain = load_file(folder / "plain.safetensors")
    for name, tensor in run.params.tensors().items():
        np.testing.assert_array_equal(tensor, plain[name], err_msg=name)
    assert len(run.params.layout.names) == 7 and len(run.params.layout.buffers) == 2  # no counter, nothing frozen


def test_bfloat16_loop_continues_its_optimizer_after_a_crash(tmp_path):
    compare(tmp_path, LOOP.replace("DTYPE", "torch.bfloat16"), initial=lambda: make_model().bfloat16())


def test_loop_under_torchrun(tmp_path):
    compare(tmp_path, LOOP.replace("DTYPE", "torch.float32"), TORCHRUN)


@pytest.mark.skipif(not find_spec("transformers"), reason="needs transformers")
def test_patched_hugging_face_trainer_under_torchrun(tmp_path):
    """The global model is evaluated before round 1, after which gradients must still be all-reduced."""
    compare(tmp_path, HUGGING_FACE, TORCHRUN)


@pytest.mark.skipif(not find_spec("lightning"), reason="needs lightning")
@pytest.mark.parametrize("polls", [False, True])
def test_patched_lightning_trainer(tmp_path, polls):
    compare(tmp_path, LIGHTNING.replace("POLLS", str(polls)))


PROXIMAL = """
import torch
from hansa import client
class Nested(torch.optim.SGD):
    def step(self, closure=None):
        return super().step(closure)
model = torch.nn.Linear(1, 1, bias=False)
torch.optim.SGD(model.parameters())  # from now on, SGD.step runs the hooks too
optimizer = Nested(model.parameters(), 0.5)
client.patch(optimizer)
def closure():
    optimizer.zero_grad(set_to_none=task.round == 1)
    ((model.weight - 1).square().sum() / 2).backward()
for task in client.rounds(model):
    closure(), optimizer.step()
    closure(), optimizer.step()
    optimizer.step(closure)
    client.send(model, examples=1)
"""
PROXIMAL_LIGHTNING = """
import lightning as L, torch
from hansa import client
class Model(L.LightningModule):
    def __init__(self):
        super().__init__()
        self.weight = torch.nn.Parameter(torch.zeros(1, 1))
    def training_step(self, batch):
        return (self.weight - 1).square().sum() / 2
    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.5)
trainer = L.Trainer(max_epochs=1, accelerator="cpu", logger=False, enable_checkpointing=False)
client.patch(trainer)
trainer.fit(Model(), torch.utils.data.DataLoader(range(3)))
"""


@pytest.mark.parametrize("source", [PROXIMAL, PROXIMAL_LIGHTNING], ids=["optimizer", "lightning"])
def test_patch_adds_the_proximal_term_once_per_step(tmp_path, source):
    if "lightning" in source and not find_spec("lightning"):
        pytest.skip("needs lightning")
    (tmp_path / "train.py").write_text(source)
    learner = hs.learners.Script(program="p", initial=lambda: {"weight": np.zeros((1, 1), np.float32)})
    run = hs.simulate(
        hs.Plan(hs.FedProx(rounds=2, cohort=1, mu=0.4), learner), hs.data.local({"a": {}}),
        programs={"p": {"command": [sys.executable, "train.py"], "folder": tmp_path}}, on_failure="stop",
    )  # fmt: skip
    w = 0.0
    for _ in range(2):
        w0 = w
        for _ in range(3):
            w -= 0.5 * (w - 1 + 0.4 * (w - w0))
    assert run.raise_if_failed().params["weight"].item() == pytest.approx(w)
