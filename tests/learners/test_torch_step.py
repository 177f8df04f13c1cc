"""``Torch`` carries out an algorithm's step rule, loss term, logit offsets and batch size, like a hand-written PyTorch loop."""

import copy
import random

import numpy as np
import pytest
import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.data import DataLoader, Dataset

from hansa.core.examples import Examples, LocalData
from hansa.core.learner import LocalWork
from hansa.core.rng import Key
from hansa.learners import Torch
from hansa.learners.optimizers import SGD, AdamW
from hansa.learners.torch.global_rng import seed_from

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
        "loss": {"name": "cross_entropy", "weight": [1.0, 5.0, 2.0]},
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
