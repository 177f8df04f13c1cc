"""The optimizer state that a party keeps between its local trainings, for learners with ``keep_optimizer``.

A learner is a pure function, so the state lives in the party's :class:`~hansa.core.site.Site`, where it survives checkpoints and
reaches worker processes. :func:`fit_with_kept_state` reads it, hands it to the learner's engine inside each party's work, and
stores what the engine leaves there. An engine only calls :func:`get_optimizer_state`.

The state follows PyTorch: a tensor that is frozen in a training keeps its moments and its step count.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, Final, TypeAlias, final

import msgspec
import numpy as np

from hansa.core.examples import Examples
from hansa.core.learner import LocalWork
from hansa.core.params import Layout, Params
from hansa.core.rng import Key
from hansa.core.site import Site
from hansa.core.tensor import Array
from hansa.core.update import Update
from hansa.learners.optimizers import SGD, Optimizer

FitMany: TypeAlias = Callable[
    [Params | Sequence[Params], Sequence[Examples], Sequence[LocalWork], Sequence[Key]], list[Update]
]

_FILE: Final = "optimizer.npz"


@final
@dataclass
class OptimizerState:
    """The state with which one local training begins. The engine leaves its final moments here.

    Args:
        moments: SGD's momentum buffer, or Adam's two moments, each of shape (size,). An engine may change them in place, or
            replace them with its library's vectors. Those may omit the trailing elements that it does not train.
        steps: the number of steps taken so far, for Adam's bias correction. If some tensors have been frozen for a while, it is
            an array with each element's number, shape (size,).
    """

    moments: Sequence[Any]
    steps: int | Array


class _WorkWithState(LocalWork, frozen=True, gc=False):
    """A party's work with its optimizer state, which is None if the training is outside any round or site."""

    optimizer_state: OptimizerState | None = None


def get_optimizer_state(work: LocalWork) -> OptimizerState | None:
    """Return the state from which a training continues; None if it starts a new optimizer and discards it."""
    return work.optimizer_state if isinstance(work, _WorkWithState) else None


def is_state_loaded(works: Sequence[LocalWork]) -> bool:
    """Return whether these works come from :func:`fit_with_kept_state`."""
    return isinstance(works[0], _WorkWithState)


def fit_with_kept_state(
    fit_many: FitMany,
    optimizer: Optimizer,
    params: Params | Sequence[Params],
    datas: Sequence[Examples],
    works: Sequence[LocalWork],
    rngs: Sequence[Key],
    *,
    to_array: Callable[[Any], Array] = np.asarray,
) -> list[Update]:
    """Train each party from the optimizer state of its last round, and store the new state.

    Round 0 is training outside any round, such as fine-tuning before an evaluation. It starts a new optimizer and stores nothing,
    as does training on examples without a site.

    Args:
        fit_many: the learner's method. It gets works for which :func:`is_state_loaded` is true.
        optimizer: the learner's optimizer.
        params, datas, works, rngs: the arguments of ``fit_many``.
        to_array: converts a vector that the engine leaves in :attr:`OptimizerState.moments`.
    """
    model = params if isinstance(params, Params) else params[0]
    records: list[_Record | None] = []
    loaded_works = []
    for data, work in zip(datas, works, strict=True):
        record = None
        if data.site is not None and work.round and optimizer.describe().has_state:
            record = _Record.read(data.site, work, optimizer, model)

        records.append(record)
        state = None if record is None else record.make_state()
        loaded_works.append(_WorkWithState(**msgspec.structs.asdict(work), optimizer_state=state))

    updates = fit_many(params, datas, loaded_works, rngs)

    for record, work, update in zip(records, loaded_works, updates, strict=True):
        if record is not None and work.optimizer_state is not None:
            moments = [to_array(moment) for moment in work.optimizer_state.moments]
            record.write_next(moments, steps=int(update.scalars["steps"]))

    return updates


@final
@dataclass(frozen=True)
class _Record:
    """A party's stored state before the training of ``round``.

    Args:
        moments: shape (1, size) for SGD, and (2, size) for Adam.
        steps: each tensor's number of steps so far, shape (tensors,).
        is_trained: whether each tensor is trained in this round, shape (tensors,).
    """

    site: Site
    round: int
    layout: Layout
    moments: Array
    steps: Array
    is_trained: Array

    @staticmethod
    def read(site: Site, work: LocalWork, optimizer: Optimizer, model: Params) -> _Record:
        """Return the state after the party's last round before that of ``work``; zeros if there was none."""
        layout = model.layout
        folder = site.find_state(before=work.round)
        if folder is None:
            moments = np.zeros((1 if isinstance(optimizer, SGD) else 2, layout.size), model.flat.dtype)
            steps = np.zeros(len(layout.names), np.int64)
        else:
            with np.load(folder / _FILE, allow_pickle=False) as arrays:
                moments = arrays["moments"]
                steps = arrays["steps"]

        is_trained = np.array([work.trainable is None or name in work.trainable for name in layout.names])
        return _Record(site=site, round=work.round, layout=layout, moments=moments, steps=steps, is_trained=is_trained)

    def make_state(self) -> OptimizerState:
        """Return a copy for the engine to change."""
        distinct_steps = np.unique(self.steps[self.is_trained])
        if len(distinct_steps) > 1:
            return OptimizerState(list(self.moments.copy()), self._repeat_per_element(self.steps))
        return OptimizerState(list(self.moments.copy()), int(distinct_steps.max(initial=0)))

    def write_next(self, moments: Sequence[Array], steps: int) -> None:
        """Commit the state after a training of ``steps`` steps that ended with ``moments``."""
        is_trained = self._repeat_per_element(self.is_trained)
        new_moments = self.moments.copy()
        for row, moment in zip(new_moments, moments, strict=True):
            np.copyto(row[: moment.size], moment, where=is_trained[: moment.size])

        # The update of a training that diverged is rejected. Its moments would spoil every later training of the party.
        if not np.isfinite(new_moments).all():
            return

        with self.site.write_state(self.round) as folder:
            np.savez(folder / _FILE, moments=new_moments, steps=self.steps + steps * self.is_trained)

    def _repeat_per_element(self, per_tensor: Array) -> Array:
        return np.repeat(per_tensor, [math.prod(shape) for shape in self.layout.shapes])
