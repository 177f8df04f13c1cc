"""The vectorized engine: trains many parties at once with ``torch.func.vmap`` over stacked weights, eager or compiled.

Each party's weights are materialized, so this pays off for models that are small relative to the CPU cache.
Compilation fuses the forward pass, backward pass and update; it pays off for small convolutional models once its cost
is amortized.

A *stacked* tensor has the parties on its first axis. :func:`make_step` builds one SGD step as a pure function of such
tensors, :func:`compiled_step` compiles it, and :func:`fit_vectorized` calls it for each minibatch. Two steps are special.
If all parties start from one model, the first step takes unstacked, *shared* weights. The *last* step returns the deltas
from the received model instead of the weights.
"""

from __future__ import annotations

import os
import shutil
import types
import warnings
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any, TypeAlias, final

import numpy as np
import numpy.typing as npt
import torch
from torch.func import functional_call, grad_and_value, vmap

from hansa.core.learner import LocalWork
from hansa.core.tensor import MAX_NORM, Array, Dense, Rows
from hansa.learners.optimizers import SGD
from hansa.learners.torch.engines.minibatches import PaddedBatches
from hansa.learners.torch.losses.logit_offsets import LogitOffsets, add_offsets
from hansa.learners.torch.losses.named import Loss
from hansa.learners.torch.model.device import move_for_float64
from hansa.learners.torch.model.module import CachedModule, tensor_of

Tensors: TypeAlias = list[torch.Tensor]
Step: TypeAlias = Callable[..., tuple[Tensors, Tensors, torch.Tensor]]
StepFactory: TypeAlias = Callable[[bool, bool], Step]


@dataclass(frozen=True)
class Terms:
    """The parts of a step beyond plain SGD, fixed before it is made, because a compiled step has no branches.

    Args:
        momentum, nesterov, weight_decay: as in :class:`hansa.learners.optimizers.SGD`.
        proximal, linear: whether the objective has these terms.
        clip: the gradient's maximum L2 norm; None for no limit.
        trains: the names of the tensors that are trained; None for all.
        has_offsets: whether any party has logit offsets.
    """

    momentum: float
    nesterov: bool
    weight_decay: float
    proximal: bool
    linear: bool
    clip: float | None
    trains: frozenset[str] | None = None
    has_offsets: bool = False

    @staticmethod
    def of(sgd: SGD, works: Sequence[LocalWork], clip: float | None) -> Terms:
        """Return the terms that ``works`` need, which train the same tensors."""
        return Terms(
            momentum=sgd.momentum,
            nesterov=sgd.nesterov,
            weight_decay=sgd.weight_decay,
            proximal=any(work.proximal for work in works),
            linear=any(work.gradient_correction is not None for work in works),
            clip=clip,
            trains=works[0].trainable,
            has_offsets=any(work.logit_offsets is not None for work in works),
        )


def fit_vectorized(
    cached: CachedModule,
    make: StepFactory,
    terms: Terms,
    start: torch.Tensor,
    works: Sequence[LocalWork],
    data: PaddedBatches,
    offsets: Tensors,
) -> tuple[Tensors, list[float]]:
    """Train the parties; return their deltas, one stacked tensor for each parameter, and their mean training losses.

    Args:
        cached: the model.
        make: returns a step, from :func:`make_step` or :func:`compiled_step`; its arguments are whether all parties
            start from shared weights, and whether the step is the last.
        terms: the terms of the steps.
        start: the received model, shape (size,), or each party's own, shape (parties, size).
        works, data: one work for each party, and the parties' batches.
        offsets: from :func:`stack_logit_offsets`.
    """
    size = cached.trained_size
    shared = start.ndim == 1
    cached.load(start if shared else start[0])
    cached.set_training(True)

    weights = _parts(cached, start[:size]) if shared else _split(cached, start[:, :size])
    origin = weights
    velocity = [torch.zeros_like(part) for part in weights] if terms.momentum else []
    proximal = start.new_tensor([work.proximal for work in works])
    linear = _stack_linear_terms(cached, works) if terms.linear else []
    rates = torch.from_numpy(data.rates).to(cached.device, cached.dtype)
    example_weights = torch.from_numpy(data.example_weights).to(cached.device, cached.dtype)
    step_losses = []
    for index in range(data.steps):
        x, y = data.batch(index)
        last = index == data.steps - 1
        step = make(shared and index == 0, last)
        needs_origin = terms.proximal or last
        weights, velocity, losses = step(
            weights,
            velocity,
            origin if needs_origin else [],
            x,
            y,
            example_weights[:, index, : x.shape[1]],
            rates[:, index].clone(),
            proximal,
            linear,
            offsets,
        )
        step_losses.append(losses)

    with np.errstate(invalid="ignore"):  # a diverged party's infinite loss times a padded step's size
        loss_sums = (torch.stack(step_losses, 1).cpu().numpy() * data.sizes).sum(1)

    means: list[float] = (loss_sums / np.maximum(data.sizes.sum(1), 1)).tolist()
    deltas = weights  # the last step has subtracted the origin
    return deltas, means


def _stack_linear_terms(cached: CachedModule, works: Sequence[LocalWork]) -> Tensors:
    """Return the parties' gradient corrections, one stacked tensor for each parameter; zeros for a party without one."""
    size = cached.trained_size
    zero = np.zeros(size)
    rows = [zero if work.gradient_correction is None else np.asarray(work.gradient_correction)[:size] for work in works]
    return _split(cached, tensor_of(np.stack(rows)).to(cached.device, cached.dtype))


def stack_logit_offsets(
    cached: CachedModule, loss: Loss, x_shape: tuple[int, ...], works: Sequence[LocalWork]
) -> Tensors:
    """Return one tensor of shape (parties, outputs), with zeros for a party without offsets; no tensor if no party has any."""
    given = {
        party: LogitOffsets(work.logit_offsets, loss)
        for party, work in enumerate(works)
        if work.logit_offsets is not None
    }
    if not given:
        return []

    output_shape = cached.output_shape(x_shape)
    stacked = torch.zeros(len(works), output_shape[0] if output_shape else 1, dtype=cached.dtype)
    for party, offsets in given.items():
        stacked[party] = offsets.get_values(output_shape)
    return [stacked.to(cached.device)]


@final
class StackedUpdates(Rows):
    """Updates in the layout that the steps return: one stacked tensor per parameter and group of parties.

    Sums over parties need no flat vectors, which would cost another copy.

    Args:
        groups: for each group, one tensor per trainable parameter, of shape (parties in the group, ...).
        size: the length of a flat update; elements after the trainable parameters are zero.
        dtype: the dtype of a flat update.
    """

    def __init__(self, groups: Sequence[Sequence[torch.Tensor]], size: int, dtype: np.dtype[np.floating]) -> None:
        self._groups = [[part.reshape(len(part), -1) for part in group] for group in groups]
        self.count = sum(len(group[0]) for group in self._groups)
        self.size = size
        self.dtype = dtype
        self._norms: dict[int, npt.NDArray[np.float64]] = {}
        self._finite: npt.NDArray[np.bool_] | None = None

    def weighted_sum(self, coefficients: npt.NDArray[np.float64]) -> Array:
        total = np.zeros(self.size, self.dtype)
        first = 0
        for group in self._groups:
            group_coefficients = coefficients[first : first + len(group[0])]
            first += len(group_coefficients)

            # Parties with a coefficient of 0 are left out, since 0 times a NaN in their deltas would spoil the sum.
            used = np.flatnonzero(group_coefficients)
            if not len(used):
                continue

            all_used = len(used) == len(group_coefficients)
            factors = torch.from_numpy(group_coefficients[used].astype(self.dtype)).to(group[0].device)
            for part, span in self._spans(group):
                rows = part if all_used else part[torch.from_numpy(used)]
                total[span] += torch.mv(rows.t(), factors).cpu().numpy()

        return total

    def norms(self, size: int | None = None) -> npt.NDArray[np.float64]:
        size = self.size if size is None else size
        if size not in self._norms:
            squares = [self._sum_squares(group, size) for group in self._groups]
            self._norms[size] = np.sqrt(torch.cat(squares).cpu().numpy())

        return self._norms[size]

    def gram(self) -> npt.NDArray[np.float64]:
        matrix = np.zeros((self.count, self.size), self.dtype)
        first = 0
        for group in self._groups:
            last = first + len(group[0])
            for part, span in self._spans(group):
                matrix[first:last, span] = part.cpu().numpy()
            first = last

        return Dense(matrix).gram()

    def finite(self) -> npt.NDArray[np.bool_]:
        if self._finite is None:
            norms = [sum(torch.linalg.vector_norm(part, dim=1) for part in group) for group in self._groups]
            # A small norm in the tensors' dtype is conclusive; a large one may have overflowed, so recheck it.
            bounded = (torch.cat([torch.as_tensor(part) for part in norms]) <= MAX_NORM).cpu().numpy()
            self._finite = bounded if bounded.all() else self.norms() <= MAX_NORM
        return self._finite

    def _sum_squares(self, group: Sequence[torch.Tensor], size: int) -> torch.Tensor:
        """Return the squared norm of the first ``size`` elements of each update of a group, in float64."""
        heads = (part[:, : max(0, size - span.start)] for part, span in self._spans(group))
        return torch.as_tensor(sum(move_for_float64(head).double().square().sum(1) for head in heads))

    def _spans(self, group: Sequence[torch.Tensor]) -> Iterator[tuple[torch.Tensor, slice]]:
        """Yield each tensor of a group with its place in a flat update."""
        offset = 0
        for part in group:
            yield part, slice(offset, offset + part.shape[1])
            offset += part.shape[1]


def make_step(cached: CachedModule, loss: Loss, terms: Terms, shared: bool = False, last: bool = False) -> Step:
    """Return a pure function for one SGD step of several parties.

    It takes weights and velocity (one stacked tensor per parameter, or unstacked if ``shared``), the proximal origin,
    features, targets, example weights, learning rates, proximal coefficients, linear terms and logit offsets. It returns
    the stacked new weights (their delta from the origin if ``last``), the velocity and each party's loss. With shared
    weights, the forward pass is one large batch.
    """
    names = cached.layout.names[: len(cached.trained)]
    module = cached.module
    each = loss.each
    assert each is not None
    frozen = [terms.trains is not None and name not in terms.trains for name in names]
    trainable = [index for index, is_frozen in enumerate(frozen) if not is_frozen]

    def objective(
        trainable_weights: Tensors,
        weights: Tensors,
        x: torch.Tensor,
        y: torch.Tensor,
        example_weights: torch.Tensor,
        offsets: Tensors,
    ) -> torch.Tensor:
        """Return one party's batch loss, as a function of the trainable weights alone."""
        parameters = dict(zip(names, weights, strict=True))
        for index, part in zip(trainable, trainable_weights, strict=True):
            parameters[names[index]] = part
        output = functional_call(module, parameters, (x,))
        if terms.has_offsets:
            output = add_offsets(loss, output, offsets[0])
        return (each(output, y) * example_weights).sum()

    weight_axis = None if shared else 0
    offset_axis = 0 if terms.has_offsets else None
    batched = vmap(grad_and_value(objective), in_dims=(weight_axis, weight_axis, 0, 0, 0, offset_axis))

    def compute_gradients(
        weights: Tensors, x: torch.Tensor, y: torch.Tensor, example_weights: torch.Tensor, offsets: Tensors
    ) -> tuple[Tensors, torch.Tensor]:
        """Return the stacked gradient of every parameter, zero for a frozen one, and each party's loss."""
        trainable_grads, losses = batched([weights[i] for i in trainable], weights, x, y, example_weights, offsets)
        if terms.trains is None:
            return list(trainable_grads), losses

        shapes = [w.shape if shared else w.shape[1:] for w in weights]
        gradients = [w.new_zeros(len(x), *shape) for w, shape in zip(weights, shapes, strict=True)]
        for index, part in zip(trainable, trainable_grads, strict=True):
            gradients[index] = part
        return gradients, losses

    def step(
        weights: Tensors,
        velocity: Tensors,
        origin: Tensors,
        x: torch.Tensor,
        y: torch.Tensor,
        example_weights: torch.Tensor,
        rate: torch.Tensor,
        proximal: torch.Tensor,
        linear: Tensors,
        offsets: Tensors,
    ) -> tuple[Tensors, Tensors, torch.Tensor]:
        gradients, losses = compute_gradients(weights, x, y, example_weights, offsets)

        if terms.proximal:
            gradients = [
                g + _broadcast_like(proximal, g) * (w - o) for g, w, o in zip(gradients, weights, origin, strict=True)
            ]
        if terms.linear:
            gradients = [g + part for g, part in zip(gradients, linear, strict=True)]

        if terms.trains is not None:  # the two terms must not move a frozen tensor
            gradients = [
                torch.zeros_like(g) if is_frozen else g for g, is_frozen in zip(gradients, frozen, strict=True)
            ]

        if terms.clip is not None:
            gradients = _clip_by_party(gradients, terms.clip)

        if terms.weight_decay:
            decays = [0.0 if is_frozen else terms.weight_decay for is_frozen in frozen]
            gradients = [g + decay * w for g, w, decay in zip(gradients, weights, decays, strict=True)]

        if terms.momentum:
            velocity = [v * terms.momentum + g for v, g in zip(velocity, gradients, strict=True)]
            if terms.nesterov:
                gradients = [g + terms.momentum * v for g, v in zip(gradients, velocity, strict=True)]
            else:
                gradients = velocity

        if last:  # so that the step's result is the delta
            weights = [w - o for w, o in zip(weights, origin, strict=True)]

        weights = [
            torch.addcmul(w, g, _broadcast_like(rate, g), value=-1.0) for w, g in zip(weights, gradients, strict=True)
        ]
        return weights, velocity, losses

    return step


def _clip_by_party(gradients: Tensors, max_norm: float) -> Tensors:
    """Scale each party's gradient, taken over all parameters, to an L2 norm of at most ``max_norm``."""
    squares = torch.stack([g.flatten(1).square().sum(1) for g in gradients]).sum(0)
    factor = torch.clamp(max_norm / (squares.sqrt() + 1e-6), max=1.0)
    return [g * _broadcast_like(factor, g) for g in gradients]


def compiled_step(cached: CachedModule, loss: Loss, terms: Terms, shared: bool, last: bool) -> Step:
    """Return the step of :func:`make_step`, compiled at the first call with each signature of its tensors.

    The compiler's own guards would check the whole module in every call. They are skipped: each signature has its own
    function, and the step's other inputs (the module's structure, the terms) never change for one cached module.
    """
    compiled: dict[Any, Any] = {}

    def step(*arguments: Any) -> tuple[Tensors, Tensors, torch.Tensor]:
        tensors: Tensors = []
        for argument in arguments:
            tensors += argument if isinstance(argument, list) else [argument]
        signature = (torch.is_grad_enabled(), *((tensor.shape, tensor.stride(), tensor.dtype) for tensor in tensors))
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")  # compiler warnings are not actionable for the caller
            if signature not in compiled:
                compiled[signature] = torch.compile(
                    _copy_code(make_step(cached, loss, terms, shared, last)),
                    dynamic=False,
                    options={
                        "guard_filter_fn": torch.compiler.skip_all_guards_unsafe,
                        "compile_threads": 1,  # the compiler's own worker processes do not survive a fork
                    },
                )

            result: tuple[Tensors, Tensors, torch.Tensor] = compiled[signature](*arguments)

        return result

    return step


def _copy_code(function: Any) -> Any:
    """Return ``function`` with a code object of its own, because the compiler caches its results by code object."""
    return types.FunctionType(
        function.__code__.replace(),
        function.__globals__,
        function.__name__,
        function.__defaults__,
        function.__closure__,
    )


def has_compiler() -> bool:
    """Return whether a C++ compiler is installed for ``torch.compile``."""
    return any(shutil.which(name) for name in (os.environ.get("CXX"), "g++", "clang++", "cl") if name)


def _parts(cached: CachedModule, flat: torch.Tensor) -> Tensors:
    """Return views of flat parameters, one tensor for each parameter."""
    parts = torch.split(flat, [part.numel() for part in cached.trained])
    return [part.view(parameter.shape) for part, parameter in zip(parts, cached.trained, strict=True)]


def _split(cached: CachedModule, rows: torch.Tensor) -> Tensors:
    """Return a copy of rows of flat parameters, one stacked tensor for each parameter."""
    shapes = [part.shape for part in cached.trained]
    parts = torch.split(rows, [part.numel() for part in cached.trained], dim=1)
    return [part.contiguous().view(len(rows), *shape) for part, shape in zip(parts, shapes, strict=True)]


def _broadcast_like(factor: torch.Tensor, like: torch.Tensor) -> torch.Tensor:
    """Return one factor per party in a shape that broadcasts against the stacked tensor ``like``."""
    return factor.view(-1, *[1] * (like.ndim - 1))
