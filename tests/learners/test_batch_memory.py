"""A pass over many batches holds no tensor for each of them.

Such tensors are small, but they fragment the heap, so that every batch's activations get new memory. How much depends on
the allocator's state, so these tests count the tensors instead.
"""

import gc

import numpy as np
import pytest
import torch
from torch import nn

from hansa.core.examples import Examples, LocalData
from hansa.core.learner import LocalWork
from hansa.core.rng import Key
from hansa.learners import Torch
from hansa.learners.torch.growing_tensor import GrowingTensor

X = np.linspace(0, 1, 240, dtype=np.float32).reshape(120, 2)
Y = np.arange(120) % 2
ARRAYS = Examples(X, Y)
LAZY = LocalData(lambda: torch.utils.data.TensorDataset(torch.tensor(X), torch.tensor(Y)))
COUNTS = {}


class Counting(nn.Module):
    """Counts the live tensors at an early and at a late batch."""

    def __init__(self):
        super().__init__()
        self.head = nn.Linear(2, 2)

    def forward(self, x):
        for row in (20, 100):
            if len(x) == 2 and x[0, 0] == X[row, 0]:
                COUNTS[row] = count_tensors()
        return self.head(x)


def count_tensors():
    return sum(type(value) is torch.Tensor for value in gc.get_objects())


PASSES = {
    "evaluate": lambda learner, params: learner.evaluate(params, ARRAYS),
    "evaluate lazily": lambda learner, params: learner.evaluate(params, LAZY),
    "predict": lambda learner, params: learner.predict(params, X),
    "predict lazily": lambda learner, params: learner.predict(params, LAZY),
    "represent": lambda learner, params: learner.represent(params, X),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", PASSES)
def test_pass_holds_no_tensor_per_batch(name):
    learner = Torch(model=Counting, evaluation_batch_size=2, metrics=("accuracy", "roc_auc"))
    params = learner.init(Key.root(0), ARRAYS)

    COUNTS.clear()
    PASSES[name](learner, params)
    assert COUNTS[100] <= COUNTS[20]


@pytest.mark.slow
@pytest.mark.parametrize("precision", ["float32", "bfloat16"])
def test_training_holds_no_tensor_per_step(precision):
    learner = Torch(model=lambda: nn.Linear(2, 2), batch_size=10, engine="sequential", precision=precision)
    params = learner.init(Key.root(0), ARRAYS)
    counts = []

    def count(module, inputs, output):
        if len(output) == 10:
            counts.append(count_tensors() if len(counts) in (3, 11) else None)

    with nn.modules.module.register_module_forward_hook(count):
        learner.fit(params, ARRAYS, LocalWork(), Key.root(0))
    assert counts[11] <= counts[3]


@pytest.mark.slow
def test_jax_holds_no_array_per_block(monkeypatch):
    jax = pytest.importorskip("jax")
    from hansa.learners import Jax
    from hansa.learners.jax import training

    counts = []
    compute = training.outputs
    monkeypatch.setattr(training, "outputs", lambda *args: counts.append(len(jax.live_arrays())) or compute(*args))
    monkeypatch.setattr(Jax, "_choose_block_size", lambda *_: 8)
    learner = Jax(model=(lambda key, x: {"w": jax.numpy.eye(2)}, lambda p, x: x @ p["w"]))

    np.testing.assert_allclose(learner.predict(learner.init(Key.root(0), ARRAYS), X), X)
    assert counts[-1] <= counts[2]


def test_growing_tensor_equals_a_concatenation():
    batches = [torch.arange(2 * size).reshape(size, 2) for size in (3, 0, 1, 9, 2, 40)]
    growing = GrowingTensor()
    for batch in batches:
        growing.append(batch)

    assert torch.equal(growing.get(), torch.cat(batches))
    with pytest.raises(ValueError, match="shape"):
        growing.append(torch.zeros(1, 1))
