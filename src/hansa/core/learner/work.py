"""What an algorithm asks of one local training, and helpers with which a learner carries that out."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TypeAlias

import msgspec
import numpy as np
from msgspec.structs import replace

from hansa.core.local_step import LossTerm, StepRule
from hansa.core.params import Layout, Params
from hansa.core.tensor import Array
from hansa.errors import ConfigError, nearest

ShareStep: TypeAlias = Callable[[int, Array, int], tuple[Array, float]]
"""Exchanges one step of DP-SGD with the other sites, and blocks until all of them have taken part.

Its arguments are the step's index, the site's sum of clipped gradients without noise, and the site's public number of
examples. It returns the means of the last two over all sites, of which the first has the noise.
"""


class LocalWork(msgspec.Struct, frozen=True, gc=False):
    """An algorithm's settings for one local training, on top of the learner's own.

    The local objective is the learner's loss plus ``proximal / 2 * ||w - w0||^2 + <c, w - w0>``, where ``w0`` is the
    received model and ``c`` is ``gradient_correction``. FedProx sets the first term, SCAFFOLD and FedDyn the second.
    Each step's gradient is therefore ``g + proximal * (w - w0) + c``. See ``hansa.learners.objectives`` for the named
    terms.

    A learner carries out only the requests that it declares; :class:`~hansa.core.capabilities.Feature` lists them.

    Args:
        round: the round, from 1, for learning-rate schedules and gradual unfreezing. 0 means outside any round, and
            disables both.
        proximal: the non-negative coefficient of the proximal term.
        gradient_correction: the linear term, shape (size,), or None.
        epochs: overrides the learner's number of local epochs.
        steps: a number of local steps to run instead of epochs.
        full_batch: whether to use all examples in one batch, regardless of the learner's batch size.
        lr_scale: a multiplier on the learner's learning rate.
        statistics: whether the update includes the change in running statistics, even if they stay local.
        initial_params: the initial values, shape (size,); None for the received model. Both terms still refer to the received
            model, and the update is relative to ``initial_params``.
        trainable: the names of the tensors to train; None for all. The others are frozen: neither gradients, weight decay
            nor momentum move them.
        traces_sgd: whether a learner that runs the user's own optimizer must verify that it is SGD, and report the
            scalars ``base_rate`` (the learning rate before any schedule) and ``displacement`` (how far its steps move a
            parameter under a constant gradient of 1).
        returns_model: whether ``Update.delta`` must hold the trained model instead of its change.
        reports_gradient: whether a learner that runs the user's own optimizer must append to its delta the mean gradient
            of its steps, without the two terms. The delta then has shape (2 * size,).
        batch_size: overrides the learner's batch size. Like that, it does not apply to a party's own ``DataLoader``.
        step_rule: computes each step's gradient in place of the loss's own; see :mod:`hansa.core.local_step`.
        loss_term: a term in PyTorch that is added to each batch's loss.
        logit_offsets: added to the model's outputs inside the training loss, shape (outputs,). An offset of minus infinity
            removes that class from the softmax.
        batches_per_step: if set, each step samples this many disjoint batches from all examples, in place of continuing an
            epoch, and a ``step_rule`` gets them one after the other. They shrink if the examples are too few. The number of
            steps stays the same. Data that is read lazily keeps its loader's batches.
        share_step: under DP-SGD with shared noise, takes the place of adding the site's own noise.
    """

    round: int = 0
    proximal: float = 0.0
    gradient_correction: Array | None = None
    epochs: int | None = None
    steps: int | None = None
    full_batch: bool = False
    lr_scale: float = 1.0
    statistics: bool = False
    initial_params: Array | None = None
    trainable: frozenset[str] | None = None
    traces_sgd: bool = False
    returns_model: bool = False
    reports_gradient: bool = False
    batch_size: int | None = None
    step_rule: StepRule | None = None
    loss_term: LossTerm | None = None
    logit_offsets: Array | None = None
    batches_per_step: int | None = None
    share_step: ShareStep | None = None

    @property
    def plain(self) -> bool:
        """Whether no field is an array or a function, so that the value can be compared and hashed."""
        has_arrays = not (
            self.gradient_correction is None and self.initial_params is None and self.logit_offsets is None
        )
        return not has_arrays and not self.has_callables and self.share_step is None

    @property
    def has_callables(self) -> bool:
        """Whether the algorithm's own code runs inside the training, as a step rule or a loss term."""
        return self.step_rule is not None or self.loss_term is not None


def apply_start_values(
    params: Params | Sequence[Params], works: Sequence[LocalWork]
) -> tuple[Params | Sequence[Params], Sequence[LocalWork]]:
    """Return equivalent models and settings in which :attr:`LocalWork.initial_params` is folded into the model.

    The proximal term stays centred on ``w0``. For a start ``s``, ``proximal * (w - w0)`` equals ``proximal * (w - s)``
    plus the constant ``proximal * (s - w0)``, which moves into the linear term.

    >>> model = Params.of({"w": np.zeros(2)}, dtype="float64")
    >>> models, works = apply_start_values(model, [LocalWork(proximal=0.5, initial_params=np.array([2.0, 4.0]))])
    >>> models[0].flat.tolist(), works[0].gradient_correction.tolist(), works[0].initial_params
    ([2.0, 4.0], [1.0, 2.0], None)

    Raises:
        ConfigError: a start differs in size from the model.
    """
    if not [work for work in works if work.initial_params is not None]:
        return params, works

    models = [params] * len(works) if isinstance(params, Params) else list(params)
    folded = list(works)
    for i, (model, work) in enumerate(zip(models, works, strict=True)):
        if work.initial_params is None:
            continue
        if work.initial_params.shape != model.flat.shape:
            raise ConfigError(
                f"LocalWork.initial_params has shape {work.initial_params.shape}, but the model has {model.flat.shape}"
            )

        models[i] = model.replaced(work.initial_params)
        linear = work.gradient_correction
        if work.proximal:
            offset = work.proximal * (models[i].flat - model.flat)
            linear = offset if linear is None else linear + offset

        folded[i] = replace(work, gradient_correction=linear, initial_params=None)

    return models, folded


def apply_start_value(params: Params, work: LocalWork) -> tuple[Params, LocalWork]:
    """Return the result of :func:`apply_start_values` for a single party."""
    models, (work,) = apply_start_values(params, [work])
    if isinstance(models, Params):
        return models, work
    return models[0], work


def make_frozen_mask(layout: Layout, trains: frozenset[str] | None) -> Array | None:
    """Return the mask of trainable elements to freeze when only the tensors ``trains`` are trained; None for None.

    >>> make_frozen_mask(Params.of({"body": np.ones(2), "head": np.ones(1)}).layout, frozenset({"head"})).tolist()
    [True, True, False]

    Raises:
        ConfigError: the model has no such tensor.
    """
    if trains is None:
        return None

    for name in sorted(trains):
        if name not in layout.names:
            raise ConfigError(f"the model has no tensor {name!r} to train; {nearest(name, layout.names)}")

    mask = np.ones(layout.size, np.bool_)
    for name, part in layout.views(mask).items():
        part[...] = name not in trains

    return mask[: layout.trained]
