"""What lets a framework's trainer continue in each round as if it had never stopped."""

from __future__ import annotations

import random  # noqa: TID251 - the user's code draws from it, so its state is saved
import warnings
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final, final

import numpy as np
import torch
from torch.optim.lr_scheduler import OneCycleLR

from hansa.client.session import get_rank

_PLAIN: Final = (type(None), int, float, str, bytes, np.generic, np.ndarray, torch.Tensor)


@final
@dataclass(frozen=True)
class ResumePoint:
    """The position of one local training in its run, and the trainer state that the party's last one left.

    Args:
        elapsed: the rounds before this one, whether or not the party took part in them.
        rounds: the run's number of rounds; if that is unknown, the rounds so far.
        state: empty before the party's first training. The trainer removes large entries once it has loaded them.
    """

    elapsed: int
    rounds: int
    state: dict[str, Any]


def drop_unsavable(state: Mapping[str, Any]) -> dict[str, Any]:
    """Return the entries that can be saved without pickle. The rest, such as functions, are rebuilt with their owner.

    >>> drop_unsavable({"last_epoch": 3, "decay": [abs]})
    {'last_epoch': 3}
    """
    return {name: value for name, value in state.items() if _is_savable(value)}


def _is_savable(value: Any) -> bool:
    if isinstance(value, Mapping):
        return all(map(_is_savable, [*value, *value.values()]))
    if isinstance(value, (list, tuple, set)):
        return all(map(_is_savable, value))
    return isinstance(value, _PLAIN)


def capture_rng(generators: Sequence[torch.Generator] = (), *, on_mps: bool = False) -> dict[str, Any]:
    """Return the states of the global generators and of a loader's own, which decide data order and dropout."""
    return {
        "python": random.getstate(),
        "numpy": np.random.get_state(),  # noqa: NPY002 - the user's code draws from this very generator
        "torch": torch.get_rng_state(),
        "cuda": torch.cuda.get_rng_state() if torch.cuda.is_initialized() else None,  # type: ignore[no-untyped-call]
        "mps": torch.mps.get_rng_state() if on_mps else None,  # reading it would initialize MPS
        "loaders": [generator.get_state() for generator in generators],
    }


def gather_rng(state: dict[str, Any], world_size: int) -> dict[str, Any]:
    """Return what :func:`capture_rng` returned on every rank, since only rank 0 saves it. Every rank calls it."""
    if world_size == 1:
        return state

    states: list[Any] = [None] * world_size
    torch.distributed.all_gather_object(states, state)
    return {"ranks": states}


def restore_rng(state: Mapping[str, Any] | None, generators: Sequence[torch.Generator] = ()) -> None:
    """Restore what :func:`capture_rng` or :func:`gather_rng` returned; do nothing for None."""
    if state is None:
        return
    if "ranks" in state:
        restore_rng(state["ranks"][get_rank() % len(state["ranks"])], generators)
        return

    random.setstate(state["python"])
    np.random.set_state(state["numpy"])  # noqa: NPY002
    torch.set_rng_state(state["torch"])
    if state["cuda"] is not None and torch.cuda.is_available():
        torch.cuda.set_rng_state(state["cuda"])
    if state.get("mps") is not None and torch.mps.is_available():
        torch.mps.set_rng_state(state["mps"])

    for generator, saved in zip(generators, state["loaders"]):
        generator.set_state(saved)


def restore_scheduler(scheduler: Any, saved: Mapping[str, Any]) -> None:
    """Load a scheduler's state, keeping the entries that could not be saved."""
    scheduler.load_state_dict({**scheduler.state_dict(), **saved})


def advance_scheduler(scheduler: Any, steps: int) -> None:
    """Step a scheduler through the rounds that its party missed, so that all parties are at the same point.

    A ``OneCycleLR`` that is sized for a single round would raise in the next, so it starts a new cycle instead.
    """
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", r".*`lr_scheduler\.step\(\)`")  # torch expects an optimizer step first
        if isinstance(scheduler, OneCycleLR) and scheduler.last_epoch + steps >= scheduler.total_steps:
            steps = (scheduler.last_epoch + steps) % scheduler.total_steps + 1
            scheduler.last_epoch = -1
        for _ in range(steps):
            scheduler.step()
