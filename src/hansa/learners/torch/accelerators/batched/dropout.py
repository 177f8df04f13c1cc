"""Dropout for several parties at once, with the masks that each party would draw in the plain module."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import NamedTuple, final

import torch

from hansa.learners.torch.accelerators.batched.stacks import run_kernel
from hansa.learners.torch.accelerators.errors import NotBatchableError
from hansa.learners.torch.accelerators.probe import MaskLayout


class MaskStream(NamedTuple):
    """One party's source of masks in a forward pass.

    Args:
        generator: the party's generator.
        examples: the size of its batch, without padding.
        layouts: the mask of each call of ``F.dropout`` in the plain module, for this batch.
    """

    generator: torch.Generator
    examples: int
    layouts: Sequence[MaskLayout]


@final
class Dropout:
    """The dropout of one forward pass, in which each party's batch is padded to ``width`` examples."""

    def __init__(self, streams: Sequence[MaskStream], width: int) -> None:
        self._streams = streams
        self._width = width
        self._calls = 0

    def draw_as_traced(self, x: torch.Tensor, p: float) -> torch.Tensor:
        """Return the scaled mask of the next call of ``F.dropout``."""
        layouts = [stream.layouts[self._calls] for stream in self._streams]
        self._calls += 1
        return self._draw(x, tuple(x.shape), p, layouts)

    def draw_contiguous(self, x: torch.Tensor, shape: Sequence[int], p: float, batch_axis: int) -> torch.Tensor:
        """Return a scaled mask of the dtype of ``x`` that PyTorch draws inside a layer, where it is contiguous."""
        layouts = []
        for stream in self._streams:
            unpadded = list(shape)
            unpadded[batch_axis] = shape[batch_axis] * stream.examples // self._width
            layouts.append(MaskLayout(tuple(unpadded)))

        return self._draw(x, tuple(shape), p, layouts)

    def _draw(self, x: torch.Tensor, shape: tuple[int, ...], p: float, layouts: list[MaskLayout]) -> torch.Tensor:
        if not x.is_cpu:  # a GPU draws its masks inside a fused kernel
            raise NotBatchableError("it has dropout, and does not train on a CPU")

        mask: torch.Tensor = run_kernel(partial(self._fill, x.dtype, shape, p, layouts))
        return mask

    def _fill(self, dtype: torch.dtype, shape: tuple[int, ...], p: float, layouts: list[MaskLayout]) -> torch.Tensor:
        masks = torch.zeros((len(layouts), *shape), dtype=dtype)
        if p == 1.0:  # PyTorch draws nothing
            return masks

        for mask, stream, layout in zip(masks, self._streams, layouts, strict=True):
            unpadded = mask if layout.shape == shape else mask[tuple(map(slice, layout.shape))]
            if layout.strides is None and unpadded.is_contiguous():
                unpadded.bernoulli_(1.0 - p, generator=stream.generator)
                continue

            drawn = torch.empty(layout.shape, dtype=dtype)
            if layout.strides is not None:
                drawn = drawn.as_strided(layout.shape, layout.strides)
            unpadded.copy_(drawn.bernoulli_(1.0 - p, generator=stream.generator))

        return masks.div_(1.0 - p)
