"""The emulated device itself."""

import pytest
import torch

from tests.gpu.device import DEVICE, Transfers, count_transfers

pytestmark = pytest.mark.emulated


@pytest.mark.parametrize(
    ("mistake", "message"),
    [
        (lambda: torch.ones(2, device=DEVICE) + torch.ones(2), "same device"),
        (lambda: torch.ones(2).to(DEVICE).numpy(), "numpy"),
        (lambda: torch.ones(2, device=DEVICE).normal_(generator=torch.Generator()), "generator"),
        (lambda: torch.ones(2, device=DEVICE).double(), "float64"),
    ],
)
def test_the_device_enforces_its_rules(mistake, message):
    with pytest.raises((RuntimeError, TypeError), match=message):
        mistake()


TRANSFERS = {
    "within the device": (lambda x: (2 * x.clone() + torch.tensor(1.0)).half().sum(), Transfers()),
    "cpu": (lambda x: x.cpu(), Transfers(to_host=40)),
    "a slice": (lambda x: x[::2].cpu(), Transfers(to_host=20)),
    "into the host": (lambda x: torch.empty(10).copy_(x), Transfers(to_host=40)),
    "tolist": (lambda x: x.tolist(), Transfers(to_host=40)),
    "item": (lambda x: x.sum().item(), Transfers(to_host=4)),
    "bool": (lambda x: bool(x.any()), Transfers(to_host=1)),
    "equal": (lambda x: torch.equal(x, x + 1), Transfers(to_host=1)),
    "to": (lambda x: torch.ones(3).to(DEVICE), Transfers(to_device=12)),
    "into the device": (lambda x: x.copy_(torch.ones(10)), Transfers(to_device=40)),
    "tensor": (lambda x: torch.tensor([1, 2], device=DEVICE), Transfers(to_device=16)),
    "indices": (lambda x: x[torch.tensor([1, 2])], Transfers(to_device=16)),
    "indices of a write": (lambda x: x.index_put_((torch.tensor([1, 2]),), x[:2].clone()), Transfers(to_device=16)),
}


@pytest.mark.parametrize("name", TRANSFERS)
def test_the_device_counts_the_bytes_that_cross(name):
    operation, expected = TRANSFERS[name]
    x = torch.ones(10, device=DEVICE)

    with count_transfers() as transfers:
        operation(x)
    assert transfers == expected
