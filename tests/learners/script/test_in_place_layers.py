"""The per-example gradients of ``make_private`` for models that work in place, compared with a one-by-one loop."""

import copy

import pytest

torch = pytest.importorskip("torch")
pytest.importorskip("opacus")
nn = torch.nn
pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore::UserWarning")]


class Scale(nn.Module):
    """A layer for which Opacus has no rule, and which overwrites its input."""

    def __init__(self):
        super().__init__()
        self.weight = nn.Parameter(torch.rand(4))

    def forward(self, x):
        return x.mul_(2) * self.weight


class Net(nn.Module):
    def __init__(self, run):
        super().__init__()
        self.stem, self.conv, self.norm = nn.Conv1d(4, 4, 1), nn.Conv1d(4, 4, 3, padding=1), nn.GroupNorm(2, 4)
        self.linear, self.scale, self.head, self.relu = (
            nn.Linear(4, 4),
            Scale(),
            nn.Linear(16, 3),
            nn.ReLU(inplace=True),
        )
        self.run = run

    def forward(self, x):
        return self.head(self.run(self, self.relu(self.stem(x))).flatten(1))


def residual(net, x):
    out = net.norm(net.conv(x))
    out += x
    return net.relu(out)


def changed_view(net, x):
    out = net.linear(x)  # a view, for an input with three axes
    out[:, 0] *= 3
    return torch.relu_(out)


def overwritten_input(net, x):
    x = x.clone()
    x += net.linear(x.transpose(1, 2))  # the layer keeps a contiguous copy, so PyTorch allows this
    return x


def shared_layer(net, x):
    return net.relu(net.conv(net.relu(net.conv(x))))


def own_layer(net, x):
    return net.relu(net.scale(net.conv(x)))


@pytest.mark.parametrize("reduction", ["mean", "sum"])
@pytest.mark.parametrize("run", [residual, changed_view, overwritten_input, shared_layer, own_layer])
def test_gradients_equal_a_loop_over_the_examples(run, reduction):
    from hansa.client.torch.opacus_training import prepare_training

    torch.manual_seed(0)
    model, x, y = Net(run), torch.randn(5, 4, 4), torch.randint(3, (5,))
    reference = copy.deepcopy(model)
    loader = torch.utils.data.DataLoader(x, 5)
    for _ in range(2):  # a script may call make_private in each round
        prepare_training(model, torch.optim.SGD(model.parameters(), 1.0), loader, None, reduction, 1)

    model.eval()(x)
    nn.functional.cross_entropy(model.train()(x), y, reduction=reduction).backward()

    assert model.relu.inplace
    for row in range(5):
        reference.zero_grad()
        twice = [row, row]  # for a batch of one, a linear layer would not copy its input
        nn.functional.cross_entropy(reference(x[twice]), y[twice]).backward()
        for own, expected in zip(model.parameters(), reference.parameters(), strict=True):
            if expected.grad is not None:
                torch.testing.assert_close(own.grad_sample[row], expected.grad)
