"""The graphs of the NumPy learners compute what the learners do."""

import subprocess
import sys

import numpy as np
import pytest

from hansa.core.examples import Examples
from hansa.core.rng import Key
from hansa.errors import ConfigError
from hansa.fleet.device_graphs import dense, export_graphs
from hansa.learners.numpy import MLP, Linear, Softmax
from tests.fleet.device_graphs.running import make_feeds, move, run_graph

RNG = Key.root(1).generator()
X = RNG.standard_normal((6, 2, 2))
LABELS = Examples(X, np.array([0, 1, 2, 2, 1, 0]))


@pytest.mark.slow(except_for=["1-learner3-data3"])
@pytest.mark.parametrize(
    ("learner", "data"),
    [
        (Linear(batch_size=6, l2=0.3), Examples(X, RNG.standard_normal(6))),
        (Softmax(batch_size=6, l2=0.1, class_weights=(1.0, 5.0, 0.5)), LABELS),
        (MLP(batch_size=6, hidden=(5, 4)), Examples(X, LABELS.y[:, None])),
        (MLP(batch_size=6, activation="tanh", loss="mse", dtype="float64"), Examples(X, RNG.standard_normal((6, 3)))),
    ],
)
@pytest.mark.parametrize("count", [1, 4, 6])
def test_graphs_equal_the_learner(learner, data, count):
    initial = learner.init(Key.root(0), data)
    files = export_graphs(learner, initial, data.subset(np.arange(0)))

    params = move(initial)
    batch = data.subset(np.arange(count))
    feeds = make_feeds(files.interface, params, batch)
    training = run_graph(files.training, feeds)
    inference = run_graph(files.inference, feeds)

    metrics = learner.evaluate(params, batch)
    np.testing.assert_allclose(training["gradient"], learner.gradient(params, batch), atol=1e-5)
    np.testing.assert_allclose(inference["output"][:count], learner.predict(params, batch.x), atol=1e-5)
    assert training["loss"] == inference["loss"] == pytest.approx(metrics["loss"], rel=1e-5)
    assert inference.get("accuracy") == pytest.approx(metrics.get("accuracy"))
    assert files.interface.is_classifier == ("accuracy" in metrics)


def test_the_interface_has_the_names_of_features_and_classes():
    learner = Softmax()
    files = export_graphs(
        learner, learner.init(Key.root(0), LABELS), LABELS, features=list("abcd"), classes=list("xyz")
    )
    assert (files.interface.features, files.interface.classes) == (("a", "b", "c", "d"), ("x", "y", "z"))


@pytest.mark.parametrize("label", [-1, 3])
def test_a_label_out_of_range_fails_on_the_device(label):
    learner = Softmax()
    params = learner.init(Key.root(0), LABELS)
    files = export_graphs(learner, params, LABELS)
    with pytest.raises(Exception, match=r"(?i)out of range"):
        run_graph(files.training, make_feeds(files.interface, params, Examples(X[:1], np.array([label]))))


def test_balanced_class_weights_are_rejected():
    learner = Softmax(class_weights="balanced")
    with pytest.raises(ConfigError, match="class_weights"):
        export_graphs(learner, learner.init(Key.root(0), LABELS), LABELS)


def test_a_wrong_gradient_fails_the_export(monkeypatch):
    add_backward_pass = dense._add_backward_pass

    def add_wrong_pass(graph, *arguments):
        return graph.add("Mul", add_backward_pass(graph, *arguments), graph.constant(1.01))

    monkeypatch.setattr(dense, "_add_backward_pass", add_wrong_pass)
    learner = MLP()
    with pytest.raises(ConfigError, match=r"gradient of 'layers\.0\.weight'"):
        export_graphs(learner, learner.init(Key.root(0), LABELS), LABELS)


@pytest.mark.slow
def test_the_export_imports_no_pytorch():
    program = """
import sys
import numpy as np
from hansa.core.examples import Examples
from hansa.core.rng import Key
from hansa.fleet.device_graphs import export_graphs
from hansa.learners.numpy import MLP

example = Examples(np.eye(2), np.arange(2))
export_graphs(MLP(), MLP().init(Key.root(0), example), example)
assert "torch" not in sys.modules
"""
    subprocess.run([sys.executable, "-c", program], check=True)
