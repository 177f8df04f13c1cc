"""A patched trainer starts each round from the global model, and reports the right weights and scores.

The model is one number w. A step moves it halfway to the mean of the batch, so every result has a closed form.
"""

import sys
from types import ModuleType

import numpy as np
import pytest

import hansa as hs
from hansa import client
from hansa.client import loop
from hansa.client.tracking import make_lightning_logger
from tests.learners.script.in_thread import simulate_script
from tests.learners.script.scalar_trainers import DAMPED, GLOBAL_MODELS, ROWS, Scalar, make_hugging_face, make_lightning

torch = pytest.importorskip("torch")
DataLoader = torch.utils.data.DataLoader
pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(sys.platform == "win32", reason="scripts need POSIX"),
    pytest.mark.filterwarnings("ignore::UserWarning", "ignore::FutureWarning", "ignore::DeprecationWarning"),
]

GLOBAL_LOSSES = [(8 - w) ** 2 / 2 for w in GLOBAL_MODELS]


class Stream(torch.utils.data.IterableDataset):
    def __iter__(self):
        return iter(ROWS[:11])


@pytest.fixture
def weights(monkeypatch):
    """The weight of each answer."""
    sent = []
    send = loop.send

    def record(*, examples, **options):
        sent.append(examples)
        send(examples=examples, **options)

    monkeypatch.setattr(loop, "send", record)
    return sent


def assert_follows_global_model(run):
    assert run.raise_if_failed().params.flat[0] == pytest.approx(GLOBAL_MODELS[-1])


def assert_scores_global_models(run):
    received = [entry.metrics["received_loss"] for entry in run.history if "received_loss" in entry.metrics]
    assert received[:3] == pytest.approx(GLOBAL_LOSSES[:3])
    assert run.metrics["party_loss"] == pytest.approx(GLOBAL_LOSSES[-1])


@pytest.mark.parametrize("source", ["argument", "attribute", "setup", "on_fit_start", "on_train_start"])
def test_lightning_restores_no_other_weights(source, tmp_path):
    def script(party):
        trainer, module = make_lightning(tmp_path)
        if source == "attribute":
            trainer.ckpt_path = "last"
        elif source != "argument":
            setattr(type(module), source, lambda self, **_: self.w.data.fill_(100.0))
        trainer.fit(module, DataLoader(ROWS, 30), ckpt_path="last" if source == "argument" else None)

    assert_follows_global_model(simulate_script(script, DAMPED, Scalar, tmp_path))


def test_hugging_face_restores_no_other_weights(tmp_path):
    class Restore(pytest.importorskip("transformers").TrainerCallback):
        def on_train_begin(self, args, state, control, model, **_):
            model.w.data.fill_(100.0)

    def script(party):
        trainer = make_hugging_face(tmp_path, server_key_prefix="net.")
        trainer.add_callback(Restore())
        trainer.train(resume_from_checkpoint=True)

    assert_follows_global_model(simulate_script(script, DAMPED, lambda: {"net.w": np.zeros(1, np.float32)}, tmp_path))


def test_lightning_validation_scores_the_received_model(tmp_path, weights):
    def script(party):
        trainer, module = make_lightning(tmp_path)
        while client.is_running():
            trainer.validate(module, DataLoader(Stream(), 4), ckpt_path="last", verbose=False)
            trainer.fit(module, DataLoader(ROWS, 30))
            trainer.validate(module, DataLoader(ROWS, 30), verbose=False)  # of the local model, so it is not reported

    assert_scores_global_models(simulate_script(script, DAMPED, Scalar, tmp_path))
    assert weights == [30, 30, 30, 11]


def test_hugging_face_evaluation_scores_the_received_model(tmp_path, weights):
    def script(party):
        trainer = make_hugging_face(tmp_path, Stream())
        while client.is_running():
            trainer.evaluate({"rows": ROWS[:5], "stream": Stream()}, metric_key_prefix="valid")
            trainer.train()

    assert_scores_global_models(simulate_script(script, DAMPED, Scalar, tmp_path))
    assert weights == [11, 11, 11, 16]


LOADERS = {
    "sampler": (DataLoader(ROWS, 4, sampler=range(10)), {}, 10),
    "batch sampler": (DataLoader(ROWS, batch_sampler=[[0, 1], [2, 3, 4]]), {"max_epochs": 2}, 5),
    "ready batches": (DataLoader([{"labels": torch.ones(6, 1)}] * 2, batch_size=None), {}, 12),
    "limited": (DataLoader(ROWS, 4), {"limit_train_batches": 3}, 12),
    "steps": (DataLoader(ROWS, 4), {"max_steps": 2}, 30),
    "stream": (DataLoader(Stream(), 4), {"max_epochs": 2}, 11),
    "stream in steps": (DataLoader(Stream(), 4), {"max_steps": 4}, 11),
}


@pytest.mark.parametrize("kind", LOADERS)
def test_lightning_weight_is_the_size_of_an_epoch(kind, tmp_path, weights):
    loader, settings, expected = LOADERS[kind]

    def script(party):
        trainer, module = make_lightning(tmp_path, **settings)
        trainer.fit(module, loader)

    simulate_script(script, hs.FedAvg(rounds=1, cohort=1), Scalar, tmp_path).raise_if_failed()
    assert weights[0] == expected


def test_hugging_face_weight_follows_its_sampler_or_the_model(tmp_path, weights):
    def script(party):
        trainer = make_hugging_face(tmp_path)
        trainer._get_train_sampler = lambda *_: torch.utils.data.SubsetRandomSampler(range(7))
        while client.is_running():
            trainer.train()
            trainer.model.__fl_meta__ = {"NUM_STEPS_CURRENT_ROUND": 99}

    # The initial model wraps the trainer's, and no prefix is given.
    simulate_script(
        script, hs.FedAvg(rounds=2, cohort=1), lambda: torch.nn.ModuleDict({"net": Scalar()}), tmp_path
    ).raise_if_failed()
    assert weights[:2] == [7, 99]


def test_nvflare_script_validates_the_global_model_without_a_loop(tmp_path, monkeypatch, capsys, weights):
    monkeypatch.setitem(sys.modules, "nvflare", ModuleType("nvflare"))

    def script(party):
        trainer, module = make_lightning(tmp_path)
        trainer.logger = make_lightning_logger("site")
        trainer.validate(module, DataLoader(ROWS, 30), verbose=False)

    protocol = hs.horizontal.CrossSiteEvaluation(local_models=False)
    simulate_script(script, protocol, lambda: {"w": np.full(1, 6, np.float32)}, tmp_path).raise_if_failed()
    assert weights == [30]
    assert "site-val_loss = 2.0" in capsys.readouterr().out
