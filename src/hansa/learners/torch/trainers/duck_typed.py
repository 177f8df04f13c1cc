"""Training of a plain ``torch.nn.Module`` that has Lightning's methods, which needs no Lightning.

The module needs ``training_step`` and ``configure_optimizers``, and may have ``validation_step`` and call ``self.log``.
No other hook runs, and the optimizer and its schedulers start again in each round.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from itertools import count, islice
from typing import Any

import torch
from torch import nn

from hansa.client.torch.counting import count_batch
from hansa.core.examples import Examples, LocalData
from hansa.core.learner import LocalWork, Metrics
from hansa.core.params import Params
from hansa.core.rng import Key
from hansa.core.tensor import Tensor
from hansa.core.update import Update
from hansa.errors import ConfigError
from hansa.learners.torch.global_rng import forked, seed_from
from hansa.learners.torch.loop.batches import choose_batch_size, open_batches
from hansa.learners.torch.loop.counted_batches import move_batch
from hansa.learners.torch.loop.local_work import append_gradient, apply_work, summarize_steps
from hansa.learners.torch.model.exchange import compute_delta
from hansa.learners.torch.trainers.party_data import make_array_loader

_REMEDY = "or derive the module from lightning.LightningModule"


def is_duck_typed(module: nn.Module) -> bool:
    """Return whether a module is no ``LightningModule``."""
    return all(base.__name__ != "LightningModule" for base in type(module).__mro__)


def fit(
    module: Any,
    params: Params,
    data: Examples,
    work: LocalWork,
    rng: Key,
    *,
    batch_size: int,
    epochs: int,
    device: torch.device,
) -> Update:
    """Train ``module``, which holds ``params``, for ``work.steps`` or else ``epochs``."""
    module.to(device).train()
    module.log = lambda *_, **__: None

    losses = list[float]()
    sizes = list[int]()
    examples = defaultdict[int, int](int)
    with torch.enable_grad(), forked(device, user_code=True) as set_seed:
        set_seed(seed_from(rng.child("torch")))
        batches, size = _open(module, data, choose_batch_size(data, work, batch_size), rng)
        optimizer, schedulers = configure_optimizer(module)

        def iterate() -> Iterator[tuple[int, Any]]:
            for epoch in range(epochs) if work.steps is None else count():
                yield from ((epoch, batch) for batch in batches)
                if epoch not in examples:  # an empty loader would never reach the number of steps
                    return
                for scheduler in schedulers["epoch"]:
                    scheduler.step()

        with apply_work(module, params, data, work) as hook:
            for step, (epoch, batch) in enumerate(islice(iterate(), work.steps)):
                loss = _get_loss(module.training_step(_prepare(batch, device), step))
                for parameter in module.parameters():  # zeros, so that weight decay also reaches unused parameters
                    parameter.grad = torch.zeros_like(parameter) if parameter.requires_grad else None

                loss.backward()  # type: ignore[no-untyped-call]
                optimizer.step()
                for scheduler in schedulers["step"]:
                    scheduler.step()

                losses.append(float(loss.detach()))
                sizes.append(count_batch(batch) or 1)
                examples[epoch] += sizes[-1]

    mean_loss = sum(loss * n for loss, n in zip(losses, sizes, strict=True)) / max(1, sum(sizes))
    delta = compute_delta(module, params, "Lightning.model", returns_model=work.returns_model)
    delta = append_gradient(delta, hook, params, work)
    scalars = {"loss": mean_loss, "steps": float(len(losses)), **summarize_steps(hook)}
    return Update(Tensor(delta), float(size or examples[0]), scalars)


def evaluate(module: Any, data: Examples, *, batch_size: int, device: torch.device) -> Metrics:
    """Return the means of what ``validation_step`` logs, and as ``loss`` that of ``training_step`` in evaluation mode."""
    module.to(device).eval()
    logged = dict[str, Any]()
    sums = defaultdict[str, float](float)
    stateful = dict[str, Any]()
    module.log = lambda name, value, *_, **__: logged.__setitem__(name, value)

    total = 0.0
    examples = 0
    with torch.no_grad(), forked(device, user_code=True) as set_seed:
        set_seed(0)
        batches, _ = _open(module, data, batch_size, None)
        for index, batch in enumerate(batches if hasattr(module, "validation_step") else ()):
            logged.clear()
            module.validation_step(_prepare(batch, device), index)
            for name, value in logged.items():
                if hasattr(value, "compute"):  # a metric of torchmetrics accumulates by itself
                    stateful[name] = value
                else:
                    sums[name] += (count_batch(batch) or 1) * _to_number(name, value)

        # Before the losses, because training_step may update the same metrics.
        computed = {name: _to_number(name, metric.compute()) for name, metric in stateful.items()}
        for index, batch in enumerate(batches):
            size = count_batch(batch) or 1
            total += size * float(_get_loss(module.training_step(_prepare(batch, device), index)))
            examples += size

    means = {name: value / max(1, examples) for name, value in {**sums, "loss": total}.items()}
    return computed | means | ({"examples": float(examples)} if isinstance(data, LocalData) else {})


def configure_optimizer(module: Any) -> tuple[torch.optim.Optimizer, Mapping[str, list[Any]]]:
    """Return the module's optimizer, and its schedulers by interval, ``"step"`` or ``"epoch"``.

    Raises:
        ConfigError: it needs a real ``Trainer``: it has several optimizers, steps them itself, or monitors a metric.
    """
    name = type(module).__name__
    configured = module.configure_optimizers()
    entries = list[Any]()
    if isinstance(configured, tuple) and len(configured) == 2 and isinstance(configured[0], list | tuple):
        configured, entries = configured
    if isinstance(configured, list | tuple) and len(configured) == 1:
        configured = configured[0]

    if isinstance(configured, Mapping):
        entries = [configured["lr_scheduler"]] if "lr_scheduler" in configured else entries
        configured = configured["optimizer"]

    if not isinstance(configured, torch.optim.Optimizer) or not getattr(module, "automatic_optimization", True):
        raise ConfigError(f"Lightning.model {name} must use one optimizer with automatic optimization, {_REMEDY}")

    schedulers: dict[str, list[Any]] = {"step": [], "epoch": []}
    for entry in (entry if isinstance(entry, Mapping) else {"scheduler": entry} for entry in entries):
        if isinstance(entry["scheduler"], torch.optim.lr_scheduler.ReduceLROnPlateau):
            raise ConfigError(f"Lightning.model {name} uses ReduceLROnPlateau; schedule by epoch or step, {_REMEDY}")
        schedulers["step" if entry.get("interval") == "step" else "epoch"].append(entry["scheduler"])

    return configured, schedulers


def _open(module: nn.Module, data: Examples, batch_size: int, rng: Key | None) -> tuple[Iterable[Any], int | None]:
    if isinstance(data, LocalData):
        return open_batches(module, data, batch_size, shuffle=rng is not None)
    return make_array_loader(module, data, batch_size, rng), len(data)


def _prepare(batch: Any, device: torch.device) -> Any:
    return move_batch(tuple(batch) if type(batch) is list else batch, device)


def _get_loss(output: Any) -> torch.Tensor:
    loss = output.get("loss") if isinstance(output, Mapping) else output
    if not isinstance(loss, torch.Tensor):
        raise ConfigError(f"training_step must return a loss, or a dict with 'loss', not {type(output).__name__}")
    return loss


def _to_number(name: str, value: Any) -> float:
    try:
        return float(value)
    except TypeError, ValueError, RuntimeError:
        raise ConfigError(f"the module logs {name!r}, which is not a scalar; log one number per name") from None
