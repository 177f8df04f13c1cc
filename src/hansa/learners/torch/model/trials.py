"""What the trials of a model share, and the trial of whether evaluation may merge the examples of several parties."""

from __future__ import annotations

import numpy as np
import torch

from hansa.core.examples import Examples
from hansa.core.tensor import Array
from hansa.learners.torch.global_rng import forked
from hansa.learners.torch.model.device import disable_tf32
from hansa.learners.torch.model.fx_graph import find_batch_mixing, trace
from hansa.learners.torch.model.loading import find_hook
from hansa.learners.torch.model.module import CachedModule

_TRIAL_BATCH = 4
_PERTURBATION = 0.1


def mixes_rows(cached: CachedModule, data: Examples) -> bool:
    """Return whether an example's output in evaluation mode may be random or depend on the rest of its batch.

    This inspects the graph, then runs a trial on rows from the base arrays of ``data``.
    """
    if data.shape not in cached.mixes_rows_cache:
        cached.mixes_rows_cache[data.shape] = _mixes_rows(cached, data)
    return cached.mixes_rows_cache[data.shape]


@disable_tf32()
def _mixes_rows(cached: CachedModule, data: Examples) -> bool:
    if find_hook(cached.module):
        return True

    traced = trace(cached.module)
    cached.reset()
    if isinstance(traced, str) or find_batch_mixing(*traced):
        return True

    # The first half of the rows must give the same outputs with the second half, alone, and with a different second half.
    x = cached.features(spread_rows(data.base[0], 2 * _TRIAL_BATCH))
    first_half = x[:_TRIAL_BATCH]
    other_second_half = x[_TRIAL_BATCH:] * 100 if x.is_floating_point() else first_half
    perturbed = torch.cat([first_half, other_second_half])

    start = cached.flat.clone()
    outputs = []
    try:
        with torch.no_grad(), forked(cached.device, cached.runs_user_code):
            for rows in (x, first_half, perturbed):
                cached.load(start)
                outputs.append(cached.module(rows)[:_TRIAL_BATCH].cpu().double())
    except Exception:  # the user's code: it may reject the trial's inputs or batch size
        return True
    finally:
        cached.load(start)

    tolerance = get_tolerance(cached) * float(outputs[0].abs().max())
    return not all(torch.allclose(outputs[0], output, rtol=0.0, atol=tolerance, equal_nan=True) for output in outputs)


def get_tolerance(cached: CachedModule) -> float:
    """Return the relative difference that a trial attributes to rounding."""
    return float(torch.finfo(cached.dtype).eps ** 0.5)


def spread_rows(array: Array, count: int) -> Array:
    """Return ``count`` evenly spaced rows, from the first to the last; rows repeat if there are too few."""
    indices = np.linspace(0, len(array) - 1, count).round().astype(np.int64)
    return array[indices]


def perturb_parameters(cached: CachedModule) -> torch.Tensor:
    """Return the module's parameters, slightly perturbed: an all-zero layer would zero all earlier gradients."""
    generator = torch.Generator().manual_seed(0)
    start = cached.flat.clone()
    sizes = [parameter.numel() for parameter in cached.trained]
    for part in torch.split(start[: cached.trained_size], sizes):
        noise = torch.randn(part.shape, generator=generator, dtype=part.dtype).to(part.device)
        if part.any():
            part.mul_(1 + _PERTURBATION * noise)
        else:
            part.copy_(_PERTURBATION * noise)

    return start
