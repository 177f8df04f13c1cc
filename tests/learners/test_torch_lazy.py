"""``Torch`` on a party's own datasets and loaders, against plain PyTorch loops; accumulation and batch sizes."""

import numpy as np
import pytest
import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import hansa as hs
from hansa.config import registry
from hansa.core.examples import Examples, LocalData
from hansa.core.learner import LocalWork
from hansa.core.rng import Key
from hansa.errors import ConfigError
from hansa.learners import Torch
from hansa.learners.optimizers import AdamW
from hansa.learners.schedules import StepDecay
from hansa.learners.torch.lazy.training import fit_lazy
from hansa.testing import laws

RNG = np.random.default_rng(0)
X = torch.tensor(RNG.normal(size=(22, 4)), dtype=torch.float32)
Y = (X[:, 0] > 0.5).long()
DATASET, ARRAYS = TensorDataset(X, Y), Examples(X.numpy(), Y.numpy())
WEIGHTED = {"name": "cross_entropy", "weight": [1.0, 5.0]}


def net():
    return nn.Sequential(nn.Linear(4, 6), nn.Tanh(), nn.Linear(6, 2))


def normalized():
    return nn.Sequential(nn.Linear(4, 6, bias=False), nn.BatchNorm1d(6), nn.ReLU(), nn.Linear(6, 2))


def load(batch_size=5):
    return LocalData(lambda: DataLoader(DATASET, batch_size))


def fit(learner, data, work=LocalWork(), key=1):  # noqa: B008
    params = learner.init(Key.root(0), LocalData.empty())
    return params, learner.fit(params, data, work, Key.root(key))


def assert_trained_like(module, params, update):
    for name, value in (params + update.delta.array).tensors().items():
        np.testing.assert_allclose(value, module.state_dict()[name], atol=1e-5, err_msg=name)


def test_training_and_evaluation_equal_a_plain_loop():
    optimizer = AdamW(0.01, weight_decay=0.1, schedule=StepDecay(1, 0.5, over="epochs"))
    learner = Torch(model=normalized, optimizer=optimizer, epochs=2, max_grad_norm=0.5, metrics=("accuracy", "auc"))
    params, update = fit(learner, load())
    module = learner.to_native(params).train()
    adamw = torch.optim.AdamW(module.parameters(), 0.01, weight_decay=0.1)
    scheduler = torch.optim.lr_scheduler.StepLR(adamw, 1, 0.5)
    for _ in range(2):
        for x, y in DataLoader(DATASET, 5):
            adamw.zero_grad()
            F.cross_entropy(module(x), y).backward()
            nn.utils.clip_grad_norm_(module.parameters(), 0.5)
            adamw.step()
        scheduler.step()
    assert_trained_like(module, params, update)
    assert (update.weight, update.scalars["steps"]) == (22, 10)
    assert learner.evaluate(params, load()) == pytest.approx({**learner.evaluate(params, ARRAYS), "examples": 22})
    np.testing.assert_allclose(learner.predict(params, DATASET), learner.predict(params, X.numpy()), atol=1e-6)


@pytest.mark.parametrize("loss", ["cross_entropy", WEIGHTED, {"name": "cross_entropy", "reduction": "sum"}])
def test_accumulated_batches_equal_one_large_batch(loss):
    small, large = (
        Torch(model=net, loss=loss, batch_size=3, accumulate_grad_batches=3),
        Torch(model=net, loss=loss, batch_size=9),
    )
    for left, right in ((load(3), load(9)), (ARRAYS, ARRAYS)):
        actual, expected = fit(small, left)[1], fit(large, right)[1]
        np.testing.assert_allclose(actual.delta.array, expected.delta.array, atol=1e-6)
        assert actual.scalars == pytest.approx(expected.scalars, rel=1e-5)


@pytest.mark.parametrize("loss", ["cross_entropy", WEIGHTED])
def test_the_algorithms_terms_apply_as_on_arrays(loss):
    learner = Torch(model=net, loss=loss)
    work = LocalWork(proximal=0.3, gradient_correction=RNG.normal(size=44).astype(np.float32), steps=3, full_batch=True)
    (params, actual), (_, expected) = fit(learner, load(), work), fit(learner, ARRAYS, work)
    np.testing.assert_allclose(actual.delta.array, expected.delta.array, atol=1e-6)
    assert actual.weight == pytest.approx(expected.weight)
    np.testing.assert_allclose(learner.gradient(params, load()), learner.gradient(params, ARRAYS), atol=1e-6)


class Augmented(torch.utils.data.Dataset):
    def __init__(self):
        self.reads = []

    def __len__(self):
        return len(X)

    def __getitem__(self, index):
        self.reads.append((index, float(torch.rand(()))))
        return {"image": X[index] + self.reads[-1][1], "label": Y[index], "file": "a.png"}


def test_augmentation_is_live_and_seeded_and_only_the_batches_in_use_are_read():
    datasets = [Augmented() for _ in range(3)]
    for dataset, key in zip(datasets, (1, 1, 2), strict=True):
        update = fit(Torch(model=net, batch_size=4, steps=2), LocalData(lambda d=dataset: d), key=key)[1]
        assert (len(dataset.reads), update.weight) == (8, 22)
    assert datasets[0].reads == datasets[1].reads != datasets[2].reads


def test_streams_are_counted_and_drop_last_applies():
    stream = LocalData(lambda: iter(DataLoader(DATASET, 5)))
    update = fit(Torch(model=net, epochs=2), stream)[1]
    assert (update.weight, update.scalars["steps"]) == (22, 10)
    assert fit(Torch(model=net, drop_last=True), load())[1].scalars["steps"] == 4


@pytest.mark.slow
def test_a_causal_language_model_on_dict_batches_equals_a_plain_loop():
    transformers = pytest.importorskip("transformers")
    sizes = {"hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 1, "num_attention_heads": 2}
    config = transformers.LlamaConfig(vocab_size=7, **sizes)
    batches = [{"input_ids": torch.tensor(RNG.integers(7, size=(3, length)))} for length in (4, 7, 5)]
    for batch in batches:
        batch["labels"] = batch["input_ids"].clone().index_fill(1, torch.tensor([1]), -100)
    learner, data = Torch(model=lambda: transformers.LlamaForCausalLM(config)), LocalData(lambda: iter(batches))
    params, update = fit(learner, data)
    module = learner.to_native(params)
    with torch.no_grad():
        logits = torch.cat([module(**batch).logits[:, :-1].flatten(0, 1) for batch in batches])
    labels = torch.cat([batch["labels"][:, 1:].flatten() for batch in batches])
    accuracy = (logits.argmax(1) == labels)[labels >= 0].float().mean()
    expected = {"loss": float(F.cross_entropy(logits, labels)), "token_accuracy": float(accuracy), "examples": 9}
    assert learner.evaluate(params, data) == pytest.approx(expected, rel=1e-5)
    sgd = torch.optim.SGD(module.train().parameters(), 0.05)
    for batch in batches:
        sgd.zero_grad()
        module(**batch).loss.backward()
        sgd.step()
    assert_trained_like(module, params, update)


class Autoencoder(nn.Linear):
    def __init__(self):
        super().__init__(4, 4)

    def forward(self, x):
        return {"loss": F.mse_loss(super().forward(x), x)}


def test_a_model_with_its_own_loss_needs_no_targets():
    data, learner = LocalData(lambda: TensorDataset(X)), Torch(model=Autoencoder)
    params, update = fit(learner, data)
    before, after = learner.evaluate(params, data), learner.evaluate(params + update.delta.array, data)
    assert [*after] == ["loss", "examples"]
    assert after["loss"] < before["loss"]
    with pytest.raises(ConfigError, match="metrics"):
        Torch(model=Autoencoder, metrics=("accuracy",)).evaluate(params, data)


@pytest.mark.slow(except_for=["fednova", "scaffold"])
@pytest.mark.parametrize("name", ["fedavg", "fedprox", "scaffold", "fednova", "fedsgd", "ditto", "fedper"])
def test_algorithms_give_the_same_model_as_on_arrays(name):
    rows = {"a": slice(0, 8), "b": slice(8, 22)}
    options = {party: {"rows": part} for party, part in rows.items()}
    lazy = hs.data.local(options, loader=lambda split, rows: TensorDataset(X[rows], Y[rows]))
    arrays = hs.data.from_parties({party: (X[part].numpy(), Y[part].numpy()) * 2 for party, part in rows.items()})
    settings = {"fedprox": {"mu": 0.1}, "fedper": {"head": ("2.*",)}}.get(name, {})
    plan = hs.Plan(registry.find("protocols", name)(rounds=2, cohort=2, **settings), Torch(model=net, epochs=2))
    actual, expected = (hs.simulate(plan, data, progress=False) for data in (lazy, arrays))
    np.testing.assert_allclose(actual.params.flat, expected.params.flat, atol=1e-5)


def test_settings_that_need_arrays_are_rejected_by_name():
    with pytest.raises(ConfigError, match=r"Torch.engine.* needs arrays"):
        Torch(model=net, engine="batched").init(Key.root(0), LocalData.empty())


@pytest.mark.slow(except_for=["cross_entropy-3-3", "loss1-None-64"])
@pytest.mark.parametrize(("size", "limit"), [(None, 64), (3, 3)])
@pytest.mark.parametrize("loss", ["cross_entropy", WEIGHTED, lambda output, y: F.cross_entropy(output, y) ** 2])
def test_passes_outside_training_are_batched_and_exact(size, limit, loss):
    rows = []

    def wide():
        module = nn.Sequential(nn.Linear(4, 10_000), nn.Linear(10_000, 2))
        module.register_forward_pre_hook(lambda _, inputs: rows.append(len(inputs[0])))
        return module

    data, slope = Examples(np.tile(X, (5, 1)), np.tile(Y, 5)), np.ones((110, 10_000), np.float32)

    def compute(learner):
        params = learner.init(Key.root(0), data)
        gradients = learner.gradient(params, data), learner.representation_vjp(params, data.x, slope)
        outputs = learner.predict(params, data.x), learner.represent(params, data.x)
        return learner.evaluate(params, data)["loss"], *gradients, *outputs

    actual = compute(Torch(model=wide, loss=loss, batch_size=2, evaluation_batch_size=size))
    assert max(rows) <= limit
    for left, right in zip(actual, compute(Torch(model=wide, loss=loss, batch_size=110)), strict=True):
        np.testing.assert_allclose(left, right, rtol=1e-3, atol=1e-4)


def test_outputs_too_large_to_hold_are_evaluated_batch_by_batch(monkeypatch):
    learner = Torch(model=net, loss=WEIGHTED, evaluation_batch_size=4, metrics=("accuracy", "f1"))
    params, datas = learner.init(Key.root(0), ARRAYS), [ARRAYS, ARRAYS.subset(np.arange(9))]
    expected = learner.evaluate_many(params, datas)
    monkeypatch.setattr("hansa.learners.torch.evaluation._MAX_HELD_ELEMENTS", 1)
    assert learner.evaluate_many(params, datas) == [pytest.approx(metrics) for metrics in expected]


@pytest.mark.parametrize(
    ("source", "engine", "is_lazy"),
    [
        (DATASET, "auto", False),
        (DataLoader(DATASET, 5), "auto", True),
        ([*zip(X, Y, strict=True)], "auto", True),
        ([*zip(X, Y, strict=True)], "batched", False),
    ],
)
def test_tensors_in_memory_and_the_fast_engines_keep_arrays(source, engine, is_lazy, monkeypatch):
    calls = []
    monkeypatch.setattr("hansa.learners.torch.training.fit_lazy", lambda *args: calls.append(1) or fit_lazy(*args))
    data = hs.data.from_parties({name: Pairs(source) if isinstance(source, list) else source for name in "ab"})
    hs.simulate(hs.Plan(hs.FedAvg(rounds=1, cohort=2), Torch(model=net, engine=engine)), data)
    assert bool(calls) == is_lazy


class Pairs(torch.utils.data.Dataset):
    def __init__(self, pairs):
        self.pairs = pairs

    def __len__(self):
        return len(self.pairs)

    def __getitem__(self, index):
        return self.pairs[index]


def test_integer_features_are_cast_and_a_double_softmax_is_rejected():
    data = LocalData(lambda: Pairs([*zip(X.long(), Y, strict=True)]))
    expected = fit(Torch(model=net), Examples(X.long().numpy(), Y.numpy()))[1]
    np.testing.assert_allclose(fit(Torch(model=net), data)[1].delta.array, expected.delta.array, atol=1e-6)
    with pytest.raises(ConfigError, match="softmax"):
        fit(Torch(model=lambda: nn.Sequential(net(), nn.Softmax(1))), data)


@pytest.mark.slow
def test_the_network_check_gives_the_nodes_their_own_loaders():
    loader = DataLoader(Pairs([*zip(X, Y, strict=True)]), batch_size=3)
    data = hs.data.from_parties(dict.fromkeys("ab", (loader, loader)))
    laws.runs_over_a_network(hs.Plan(hs.FedAvg(rounds=1, cohort=2), Torch(model=net)), data)
