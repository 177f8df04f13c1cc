"""The device under test, which is the emulated one or else the machine's own, and the comparisons with the CPU."""

from contextlib import contextmanager
from dataclasses import dataclass

import numpy as np
import pytest
import torch

from tests.learners import second_device

_ACCELERATOR = torch.accelerator.current_accelerator(check_available=True)

DEVICE = _ACCELERATOR and _ACCELERATOR.type
"""The device's name, such as ``"cuda"``; None if there is none, in which case every test skips."""
IS_EMULATED = DEVICE == second_device.DEVICE
ROUNDING = 1 if IS_EMULATED else 10
"""The factor on a tolerance for float32. The emulated device runs the CPU's kernels, but a GPU sums in other orders."""

with_and_without_float64 = pytest.mark.parametrize("backend", ["with float64", "without float64"], indirect=True)
needs_float64 = pytest.mark.parametrize("backend", ["with float64"], indirect=True)


def measure_work():
    """Return a total that grows whenever the device computes: its kernels, or the bytes that it has allocated."""
    if IS_EMULATED:
        return torch.get_device_module(DEVICE).operations
    return torch.accelerator.memory_stats().get("allocated_bytes.all.allocated", 0)


@contextmanager
def expect_work():
    """Fail unless the device computes something within the context."""
    before = measure_work()
    yield
    assert measure_work() > before, f"nothing was computed on {DEVICE}"


@dataclass
class Transfers:
    """The bytes that have crossed between the host and the device."""

    to_host: int = 0
    to_device: int = 0


@contextmanager
def count_transfers():
    """Yield ``Transfers``, which are filled in when the context ends. The test needs the mark ``emulated``."""
    backend = torch.get_device_module(DEVICE)
    to_host, to_device = backend.bytes_to_host, backend.bytes_to_device
    transfers = Transfers()
    yield transfers

    transfers.to_host = backend.bytes_to_host - to_host
    transfers.to_device = backend.bytes_to_device - to_device


def assert_same_on_both(compute, tolerance=1e-5 * ROUNDING):
    """Compare the array ``compute(device)`` on the CPU and on the device. A real GPU must also repeat it exactly."""
    before = measure_work()
    expected = compute("cpu")
    assert measure_work() == before, f"the run that should use only the CPU computed on {DEVICE}"

    actual = _compute_on_device(compute)
    np.testing.assert_allclose(actual, expected, atol=tolerance, err_msg=f"{DEVICE} (actual) differs from the CPU")

    if not IS_EMULATED:
        _assert_gives_again(compute, actual)


def assert_repeats(compute):
    """Check that ``compute(device)`` is the same twice, where the CPU would draw other random numbers. Return it."""
    first = _compute_on_device(compute)
    _assert_gives_again(compute, first)
    return first


def _compute_on_device(compute):
    with expect_work():
        result = np.asarray(compute(DEVICE), np.float64)

    assert result.size and np.isfinite(result).all(), f"{DEVICE} gave {result}"
    return result


def _assert_gives_again(compute, first):
    difference = np.abs(_compute_on_device(compute) - first).max()
    if not difference:
        return

    # The usual causes are a first run that differs from all later ones, and cuDNN's choice of algorithms.
    later_runs_agree = np.array_equal(compute(DEVICE), compute(DEVICE))
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(torch.backends.cudnn, "deterministic", True)
        deterministic_runs_agree = np.array_equal(compute(DEVICE), compute(DEVICE))

    pytest.fail(
        f"two runs on {DEVICE} with one seed differ by {difference:.1e}; two further runs agree: {later_runs_agree};"
        f" two with cudnn.deterministic agree: {deterministic_runs_agree}"
    )
