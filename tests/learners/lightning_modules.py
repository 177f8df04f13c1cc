"""Lightning modules and data for the tests."""

from __future__ import annotations

from typing import Any, ClassVar

import lightning
import pytorch_lightning
import torch
import torchmetrics
from torch import nn
from torch.optim import lr_scheduler
from torch.utils.data import DataLoader, TensorDataset


class Classifier(lightning.LightningModule):
    def __init__(self) -> None:
        super().__init__()
        self.net = nn.Sequential(nn.Linear(5, 4), nn.BatchNorm1d(4), nn.Dropout(0.2), nn.Linear(4, 3))

    def forward(self, x: Any) -> Any:
        return self.net(x)

    def training_step(self, batch: Any, index: int) -> Any:
        x, y = batch
        loss = nn.functional.cross_entropy(self(x), y)
        self.log("train_loss", loss, prog_bar=True)
        return {"loss": loss}

    def validation_step(self, batch: Any, index: int) -> None:
        x, y = batch
        self.log_dict({"val_accuracy": (self(x).argmax(1) == y).float().mean()})

    def configure_optimizers(self) -> Any:
        optimizer = torch.optim.SGD(self.parameters(), 0.3, momentum=0.5)
        return [optimizer], [torch.optim.lr_scheduler.StepLR(optimizer, 1, 0.5)]


class OneCycle(Classifier):
    """Reads ``self.trainer``, and logs a macro F1, which differs from any mean over batches."""

    rate = 0.3
    positions: ClassVar[list[tuple[int, int]]] = []

    def __init__(self) -> None:
        super().__init__()
        self.f1 = torchmetrics.F1Score("multiclass", num_classes=3, average="macro")

    def training_step(self, batch: Any, index: int) -> Any:
        self.positions.append((self.current_epoch, self.global_step))
        self.f1(self(batch[0]), batch[1])
        return Classifier.training_step(self, batch, index)

    def validation_step(self, batch: Any, index: int) -> None:
        self.f1(self(batch[0]), batch[1])
        self.log("val_f1", self.f1)

    def configure_optimizers(self) -> Any:
        optimizer = torch.optim.SGD(self.parameters(), self.rate)
        steps = int(self.trainer.estimated_stepping_batches)
        schedule = torch.optim.lr_scheduler.OneCycleLR(optimizer, self.rate, total_steps=steps, cycle_momentum=False)
        return {"optimizer": optimizer, "lr_scheduler": {"scheduler": schedule, "interval": "step"}}


class OneCycleHalfRate(OneCycle):
    rate = 0.15


class Plain(nn.Linear):
    def __init__(self) -> None:
        super().__init__(5, 3)


def loader(split, rows=22, seeded=False):
    generator = torch.Generator().manual_seed(rows + (split == "train"))
    x = torch.randn(rows, 5, generator=generator)
    examples = TensorDataset(x, x[:, :3].argmax(1))
    return DataLoader(examples, 4, shuffle=split == "train", generator=generator if seeded else None)


class Data(lightning.LightningDataModule):
    classes = 3

    def __init__(self, rows=22):
        super().__init__()
        self.rows = rows

    def setup(self, stage):
        self.loaders = {split: loader(split, self.rows) for split in ("train", "test")}

    def train_dataloader(self):
        return self.loaders["train"]

    def val_dataloader(self):
        return self.loaders["test"]


class Steps:
    """Seeds itself, so that a federated and a plain training see the same data order and dropout."""

    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.net = nn.Sequential(
            nn.Linear(5, 4, bias=False), nn.BatchNorm1d(4, momentum=None), nn.Dropout(0.2), nn.Linear(4, 3)
        )

    def on_train_start(self):
        torch.manual_seed(1)

    def on_after_batch_transfer(self, batch, dataloader_idx):
        return {"x": batch[0] / 2, "y": batch[1]}

    def compute_loss(self, batch):
        return nn.functional.cross_entropy(self.net(batch["x"]), batch["y"])

    def training_step(self, batch):
        return self.compute_loss(batch) * (1 + self.current_epoch / 10 + self.global_step / 100)

    def validation_step(self, batch):
        self.log("val_loss", self.compute_loss(batch))

    def configure_optimizers(self):
        optimizer = torch.optim.AdamW(self.parameters(), 0.05)
        schedule = lr_scheduler.OneCycleLR(optimizer, 0.05, total_steps=self.trainer.estimated_stepping_batches)
        return {"optimizer": optimizer, "lr_scheduler": {"scheduler": schedule, "interval": "step"}}


class Cycle(Steps, lightning.LightningModule):
    pass


class OldPackage(Steps, pytorch_lightning.LightningModule):
    pass


class EverySecondEpoch(Cycle):
    def configure_optimizers(self):
        optimizer = torch.optim.SGD(self.parameters(), 0.4 / self.trainer.max_epochs, momentum=0.9)
        schedule = lr_scheduler.ExponentialLR(optimizer, 0.5)
        return {"optimizer": optimizer, "lr_scheduler": {"scheduler": schedule, "frequency": 2}}


class Plateau(Cycle):
    def configure_optimizers(self):
        optimizer = torch.optim.SGD(self.parameters(), 0.2)
        schedule = lr_scheduler.ReduceLROnPlateau(optimizer, patience=1, threshold=0.9)
        return {"optimizer": optimizer, "lr_scheduler": {"scheduler": schedule, "monitor": "val_loss"}}


class QuasiNewton(Cycle):
    def configure_optimizers(self):
        return torch.optim.LBFGS(self.parameters(), 0.01, max_iter=2, history_size=3)


class Manual(Cycle):
    def __init__(self):
        super().__init__()
        self.automatic_optimization = False

    def training_step(self, batch):
        for optimizer in self.optimizers():
            self.toggle_optimizer(optimizer)
            optimizer.zero_grad()
            self.manual_backward(Cycle.training_step(self, batch))
            optimizer.step()
            self.untoggle_optimizer(optimizer)
        self.lr_schedulers().step()

    def configure_optimizers(self):
        body, head = torch.optim.SGD(self.net[:2].parameters(), 0.1, 0.9), torch.optim.Adam(self.net[3].parameters())
        return [body, head], [lr_scheduler.ExponentialLR(body, 0.9)]


class Teacher(Cycle):
    """Creates a layer in ``configure_model``, and has an EMA teacher and an attribute that its checkpoint holds."""

    updates = 0

    def configure_model(self):
        if not hasattr(self, "teacher"):
            self.teacher = nn.Linear(4, 3).requires_grad_(False)
            for parameter in self.teacher.parameters():
                nn.init.zeros_(parameter)

    def on_train_batch_end(self, *_):
        self.updates += 1
        self.teacher.weight.data.lerp_(self.net[3].weight.data, 1 / self.updates)

    def training_step(self, batch):
        return self.compute_loss(batch) + (self.net[3].weight - self.teacher.weight).square().sum()

    def on_save_checkpoint(self, checkpoint):
        checkpoint |= {"updates": self.updates, "activation": torch.tanh}

    def on_load_checkpoint(self, checkpoint):
        self.updates, self.activation = checkpoint["updates"], checkpoint["activation"]


class LateHead(Cycle):
    """Replaces a layer whenever ``setup`` is called."""

    def setup(self, stage):
        self.net[3] = nn.Linear(4, 3)


class LateBlock(Cycle):
    """Wraps its layers in ``setup``, which must therefore run once."""

    def setup(self, stage):
        if stage == "fit":
            self.net = nn.Sequential(self.net, nn.Linear(3, 3))


class SizedByData(Cycle):
    """Takes a size from its ``DataModule``, and then reads what only a party has."""

    def setup(self, stage):
        self.net[3] = nn.Linear(4, self.trainer.datamodule.classes)
        self.batches = len(self.trainer.datamodule.train_dataloader())


class Reconfigured(Cycle):
    """Replaces one layer and initializes another whenever ``configure_model`` is called."""

    def configure_model(self):
        self.net[3] = nn.Linear(4, 3)
        self.net[0].weight.data.normal_()


class SizedByExamples(Cycle):
    def __init__(self):
        super().__init__()
        del self.net

    def setup(self, stage):
        self.net = nn.Linear(self.trainer.datamodule.train_dataloader().dataset[0][0].numel(), 3)


class Shrink(lightning.Callback):
    epochs = 0

    def on_train_epoch_end(self, trainer, module):
        self.epochs += 1
        module.net[3].weight.data *= 1 - self.epochs / 10

    def state_dict(self):
        return {"epochs": self.epochs}

    def load_state_dict(self, state):
        self.epochs = state["epochs"]


class CyclePerRound(Classifier):
    def configure_optimizers(self):
        optimizer = torch.optim.SGD(self.parameters(), 0.1)
        schedule = lr_scheduler.OneCycleLR(optimizer, 0.1, total_steps=5, cycle_momentum=False)
        return {"optimizer": optimizer, "lr_scheduler": {"scheduler": schedule, "interval": "step"}}


class Interrupted(Classifier):
    def on_train_start(self):
        raise KeyboardInterrupt
