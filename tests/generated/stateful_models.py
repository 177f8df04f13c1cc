"""Layers whose training depends on more than their parameters, and the plain PyTorch loop that is their oracle."""

import copy

import numpy as np
import torch
from torch import nn
from torch.ao import quantization

WIDTH = 6
CLASSES = 3
RATE = 0.2
EPOCHS = 2
ROUNDS = 4


class ActNorm(nn.Module):
    """Sets its parameters from the first batch, and records that in a flag."""

    def __init__(self, dtype):
        super().__init__()
        self.shift = nn.Parameter(torch.zeros(WIDTH))
        self.register_buffer("ready", torch.zeros((), dtype=dtype))

    def forward(self, x):
        if self.training and not self.ready:
            self.shift.data.copy_(-x.mean(0))
            self.ready.fill_(1)
        return x + self.shift


class WarmUp(nn.Module):
    """Fades a branch in, by a count of steps that it replaces instead of changing it in place."""

    def __init__(self, dtype):
        super().__init__()
        self.branch = nn.Linear(WIDTH, WIDTH)
        self.register_buffer("steps", torch.zeros((), dtype=dtype))

    def forward(self, x):
        if self.training:
            self.steps = self.steps + 1
        return x + (self.steps / 8).clamp(max=1).float() * self.branch(x)


class Shuffle(nn.Module):
    """Draws an index table from the operating system, so no seed repeats it."""

    def __init__(self):
        super().__init__()
        self.register_buffer("order", torch.from_numpy(np.random.default_rng().permutation(WIDTH)))

    def forward(self, x):
        return x[:, self.order]


class Sparsify(nn.Module):
    """Has a constant Boolean mask, which the fast engines can use as it is."""

    def __init__(self):
        super().__init__()
        self.register_buffer("keep", torch.arange(WIDTH) % 3 > 0)

    def forward(self, x):
        return x * self.keep


class CausalMixing(nn.Module):
    def __init__(self):
        super().__init__()
        self.scores = nn.Parameter(torch.randn(WIDTH, WIDTH))
        self.register_buffer("mask", nn.Transformer.generate_square_subsequent_mask(WIDTH))

    def forward(self, x):
        return x @ (self.scores + self.mask).softmax(1).T


class Floor(nn.Module):
    """Tracks a minimum from an unset value. After a ReLU, that minimum is exactly zero."""

    def __init__(self, unset):
        super().__init__()
        self.register_buffer("lowest", torch.full((WIDTH,), unset))

    def forward(self, x):
        if self.training:
            self.lowest.copy_(torch.fmin(self.lowest, x.detach().relu().amin(0)))
        return x - torch.where(self.lowest.isfinite(), self.lowest, 1.0)


class Center(nn.Module):
    """Keeps a moving average in a wider dtype than its parameters have."""

    def __init__(self):
        super().__init__()
        self.register_buffer("mean", torch.zeros(WIDTH, dtype=torch.float64))

    def forward(self, x):
        if self.training:
            self.mean.lerp_(x.detach().mean(0).double(), 0.3)
        return x - self.mean.float()


class Queue(nn.Module):
    """Remembers the means of its last batches in a ring, as contrastive methods do."""

    def __init__(self):
        super().__init__()
        self.register_buffer("ring", torch.zeros(3, WIDTH))
        self.register_buffer("position", torch.zeros(1, dtype=torch.int64))

    def forward(self, x):
        if self.training:
            self.ring[self.position] = x.detach().mean(0)
            self.position.copy_((self.position + 1) % 3)
        return x - self.ring.mean(0)


class LateSwitch(nn.Module):
    """Acts from the fifth step on, which no short trial reaches, and then records that in a flag."""

    def __init__(self):
        super().__init__()
        self.register_buffer("steps", torch.zeros((), dtype=torch.int32))
        self.register_buffer("is_on", torch.tensor(False))

    def forward(self, x):
        if self.training:
            self.steps += 1
            self.is_on |= self.steps >= 5
        return x.tanh() if self.is_on else x


class LateConstraint(nn.Linear):
    """Clamps a bias at a bound that only several steps of training reach."""

    def __init__(self):
        super().__init__(WIDTH, WIDTH)
        nn.init.zeros_(self.bias)

    def forward(self, x):
        if self.training:
            self.bias.data.clamp_(-0.03, 0.03)
        return super().forward(x)


class _ReversedGradient(torch.autograd.Function):
    @staticmethod
    def forward(_context, x):
        return x.clone()

    @staticmethod
    def backward(_context, gradient):
        return -0.5 * gradient


class CustomBackward(nn.Module):
    def forward(self, x):
        return _ReversedGradient.apply(x)


class StraightThrough(nn.Module):
    def forward(self, x):
        return x + (x.clamp(-0.3, 0.3) - x).detach()


def make_quantized(backend):
    block = nn.Sequential(quantization.QuantStub(), nn.Linear(WIDTH, WIDTH), quantization.DeQuantStub())
    block.qconfig = quantization.get_default_qat_qconfig(backend)
    return quantization.prepare_qat(block)


LAYERS = {
    "boolean_flag": lambda: ActNorm(torch.bool),
    "byte_flag": lambda: ActNorm(torch.uint8),
    "step_count": lambda: WarmUp(torch.int64),
    "half_precision_count": lambda: WarmUp(torch.float16),
    "index_table": Shuffle,
    "boolean_mask": Sparsify,
    "causal_mask": CausalMixing,
    "minimum_from_infinity": lambda: Floor(torch.inf),
    "minimum_from_nan": lambda: Floor(torch.nan),
    "double_statistic": Center,
    "queue": Queue,
    "batch_norm": lambda: nn.BatchNorm1d(WIDTH),
    "cumulative_batch_norm": lambda: nn.BatchNorm1d(WIDTH, momentum=None),
    "spectral_norm": lambda: nn.utils.parametrizations.spectral_norm(nn.Linear(WIDTH, WIDTH)),
    "quantized_per_tensor": lambda: make_quantized("qnnpack"),
    "late_switch": LateSwitch,
    "late_constraint": LateConstraint,
    "custom_backward": CustomBackward,
    "straight_through": StraightThrough,
}


class Net(nn.Module):
    def __init__(self, *layers):
        super().__init__()
        self.first = nn.Linear(WIDTH, WIDTH)
        self.layers = nn.Sequential(*(LAYERS[name]() for name in layers))
        self.last = nn.Linear(WIDTH, CLASSES)

    def forward(self, x):
        return self.last(self.layers(self.first(x)))

    def training_step(self, batch, index):
        x, y = batch
        return nn.functional.cross_entropy(self(x), y)

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), RATE)


def make_parties(seed):
    """Return the features and labels of parties of unequal sizes and different distributions."""
    rng = np.random.default_rng(seed)
    parties = {}
    for number, (name, rows) in enumerate({"a": 12, "b": 20, "c": 31}.items()):
        x = rng.normal(0.3 * number, size=(rows, WIDTH)).astype(np.float32)
        parties[name] = (x, x[:, :CLASSES].argmax(1))
    return parties


def train_alone(model, batches):
    optimizer = model.configure_optimizers()
    model.train()
    for _ in range(EPOCHS):
        for batch in batches:
            optimizer.zero_grad()
            model.training_step(batch, 0).backward()
            optimizer.step()


def train_federated(model, parties, rounds=ROUNDS):
    """Return ``model`` after FedAvg of whole ``state_dict``s, with a plain loop on full batches at each party."""
    sizes = torch.tensor([len(y) for _, y in parties.values()], dtype=torch.float64)
    for _ in range(rounds):
        states = []
        for x, y in parties.values():
            local = copy.deepcopy(model)
            train_alone(local, [(torch.tensor(x), torch.tensor(y))])
            states.append(local.state_dict())

        averaged = {}
        for name, tensor in states[0].items():
            stacked = torch.stack([state[name] for state in states]).double()
            mean = torch.tensordot(sizes / sizes.sum(), stacked, 1)
            averaged[name] = mean if tensor.is_floating_point() else mean.round().to(tensor.dtype)
        model.load_state_dict(averaged)

    return model.eval()
