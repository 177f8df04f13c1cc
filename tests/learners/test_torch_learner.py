"""The Torch learner: model loading, validation, engine selection, minibatches, buffers, randomness and evaluation."""

from __future__ import annotations

import dataclasses
import multiprocessing
from collections.abc import Callable
from typing import Any

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

pytest.importorskip("torch")
import torch
from torch import nn

import hansa as hs
from hansa.core.examples import Examples
from hansa.core.learner import BatchLearner, LocalWork
from hansa.core.params import Params
from hansa.core.rng import Key
from hansa.core.tensor import Array
from hansa.errors import ConfigError, DataError
from hansa.learners.optimizers import SGD, Adam
from hansa.learners.torch import Torch
from hansa.learners.training.minibatches import batches, minibatches, padded_batches

LINEAR = "torch.nn:Linear"


def linear(inputs: int = 6, outputs: int = 3) -> Callable[[], nn.Module]:
    return lambda: nn.Linear(inputs, outputs)


def make_data(count: int = 20, features: int = 6, classes: int = 3, seed: int = 0) -> Examples:
    rng = np.random.default_rng(seed)
    return Examples(rng.normal(size=(count, features)).astype(np.float32), rng.integers(0, classes, count))


def fit_delta(learner: Torch, examples: Examples, work: LocalWork | None = None, seed: int = 1) -> Array:
    params = learner.init(Key.root(0), examples)
    return learner.fit(params, examples, work or LocalWork(), Key.root(seed)).delta.array


class BatchNormNet(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.first, self.norm, self.last = nn.Linear(6, 5), nn.BatchNorm1d(5), nn.Linear(5, 3)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        logits: torch.Tensor = self.last(self.norm(self.first(x)))
        return logits


class FunctionalDropoutNet(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.layer = nn.Linear(6, 3)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        logits: torch.Tensor = self.layer(nn.functional.dropout(x, 0.5, self.training))
        return logits


def dropout_net() -> nn.Module:
    return nn.Sequential(nn.Linear(6, 16), nn.Dropout(0.5), nn.Linear(16, 3))


# Models ---------------------------------------------------------------------------------------------------------------------


def test_is_frozen_hashable_batch_learner() -> None:
    model = linear()
    assert isinstance(Torch(model=model), BatchLearner)
    assert Torch(model=model) == Torch(model=model)
    assert hash(Torch(model=model, epochs=2)) != hash(Torch(model=model))
    with pytest.raises(dataclasses.FrozenInstanceError):
        Torch(model=model).epochs = 3  # type: ignore[misc]


def test_init_depends_only_on_key_and_restores_global_rng() -> None:
    learner = Torch(model=dropout_net)
    torch.manual_seed(0)
    before = torch.random.get_rng_state()
    first = learner.init(Key.root(1), make_data())
    torch.rand(5)
    again, other = learner.init(Key.root(1), make_data()), learner.init(Key.root(2), make_data())
    assert np.array_equal(first.flat, again.flat)
    assert not np.array_equal(first.flat, other.flat)
    torch.manual_seed(0)
    learner.init(Key.root(1), make_data())
    learner.fit(first, make_data(), LocalWork(), Key.root(1))
    learner.evaluate(first, make_data())
    assert torch.equal(torch.random.get_rng_state(), before)


def test_instance_provides_initial_weights_and_is_not_mutated() -> None:
    module = nn.Linear(6, 3)
    values = module.weight.detach().clone()
    learner = Torch(model=module)
    params = learner.init(Key.root(1), make_data())
    assert np.array_equal(params["weight"], values.numpy())
    assert np.array_equal(params.flat, learner.init(Key.root(2), make_data()).flat)
    assert learner.fit(params, make_data(), LocalWork(), Key.root(0)).delta.array.any()
    assert torch.equal(module.weight, values)


def test_layout_follows_state_dict() -> None:
    params = Torch(model=BatchNormNet).init(Key.root(0), make_data())
    assert set(params.layout.names) == set(BatchNormNet().state_dict()) - {"norm.num_batches_tracked"}
    assert params.layout.buffers == {"norm.running_mean", "norm.running_var"}
    assert params.layout.names[-2:] == ("norm.running_mean", "norm.running_var")


def test_lazy_model_infers_shape_from_example() -> None:
    learner = Torch(model=lambda: nn.LazyLinear(3))
    assert learner.init(Key.root(0), make_data())["weight"].shape == (3, 6)
    assert fit_delta(learner, make_data()).shape == (21,)


@pytest.mark.parametrize(
    ("model", "message"),
    [
        ("nn.Linear", "'package.module:Name'"),
        ("no_such_package:Net", "cannot be imported"),
        ("torch.nn:Liner", "did you mean 'Linear'"),
        (LINEAR, "no arguments"),
        (lambda: 3, "must return a torch.nn.Module, not int"),
        (nn.ReLU, "no parameters to train"),
        (lambda: nn.Sequential(nn.Linear(6, 3), nn.Linear(3, 3).half()), "one dtype.*not torch.float16, torch.float32"),
        (lambda: nn.LSTM(6, 3), "one tensor, not tuple"),
        (lambda: nn.Bilinear(3, 3, 3), "forward receives a single tensor"),
        (lambda: type("Dense", (nn.Linear,), {"__module__": "keras.src.layers"})(6, 3), "Keras layers.*Jax"),
    ],
)
def test_invalid_model_is_rejected(model: Any, message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        Torch(model=model).init(Key.root(0), make_data())


@pytest.mark.parametrize(
    ("loss", "wrong", "right"),
    [
        ("cross_entropy", nn.Softmax(1), nn.LogSoftmax(1)),
        (nn.CrossEntropyLoss(label_smoothing=0.1), nn.Softmax(1), nn.Sigmoid()),
        ("bce_with_logits", nn.Sequential(nn.Sigmoid(), nn.Flatten()), nn.Softplus()),
        ("nll", nn.Softmax(1), nn.LogSoftmax(1)),
        ("nll", nn.Identity(), nn.LogSoftmax(1)),
    ],
)
def test_final_activation_that_mismatches_loss_is_rejected(loss: Any, wrong: Any, right: Any) -> None:
    Torch(model=lambda: nn.Sequential(nn.Linear(6, 3), right), loss=loss).init(Key.root(0), make_data())
    with pytest.raises(ConfigError, match=r"remove the final activation|needs log-probabilities"):
        Torch(model=lambda: nn.Sequential(nn.Linear(6, 3), wrong), loss=loss).init(Key.root(0), make_data())


def test_shape_mismatch_reports_both_shapes() -> None:
    with pytest.raises(ConfigError, match=r"shape \(n, 6\).*Linear\(in_features=7.*received shape \(n, 6\)"):
        Torch(model=linear(7)).init(Key.root(0), make_data())
    good = Torch(model=linear())
    with pytest.raises(ConfigError, match=r"\(n, 5\)"):
        good.fit(good.init(Key.root(0), make_data()), make_data(features=5), LocalWork(), Key.root(0))


def test_mismatched_parameters_are_rejected() -> None:
    learner = Torch(model=linear())
    with pytest.raises(ConfigError, match=r"do not match Torch\.model"):
        learner.fit(Params.of({"w": np.zeros(21, np.float32)}), make_data(), LocalWork(), Key.root(0))


# Settings and targets -------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("field", "value", "message"),
    [
        ("loss", "cross_entrpy", "did you mean 'cross_entropy'"),
        ("loss", 3, "a name or a callable"),
        ("metrics", ("acuracy",), "did you mean 'accuracy'"),
        ("metrics", ("f1", "f1"), "twice"),
        ("metrics", (7,), "names or functions"),
        ("metrics", ("r2",), "is a classifier; use one of accuracy"),
        ("engine", "layer_wise", "did you mean 'layerwise'"),
        ("buffers", "averaged", "did you mean 'average'"),
        ("precision", "float8", "float"),
        ("optimizer", 0.05, "SGD, Adam or AdamW"),
        ("batch_size", 0, "at least 1"),
        ("batch_size", 2.5, "an integer"),
        ("epochs", -1, "at least 1"),
        ("steps", 0, "at least 1"),
        ("max_grad_norm", 0.0, "above 0"),
        ("max_grad_norm", float("nan"), "finite"),
        ("model", 5, "must be a module"),
    ],
)
def test_invalid_settings_are_rejected(field: str, value: Any, message: str) -> None:
    settings_: dict[str, Any] = {"model": linear(), field: value}
    with pytest.raises(ConfigError, match=message):
        Torch(**settings_)


@pytest.mark.parametrize("device", ["tpu9", "cuda:77"])
def test_unavailable_device_is_rejected(device: str) -> None:
    with pytest.raises(ConfigError, match=device):
        fit_delta(Torch(model=linear(), device=device), make_data())


@pytest.mark.slow(
    except_for=[
        "cross_entropy-3-target1-label -1 is out of range-sequential",
        "cross_entropy-3-target2-integer class labels-batched",
        "cross_entropy-3-target2-integer class labels-layerwise",
    ]
)
@pytest.mark.parametrize("engine", ["sequential", "layerwise", "batched"])
@pytest.mark.parametrize(
    ("loss", "outputs", "target", "message"),
    [
        ("cross_entropy", 3, np.array([0, 1, 3]), "label 3 is out of range.*0 to 2"),
        ("cross_entropy", 3, np.array([0, -1, 2]), "label -1 is out of range"),
        ("cross_entropy", 3, np.array([0.0, 1.0, 2.0]), "integer class labels"),
        ("cross_entropy", 3, np.zeros((3, 2), np.int64), r"needs labels of shape \(n\), not \(n, 2\)"),
        ("bce_with_logits", 1, np.array([0, 1, 2]), "between 0 and 1"),
        ("bce_with_logits", 1, np.array([0, 1, np.nan]), "between 0 and 1"),
        ("bce_with_logits", 3, np.array([0, 1, 1]), r"output of shape \(n, 3\)"),
        ("mse", 2, np.zeros((3, 4)), r"\(n, 2\).*\(n, 4\)"),
        ("mse", 1, np.array(["a", "b", "c"]), "must be numeric"),
    ],
)
def test_invalid_targets_are_rejected(engine: str, loss: str, outputs: int, target: Array, message: str) -> None:
    examples = Examples(np.ones((3, 6), np.float32), target)
    learner = Torch(model=linear(6, outputs), loss=loss, engine=engine)
    params = learner.init(Key.root(0), make_data())
    with pytest.raises(ConfigError, match=message):
        learner.fit(params, examples, LocalWork(), Key.root(0))
    with pytest.raises(ConfigError, match=message):
        learner.evaluate(params, examples)


def test_integer_labels_are_cast_for_bce_loss() -> None:
    x, y = make_data().x, (make_data().x[:, 0] > 0).astype(np.int64)
    for last in (nn.Flatten(0), nn.Identity()):  # outputs of shape (n,) and (n, 1), for labels of shape (n,)
        learner = Torch(model=nn.Sequential(nn.Linear(6, 1), nn.Sigmoid(), last), loss=nn.BCELoss())
        from_ints, from_floats = (fit_delta(learner, Examples(x, labels)) for labels in (y, y.astype(np.float32)))
        assert from_ints.any() and np.array_equal(from_ints, from_floats)


def test_targets_may_be_column_or_flat() -> None:
    x = make_data().x
    y = (x[:, 0] > 0).astype(np.int64)
    for loss in ("bce_with_logits", "mse"):
        learner = Torch(model=linear(6, 1), loss=loss)
        flat, column = (
            fit_delta(learner, Examples(x, y)),
            fit_delta(learner, Examples(x, y[:, None].astype(np.float64))),
        )
        squeezed = fit_delta(
            Torch(model=lambda: nn.Sequential(nn.Linear(6, 1), nn.Flatten(0)), loss=loss), Examples(x, y)
        )
        assert np.array_equal(flat, column)
        assert np.allclose(flat, squeezed, atol=1e-6)


@pytest.mark.parametrize("engine", ["sequential", "layerwise", "batched"])
def test_party_with_wrong_feature_shape_is_rejected(engine: str) -> None:
    learner = Torch(model=linear(), engine=engine)
    params = learner.init(Key.root(0), make_data())
    with pytest.raises(ConfigError, match="shape"):
        learner.fit_many(params, [make_data(), make_data(features=5)], [LocalWork()] * 2, [Key.root(0)] * 2)


def test_betas_may_be_a_list() -> None:
    listed: Any = [0.8, 0.9]
    learner = Torch(model=MODEL, optimizer=Adam(betas=listed))
    assert np.array_equal(
        fit_delta(learner, make_data()), fit_delta(Torch(model=MODEL, optimizer=Adam(betas=(0.8, 0.9))), make_data())
    )


def test_read_only_arrays_cause_no_warning() -> None:
    examples = make_data()
    for array in examples.base:
        array.setflags(write=False)
    learner = Torch(model=linear())
    params = learner.init(Key.root(0), examples)
    params.flat.setflags(write=False)
    for engine in ("sequential", "layerwise", "batched"):
        dataclasses.replace(learner, engine=engine).fit(params, examples, LocalWork(), Key.root(0))
    learner.evaluate(params, examples)


# Engine selection -----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("engine", "settings_", "work", "message"),
    [
        ("layerwise", {"model": linear(), "max_grad_norm": 1.0}, LocalWork(), "clipping"),
        ("layerwise", {"model": linear(), "optimizer": Adam()}, LocalWork(), "Adam, not SGD"),
        ("layerwise", {"model": linear(), "precision": "bfloat16"}, LocalWork(), "precision"),
        (
            "layerwise",
            {"model": linear()},
            LocalWork(gradient_correction=np.zeros(21, np.float32)),
            "linear correction",
        ),
        ("layerwise", {"model": linear(), "loss": lambda o, t: (o.sum(1) - t).abs().mean()}, LocalWork(), "callable"),
    ],
)
def test_explicit_engine_reports_why_unsupported(
    engine: str, settings_: dict[str, Any], work: LocalWork, message: str
) -> None:
    learner = Torch(engine=engine, **settings_)
    params = learner.init(Key.root(0), make_data())
    with pytest.raises(ConfigError, match=message):
        learner.fit(params, make_data(), work, Key.root(0))
    update = dataclasses.replace(learner, engine="auto").fit(params, make_data(), work, Key.root(0))
    assert np.isfinite(update.delta.array).all()


@pytest.mark.parametrize("rows", [0, 20])
def test_named_engine_reports_a_model_that_it_declines(rows: int) -> None:
    learner = Torch(model=BatchNormNet, engine="layerwise")
    note = learner.describe_warnings(learner.init(Key.root(0), make_data()), make_data(rows))
    assert "sequential engine in place of 'layerwise', because it has buffers" in note


def test_auto_engine_matches_sequential() -> None:
    for model in (linear(), BatchNormNet, dropout_net, FunctionalDropoutNet):
        auto = Torch(model=model, batch_size=4)
        slow = dataclasses.replace(auto, engine="sequential")
        assert np.allclose(fit_delta(auto, make_data()), fit_delta(slow, make_data()), atol=1e-6)


# Minibatches----------------------------------------------------------------------------------------------------------------


@given(
    examples=st.integers(1, 40), batch=st.integers(1, 15), epochs=st.integers(1, 3),
    steps=st.none() | st.integers(1, 12), drop=st.booleans(), full=st.booleans(),
)  # fmt: skip
def test_minibatch_schedule_matches_its_batches(
    examples: int, batch: int, epochs: int, steps: int | None, drop: bool, full: bool
) -> None:
    schedule = minibatches(
        examples, LocalWork(full_batch=full), batch_size=batch, epochs=epochs, steps=steps, drop_last=drop
    )
    indices = batches(schedule, Key.root(3))
    assert len(indices) == schedule.steps
    assert [len(rows) for rows in indices] == schedule.sizes()
    assert sum(schedule.sizes()) == schedule.total_examples
    epoch = np.concatenate(indices[: schedule.per_epoch])
    assert len(set(epoch.tolist())) == len(epoch)
    if steps is None and not drop:
        assert schedule.total_examples == examples * epochs
    table = padded_batches([schedule, schedule], [Key.root(3), Key.root(4)], schedule.batch)
    for row, rows in zip(table[0], indices, strict=True):
        assert np.array_equal(row[row >= 0], rows)


@pytest.mark.slow
@given(
    sizes=st.lists(st.integers(0, 25), min_size=1, max_size=5), batch=st.integers(1, 12),
    engine=st.sampled_from(["sequential", "layerwise", "batched"]), steps=st.none() | st.integers(1, 5),
)  # fmt: skip
def test_fit_many_matches_fit(sizes: list[int], batch: int, engine: Any, steps: int | None) -> None:
    pooled = make_data(sum(sizes) + 1)
    ends = np.cumsum(sizes)
    parties = [Examples(*pooled.base, np.arange(end - size, end)) for size, end in zip(sizes, ends, strict=True)]
    learner = Torch(model=MODEL, batch_size=batch, engine=engine, optimizer=SGD(0.2, momentum=0.5))
    params = learner.init(Key.root(0), pooled)
    works = [LocalWork(steps=steps, proximal=0.1)] * len(sizes)
    keys = [Key.root(7).child("p", index) for index in range(len(sizes))]
    batched = learner.fit_many(params, parties, works, keys)
    again = learner.fit_many(params, parties, works, keys)
    for party, work, key, update, same in zip(parties, works, keys, batched, again, strict=True):
        single = learner.fit(params, party, work, key)
        assert np.allclose(update.delta.array, single.delta.array, atol=1e-6)
        assert np.array_equal(update.delta.array, same.delta.array)
        assert update.weight == single.weight == len(party)
        assert update.scalars == pytest.approx(single.scalars, rel=1e-5, abs=1e-7)


MODEL = linear()


# Buffers, randomness, precision ---------------------------------------------------------------------------------------------


def test_running_statistics_are_averaged_or_stay_local() -> None:
    average = Torch(model=BatchNormNet, batch_size=5)
    local = dataclasses.replace(average, buffers="local")
    params = average.init(Key.root(0), make_data())
    module = BatchNormNet()
    module.load_state_dict({k: torch.from_numpy(v.copy()) for k, v in params.tensors().items()}, strict=False)
    optimizer = torch.optim.SGD(module.parameters(), 0.05)
    order = torch.from_numpy(Key.root(1).permutation(20))
    for rows in torch.split(order, 5):
        optimizer.zero_grad()
        value = nn.functional.cross_entropy(
            module(torch.from_numpy(make_data().x)[rows]), torch.from_numpy(make_data().y)[rows]
        )
        torch.autograd.backward(value)
        optimizer.step()
    delta = params.layout.views(average.fit(params, make_data(), LocalWork(), Key.root(1)).delta.array)
    local_delta = params.layout.views(local.fit(params, make_data(), LocalWork(), Key.root(1)).delta.array)
    for name, tensor_delta in delta.items():
        assert np.allclose(tensor_delta, module.state_dict()[name].numpy() - params[name], atol=1e-6)
        if name in params.layout.buffers:
            assert tensor_delta.any()
            assert not local_delta[name].any()
        else:
            assert np.array_equal(tensor_delta, local_delta[name])


def test_dropout_is_seeded_by_party_key() -> None:
    for model in (dropout_net, FunctionalDropoutNet):
        learner = Torch(model=model, batch_size=20)
        first, same, other = (fit_delta(learner, make_data(), seed=seed) for seed in (1, 1, 2))
        assert np.array_equal(first, same)
        assert not np.allclose(first, other, atol=1e-6)
        params = learner.init(Key.root(0), make_data())
        assert learner.evaluate(params, make_data()) == learner.evaluate(params, make_data())


@pytest.mark.slow
def test_training_is_independent_of_earlier_calls() -> None:
    learners = [
        Torch(model=model, batch_size=4)
        for model in (BatchNormNet, dropout_net, linear(), linear(6, 4), FunctionalDropoutNet, BatchNormNet)
    ]
    first = [fit_delta(learner, make_data()) for learner in learners]
    second = [fit_delta(learner, make_data()) for learner in reversed(learners)]
    for forward, backward in zip(first, reversed(second), strict=True):
        assert np.array_equal(forward, backward)


def _child(results: Any) -> None:
    results.put(fit_delta(Torch(model=BatchNormNet, batch_size=4), make_data()))


def test_forked_process_matches_parent() -> None:
    if "fork" not in multiprocessing.get_all_start_methods():
        pytest.skip("no fork on this system")
    in_parent = fit_delta(Torch(model=BatchNormNet, batch_size=4), make_data())
    context = multiprocessing.get_context("fork")
    results = context.SimpleQueue()
    child = context.Process(target=_child, args=(results,))
    child.start()
    in_child = results.get()
    child.join()
    assert np.array_equal(in_parent, in_child)


@pytest.mark.parametrize("precision", ["bfloat16", "float16"])
def test_autocast_approximates_full_precision(precision: Any) -> None:
    full = fit_delta(Torch(model=linear(), batch_size=5), make_data())
    reduced = fit_delta(Torch(model=linear(), batch_size=5, precision=precision), make_data())
    assert reduced.dtype == np.float32
    assert not np.array_equal(full, reduced)
    assert np.abs(full - reduced).max() < 0.03 * np.abs(full).max()


def test_loss_scaling_recovers_from_float16_overflow() -> None:
    examples = Examples(np.full((4, 6), 100.0, np.float32), np.full(4, 300.0, np.float32))
    full = fit_delta(Torch(model=linear(6, 1), loss="mse", optimizer=SGD(1e-6)), examples)
    half = fit_delta(Torch(model=linear(6, 1), loss="mse", optimizer=SGD(1e-6), precision="float16"), examples)
    assert np.isfinite(half).all()
    assert np.allclose(half, full, rtol=0.02)


def test_embedding_receives_integer_inputs() -> None:
    class Bag(nn.Module):
        def __init__(self) -> None:
            super().__init__()
            self.table, self.out = nn.Embedding(9, 4), nn.Linear(4, 3)

        def forward(self, x: torch.Tensor) -> torch.Tensor:
            logits: torch.Tensor = self.out(self.table(x).mean(1))
            return logits

    rng = np.random.default_rng(0)
    examples = Examples(rng.integers(0, 9, (20, 5)).astype(np.int32), rng.integers(0, 3, 20))
    auto, slow = (
        fit_delta(Torch(model=Bag, batch_size=4, engine=engine), examples) for engine in ("auto", "sequential")
    )
    assert np.allclose(auto, slow, atol=1e-6)


def test_float_features_beside_embedding_are_not_truncated() -> None:
    class Tabular(nn.Module):
        def __init__(self) -> None:
            super().__init__()
            self.table, self.out = nn.Embedding(9, 2), nn.Linear(4, 3)

        def forward(self, x: torch.Tensor) -> torch.Tensor:
            logits: torch.Tensor = self.out(torch.cat([self.table(x[:, 0].long()), x[:, 1:]], 1))
            return logits

    rng = np.random.default_rng(0)
    x = np.column_stack([rng.integers(0, 9, 20), rng.uniform(0, 0.9, (20, 2))])
    learner = Torch(model=Tabular)
    params = learner.init(Key.root(0), Examples(x, np.zeros(20, np.int64)))
    module = learner.to_native(params)
    assert np.allclose(learner.predict(params, x), module(torch.from_numpy(x).float()).detach().numpy(), atol=1e-6)
    assert len(np.unique(learner.predict(params, x), axis=0)) == 20


def test_embedding_accepts_integral_floats_and_rejects_fractions() -> None:
    learner = Torch(model=lambda: nn.Sequential(nn.Embedding(9, 2), nn.Flatten(), nn.LazyLinear(3)))
    x = np.random.default_rng(0).integers(0, 9, (20, 5))
    params = learner.init(Key.root(0), Examples(x, np.zeros(20, np.int64)))
    assert np.array_equal(learner.predict(params, x), learner.predict(params, x.astype(np.float64)))
    with pytest.raises(DataError, match="needs integer inputs"):
        learner.predict(params, x + 0.5)


def test_instance_hooks_are_copied_or_rejected() -> None:
    def masked(mask: Any) -> nn.Module:
        module = nn.Linear(6, 3)
        module.weight.register_hook(lambda gradient: gradient * mask(module))  # type: ignore[no-untyped-call]
        return module

    rows = torch.tensor([[1.0], [0.0], [0.0]])
    learner = Torch(model=(model := nn.Linear(6, 3)))
    model.weight.register_hook(lambda gradient: gradient * rows)  # type: ignore[no-untyped-call]
    change = fit_delta(learner, make_data())[:18].reshape(3, 6)
    assert change[0].any() and not change[1:].any()
    with pytest.raises(ConfigError, match="refers to the module itself"):
        fit_delta(Torch(model=masked(lambda module: rows)), make_data())


def test_irreproducible_model_and_accumulate_hook_are_rejected() -> None:
    calls = []

    accumulating = nn.Linear(6, 3)
    accumulating.weight.register_post_accumulate_grad_hook(lambda parameter: None)  # type: ignore[no-untyped-call]

    class Leaky(nn.Linear):
        def forward(self, input: torch.Tensor) -> torch.Tensor:
            calls.append(1)
            return nn.Linear.forward(self, input) * len(calls)

    for model, message in (
        (lambda: Leaky(6, 3), "not reproducible"),
        (accumulating, "post-accumulate-grad hook"),
    ):
        with pytest.raises(ConfigError, match=message):
            fit_delta(Torch(model=model), make_data())


def test_run_reports_why_fast_engines_are_unused() -> None:
    def centred() -> nn.Module:
        # The batched engine would follow the batch statistics, but cannot draw the random slopes.
        return nn.Sequential(nn.Linear(6, 4), nn.BatchNorm1d(4, track_running_stats=False), nn.RReLU(), nn.Linear(4, 3))

    rows = make_data(40)
    federation = hs.data.arrays(rows.x, rows.y).partition(hs.data.IID(), parties=4)
    for engine in ("auto", "batched"):
        run = hs.simulate(hs.Plan(hs.FedAvg(rounds=1, cohort=4), Torch(model=centred, engine=engine)), federation)
        assert "trains with the sequential engine" in run.raise_if_failed().history[0].note
        assert "rrelu" in run.history[0].note


@pytest.mark.skipif(not torch.cuda.is_available(), reason="no GPU")
@pytest.mark.parametrize("engine", ["sequential", "layerwise", "batched"])
def test_gpu_matches_cpu(engine: str) -> None:
    cpu = fit_delta(Torch(model=MODEL, batch_size=5, engine=engine), make_data())
    gpu = fit_delta(Torch(model=MODEL, batch_size=5, engine=engine, device="cuda"), make_data())
    assert np.allclose(cpu, gpu, atol=1e-5)


# Evaluation -----------------------------------------------------------------------------------------------------------------


def test_evaluate_many_matches_evaluate_and_reference() -> None:
    learner = Torch(model=linear(), metrics=("accuracy", "top5_accuracy"))
    pooled = make_data(9000)
    params = learner.init(Key.root(0), pooled)
    parties = [Examples(*pooled.base, rows) for rows in (np.arange(1), np.arange(5, 5000), np.arange(17, 40))]
    batched = learner.evaluate_many(params, parties)
    separate = learner.evaluate_many(params, [Examples(party.x, party.y) for party in parties])
    for party, metrics, other in zip(parties, batched, separate, strict=True):
        logits = torch.from_numpy(party.x) @ torch.from_numpy(params["weight"]).T + torch.from_numpy(params["bias"])
        assert [*metrics] == ["loss", "accuracy", "top5_accuracy"]
        assert metrics["loss"] == pytest.approx(
            float(nn.functional.cross_entropy(logits, torch.from_numpy(party.y))), rel=1e-5
        )
        assert metrics["accuracy"] == pytest.approx(float((logits.argmax(1).numpy() == party.y).mean()))
        assert metrics["top5_accuracy"] == 1.0
        assert metrics == pytest.approx(other)
        assert metrics == pytest.approx(dict(learner.evaluate(params, party)))


def test_custom_metric_receives_entire_dataset() -> None:
    def spread(output: torch.Tensor, target: torch.Tensor) -> float:
        return float(output.max() - output.min()) + len(target)

    def distance(output: torch.Tensor, target: torch.Tensor) -> torch.Tensor:
        return (output.squeeze(1) - target).abs().mean()

    learner = Torch(model=linear(6, 1), loss=distance, metrics=("mae", spread))
    pooled = make_data()
    examples = Examples(pooled.x, pooled.y.astype(np.float32))
    params = learner.init(Key.root(0), examples)
    metrics = learner.evaluate(params, examples)
    assert metrics["loss"] == pytest.approx(metrics["mae"], rel=1e-6)
    assert metrics["spread"] > 20
    assert learner.fit(params, examples, LocalWork(), Key.root(0)).scalars["loss"] > 0


def test_binary_accuracy_and_auc() -> None:
    examples = Examples(np.array([[-2.0], [-1.0], [1.0], [3.0]], np.float32), np.array([0, 1, 0, 1]))
    for outputs in (1, 2):
        learner = Torch(
            model=linear(1, outputs),
            loss="bce_with_logits" if outputs == 1 else "cross_entropy",
            metrics=("accuracy", "auc"),
        )
        weight = [[1.0]] if outputs == 1 else [[-0.5], [0.5]]
        params = Params.of({"weight": np.array(weight), "bias": np.zeros(outputs)})
        metrics = learner.evaluate(params, examples)
        assert metrics["accuracy"] == 0.5
        assert metrics["auc"] == 0.75


def test_evaluate_rejects_empty_party_and_allows_no_parties() -> None:
    learner = Torch(model=linear())
    params = learner.init(Key.root(0), make_data())
    assert learner.evaluate_many(params, []) == []
    with pytest.raises(DataError, match="party 1 of 2"):
        learner.evaluate_many(params, [make_data(), make_data(0)])


def test_chunk_shrinks_for_large_models() -> None:
    learner = Torch(model=linear())
    sizes = (10, 10**5, 10**6, 10**9)
    chunks = [learner.clients_per_batch(Params(np.empty(1), Params.of({"w": np.zeros(1)}).layout)) if size == 0 else _chunk(learner, size)
              for size in sizes]  # fmt: skip
    assert chunks == sorted(chunks, reverse=True)
    assert chunks[0] > 10
    assert chunks[-1] == 1


def _chunk(learner: Torch, size: int) -> int:
    return learner.clients_per_batch(
        Params(np.broadcast_to(np.float32(0), (size,)), Params.of({"w": np.zeros(1)}).layout)
    )


class PaddedEncoder(nn.Module):
    """A transformer for which the token 0 is padding."""

    def __init__(self) -> None:
        super().__init__()
        self.embedding = nn.Embedding(6, 4)
        self.encoder = nn.TransformerEncoder(nn.TransformerEncoderLayer(4, 2, 8, dropout=0.0, batch_first=True), 1)
        self.head = nn.Linear(4, 3)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return self.head(self.encoder(self.embedding(x), src_key_padding_mask=x == 0).mean(dim=1))


def test_transformer_with_a_padding_mask_predicts_as_it_trains() -> None:
    tokens = Examples(np.array([[1, 2, 3], [4, 5, 0], [1, 0, 0]]), np.arange(3))
    learner = Torch(model=PaddedEncoder)

    params = learner.init(Key.root(0), tokens)

    in_training = learner.to_native(params).train()(torch.from_numpy(tokens.x)).detach()
    np.testing.assert_allclose(learner.predict(params, tokens.x), in_training, atol=1e-5)
