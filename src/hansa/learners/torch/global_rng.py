"""Seeding and restoring the global torch, NumPy and Python RNGs, which a model, loss or metric may draw from."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import final

import torch

from hansa.core.rng import Key
from hansa.learners.training import global_rng
from hansa.learners.training.global_rng import Seeding

SEED_BYTES = 7


def seed_from(key: Key) -> int:
    """Return the seed of the generators for ``key``."""
    return int.from_bytes(key.digest[:SEED_BYTES], "little")


@contextmanager
def forked(device: torch.device, user_code: bool) -> Iterator[Seeding]:
    """Yield a function that seeds the global RNGs, and restore their previous states on exit.

    Args:
        device: the compute device.
        user_code: whether code outside torch runs, in which case the NumPy and Python RNGs are forked too.
    """

    def seed(number: int) -> None:
        torch.default_generator.manual_seed(number)
        if device.type == "cuda":
            with torch.cuda.device(device):
                torch.cuda.manual_seed(number)
        elif device.type != "cpu":
            torch.get_device_module(device.type).manual_seed(number)

    # fork_rng always forks the CPU's generator. For the CPU alone it takes no devices, and its default device type.
    on_cpu = device.type == "cpu"
    accelerators = [] if on_cpu else [device]
    device_type = "cuda" if on_cpu else device.type
    with torch.random.fork_rng(accelerators, device_type=device_type), _use_repeatable_kernels(device):
        if not user_code:
            yield seed
            return
        with global_rng.forked() as seed_others:

            def seed_all(number: int) -> None:
                seed(number)
                seed_others(number)

            yield seed_all


def _use_repeatable_kernels(device: torch.device) -> AbstractContextManager[None]:
    """Return the context in which a seed determines the result. Some of cuDNN's kernels add in a varying order."""
    return _make_cudnn_deterministic() if device.type == "cuda" else nullcontext()


@contextmanager
def _make_cudnn_deterministic() -> Iterator[None]:
    was_deterministic = torch.backends.cudnn.deterministic
    torch.backends.cudnn.deterministic = True
    try:
        yield
    finally:
        torch.backends.cudnn.deterministic = was_deterministic


@final
class RNGState:
    """The current state of the global RNGs, to which they can be set back. The arguments are those of :func:`forked`."""

    def __init__(self, device: torch.device, user_code: bool) -> None:
        self._device = device
        self._cpu = torch.get_rng_state()
        self._accelerator = None if device.type == "cpu" else torch.get_device_module(device.type).get_rng_state(device)
        self._restore_others = global_rng.save_states() if user_code else None

    def restore(self) -> None:
        """Set the RNGs back, so that they draw the same numbers again."""
        torch.set_rng_state(self._cpu)
        if self._accelerator is not None:
            torch.get_device_module(self._device.type).set_rng_state(self._accelerator, self._device)
        if self._restore_others is not None:
            self._restore_others()
