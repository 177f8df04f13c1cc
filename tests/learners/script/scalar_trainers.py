"""Patched trainers whose model is one number w. A step moves it halfway to the mean of the batch."""

import pytest

import hansa as hs
from hansa import client

torch = pytest.importorskip("torch")

ROWS = [{"labels": torch.tensor([8.0])}] * 30
# The server takes half of each update, so the global model differs from the site's own checkpoint.
DAMPED = hs.FedAvg(rounds=3, cohort=1, server_learning_rate=0.5)
GLOBAL_MODELS = [8 * (1 - 0.75**round) for round in range(4)]


class Scalar(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.w = torch.nn.Parameter(torch.zeros(1))

    def forward(self, labels):
        return {"loss": ((self.w - labels) ** 2).mean() / 2}


def make_lightning(folder, **settings):
    lightning = pytest.importorskip("lightning")

    class Module(Scalar, lightning.LightningModule):
        def training_step(self, batch):
            return self(**batch)

        def validation_step(self, batch):
            self.log("val_loss", self(**batch)["loss"])

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), 0.5)

    checkpoints = lightning.pytorch.callbacks.ModelCheckpoint(folder / "checkpoints", save_last=True)
    quiet = dict.fromkeys(("logger", "enable_progress_bar", "enable_model_summary"), False)
    trainer = lightning.Trainer(accelerator="cpu", callbacks=[checkpoints], **quiet, **settings)
    client.patch(trainer)
    return trainer, Module()


def make_hugging_face(folder, dataset=ROWS, **options):
    transformers = pytest.importorskip("transformers")
    arguments = transformers.TrainingArguments(
        str(folder / "checkpoints"),
        max_steps=1,
        per_device_train_batch_size=16,
        optim="sgd",
        learning_rate=0.5,
        lr_scheduler_type="constant",
        max_grad_norm=0,
        report_to=[],
        use_cpu=True,
        disable_tqdm=True,
    )
    trainer = transformers.Trainer(Scalar(), arguments, train_dataset=dataset)
    client.patch(trainer, **options)
    return trainer
