"""The optimizer and the loader of ``make_private``. They outlive a round, and take their settings from the current one."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any, Final, final

import torch
from opacus.optimizers import DPOptimizer
from opacus.validators import ModuleValidator
from torch import nn
from torch.utils.data import DataLoader, RandomSampler, SequentialSampler

from hansa.client.round_spec import UnsupportedTraining
from hansa.client.torch.opacus_hooks import GradientRecorder
from hansa.client.torch.private_round import PrivateRound

_WRAPPER: Final = "hansa_grad_sample_module"


def prepare_training(
    module: nn.Module,
    optimizer: Any,
    loader: Any,
    get_round: Callable[[], PrivateRound],
    loss_reduction: str,
    steps: int,
) -> tuple[PrivateOptimizer, PoissonLoader]:
    """Make ``module`` record per-example gradients, and return the optimizer and the loader for DP-SGD.

    ``steps`` is the number of steps in each round, or 0 under a plan without DP-SGD.

    Raises:
        UnsupportedTraining: DP-SGD cannot train this module, or with this optimizer or loader.
    """
    if loss_reduction not in ("mean", "sum"):
        raise UnsupportedTraining(f"make_private: loss_reduction must be 'mean' or 'sum', not {loss_reduction!r}")
    if torch.distributed.is_available() and torch.distributed.is_initialized():
        raise UnsupportedTraining("make_private does not support torch.distributed; train in one process")

    # A script may call make_private in each round, on the results of its last call.
    if isinstance(optimizer, PrivateOptimizer):
        optimizer = optimizer.original_optimizer
    if isinstance(loader, PoissonLoader):
        loader = loader.original_loader

    _check_optimizer(module, optimizer)
    _check_loader(loader)
    _add_hooks(module, loss_reduction)
    return PrivateOptimizer(module, optimizer, get_round, loss_reduction), PoissonLoader(loader, get_round, steps)


def _check_optimizer(module: nn.Module, optimizer: Any) -> None:
    if isinstance(optimizer, DPOptimizer):
        raise UnsupportedTraining(
            "make_private replaces Opacus' PrivacyEngine; pass the plain model, optimizer and loader"
        )

    optimized = {id(parameter) for group in optimizer.param_groups for parameter in group["params"]}
    for name, parameter in module.named_parameters():
        if parameter.requires_grad and id(parameter) not in optimized:
            raise UnsupportedTraining(
                f"make_private clips the gradient of the whole model, but the optimizer lacks {name!r}; add it, or freeze it"
            )


def _check_loader(loader: Any) -> None:
    """Reject a loader whose choice of examples would be lost when Poisson sampling replaces its sampler."""
    is_plain = (
        isinstance(loader, DataLoader)
        and loader.batch_size is not None
        and type(loader.sampler) in (RandomSampler, SequentialSampler)
    )
    if not is_plain:
        raise UnsupportedTraining(
            "make_private samples the batches itself, so it needs a DataLoader with a batch_size over a map-style dataset,"
            " without a sampler of your own; to train on a part of the data, use torch.utils.data.Subset"
        )


def _add_hooks(module: nn.Module, loss_reduction: str) -> None:
    """Add Opacus' hooks to the module's layers. Its wrapper is not handed out, because it would rename every tensor."""
    if _WRAPPER in vars(module):
        vars(module).pop(_WRAPPER).remove_hooks()

    was_training = module.training
    module.training = True  # Opacus validates only in training mode
    errors = ModuleValidator.validate(module)
    module.training = was_training
    if errors:
        raise UnsupportedTraining(f"make_private: Opacus cannot train this model with DP-SGD: {errors[0]}")

    wrapper = GradientRecorder(module, loss_reduction)
    wrapper.forbid_grad_accumulation()
    vars(module)[_WRAPPER] = wrapper  # setattr would register it as a submodule


@final
class PoissonLoader:
    """Yields the batches of the current round's steps, from the dataset and with the collation of the user's loader."""

    def __init__(self, loader: DataLoader[Any], get_round: Callable[[], PrivateRound], steps: int) -> None:
        self.original_loader = loader
        self.dataset: Any = loader.dataset
        self._get_round = get_round
        self._steps = steps

    def __len__(self) -> int:
        # The plan that evaluates a private model has no DP-SGD, but the script still builds its schedule.
        return self._steps or len(self.original_loader)

    def __iter__(self) -> Iterator[Any]:
        round = self._get_round()
        steps = range(round.steps, round.spec.steps)
        if not steps:
            raise UnsupportedTraining(
                f"the {round.spec.steps} steps of this round are used up; make one pass over the loader of make_private in"
                " each round, and raise dp_sgd.steps in the plan to train longer"
            )

        rows = len(self.dataset)
        round.examples = round.examples or rows
        batches = [round.sample_batch(step, rows) for step in steps]

        # An empty batch needs its noisy step too, but few models accept one. The loop gets one example in its place, whose
        # gradient the optimizer discards.
        loader = self._load([indices or [0] for indices in batches])
        for step, indices, batch in zip(steps, batches, loader):
            if round.steps != step:
                raise UnsupportedTraining(
                    "dp_sgd needs one step for each batch; call step() on the optimizer that make_private returned, without"
                    " skipping batches or accumulating gradients"
                )

            round.batch_size = len(indices)
            round.seed_model()
            yield batch

    def _load(self, batches: list[list[int]]) -> DataLoader[Any]:
        original = self.original_loader
        return DataLoader(
            self.dataset,
            batch_sampler=batches,
            collate_fn=original.collate_fn,
            num_workers=original.num_workers,
            pin_memory=original.pin_memory,
            timeout=original.timeout,
            worker_init_fn=original.worker_init_fn,
            multiprocessing_context=original.multiprocessing_context,
            prefetch_factor=original.prefetch_factor,
        )


@final
class PrivateOptimizer(DPOptimizer):  # type: ignore[misc]
    """Opacus' optimizer, with the plan's clip norm and the round's secret noise."""

    def __init__(
        self, module: nn.Module, optimizer: Any, get_round: Callable[[], PrivateRound], loss_reduction: str
    ) -> None:
        # The plan's values arrive with a task, so each step sets them.
        super().__init__(
            optimizer, noise_multiplier=0.0, max_grad_norm=0.0, expected_batch_size=1, loss_reduction=loss_reduction
        )
        self._module = module
        self._get_round = get_round

    def step(self, closure: Callable[[], Any] | None = None) -> Any:
        """Take one step of DP-SGD, on the batch that the loader has just yielded."""
        round = self._get_round()
        round.begin_step(self._module)
        self.noise_multiplier = round.spec.noise_multiplier
        self.max_grad_norm = round.spec.max_grad_norm

        result = super().step(closure)
        round.end_step(self._module)

        # A loop that calls model.zero_grad() would not clear these.
        for parameter in self.params:
            parameter.grad_sample = None
            parameter.summed_grad = None

        return result

    def clip_and_accumulate(self) -> None:
        """Sum the clipped gradients. Clipping cannot bound one that is not finite, so it counts as zero."""
        batch_size = self._get_round().batch_size
        rows = batch_size or 1
        is_valid = torch.full((rows,), bool(batch_size))
        for gradients in self.grad_samples:
            if len(gradients) != rows:
                raise UnsupportedTraining(
                    "dp_sgd needs one gradient for each example of the batch; pass the whole batch through the model, and"
                    " keep the examples in the first dimension of each layer's input"
                )
            is_valid &= gradients.reshape(rows, -1).isfinite().all(dim=1).cpu()

        for gradients in self.grad_samples:
            gradients[~is_valid] = 0

        super().clip_and_accumulate()

    def add_noise(self) -> None:
        """Replace each gradient by the noised sum."""
        round = self._get_round()
        parameters = self.params
        if round.spec.is_shared:  # the sites' scripts may have passed them to their optimizers in different orders
            names = {id(parameter): name for name, parameter in self._module.named_parameters()}
            parameters = sorted(parameters, key=lambda parameter: names[id(parameter)])

        noised = round.add_noise([parameter.summed_grad for parameter in parameters])
        for parameter, gradient in zip(parameters, noised):
            parameter.grad = gradient.view_as(parameter)

        self.expected_batch_size = round.spec.sample_rate * round.mean_examples  # Opacus divides by it next
