"""A learner's ``device`` setting, and the rules of CUDA and MPS that do not apply on the CPU."""

from __future__ import annotations

import logging
import os
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache
from typing import Final

import torch
from torch import nn

from hansa.config.hardware_probe import GpuError, are_gpus_hidden, get_device_name, try_accelerator
from hansa.core.learner.optional import NAME_GPU
from hansa.core.platforms import CPU_FALLBACK, GPU_GRANTED, has_nvidia_driver
from hansa.errors import ConfigError

WITHOUT_FLOAT64: Final = ("mps",)
"""The types of device that have no float64."""
WITH_CUDNN: Final = ("cuda",)
"""The types of device whose recurrent layers run in cuDNN."""

_CPU: Final = torch.device("cpu")
_HIDDEN: Final = "CUDA_VISIBLE_DEVICES hides all GPUs; on a node, list them in [limits] gpus of node.toml"
_log = logging.getLogger(__name__)


def resolve_device(learner: str, name: str, *, required: bool = True) -> torch.device:
    """Resolve a ``device`` setting; ``"auto"`` selects PyTorch's accelerator if it works, and otherwise the CPU.

    Args:
        learner: the learner's name, for errors.
        name: the setting.
        required: False to use the CPU on a machine without the device, as a server always does.

    Raises:
        ConfigError: the name is invalid, this machine has no such device, or the GPU that a node has granted is unusable.
    """
    required = required and CPU_FALLBACK not in os.environ
    if name == "auto":
        return _choose_device(learner, required)

    try:
        device = torch.device(name)
    except RuntimeError as error:
        raise ConfigError(
            f"{learner}.device {name!r} is not a valid device; use 'cpu', 'cuda', 'mps' or 'auto'"
        ) from error

    reason = _explain_unavailable(device)
    if reason and required:
        raise ConfigError(f"{learner}.device {name!r} {reason}")
    return _CPU if reason else device


def _choose_device(learner: str, required: bool) -> torch.device:
    """Resolve ``"auto"``."""
    accelerator = _find_accelerator()
    if accelerator is not None and not _find_accelerator_error():
        return accelerator

    # A site on one CPU thread would hold up every round of a plan that is meant for GPUs.
    if required and GPU_GRANTED in os.environ and not are_gpus_hidden():
        reason = _find_accelerator_error()
        raise ConfigError(
            f"{learner} cannot use the GPU that this node grants ({reason}); its owner can check it with 'hansa doctor',"
            " or set [limits] gpus = [] to train on the CPU"
        )

    if required:
        _warn_of_unused_gpu()
    return _CPU


def _find_accelerator() -> torch.device | None:
    """Return the accelerator that PyTorch finds, unless it is hidden. This does not compute on it."""
    if are_gpus_hidden():
        return None
    return torch.accelerator.current_accelerator(check_available=True)


@cache
def _find_accelerator_error() -> str:
    """Return why PyTorch cannot compute on its accelerator; empty if it can."""
    try:
        try_accelerator()
    except GpuError as error:
        return str(error)
    return ""


@cache
def _warn_of_unused_gpu() -> None:
    if has_nvidia_driver() or _find_accelerator() is not None:
        reason = _HIDDEN if are_gpus_hidden() else f"the GPU is unusable ({_find_accelerator_error()})"
        _log.warning("device 'auto' uses the CPU, because %s", reason)


def name_gpu(name: str) -> str:
    """Return the name of the GPU that a ``device`` setting selects, such as ``"NVIDIA H200"``; empty for the CPU."""
    try:
        device = resolve_device("the learner", name, required=False)
    except ConfigError:  # a user's own learner may name its device for another library
        return ""
    return "" if device.type == "cpu" else get_device_name(device)


def _explain_unavailable(device: torch.device) -> str:
    """Return why this process cannot use ``device``, with the remedy; empty if it can."""
    if device.type == "cpu":
        return ""

    if device.type != "cuda":
        try:
            torch.empty(0, device=device)
        except RuntimeError, NotImplementedError, AssertionError, ImportError:
            return "is not available on this machine; use 'cpu' or 'auto'"
        return ""

    if not torch.cuda.is_available():
        if are_gpus_hidden():
            return f"needs a GPU, but {_HIDDEN}"
        return "needs a GPU, but torch finds none; use 'cpu' or 'auto'"

    count = torch.cuda.device_count()
    if (device.index or 0) >= count:
        return f"does not exist: the visible GPUs are numbered from 0 to {count - 1}; use 'cuda'"
    return ""


def supports_float64(device: torch.device) -> bool:
    """Return whether a device can hold float64 tensors."""
    return device.type not in WITHOUT_FLOAT64


def move_for_float64(tensor: torch.Tensor) -> torch.Tensor:
    """Return ``tensor``, in its own dtype, on a device that supports float64."""
    return tensor if supports_float64(tensor.device) else tensor.cpu()


@contextmanager
def allow_rnn_backward(module: nn.Module, device: torch.device) -> Iterator[None]:
    """Disable cuDNN if a recurrent layer is in evaluation mode, for which cuDNN has no backward pass."""
    enabled = torch.backends.cudnn.enabled
    is_affected = device.type in WITH_CUDNN and any(
        isinstance(layer, nn.RNNBase) and not layer.training for layer in module.modules()
    )
    if not is_affected:
        yield
        return

    torch.backends.cudnn.enabled = False
    try:
        yield
    finally:
        torch.backends.cudnn.enabled = enabled


@contextmanager
def disable_tf32() -> Iterator[None]:
    """Disable cuDNN's default TF32, whose relative error of 1e-3 exceeds the tolerance of trials that compare engines."""
    try:
        allowed = torch.backends.cudnn.allow_tf32
    except RuntimeError:  # the user has set fp32_precision per operator, which this flag would overwrite
        allowed = False

    if not allowed:
        yield
        return

    torch.backends.cudnn.allow_tf32 = False
    try:
        yield
    finally:
        torch.backends.cudnn.allow_tf32 = True


NAME_GPU.provide(name_gpu)
