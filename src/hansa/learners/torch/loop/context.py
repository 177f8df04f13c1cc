"""What a user's loop knows about its party and round, and the state that it keeps between rounds."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any, Final, final

import torch

from hansa.client.torch.gradient_hook import GradientHook
from hansa.client.torch.state_file import read_state, write_state
from hansa.core.examples import Examples, LocalData
from hansa.learners.torch.loop.local_work import as_config_error

_FILE: Final = "state.safetensors"


@final
@dataclass
class ClientContext:
    """The optional third argument of a user's ``train`` and ``test`` functions.

    Args:
        name: the party's name.
        round: the round, from 1; 0 outside any round.
        seed: the seed of this call, already applied to the global generators of torch, NumPy and Python.
        options: the party's own options, from its data binding. They never leave the party.
        state: persists between rounds and through a crash, and never leaves the party. It may hold tensors, numbers,
            strings, and lists and dicts of these. Changes during evaluation are discarded.
        device: the device that holds the model and the batches.
    """

    name: str
    round: int
    seed: int
    options: Mapping[str, Any]
    state: dict[str, Any]
    _kept: dict[str, Any] = field(default_factory=dict, repr=False)
    _hook: GradientHook | None = field(default=None, repr=False)
    device: torch.device = field(default=torch.device("cpu"), kw_only=True)
    _make_private: Callable[..., tuple[Any, Any]] | None = field(default=None, init=False, repr=False)

    def correct(self, parameters: Iterable[torch.Tensor] | None = None, *, learning_rate: float | None = None) -> None:
        """Add the algorithm's proximal and linear terms to the gradients; call it after ``backward()``.

        A ``torch.optim`` optimizer needs no such call, unless the terms should be included in gradient clipping.

        Args:
            parameters: None for all of the model's.
            learning_rate: declares that the loop then takes the step ``p -= learning_rate * p.grad`` itself.
        """
        if self._hook is not None:
            self._hook.correct(parameters, learning_rate)

    def make_private(
        self, model: torch.nn.Module, optimizer: Any, batches: Any, *, loss_reduction: str = "mean"
    ) -> tuple[Any, Any]:
        """Return an optimizer and batches that train with ``TorchLoop.dp_sgd``, as :func:`hansa.client.make_private` does.

        Without ``dp_sgd``, they are returned unchanged.
        """
        if self._make_private is None:
            return optimizer, batches
        return self._make_private(model, optimizer, batches, loss_reduction)

    def keep(self, **objects: Any) -> None:
        """Restore optimizers, schedulers or other objects with a ``state_dict``, and save them when the round ends."""
        for name, stateful in objects.items():
            if name in self._kept:  # from an earlier call in this round
                stateful.load_state_dict(self._kept[name].state_dict())
            elif name in self.state:
                stateful.load_state_dict(self.state[name])
        self._kept |= objects


def read_context(data: Examples, round: int, seed: int) -> ClientContext:
    """Return the context of a party's training in ``round``, or of its evaluation if the site says so.

    Examples without a site, as in a baseline, get an empty state.
    """
    site = data.site
    folder = None
    if site is not None and site.round is not None:
        round = site.round
        folder = site.find_state(before=site.round + 1)
    elif site is not None:
        folder = site.find_state(before=round or None)

    state = {} if folder is None else read_state(folder / _FILE)
    options = data.options if isinstance(data, LocalData) else {}
    return ClientContext("" if site is None else site.name, round, seed, options, state)


@contextmanager
def open_context(data: Examples, round: int, seed: int) -> Iterator[ClientContext]:
    """Yield the context of a training, and commit its state unless the block raises.

    Raises:
        ConfigError: the state holds an object that cannot be saved.
    """
    context = read_context(data, round, seed)
    if not round:  # fine-tuning and baselines must not continue the run's optimizer or schedule
        context.state = {}

    had_state = bool(context.state)
    yield context
    state = context.state | {name: stateful.state_dict() for name, stateful in context._kept.items()}
    if data.site is None or not (state or had_state):
        return

    with as_config_error(), data.site.write_state(round) as folder:
        write_state(folder / _FILE, state)
