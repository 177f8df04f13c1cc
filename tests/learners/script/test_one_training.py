"""R rounds of one party, in process or under ``client.patch``, equal one plain training that is R times as long.

The models have dropout, AdamW and a schedule. A round has 3 steps and an epoch 4, so most rounds end inside an epoch.
"""

import sys

import numpy as np
import pytest

import hansa as hs
from hansa import client
from hansa.core.examples import LocalData
from hansa.core.learner import LocalWork
from hansa.core.rng import Key
from hansa.core.site import Site
from tests.learners.script.in_thread import simulate_script

torch = pytest.importorskip("torch")
nn = torch.nn
pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(sys.platform == "win32", reason="scripts need POSIX"),
    pytest.mark.filterwarnings("ignore::UserWarning", "ignore::FutureWarning", "ignore::DeprecationWarning"),
]

ROUNDS = 5
STEPS = 3
FEDAVG = hs.FedAvg(rounds=ROUNDS, cohort=1, evaluation=hs.Evaluation(parties_every=2))
GENERATOR = np.random.default_rng(0)
ROWS = [{"x": torch.tensor(row[:3]), "labels": torch.tensor(row[3:])} for row in GENERATOR.random((15, 4), np.float32)]


class Stream(torch.utils.data.IterableDataset):
    """A stream that ends, and whose order depends on the epoch if the trainer announces it."""

    epoch = 0

    def set_epoch(self, epoch):
        self.epoch = epoch

    def __iter__(self):
        yield from ROWS[self.epoch :] + ROWS[: self.epoch]


DATASETS = {"sized": lambda: ROWS, "stream": Stream}


def make_net():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(3, 8), nn.Dropout(0.2), nn.Linear(8, 1))


def assert_same_weights(run, module):
    for name, value in run.raise_if_failed().params.tensors().items():
        np.testing.assert_allclose(value, module.state_dict()[name], rtol=0, atol=1e-6, err_msg=name)


class Regressor(nn.Module):
    def __init__(self):
        super().__init__()
        self.net = make_net()

    def forward(self, x, labels):
        return {"loss": nn.functional.mse_loss(self.net(x), labels)}


def make_hf_trainer(model, dataset, folder, steps=STEPS, **settings):
    transformers = pytest.importorskip("transformers")
    arguments = transformers.TrainingArguments(
        str(folder),
        max_steps=steps,
        learning_rate=0.05,
        per_device_train_batch_size=2,
        gradient_accumulation_steps=2,
        save_strategy="no",
        report_to=[],
        use_cpu=True,
        disable_tqdm=True,
        **settings,
    )
    return transformers.Trainer(model, arguments, train_dataset=DATASETS[dataset](), eval_dataset=ROWS)


@pytest.mark.parametrize("dataset", DATASETS)
def test_hugging_face(dataset, tmp_path):
    plain = make_hf_trainer(Regressor(), dataset, tmp_path, ROUNDS * STEPS)
    plain.train()

    learner = hs.learners.HuggingFace(model=Regressor, trainer=make_hf_trainer)
    data = hs.data.local({"a": {"dataset": dataset, "folder": str(tmp_path)}})
    assert_same_weights(hs.simulate(hs.Plan(FEDAVG, learner), data), plain.model)

    def script(party):
        trainer = make_hf_trainer(Regressor(), dataset, tmp_path)
        client.patch(trainer)
        trainer.train()

    assert_same_weights(simulate_script(script, FEDAVG, Regressor, tmp_path), plain.model)


def make_lightning_module():
    lightning = pytest.importorskip("lightning")

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.net = make_net()

        def setup(self, stage):
            torch.manual_seed(1)

        def training_step(self, batch):
            return nn.functional.mse_loss(self.net(batch["x"]), batch["labels"])

        def validation_step(self, batch):
            self.log("val_loss", self.training_step(batch))

        def configure_optimizers(self):
            optimizer = torch.optim.AdamW(self.parameters(), 0.05)
            by_step = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, self.trainer.estimated_stepping_batches)
            by_epoch = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.8)
            return [optimizer], [{"scheduler": by_step, "interval": "step"}, by_epoch]

    return Module()


def make_loader(split, dataset):
    shuffle = split == "train" and dataset == "sized"
    return torch.utils.data.DataLoader(DATASETS[dataset](), 2, shuffle=shuffle)


def make_lightning_trainer(steps):
    quiet = dict.fromkeys(("logger", "enable_checkpointing", "enable_progress_bar", "enable_model_summary"), False)
    lightning = pytest.importorskip("lightning")
    return lightning.Trainer(max_steps=steps, accumulate_grad_batches=2, accelerator="cpu", **quiet)


def fit_lightning(dataset, steps, *, is_patched=False):
    module = make_lightning_module()
    trainer = make_lightning_trainer(steps)
    if is_patched:
        client.patch(trainer)

    trainer.fit(module, make_loader("train", dataset), make_loader("test", dataset))
    return module


@pytest.mark.parametrize("dataset", DATASETS)
def test_lightning(dataset, tmp_path):
    plain = fit_lightning(dataset, ROUNDS * STEPS)

    def make_data_module(dataset):
        data_module = sys.modules["lightning"].LightningDataModule

        class Data(data_module):
            def train_dataloader(self):
                return make_loader("train", dataset)

            def val_dataloader(self):
                return make_loader("test", dataset)

        return Data()

    learner = hs.learners.Lightning(
        model=make_lightning_module, data=make_data_module, steps=STEPS, trainer={"accumulate_grad_batches": 2}
    )
    assert_same_weights(hs.simulate(hs.Plan(FEDAVG, learner), hs.data.local({"a": {"dataset": dataset}})), plain)

    run = simulate_script(
        lambda _: fit_lightning(dataset, STEPS, is_patched=True), FEDAVG, make_lightning_module, tmp_path
    )
    assert_same_weights(run, plain)


def test_lightning_party_that_missed_rounds_joins_inside_an_epoch(tmp_path):
    positions = []

    def make_module():
        module = make_lightning_module()
        module.on_train_batch_start = lambda _, index: positions.append(
            (module.current_epoch, index, module.trainer.optimizers[0].param_groups[0]["lr"])
        )
        return module

    make_lightning_trainer(ROUNDS * STEPS).fit(make_module(), make_loader("train", "sized"))
    third_round = positions[2 * 2 * STEPS : 3 * 2 * STEPS]
    positions.clear()

    learner = hs.learners.Lightning(model=make_module, steps=STEPS, trainer={"accumulate_grad_batches": 2})
    data = LocalData(lambda: make_loader("train", "sized")).at(Site("a", tmp_path, rounds=ROUNDS))
    learner.fit(learner.init(Key.root(0), data), data, LocalWork(round=3), Key.root(0))
    np.testing.assert_allclose(positions, third_round)


def test_lightning_max_steps_that_leaves_rounds_idle_is_reported():
    learner = hs.learners.Lightning(model=make_lightning_module, trainer={"max_steps": 2})
    data = hs.data.local({"a": {"dataset": "sized"}}, loader=make_loader)
    with pytest.warns(UserWarning, match="set Lightning.steps"):
        hs.simulate(hs.Plan(hs.FedAvg(rounds=2, cohort=1), learner), data)


def test_restarted_optimizer_continues_the_stream(tmp_path):
    seen = []
    rates = []

    def script(party):
        trainer = make_hf_trainer(Regressor(), "stream", tmp_path)

        def record(module, args, kwargs):
            if module.training:
                seen.extend(kwargs["labels"].flatten().tolist())
                rates.append(trainer.optimizer.param_groups[0]["lr"])

        trainer.model.register_forward_pre_hook(record, with_kwargs=True)
        client.patch(trainer, restore_state=False, local_steps=2)
        trainer.train()

    simulate_script(script, hs.FedAvg(rounds=2, cohort=1), Regressor, tmp_path).raise_if_failed()
    assert seen == [row["labels"].item() for row in ROWS]
    assert rates == [0.05, 0.05, 0.025, 0.025] * 2
