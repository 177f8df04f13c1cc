"""On an accelerator and in mixed precision, the learner trains as a plain PyTorch loop does."""

import contextlib
from functools import partial

import numpy as np
import pytest
import torch
from torch import nn
from torch.utils.checkpoint import checkpoint

import hansa as hs
from hansa.core.examples import Examples, LocalData
from hansa.core.learner import LocalWork
from hansa.core.rng import Key
from hansa.learners import Torch
from tests.learners.fake_accelerator import fake_accelerator

pytestmark = pytest.mark.slow
RANDOM = np.random.default_rng(0)
BATCHES = [(torch.tensor(RANDOM.normal(size=(6, 3, 2, 2)).astype("float32")), torch.arange(6) % 2) for _ in range(5)]
SEEN = []


class Mixed(nn.Module):
    """Has what a flat buffer or ``autograd.grad`` would spoil."""

    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.odd = nn.Parameter(torch.ones(1))
        self.convolution = nn.Conv2d(3, 3, 2, bias=False)
        self.convolution.weight.data = self.convolution.weight.data.contiguous(memory_format=torch.channels_last)
        self.norm = nn.BatchNorm1d(3)
        self.hidden = nn.Linear(3, 3)
        self.shared = nn.Parameter(0.2 * torch.randn(2, 3))
        self.offset = nn.Parameter(torch.zeros(2, 3))
        self.unused = nn.Parameter(torch.ones(2))

    def forward(self, x):
        SEEN.append(self)
        x = self.norm(self.convolution(x).flatten(1)) * self.odd
        x = checkpoint(self.hidden, x, use_reentrant=True) if x.requires_grad else self.hidden(x)
        return nn.functional.linear(x.tanh(), self.shared + self.offset)


def train_plainly(batches, make_optimizer, dtype, *, scale=65536.0, clip=None, proximal=0.0, loss=None):
    model = Mixed()
    start = [parameter.detach().clone() for parameter in model.parameters()]
    optimizer = make_optimizer(model.parameters())
    scaler = torch.amp.GradScaler("cpu", scale, enabled=dtype == torch.float16)
    for x, y in batches:
        optimizer.zero_grad()
        with torch.autocast("cpu", dtype, enabled=dtype is not None):
            value = (loss or nn.functional.cross_entropy)(model(x).float(), y)
        if proximal:
            value = value + proximal / 2 * sum(
                (p - s).square().sum() for p, s in zip(model.parameters(), start, strict=True)
            )

        scaler.scale(value).backward()
        if clip:
            scaler.unscale_(optimizer)
            nn.utils.clip_grad_norm_(model.parameters(), clip)
        scaler.step(optimizer)
        scaler.update()
    return model.state_dict(), scaler


def assert_trains_to(expected, learner, batches=BATCHES, work=None, tolerance=1e-6):
    data = LocalData(lambda: list(batches))
    params = learner.init(Key.root(0), data)
    SEEN.clear()
    trained = params + learner.fit(params, data, work or LocalWork(), Key.root(0)).delta.array
    for name in trained.layout.names:
        np.testing.assert_allclose(trained[name], expected[name], atol=tolerance, err_msg=name)


OPTIMIZERS = {
    "nesterov": (
        hs.SGD(0.1, momentum=0.9, nesterov=True, weight_decay=0.1),
        partial(torch.optim.SGD, lr=0.1, momentum=0.9, nesterov=True, weight_decay=0.1),
    ),
    "adam": (hs.Adam(0.01, weight_decay=0.1), partial(torch.optim.Adam, lr=0.01, weight_decay=0.1)),
    "adamw": (hs.AdamW(0.01), partial(torch.optim.AdamW, lr=0.01)),
}
PLAIN_SGD = partial(torch.optim.SGD, lr=0.1)


@pytest.mark.parametrize("optimizer", OPTIMIZERS)
@pytest.mark.parametrize("setting", ["float16", "bfloat16", "cuda", "mps"])
def test_training_equals_a_plain_loop(setting, optimizer):
    is_device = setting in ("cuda", "mps")
    own, plain = OPTIMIZERS[optimizer]
    expected, scaler = train_plainly(BATCHES, plain, None if is_device else getattr(torch, setting), clip=0.5)
    assert setting != "float16" or scaler.get_scale() == 65536

    settings = {"device": setting} if is_device else {"precision": setting}
    with fake_accelerator(setting) if is_device else contextlib.nullcontext():
        assert_trains_to(expected, Torch(model=Mixed, optimizer=own, max_grad_norm=0.5, **settings))

    module = SEEN[-1]
    assert module.convolution.weight.is_contiguous(memory_format=torch.channels_last)
    assert not any(parameter.data_ptr() % 16 or parameter.grad is not None for parameter in module.parameters())


def test_proximal_term_equals_a_plain_loop():
    expected, _ = train_plainly(BATCHES, PLAIN_SGD, torch.bfloat16, proximal=2.0)
    learner = Torch(model=Mixed, optimizer=hs.SGD(0.1), precision="bfloat16")
    assert_trains_to(expected, learner, work=LocalWork(proximal=2.0))


def test_reentrant_checkpointing_works_in_full_precision_too():
    expected, _ = train_plainly(BATCHES, PLAIN_SGD, None)
    assert_trains_to(expected, Torch(model=Mixed, optimizer=hs.SGD(0.1)))

    learner = Torch(model=Mixed)
    arrays = Examples(*(part.numpy() for part in BATCHES[0]))
    params = learner.init(Key.root(0), arrays)
    assert params.replaced(learner.fit(params, arrays, LocalWork(), Key.root(0)).delta.array)["hidden.weight"].any()
    assert params.replaced(learner.gradient(params, arrays))["hidden.weight"].any()


def scaled_loss(output, target):
    """The label 2 marks a batch whose gradient is far larger than the others'."""
    return nn.functional.cross_entropy(output, target % 2) * (1e6 if target[0] == 2 else 10)


def test_first_step_finds_the_scale_and_a_later_overflow_is_skipped():
    batches = [*BATCHES[:2], (BATCHES[2][0], BATCHES[2][1] + 2), *BATCHES[3:]]
    optimizer = partial(torch.optim.SGD, lr=0.001)
    assert train_plainly(batches[:1], optimizer, torch.float16, loss=scaled_loss)[1].get_scale() < 65536
    expected, scaler = train_plainly(batches, optimizer, torch.float16, scale=4096.0, loss=scaled_loss)
    assert scaler.get_scale() == 2048

    assert_trains_to(
        expected, Torch(model=Mixed, loss=scaled_loss, optimizer=hs.SGD(0.001), precision="float16"), batches
    )
    assert len(SEEN) == len(batches)  # no batch ran twice


def test_divergence_is_not_hidden_by_skipping_every_step():
    learner = Torch(model=Mixed, precision="float16")
    data = LocalData(lambda: [(x * 1e9, y) for x, y in BATCHES])
    params = learner.init(Key.root(0), data)
    assert np.isnan(learner.fit(params, data, LocalWork(), Key.root(0)).delta.array[: params.layout.trained]).any()


def dense():
    return nn.Sequential(nn.Linear(4, 5), nn.Tanh(), nn.Linear(5, 2))


@pytest.mark.parametrize(
    ("protocol", "settings"),
    [
        (hs.FedAvg, {"optimizer": hs.Adam(0.01), "keep_optimizer": True, "unfreeze_at_round": {"0": 2}}),
        (hs.FedAvg, {"optimizer": hs.SGD(0.1, momentum=0.9), "keep_optimizer": True}),
        (hs.FedAvg, {"optimizer": hs.AdamW(0.01), "layer_lr_scales": {"0": 0.3}, "accumulate_grad_batches": 2}),
        (hs.horizontal.Scaffold, {}),
        (hs.horizontal.FedSAM, {}),
        (hs.horizontal.MOON, {}),
    ],
)
def test_settings_and_algorithms_act_as_on_the_cpu(protocol, settings):
    x = np.random.default_rng(1).normal(size=(40, 4)).astype("float32")
    data = hs.data.arrays(x, (x[:, 0] > 0).astype("int64")).partition(hs.data.IID(), parties=2)

    def run(**choice):
        plan = hs.Plan(protocol(rounds=3, cohort=2), Torch(model=dense, batch_size=4, **settings, **choice))
        return hs.simulate(plan, data, workers=1, progress=False).raise_if_failed().params.flat

    expected = run()
    np.testing.assert_allclose(run(precision="float16"), expected, atol=5e-3)
    with fake_accelerator("cuda"):
        np.testing.assert_allclose(run(device="cuda"), expected, atol=1e-5)
