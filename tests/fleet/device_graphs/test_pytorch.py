"""The graphs of PyTorch models compute what autograd does, and other models are rejected with their cause."""

import random

import numpy as np
import onnx
import pytest
import torch
import torch.nn.functional as F
from torch import nn

from hansa.core.examples import Examples, LocalData
from hansa.core.learner import LocalWork
from hansa.core.rng import Key
from hansa.errors import ConfigError
from hansa.fleet.device_graphs import export_graphs
from hansa.fleet.device_graphs.pytorch.decompositions import DECOMPOSITIONS
from tests.fleet.device_graphs import models
from tests.fleet.device_graphs.models import CASES, RANDOM_CASES, Case, Custom, apply, classify, on_images, with_loss
from tests.fleet.device_graphs.running import make_feeds, move, run_graph

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore:LSTM with projections")]


def export(case: Case):
    learner = case.make_learner()
    example = case.draw(2).make_placeholder()
    params = learner.init(Key.root(0), example)
    return learner, params, export_graphs(learner, params, example)


def assert_close(actual, expected):
    np.testing.assert_allclose(actual, expected, rtol=1e-4, atol=2e-5 * max(1.0, np.abs(expected).max()))


@pytest.mark.parametrize("name", CASES)
def test_graphs_equal_autograd(name):
    learner, initial, files = export(CASES[name])
    params = move(initial)
    for graph in (files.training, files.inference):
        onnx.checker.check_model(graph)

    for count in {files.interface.rows, min(2, files.interface.rows)}:
        data = CASES[name].draw(count, seed=count)
        feeds = make_feeds(files.interface, params, data)
        training = run_graph(files.training, feeds)
        inference = run_graph(files.inference, feeds)

        metrics = learner.evaluate(params, data)
        assert_close(training["gradient"], learner.gradient(params, data)[: params.layout.trained])
        assert_close(inference["output"][:count], learner.predict(params, data.x))
        assert_close([training["loss"], inference["loss"]], metrics["loss"])
        assert inference.get("accuracy") == pytest.approx(metrics.get("accuracy"))


@pytest.mark.parametrize("name", RANDOM_CASES)
def test_noise_affects_only_training(name):
    learner, params, files = export(RANDOM_CASES[name])
    data = RANDOM_CASES[name].draw(4)
    noises = Key.root(0).generator().random((2, files.interface.noise_size))

    first, second = (run_graph(files.training, make_feeds(files.interface, params, data, noise)) for noise in noises)
    assert not np.allclose(first["gradient"], second["gradient"])

    inference = run_graph(files.inference, make_feeds(files.interface, params, data))
    assert_close(inference["output"][:4], learner.predict(params, data.x))


def test_dropout_keeps_and_scales_the_elements_whose_noise_is_low():
    learner, params, files = export(Case(lambda: nn.Sequential(nn.Linear(4, 3), nn.Dropout(0.25)), (4,)))
    data = CASES["ReLU"].draw(5)
    noise = Key.root(0).generator().random(15)

    layer = learner.to_native(params)[0]
    is_kept = torch.from_numpy(noise.reshape(5, 3) < 0.75)
    F.cross_entropy(layer(torch.from_numpy(data.x)) * is_kept / 0.75, torch.from_numpy(data.y)).backward()

    gradient = run_graph(files.training, make_feeds(files.interface, params, data, noise))["gradient"]
    assert_close(gradient, torch.cat([layer.weight.grad.ravel(), layer.bias.grad]).numpy())


@pytest.mark.parametrize("count", range(1, 7))
def test_a_loss_that_mixes_examples_is_accumulated_as_in_the_learner(count):
    # Equal examples make the step independent of the order into which the learner shuffles them.
    case = with_loss(models.dice_loss, "binary", batch_size=2, accumulate_grad_batches=3)
    learner, params, files = export(case)
    data = case.draw(1).subset(np.zeros(count, np.int64))

    gradient = run_graph(files.training, make_feeds(files.interface, params, data))["gradient"]
    update = learner.fit(params, data, LocalWork(), Key.root(0))
    assert_close(gradient, update.delta.array / -learner.optimizer.learning_rate)


def test_a_batch_without_labels_changes_nothing():
    _, params, files = export(CASES["class weights"])
    data = Examples(np.ones((2, 4)), np.array([-100, -100]))
    results = run_graph(files.training, make_feeds(files.interface, params, data))
    assert results["loss"] == 0
    assert not results["gradient"].any()


def test_a_batch_on_which_the_loss_fails_gives_nan():
    case = with_loss(lambda output, target: (output[1] - target[0]).square().mean(), "values")
    _, params, files = export(case)
    assert np.isnan(run_graph(files.training, make_feeds(files.interface, params, case.draw(1)))["gradient"]).all()


@pytest.mark.parametrize("name", ["cells", "writes in place", "frozen layers", "focal loss"])
def test_the_files_depend_neither_on_examples_nor_on_trainable_parameters(name):
    learner, params, files = export(CASES[name])
    assert export_graphs(learner, move(params), CASES[name].draw(9, seed=3)) == files
    assert b".py" not in files.training + files.inference


def test_an_export_leaves_the_learner_and_the_global_generator_unchanged():
    case = RANDOM_CASES["transformer with dropout"]
    learner = case.make_learner()
    data = case.draw(7)
    params = learner.init(Key.root(0), data)
    before = learner.fit(params, data, LocalWork(), Key.root(1)).delta.array
    state = torch.get_rng_state()

    export_graphs(learner, params, data)
    assert torch.equal(torch.get_rng_state(), state)
    np.testing.assert_array_equal(learner.fit(params, data, LocalWork(), Key.root(1)).delta.array, before)


def count_calls(self, x):
    self.calls += 1
    return x * self.calls


REJECTED = {
    r"layer '1' \(Custom\) uses the unsupported operator aten._fft_r2c": apply(lambda x: torch.fft.rfft(x).abs()),
    r"backward pass of layer '0' \(Embedding\).*sparse=True": Case(
        lambda: classify(nn.Embedding(11, 2, sparse=True)), (4,), has_tokens=True
    ),
    "max_norm": Case(lambda: classify(nn.Embedding(11, 2, max_norm=1.0)), (4,), has_tokens=True),
    "running statistics '1.running_mean'": on_images(lambda: nn.BatchNorm2d(4)),
    "mixes the examples": on_images(lambda: nn.BatchNorm2d(4, track_running_stats=False)),
    "layer '1'.* control flow": apply(lambda x: x if x.sum() > 0 else -x),
    "the loss .*aten.nonzero": with_loss(lambda output, target: output[target > 0].sum(), "values"),
    "Tensor.tolist": apply(lambda x: x * x.flatten().tolist()[0]),
    "training=self.training": apply(F.dropout),
    "generator of NumPy or Python": apply(lambda x: x * (random.random() < 2)),
    "keeps state": Case(lambda: classify(Custom(count_calls, calls=0)), (4,)),
    "disagrees with the learner: on a batch of 3": apply(lambda x: x / len(x)),
    "float32": Case(lambda: nn.Linear(4, 3).bfloat16(), (4,)),
}


@pytest.mark.parametrize("message", REJECTED)
def test_an_unsupported_model_is_rejected_with_its_cause(message):
    with pytest.raises(ConfigError, match=message):
        export(REJECTED[message])


def test_lazy_data_is_rejected():
    learner, params, _ = export(CASES["ReLU"])
    with pytest.raises(ConfigError, match="one tensor"):
        export_graphs(learner, params, LocalData(list))


def test_a_wrong_translation_fails_the_export(monkeypatch):
    monkeypatch.setitem(DECOMPOSITIONS, "tanh_backward", lambda grad, _output: grad)
    with pytest.raises(ConfigError, match=r"gradient of '0\.weight'"):
        export(CASES["Tanh"])
