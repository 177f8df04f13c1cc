"""Modifications of a model that a watermark should survive."""

from __future__ import annotations

from collections.abc import Mapping

import numpy as np

from hansa.core.tensor import Array

Tensors = Mapping[str, Array]


def prune(tensors: Tensors) -> Tensors:
    """Zero the smaller half of each matrix's weights, by magnitude."""
    return {n: np.where(abs(t) < np.median(abs(t)), 0, t) if t.ndim > 1 else t for n, t in tensors.items()}


def quantize_int8(tensors: Tensors) -> Tensors:
    """Quantize each tensor to 255 levels."""
    steps = {name: abs(tensor).max() / 127 for name, tensor in tensors.items()}
    return {name: np.round(tensor / steps[name]) * steps[name] for name, tensor in tensors.items()}
