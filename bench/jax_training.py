"""learners/jax: local training throughput of the JAX learner on batches of 100 clients, against the PyTorch learner.

Both train the same models on the same examples, and must agree on every update. CPU time is measured, so extra
threads give no advantage.
"""

from __future__ import annotations

from collections.abc import Callable
from statistics import median
from time import process_time
from typing import Any

import numpy as np

from bench.figure import Disagreement, Figure, Figures, Size, Unavailable
from bench.loop import TOLERANCE
from bench.work import BATCH, COHORT, RATE, cnn, digits, logistic, use_one_thread
from hansa.core.learner import BatchLearner, LocalWork
from hansa.core.params import Params
from hansa.core.rng import Key
from hansa.learners import SGD
from hansa.learners.torch import Torch

CALLS = {"logistic": (logistic, 50), "cnn": (cnn, 1)}
"""Each model, with the number of learner calls per timing."""


def apply_mlp(variables: Any, x: Any) -> Any:
    """Apply an MLP with ReLU activations, using PyTorch's weight layout."""
    import jax

    for weight, bias in zip(variables[0:-2:2], variables[1:-2:2], strict=True):
        x = jax.nn.relu(x @ weight.T + bias)
    return x @ variables[-2].T + variables[-1]


def apply_cnn(variables: Any, x: Any) -> Any:
    """Apply the CNN, using PyTorch's weight layout."""
    import jax

    x = x.reshape(-1, 1, 8, 8)
    for weight, bias in (variables[0:2], variables[2:4]):
        x = jax.nn.relu(jax.lax.conv(x, weight, (1, 1), "SAME") + bias[:, None, None])

    pooled = x.reshape(*x.shape[:2], 4, 2, 4, 2).max((3, 5))
    return apply_mlp(variables[4:], pooled.reshape(len(x), -1))


def measure(size: Size) -> Figures:
    """Measure both models."""
    try:
        from hansa.learners.jax import Jax
    except ModuleNotFoundError as error:
        raise Unavailable("JAX is not installed: pip install '.[jax]'") from error

    use_one_thread()
    data = digits(size.of(COHORT, 4))
    figures = []

    datas = [data.shard(party).train for party in range(len(data))]
    works = [LocalWork()] * len(datas)
    rngs = [Key.root(party) for party in range(len(datas))]
    for name, (model, calls) in CALLS.items():
        reference = Torch(model=model, optimizer=SGD(RATE), batch_size=BATCH)
        start = reference.init(Key.root(0), data.example)

        def same_weights(key: Any, x: Any, start: Params = start) -> Any:
            return list(start.tensors().values())

        apply = apply_cnn if name == "cnn" else apply_mlp
        learner = Jax(model=(same_weights, apply), optimizer=SGD(RATE), batch_size=BATCH)
        jax_params = learner.init(Key.root(0), data.example)

        def make_fit(one: BatchLearner, params: Any) -> Callable[[], Any]:
            return lambda: one.fit_many(params, datas, works, rngs)

        fit_jax = make_fit(learner, jax_params)
        fit_torch = make_fit(reference, start)
        max_error = max(
            float(np.abs(one.delta.array - other.delta.array).max())
            for one, other in zip(fit_jax(), fit_torch(), strict=True)
        )
        if not max_error <= TOLERANCE:
            raise Disagreement(f"an update of {name} differs by {max_error:.3g} from the PyTorch learner's")

        seconds: dict[Any, list[float]] = {fit_jax: [], fit_torch: []}
        for _ in range(size.of(5, 1)):
            for call, times in seconds.items():
                begin_time = process_time()
                for _ in range(size.of(calls, 1)):
                    call()
                times.append((process_time() - begin_time) / size.of(calls, 1))

        rate, other = (len(datas) / median(times) for times in seconds.values())
        figures.append(
            Figure(
                "learners/jax" if name == "logistic" else f"learners/jax/{name}",
                rate,
                "updates/s",
                "PyTorch learner",
                other,
            )
        )

    return figures
