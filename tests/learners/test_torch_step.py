"""``Torch`` carries out an algorithm's step rule, loss term, logit offsets and batch size, like a hand-written PyTorch loop."""

import copy
import random
from dataclasses import dataclass, replace

import numpy as np
import pytest
import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.data import DataLoader, Dataset, TensorDataset

import hansa as hs
from hansa.algorithms import Algorithm, Synchronous, fedavg_step
from hansa.core.capabilities import Feature, Requirements, find_conflicts
from hansa.core.examples import Examples, LocalData
from hansa.core.learner import LocalWork
from hansa.core.rng import Key
from hansa.errors import ConfigError
from hansa.learners import DPSGDConfig, Pretrained, Torch
from hansa.learners.optimizers import SGD, AdamW
from hansa.learners.torch.global_rng import seed_from
from tests.learners.engine_checks import forbid_fallbacks

RNG = np.random.default_rng(0)
X = torch.tensor(RNG.normal(size=(14, 4)), dtype=torch.float32)
Y = torch.tensor(RNG.integers(0, 3, 14))
ARRAYS = Examples(X.numpy(), Y.numpy())
KEY = Key.root(1)

BATCH_SIZE = 5
ROWS = torch.from_numpy(KEY.permutation(len(Y), 0)).split(BATCH_SIZE)
"""The batches of the first epoch on arrays."""

FORMS = {
    "arrays": ARRAYS,
    "pairs": LocalData(lambda: [(X[rows], Y[rows]) for rows in ROWS]),
    "stream of dicts": LocalData(lambda: ({"features": X[rows], "label": Y[rows]} for rows in ROWS)),
}
"""The same batches in each form of data."""


def make_net():
    return nn.Sequential(nn.Linear(4, 6, bias=False), nn.BatchNorm1d(6), nn.Tanh(), nn.Dropout(0.3), nn.Linear(6, 3))


def make_plain_net():
    return nn.Sequential(nn.Linear(4, 6), nn.Tanh(), nn.Linear(6, 3))


class Restless(nn.Module):
    """Draws from all three global generators, counts its calls, and rebinds a buffer."""

    def __init__(self):
        super().__init__()
        self.head = nn.Linear(6, 3)  # registered first, but run last
        self.body = nn.Sequential(nn.Linear(4, 6), nn.BatchNorm1d(6, momentum=None), nn.Tanh(), nn.Dropout(0.3))
        self.register_buffer("mean", torch.zeros(4))
        self.calls = 0

    def forward(self, x):
        self.calls += 1
        self.mean = 0.9 * self.mean + 0.1 * self.calls * x.mean(0)
        return self.head(self.body(x + 0.1 * random.random() + 0.1 * np.random.rand()))  # noqa: NPY002


class Augmented(Dataset):
    def __len__(self):
        return len(Y)

    def __getitem__(self, index):
        return X[index] + 0.1 * torch.randn(4), Y[index]


LEARNER = Torch(
    model=make_net, batch_size=BATCH_SIZE, optimizer=SGD(0.1, momentum=0.9, weight_decay=0.01), max_grad_norm=0.8
)
START = LEARNER.init(Key.root(0), ARRAYS)
OTHER = START.replaced(START.flat + RNG.uniform(0, 0.3, START.size).astype(np.float32))
"""Another model, with other running statistics."""


def fit(learner=LEARNER, data=ARRAYS, **work):
    """Return the update of one local training from the learner's initial model."""
    return learner.fit(learner.init(Key.root(0), ARRAYS), data, LocalWork(**work), KEY)


def train_by_hand(backward):
    """Return the change of ``LEARNER``'s model in a PyTorch loop, in which ``backward(module, x, y)`` sets the gradients."""
    module = LEARNER.to_native(START).train()
    optimizer = torch.optim.SGD(module.parameters(), lr=0.1, momentum=0.9, weight_decay=0.01)
    with torch.random.fork_rng([]):
        torch.manual_seed(seed_from(KEY.child("torch")))
        for rows in ROWS:
            optimizer.zero_grad()
            backward(module, X[rows], Y[rows])
            nn.utils.clip_grad_norm_(module.parameters(), 0.8)
            optimizer.step()

    state = module.state_dict()
    return np.concatenate([state[name].numpy().ravel() for name in START.layout.names]) - START.flat


def assert_close(update, expected):
    np.testing.assert_allclose(update.delta.array, expected, atol=2e-6)


def sam(step):
    gradient = step.gradient()
    return step.gradient(step.params + 0.5 * gradient / np.linalg.norm(gradient))


def contrast(z, positive, negative):
    similarities = torch.stack([F.cosine_similarity(z, positive), F.cosine_similarity(z, negative)], dim=1)
    return F.cross_entropy(similarities / 0.5, torch.zeros(len(z), dtype=torch.int64))


def distil_not_true(logits, teacher_logits, labels):
    is_other = ~F.one_hot(labels, 3).bool()
    student = logits[is_other].view(-1, 2).log_softmax(1)
    teacher = teacher_logits[is_other].view(-1, 2).softmax(1)
    return F.kl_div(student, teacher, reduction="batchmean")


@pytest.mark.parametrize("form", FORMS)
def test_sam_equals_a_pytorch_loop(form):
    def backward(module, x, y):
        before_dropout = torch.get_rng_state()
        gradients = torch.autograd.grad(F.cross_entropy(module(x), y), list(module.parameters()))
        norm = torch.cat([part.ravel() for part in gradients]).norm()

        perturbed = copy.deepcopy(module)
        for parameter, gradient in zip(perturbed.parameters(), gradients, strict=True):
            parameter.data += 0.5 * gradient / norm
        torch.set_rng_state(before_dropout)
        F.cross_entropy(perturbed(x), y).backward()

        for parameter, source in zip(module.parameters(), perturbed.parameters(), strict=True):
            parameter.grad = source.grad

    assert_close(fit(data=FORMS[form], step_rule=sam), train_by_hand(backward))


@pytest.mark.parametrize("form", FORMS)
def test_a_contrastive_term_equals_a_pytorch_loop_as_a_loss_term_and_as_a_step_rule(form):
    positive = LEARNER.to_native(START)[:-1]
    negative = LEARNER.to_native(OTHER)[:-1]

    def backward(module, x, y):
        z = module[:-1](x)
        (F.cross_entropy(module[-1](z), y) + contrast(z, positive(x).detach(), negative(x).detach())).backward()

    def term(batch):
        references = [batch.reference(model.flat).representation for model in (START, OTHER)]
        return contrast(batch.representation, *references)

    def rule(step):
        references = [torch.from_numpy(step.representation(model.flat)) for model in (START, OTHER)]
        z = torch.from_numpy(step.representation()).requires_grad_()
        contrast(z, *references).backward()
        return step.representation_vjp(z.grad.numpy()) + step.gradient()

    expected = train_by_hand(backward)
    assert_close(fit(data=FORMS[form], loss_term=term), expected)
    assert_close(fit(data=FORMS[form], step_rule=rule), expected)


@pytest.mark.parametrize("form", FORMS)
def test_distillation_from_a_frozen_model_equals_a_pytorch_loop(form):
    teacher = LEARNER.to_native(OTHER)

    def backward(module, x, y):
        logits = module(x)
        (F.cross_entropy(logits, y) + distil_not_true(logits, teacher(x).detach(), y)).backward()

    def term(batch):
        return distil_not_true(batch.outputs, batch.reference(OTHER.flat).outputs, batch.targets)

    assert_close(fit(data=FORMS[form], loss_term=term), train_by_hand(backward))


@pytest.mark.parametrize("form", FORMS)
def test_logit_offsets_equal_a_pytorch_loop(form):
    offsets = torch.tensor([0.5, -2.0, 0.0])
    expected = train_by_hand(lambda module, x, y: F.cross_entropy(module(x) + offsets, y).backward())
    assert_close(fit(data=FORMS[form], logit_offsets=offsets.numpy()), expected)


def busy_identity(step):
    """Use everything that a step offers, and return the plain gradient."""
    assert step.example_weights.sum() == pytest.approx(1)
    step.representation(step.params + 1)
    step.representation_vjp(step.representation())
    gradient = step.gradient()
    step.gradient(step.params + 1)
    step.gradient(new_batch=True)
    step.representation()
    return gradient


NEUTRAL = {
    "identity": {"step_rule": lambda step: step.gradient()},
    "busy identity": {"step_rule": busy_identity},
    "zero term": {"loss_term": lambda batch: 0 * (batch.reference(NEUTRAL_MODEL).outputs * batch.outputs).sum()},
    "zero offsets": {"logit_offsets": np.zeros(3)},
}
NEUTRAL_MODEL = Torch(model=Restless).init(Key.root(5), ARRAYS).flat

SETTINGS = {
    "adam": {"optimizer": AdamW(0.01), "epochs": 2},
    "accumulation": {
        "accumulate_grad_batches": 2,
        "steps": 3,
        "loss": {"name": "cross_entropy", "weight": [1, 5, 2]},
    },
    "bfloat16": {"precision": "bfloat16"},
    "layers": {"layer_lr_scales": {"head": 0.1, "body.0": 0}, "buffers": "local"},
}
SOURCES = {
    "arrays": lambda: ARRAYS,
    "dataset": lambda: LocalData(Augmented),
    "loader": lambda: LocalData(
        lambda loader=DataLoader(Augmented(), 5, shuffle=True, generator=torch.Generator().manual_seed(0)): loader  # noqa: B008
    ),
}


@pytest.mark.slow(except_for=["layers-arrays"])
@pytest.mark.parametrize("source", SOURCES)
@pytest.mark.parametrize("settings", SETTINGS)
def test_neutral_work_trains_exactly_as_no_work_does(settings, source):
    learner = Torch(model=Restless, batch_size=BATCH_SIZE, **SETTINGS[settings])
    terms = {"proximal": 0.1, "gradient_correction": np.full(len(NEUTRAL_MODEL), 0.01, np.float32)}
    expected = fit(learner, SOURCES[source](), **terms)

    for name, work in NEUTRAL.items():
        update = fit(learner, SOURCES[source](), **terms, **work)
        np.testing.assert_array_equal(update.delta.array, expected.delta.array, err_msg=name)
        assert (update.weight, update.scalars) == (expected.weight, expected.scalars), name


PLAIN = Torch(model=make_plain_net, batch_size=BATCH_SIZE, optimizer=SGD(0.5))
PLAIN_START = PLAIN.init(Key.root(0), ARRAYS)


def shrink_representation(batch):
    return (batch.example_weights * batch.representation.square().sum(1)).sum()


@pytest.mark.parametrize("loss", [{"name": "cross_entropy", "weight": [1, 5, 2]}, nn.CrossEntropyLoss(reduction="sum")])
@pytest.mark.parametrize("data", [ARRAYS, LocalData(lambda: TensorDataset(X, Y))], ids=["arrays", "dataset"])
def test_an_accumulated_step_equals_one_on_the_union_of_its_batches(loss, data):
    work = {"step_rule": sam, "loss_term": lambda batch: batch.outputs.square().mean(), "logit_offsets": np.arange(3.0)}
    learner = replace(PLAIN, loss=loss, optimizer=SGD(0.05))
    expected = fit(learner, data, batch_size=14, **work)

    assert_close(fit(replace(learner, accumulate_grad_batches=3), data, **work), expected.delta.array)
    assert_close(fit(learner, data, full_batch=True, **work), expected.delta.array)


@pytest.mark.parametrize("accumulate", [1, 2])
@pytest.mark.parametrize("data", [ARRAYS, LocalData(Augmented)], ids=["arrays", "dataset"])
def test_the_batch_size_of_the_work_replaces_that_of_the_learner(data, accumulate):
    learner = replace(LEARNER, accumulate_grad_batches=accumulate)
    expected = fit(replace(learner, batch_size=4), data)
    np.testing.assert_array_equal(fit(learner, data, batch_size=4).delta.array, expected.delta.array)


def test_example_weights_follow_sample_weights_but_not_class_weights():
    seen = []

    def record(step):
        seen.append(step.example_weights)
        return step.gradient()

    sample_weights = np.arange(1.0, 15.0)
    fit(PLAIN, Examples(X.numpy(), Y.numpy(), weights=sample_weights), step_rule=record, steps=1)
    fit(replace(PLAIN, loss={"name": "cross_entropy", "weight": [1, 5, 2]}), step_rule=record, steps=1)

    rows = ROWS[0].numpy()
    for shares, weights in zip(seen, [sample_weights[rows], np.ones(len(rows))], strict=True):
        np.testing.assert_allclose(shares, weights / weights.sum(), rtol=1e-6)


@pytest.mark.parametrize("form", FORMS)
def test_a_new_batch_differs_from_the_own_one_and_adds_no_step(form):
    def compare(step):
        own = step.gradient()
        new = step.gradient(new_batch=True)
        assert not np.allclose(own, new)
        np.testing.assert_array_equal(step.gradient(), new)
        return own

    assert fit(PLAIN, FORMS[form], step_rule=compare, epochs=2).scalars["steps"] == 6


def test_a_rule_sees_and_moves_only_what_is_trained():
    def make_partly_frozen():
        module = make_plain_net()
        module[0].weight.requires_grad_(False)
        return module

    def push_everything(step):
        gradient = full_model.replaced(step.gradient())
        assert gradient["2.weight"].any()
        assert not gradient["0.bias"].any()
        assert not gradient["0.weight"].any()
        assert step.learning_rate == 0.25
        np.testing.assert_array_equal(step.params, full_model.flat)
        return np.ones(full_model.size)

    learner = replace(PLAIN, model=make_partly_frozen, layer_lr_scales={"0.bias": 0, "2.bias": 0.1})
    full_model = learner.with_frozen(learner.init(Key.root(0), ARRAYS), ARRAYS)
    update = learner.fit(full_model, ARRAYS, LocalWork(steps=1, lr_scale=0.5, step_rule=push_everything), KEY)

    changes = {name: value.mean() for name, value in full_model.replaced(update.delta.array).tensors().items()}
    assert changes == pytest.approx({"0.weight": 0, "0.bias": 0, "2.weight": -0.25, "2.bias": -0.025}, abs=1e-6)


def test_a_reference_under_autocast_has_its_own_weights():
    def term(batch):
        with torch.autocast("cpu", enabled=False):
            expected = LEARNER.to_native(OTHER)(batch.inputs).detach()
        torch.testing.assert_close(batch.reference(OTHER.flat).outputs, expected, atol=0.05, rtol=0)
        return 0

    assert fit(replace(LEARNER, precision="bfloat16"), loss_term=term).scalars["steps"] == 3


def test_references_use_the_own_statistics_of_a_party_that_keeps_them():
    trained = START.layout.trained
    with_own_statistics = START.replaced(np.concatenate([OTHER.flat[:trained], START.flat[trained:]]))

    def rule(step):
        expected = LEARNER.represent(with_own_statistics, X[ROWS[0]].numpy())
        gradient = step.gradient()
        np.testing.assert_allclose(step.representation(OTHER.flat), expected, atol=1e-6)
        return gradient

    assert fit(replace(LEARNER, buffers="local"), step_rule=rule, steps=1).scalars["steps"] == 1


def test_a_representation_below_which_nothing_trains_has_no_gradient():
    def rule(step):
        assert not step.representation_vjp(step.representation()).any()
        return step.gradient()

    learner = Torch(model=lambda: nn.Linear(4, 3))
    assert fit(learner, step_rule=rule).scalars["steps"] == 1
    assert not learner.representation_vjp(learner.init(KEY, ARRAYS), ARRAYS.x, ARRAYS.x).any()


def test_a_head_that_shares_the_weights_of_the_embedding_has_a_representation():
    def make_tied():
        module = nn.Sequential(nn.Embedding(3, 6), nn.Flatten(), nn.Tanh(), nn.Linear(6, 3, bias=False))
        module[3].weight = module[0].weight
        return module

    def term(batch):
        torch.testing.assert_close(batch.representation, torch.tensor(start.flat).view(3, 6)[batch.inputs[:, 0]].tanh())
        return 0

    tokens = Examples(Y.numpy()[:, None], Y.numpy())
    learner = Torch(model=make_tied)
    start = learner.init(KEY, tokens)
    assert learner.fit(start, tokens, LocalWork(loss_term=term), KEY).scalars["steps"] == 1


@pytest.mark.parametrize("frozen_by", ["model", "algorithm"])
def test_the_representation_is_the_input_of_a_frozen_last_layer(frozen_by):
    class HeadFirst(nn.Module):
        def __init__(self):
            super().__init__()
            self.head = nn.Linear(6, 3).requires_grad_(frozen_by != "model")
            self.body = nn.Linear(4, 6)

        def forward(self, x):
            return self.head(self.body(x))

    def term(batch):
        assert batch.representation.shape == (14, 6)
        return 0

    learner = Torch(model=HeadFirst)
    assert fit(learner, loss_term=term, trainable=frozenset({"body.weight"})).scalars["steps"] == 1
    assert learner.represent(learner.init(KEY, ARRAYS), ARRAYS.x).shape == (14, 6)


class WithOwnLoss(nn.Sequential):
    def __init__(self):
        super().__init__(*make_plain_net())

    def forward(self, features, labels=None):
        logits = super().forward(features)
        return {"loss": F.cross_entropy(logits, labels), "logits": logits}


def test_a_model_with_its_own_loss_gets_offsets_and_a_loss_term():
    data = FORMS["stream of dicts"]
    work = LocalWork(logit_offsets=np.array([1.0, 0.0, -np.inf]), loss_term=shrink_representation)
    update = replace(PLAIN, model=WithOwnLoss).fit(PLAIN_START, data, work, KEY)
    assert_close(update, PLAIN.fit(PLAIN_START, ARRAYS, work, KEY).delta.array)


@pytest.mark.parametrize("engine", ["sequential", "batched"])
@pytest.mark.parametrize("label_smoothing", [0.0, 0.3])
def test_minus_infinity_removes_a_class(engine, label_smoothing):
    data = Examples(X.numpy(), Y.numpy() % 2)
    learner = replace(PLAIN, engine=engine, loss=nn.CrossEntropyLoss(label_smoothing=label_smoothing))
    update = fit(learner, data, logit_offsets=np.array([0.0, 1.0, -np.inf]), full_batch=True)

    # The removed class takes its share of the smoothing with it.
    module = PLAIN.to_native(PLAIN_START)
    targets = (1 - label_smoothing) * F.one_hot(Y % 2) + label_smoothing / 3
    loss = F.cross_entropy(module(X)[:, :2] + torch.tensor([0.0, 1.0]), targets)
    gradients = torch.autograd.grad(loss, list(module.parameters()))

    assert_close(update, -0.5 * torch.cat([part.ravel() for part in gradients]).numpy())
    assert np.isfinite(update.scalars["loss"])


@pytest.mark.parametrize(
    ("activation", "loss"),
    [
        (nn.LogSoftmax(1), "nll"),
        (nn.LogSoftmax(1), lambda output, target: -output[range(len(target)), target].mean()),
        (nn.Softmax(1), lambda output, target: F.nll_loss(output.log(), target)),
    ],
)
def test_offsets_act_before_a_final_softmax(activation, loss):
    offsets = np.array([0.5, -2.0, 0.0])
    learner = replace(PLAIN, model=lambda: nn.Sequential(*make_plain_net(), activation), loss=loss)
    assert_close(fit(learner, logit_offsets=offsets), fit(PLAIN, logit_offsets=offsets).delta.array)


def test_a_single_output_takes_any_offset():
    data = Examples(X.numpy(), np.ones(len(X), np.float32))
    logits = Torch(model=lambda: nn.Linear(4, 1), loss="bce_with_logits")
    probabilities = Torch(model=lambda: nn.Sequential(nn.Linear(4, 1), nn.Sigmoid()), loss=nn.BCELoss())

    expected = fit(logits, data, logit_offsets=np.array([0.7])).delta.array
    assert_close(fit(probabilities, data, logit_offsets=np.array([0.7])), expected)

    for offset in (np.inf, -np.inf):
        update = fit(logits, data, logit_offsets=np.array([offset]))
        assert not update.delta.array.any()
        assert np.isfinite(update.scalars["loss"])


MIXED_WORKS = [
    LocalWork(),
    LocalWork(step_rule=sam),
    LocalWork(step_rule=lambda step: -step.gradient()),
    LocalWork(loss_term=shrink_representation),
    LocalWork(logit_offsets=np.array([1.0, 0.0, -1.0])),
    LocalWork(logit_offsets=np.array([0.0, -np.inf, 0.0])),
    LocalWork(batch_size=2),
]


@pytest.mark.slow
@pytest.mark.parametrize("engine", ["auto", "layerwise", "batched"])
@forbid_fallbacks()
def test_no_engine_ignores_or_mixes_up_the_works_of_a_call(engine):
    works = [work for work in MIXED_WORKS * 4 if engine == "auto" or work.loss_term is None]
    updates = replace(PLAIN, engine=engine).fit_many(PLAIN_START, [ARRAYS] * len(works), works, [KEY] * len(works))

    sequential = replace(PLAIN, engine="sequential")
    for update, work in zip(updates, works, strict=True):
        assert_close(update, sequential.fit(PLAIN_START, ARRAYS, work, KEY).delta.array)


@pytest.mark.parametrize(
    ("settings", "feature", "expected"),
    [
        ({"engine": "batched"}, Feature.LOGIT_OFFSETS, []),
        ({"engine": "batched"}, Feature.STEP_RULE, ["warning"]),
        ({"engine": "batched"}, Feature.LOSS_TERM, ["error"]),
        ({"engine": "layerwise"}, Feature.GRADIENT_CORRECTION, ["error"]),
        ({"engine": "batched"}, Feature.FULL_BATCH, []),
        ({"dp_sgd": DPSGDConfig(noise_multiplier=1.0)}, Feature.STEP_RULE, ["error"]),
    ],
)
def test_a_setting_that_limits_the_steps_is_named_before_round_one(settings, feature, expected):
    (setting,) = settings
    head = replace(PLAIN, **settings)
    for learner in (head, Pretrained(base=nn.Identity, head=head)):
        conflicts = find_conflicts([Requirements(name="Mine", features={feature})], learner.capabilities())
        assert [conflict.severity for conflict in conflicts] == expected
        assert all(setting in conflict.message for conflict in conflicts)


@pytest.mark.parametrize("work", MIXED_WORKS[1:])
def test_dp_sgd_rejects_what_its_accountant_does_not_cover(work):
    with pytest.raises(ConfigError, match=r"Torch\.dp_sgd"):
        replace(PLAIN, dp_sgd=DPSGDConfig(noise_multiplier=1.0)).fit_many(PLAIN_START, [ARRAYS], [work], [KEY])


@pytest.mark.parametrize(
    ("work", "message"),
    [
        ({"step_rule": lambda step: None}, "the result of a step rule must be a flat array"),
        ({"step_rule": lambda step: step.gradient(step.params[1:])}, "the point of a gradient must be"),
        ({"step_rule": lambda step: step.representation_vjp(np.ones(3))}, "the cotangent must have"),
        ({"loss_term": lambda batch: batch.outputs.sum(1)}, "must return a scalar"),
        ({"loss_term": lambda batch: batch.outputs.sum().item()}, "a tensor that PyTorch can differentiate"),
        ({"logit_offsets": np.zeros(2)}, "has 2 values, but the model has 3 outputs"),
        ({"logit_offsets": np.full(3, -np.inf)}, "at least one class"),
    ],
)
def test_a_mistake_in_the_algorithm_is_explained(work, message):
    with pytest.raises(ConfigError, match=message):
        fit(PLAIN, **work)


def test_a_loss_term_without_a_gradient_gives_a_warning():
    with pytest.warns(UserWarning, match="has no effect"):
        fit(PLAIN, loss_term=lambda batch: batch.outputs.detach().square().mean())

    fit(PLAIN, loss_term=lambda batch: torch.zeros(()))  # a term that is switched off; a warning would fail the test


@dataclass(frozen=True, kw_only=True)
class Customized(Synchronous):
    """Gives each client another value of one field of its work."""

    field: str

    def requirements(self):
        return Requirements(features={Feature[self.field.upper()]})

    def algorithm(self, learner):
        def work(local):
            share = float(local.data.y.mean())
            values = {
                "batch_size": 3 + int(10 * share) % 3,
                "logit_offsets": np.array([share, 0.0, -share]),
                "step_rule": lambda step: share * sam(step),
                "loss_term": lambda batch: share * shrink_representation(batch),
            }
            return LocalWork(round=local.round, **{self.field: values[self.field]})

        return Algorithm(fedavg_step, work=work)


@pytest.mark.slow
@pytest.mark.parametrize("field", ["batch_size", "logit_offsets", "step_rule", "loss_term"])
def test_workers_give_the_same_model(field):
    data = hs.data.from_parties({name: (X.numpy()[first:], Y.numpy()[first:]) for first, name in enumerate("abcd")})
    plan = hs.Plan(Customized(rounds=2, cohort=4, field=field), PLAIN)

    alone = hs.simulate(plan, data).params.flat
    with_workers = hs.simulate(plan, data, workers=2).params.flat
    fedavg = hs.simulate(hs.Plan(hs.FedAvg(rounds=2, cohort=4), PLAIN), data).params.flat

    np.testing.assert_allclose(with_workers, alone, atol=1e-6)
    assert not np.allclose(alone, fedavg, atol=1e-3)
