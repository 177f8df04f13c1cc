"""The size of an accelerator's memory, from which the engines derive how much they keep there."""

from __future__ import annotations

from typing import Final

import torch

_ASSUMED_BYTES: Final = 8 * 2**30
"""For a device that shares the host's memory, or does not report its own."""


def get_total_memory(device: torch.device) -> int:
    """Return a device's bytes. They are the same in every run, so a choice that changes rounding can safely use them."""
    if device.type != "cuda":
        return _ASSUMED_BYTES
    return int(torch.cuda.get_device_properties(device).total_memory)
