"""The algorithms that describe a step train with the learner's own optimizer, batches and model."""

from __future__ import annotations

import warnings
from dataclasses import dataclass, fields, replace
from typing import Any

import numpy as np
import pytest

import hansa as hs
from hansa.cli.training_summary import list_effective_settings
from hansa.core.examples import Examples, LocalData
from hansa.core.learner import LocalWork
from hansa.core.rng import Key
from hansa.deployment.wire.plan_summary import summary_of
from hansa.errors import ConfigError, PlanError
from hansa.learners.schedules import Exponential
from hansa.testing import laws

RNG = np.random.default_rng(0)
X = RNG.normal(size=(66, 4)).astype(np.float32)
Y = X[:, :3].argmax(axis=1)
# The party "b" lacks the class 2, and the parties' sizes differ.
ROWS = {"a": np.arange(36), "b": 36 + np.flatnonzero(Y[36:] < 2)[:18]}
DATA = hs.data.from_parties({name: (X[rows], Y[rows]) for name, rows in ROWS.items()}, test=0.0)
EXAMPLES = Examples(X[:22], Y[:22], weights=np.linspace(0.5, 2.0, 22))

COMMON: Any = {"rounds": 2, "cohort": 2}
MLP = hs.learners.MLP((5,), classes=3, dtype="float64", optimizer=hs.SGD(0.05))
RULED = [hs.FedSAM, hs.MOON, hs.PerFedAvg, hs.PFedMe]


def simulate(protocol: Any, learner: Any, data: Any = DATA, **settings: Any) -> Any:
    """Train with the plain mean, which reports the number of steps and lets two trainings be compared exactly."""
    return hs.simulate(hs.Plan(protocol, learner, hs.mean()), data, **settings)


def train(protocol: Any, learner: Any, data: Any = DATA, **settings: Any) -> Any:
    return simulate(protocol, learner, data, **settings).params.flat


def make_torch_model() -> Any:
    from torch import nn

    return nn.Sequential(nn.Linear(4, 6), nn.BatchNorm1d(6), nn.Tanh(), nn.Dropout(0.3), nn.Linear(6, 3))


def make_linear_torch_model() -> Any:
    from torch import nn

    return nn.Linear(4, 3)


def make_jax_learner(has_batch_norm: bool) -> Any:
    linen = pytest.importorskip("flax.linen")

    class Network(linen.Module):  # type: ignore[name-defined, misc]
        @linen.compact  # type: ignore[untyped-decorator]
        def __call__(self, x: Any, train: bool = False) -> Any:
            x = linen.Dense(6)(x)
            if has_batch_norm:
                x = linen.BatchNorm(use_running_average=not train)(x)
            return linen.Dense(3)(linen.Dropout(0.3, deterministic=not train)(linen.tanh(x)))

    optimizer = hs.SGD(0.05, momentum=0.9)
    return hs.learners.Jax(model=Network, optimizer=optimizer, batch_size=11, epochs=2, training={"train": True})


@pytest.mark.slow(except_for=["neutral0-book"])
@pytest.mark.parametrize("engine", ["batched", "book"])
@pytest.mark.parametrize("neutral", [hs.FedSAM(rho=0.0, **COMMON), hs.MOON(mu=0.0, **COMMON)])
def test_a_neutral_algorithm_is_fedavg_with_the_learners_settings(neutral: Any, engine: Any) -> None:
    optimizer = hs.AdamW(0.02, schedule=Exponential(0.9, over="steps"))
    learner = replace(MLP, optimizer=optimizer, epochs=3, batch_size=7, keep_optimizer=True, engine=engine)
    np.testing.assert_array_equal(train(neutral, learner), train(hs.FedAvg(**COMMON), learner))


@pytest.mark.slow
@pytest.mark.parametrize(("kind", "strength"), [(hs.FedSAM, "rho"), (hs.MOON, "mu")])
def test_fedavg_is_the_limit_with_dropout_batch_norm_and_momentum(kind: Any, strength: str) -> None:
    pytest.importorskip("torch")
    optimizer = hs.SGD(0.05, momentum=0.9, weight_decay=0.01)
    learner = hs.learners.Torch(model=make_torch_model, optimizer=optimizer, epochs=2, batch_size=12)
    fedavg = train(hs.FedAvg(**COMMON), learner)

    neutral, tiny, strong = (train(kind(**COMMON, **{strength: value}), learner) for value in (0.0, 1e-5, 1.0))
    np.testing.assert_allclose(neutral, fedavg, atol=1e-6)
    np.testing.assert_allclose(tiny, fedavg, atol=1e-4)
    assert np.abs(strong - fedavg).max() > 1e-3


@pytest.mark.slow
@pytest.mark.parametrize("has_batch_norm", [False, True])
def test_jax_shares_dropout_masks_and_updates_statistics_once(has_batch_norm: bool) -> None:
    learner = make_jax_learner(has_batch_norm)
    params = learner.init(Key.root(0), EXAMPLES)
    work = LocalWork(logit_offsets=np.array([0.5, -1.0, 0.0]))
    plain = learner.fit(params, EXAMPLES, work, Key.root(1))

    def rule(step: Any) -> Any:
        return step.gradient(at=step.params.copy())

    ruled = learner.fit(params, EXAMPLES, LocalWork(logit_offsets=work.logit_offsets, step_rule=rule), Key.root(1))
    np.testing.assert_allclose(ruled.delta.array, plain.delta.array, atol=1e-6)
    assert ruled.scalars == pytest.approx(plain.scalars, rel=1e-5)


@pytest.mark.parametrize("engine", ["batched", "book"])
def test_a_rule_sees_the_sample_weights_and_offsets_of_the_loss(engine: Any) -> None:
    learner = replace(MLP, batch_size=8, epochs=2, class_weights="balanced", engine=engine)
    params = learner.init(Key.root(0), EXAMPLES)
    offsets = np.array([0.5, -1.0, 0.0])
    plain = learner.fit(params, EXAMPLES, LocalWork(logit_offsets=offsets), Key.root(1))
    shares = []

    def rule(step: Any) -> Any:
        shares.append(step.example_weights)
        return step.gradient(at=step.params.copy())

    ruled = learner.fit(params, EXAMPLES, LocalWork(logit_offsets=offsets, step_rule=rule), Key.root(1))
    np.testing.assert_allclose(ruled.delta.array, plain.delta.array, atol=1e-12)

    first_weights = np.linspace(0.5, 2.0, 22)[Key.root(1).permutation(22)[:8]]
    np.testing.assert_allclose(shares[0], first_weights / first_weights.sum())


def test_a_rule_must_return_a_gradient_of_the_models_shape() -> None:
    params = MLP.init(Key.root(0), EXAMPLES)
    with pytest.raises(ConfigError, match=r"must return a gradient of shape \(43,\), not \(1,\)"):
        MLP.fit(params, EXAMPLES, LocalWork(step_rule=lambda step: step.gradient()[:1]), Key.root(1))


def test_a_rule_must_ask_for_a_gradient_at_a_point_of_the_models_shape() -> None:
    params = MLP.init(Key.root(0), EXAMPLES)
    with pytest.raises(ConfigError, match=r"shape \(43,\) as 'at', not \(42,\)"):
        MLP.fit(params, EXAMPLES, LocalWork(step_rule=lambda step: step.gradient(step.params[1:])), Key.root(1))


def test_fedsam_passes_its_gradient_to_momentum_and_weight_decay() -> None:
    x = X[:20].astype(np.float64)
    y = x @ np.arange(4.0)
    learner = hs.testing.LeastSquares(hs.SGD(0.1, momentum=0.8, weight_decay=0.1), batch_size=20, epochs=3)

    def gradient(w: Any) -> Any:
        return x.T @ (x @ w - y) / 20

    w = learner.init(Key.root(0).child("server/init"), Examples(x, y)).flat
    velocity = 0
    for _ in range(3):
        ascent = 0.3 * gradient(w) / np.linalg.norm(gradient(w))
        velocity = 0.8 * velocity + gradient(w + ascent) + 0.1 * w
        w = w - 0.1 * velocity

    actual = train(hs.FedSAM(rounds=1, cohort=1, rho=0.3), learner, hs.testing.SmallData([(x, y)]))
    np.testing.assert_allclose(actual, w, atol=1e-12)


@pytest.mark.slow(except_for=["FedSAM", "MOON"])
@pytest.mark.parametrize("kind", [*RULED, hs.FedLC])
def test_both_numpy_engines_agree(kind: Any) -> None:
    learner = replace(MLP, optimizer=hs.SGD(0.05, momentum=0.5), epochs=2, batch_size=7)
    book = train(kind(**COMMON), replace(learner, engine="book"))
    np.testing.assert_allclose(train(kind(**COMMON), learner), book, atol=1e-12)


@pytest.mark.parametrize(
    ("protocol", "settings", "steps", "batch_size"),
    [
        (hs.FedSAM(rounds=1, cohort=1), {"epochs": 3, "batch_size": 9}, 12, 9),
        (hs.MOON(rounds=1, cohort=1, epochs=2), {"batch_size": 9}, 8, 9),
        (hs.MOON(rounds=1, cohort=1, batch_size=12), {"epochs": 2}, 6, 12),
        (hs.PerFedAvg(rounds=1, cohort=1), {}, 10, 20),
        (hs.PerFedAvg(rounds=1, cohort=1), {"epochs": 3}, 6, 20),
        (hs.PFedMe(rounds=1, cohort=1), {"batch_size": 9}, 20, 9),
        (hs.PFedMe(rounds=1, cohort=1, local_steps=3), {}, 3, 20),
    ],
)
def test_training_explain_and_policy_agree_on_the_settings(
    protocol: Any, settings: Any, steps: int, batch_size: int
) -> None:
    learner = replace(MLP, **settings)
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        run = simulate(protocol, learner, hs.data.from_parties({"a": (X[:36], Y[:36])}, test=0.0))
    assert run.metrics["train_steps"] == steps

    plan = hs.Plan(protocol, learner)
    explained = {setting.name: setting.value for setting in list_effective_settings(plan)}
    assert explained["batch_size"] == str(batch_size)
    assert int(explained.get("steps") or int(explained["epochs"]) * -(-36 // batch_size)) == steps

    safeguards = summary_of(plan).safeguards
    assert safeguards is not None and safeguards.batch_size == batch_size


def test_the_algorithms_setting_wins_over_the_learners_with_a_warning() -> None:
    with pytest.warns(UserWarning, match="FedSAM overrides the learner's epochs = 5"):
        run = simulate(hs.FedSAM(epochs=2, **COMMON), replace(MLP, epochs=5, batch_size=36))
    assert run.metrics["train_steps"] == 2


@pytest.mark.parametrize(
    ("protocol", "restated"),
    [(hs.MOON(epochs=1, **COMMON), "epochs = 1"), (hs.PFedMe(local_steps=20, **COMMON), "steps = 20")],
)
def test_a_default_that_is_written_out_yields_with_a_warning(protocol: Any, restated: str) -> None:
    with pytest.warns(UserWarning, match=f"has {restated} by default.* the learner's epochs = 3 applies"):
        run = simulate(protocol, replace(MLP, epochs=3, batch_size=36))
    assert run.metrics["train_steps"] == 3

    simulate(protocol, MLP)  # there is nothing to warn of if the learner agrees, or has its own defaults


@pytest.mark.parametrize("optimizer", [hs.Adam(0.01), hs.SGD(0.05, momentum=0.9, nesterov=True, weight_decay=0.1)])
def test_perfedavg_personalizes_with_a_plain_step_under_any_optimizer(optimizer: Any) -> None:
    learner = replace(MLP, optimizer=optimizer)
    run = simulate(hs.PerFedAvg(inner_learning_rate=0.2, **COMMON), learner)

    examples = DATA.shard(0).train
    expected = run.params.flat - 0.2 * learner.gradient(run.params, examples)
    np.testing.assert_allclose(run.personal("a", examples).flat, expected, atol=1e-12)


def test_pfedme_rejects_diverging_inner_steps_under_any_optimizer() -> None:
    with pytest.raises(PlanError, match=r"diverges with lam 15 and learning rate 0\.2"):
        hs.Plan(hs.PFedMe(**COMMON), replace(MLP, optimizer=hs.Adam(0.2)))


def test_weight_decay_does_not_act_on_fedlcs_margins() -> None:
    decayed = replace(MLP, optimizer=hs.SGD(0.05, weight_decay=1e-4))
    difference = np.abs(train(hs.FedLC(**COMMON), decayed) - train(hs.FedLC(**COMMON), MLP)).max()
    assert 0 < difference < 1e-4


@pytest.mark.slow
@pytest.mark.parametrize("form", ["loader", "batches", "stream"])
def test_fedlc_counts_the_labels_of_lazy_data(form: str) -> None:
    torch = pytest.importorskip("torch")

    class Stream(torch.utils.data.IterableDataset):  # type: ignore[name-defined, misc]
        def __init__(self, samples: Any) -> None:
            self.samples = samples

        def __iter__(self) -> Any:
            return iter(self.samples)

    def load(rows: Any) -> Any:
        dataset = torch.utils.data.TensorDataset(torch.from_numpy(X[rows]), torch.from_numpy(Y[rows]))
        sources = {
            "loader": torch.utils.data.DataLoader(dataset, 64),
            "batches": [dataset[:]],
            "stream": Stream(dataset),
        }
        return LocalData(lambda: sources[form], shape=(4,))

    learner = hs.learners.Torch(model=make_linear_torch_model, batch_size=64)
    params = learner.init(Key.root(0), EXAMPLES)
    local = hs.algorithms.ClientRound(1, params, {}, {}, data=load(ROWS["b"]))
    offsets = hs.FedLC(tau=2.0, **COMMON).algorithm(learner).work(local).logit_offsets

    counts = np.bincount(Y[ROWS["b"]])
    assert offsets is not None
    np.testing.assert_allclose(offsets, [*(-2.0 * counts**-0.25), -np.inf])


def test_fedlc_rejects_data_that_only_the_users_code_can_read() -> None:
    plan = hs.Plan(hs.FedLC(**COMMON), hs.learners.Script(program="train"))
    with pytest.raises(PlanError, match="FedLC counts each party's labels, but only your own code can read"):
        hs.simulate(plan, hs.data.local({"north": {"path": "north.npz"}, "south": {"path": "south.npz"}}))


@dataclass(frozen=True)
class Undeclared:
    """A wrapper from another package, which runs neither step rules nor logit offsets."""

    optimizer: Any = MLP.optimizer
    batch_size: int = 32
    epochs: int = 1
    hidden_decay: float = 0.0

    def __getattr__(self, name: str) -> Any:
        if name != "capabilities":
            raise AttributeError(name)
        return MLP.capabilities

    def init(self, rng: Any, example: Any) -> Any:
        return MLP.init(rng, example)

    def fit(self, params: Any, data: Any, work: Any, rng: Any) -> Any:
        assert work.step_rule is None and work.logit_offsets is None
        optimizer = replace(self.optimizer, weight_decay=self.hidden_decay)
        inner = replace(MLP, optimizer=optimizer, batch_size=self.batch_size, epochs=self.epochs)
        return inner.fit(params, data, work, rng)

    def evaluate(self, params: Any, data: Any) -> Any:
        return MLP.evaluate(params, data)

    def predict(self, params: Any, x: Any) -> Any:
        return MLP.predict(params, x)


class UndeclaredWithGradients(Undeclared):
    gradient = MLP.gradient
    gradients = MLP.gradients
    represent = MLP.represent
    representation_vjp = MLP.representation_vjp


@pytest.mark.slow(except_for=["PerFedAvg-UndeclaredWithGradients-settings1"])
@pytest.mark.parametrize("settings", [{}, {"epochs": 2, "batch_size": 7}])
@pytest.mark.parametrize(
    ("kind", "make_learner"),
    [*((kind, UndeclaredWithGradients) for kind in RULED), (hs.FedLC, Undeclared)],
)
def test_a_learner_of_another_package_trains_as_a_built_in_one(kind: Any, make_learner: Any, settings: Any) -> None:
    protocol = kind(**COMMON, **({"inner_steps": 2} if kind is hs.PFedMe else {}))
    expected = train(protocol, replace(MLP, **settings))
    np.testing.assert_allclose(train(protocol, make_learner(**settings)), expected, atol=1e-9)


@dataclass(frozen=True, kw_only=True)
class Borrowing(hs.horizontal.Synchronous):
    """An algorithm of another package that reuses a built-in one's hooks, and declares nothing."""

    lender: Any

    def algorithm(self, learner: Any) -> Any:
        return self.lender.algorithm(learner)


@pytest.mark.parametrize("kind", [hs.FedSAM, hs.FedLC])
def test_borrowed_hooks_take_effect_on_a_learner_of_another_package(kind: Any) -> None:
    borrowing = Borrowing(lender=kind(**COMMON), **COMMON)
    np.testing.assert_allclose(train(borrowing, UndeclaredWithGradients()), train(kind(**COMMON), MLP), atol=1e-9)


class OwnTraining(hs.learners.MLP):
    """A subclass whose own training passes on only the round."""

    def fit_many(self, params: Any, datas: Any, works: Any, rngs: Any) -> Any:
        known = [LocalWork(work.round, initial_params=work.initial_params) for work in works]
        return super().fit_many(params, datas, known, rngs)


@pytest.mark.parametrize("kind", [hs.FedSAM, hs.FedLC])
def test_a_subclass_with_its_own_training_does_not_lose_the_algorithm(kind: Any) -> None:
    subclass = OwnTraining(**{field.name: getattr(MLP, field.name) for field in fields(MLP) if field.init})
    np.testing.assert_allclose(train(kind(**COMMON), subclass), train(kind(**COMMON), MLP), atol=1e-9)


def test_shifted_biases_reject_known_weight_decay_and_survive_unknown() -> None:
    with pytest.raises(PlanError, match="weight decay would shrink that shift"):
        hs.Plan(hs.FedLC(**COMMON), Undeclared(hs.SGD(0.05, weight_decay=0.01)))

    decayed = train(hs.FedLC(**COMMON), Undeclared(hidden_decay=5e-4))
    np.testing.assert_allclose(decayed, train(hs.FedLC(**COMMON), Undeclared()), atol=1e-3)


@pytest.mark.slow
def test_a_step_rule_with_client_state_runs_over_a_network() -> None:
    learner = replace(MLP, optimizer=hs.SGD(0.05, momentum=0.9), epochs=2)
    laws.runs_over_a_network(hs.Plan(hs.MOON(**COMMON), learner), DATA)
