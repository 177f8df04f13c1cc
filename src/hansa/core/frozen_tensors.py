"""Keeps the tensors that a learner freezes at their values.

A parameter that is never trained is usually not exchanged at all (:mod:`hansa.core.model.roles`). One that has a learning rate of 0,
or that is unfrozen in a later round, is part of the model, and its update is zero. But noise, sketches, sign compression and a
server's weight decay all turn zeros into changes, so whoever applies an update must take those out again.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from dataclasses import dataclass
from typing import final

import numpy as np

from hansa.core.capabilities import get_capabilities
from hansa.core.learner import Learner
from hansa.core.params import Layout, Params
from hansa.core.tensor import Array


@final
@dataclass(frozen=True)
class FrozenTensors:
    """The tensors that are frozen in each round. If there are none, as by default, its methods return their input.

    Args:
        declared: the learner's ``Capabilities.frozen_tensors``.
        except_for: returns the names of the tensors that the algorithm changes nonetheless.
    """

    declared: Callable[[Layout, int], frozenset[str]] | None = None
    except_for: Callable[[Layout], frozenset[str]] | None = None

    @staticmethod
    def of(learner: Learner, except_for: Callable[[Layout], frozenset[str]] | None = None) -> FrozenTensors:
        """Return those that a learner declares."""
        return FrozenTensors(get_capabilities(learner).frozen_tensors, except_for)

    def list_names(self, layout: Layout, round: int) -> frozenset[str]:
        """Return the names of the tensors that are frozen in a round."""
        if self.declared is None:
            return frozenset()

        names = self.declared(layout, round)
        return names if self.except_for is None else names - self.except_for(layout)

    def zero(self, delta: Array, layout: Layout, round: int) -> Array:
        """Return an update with zeros for the frozen tensors, so that no momentum or control variate collects their noise.

        The update may hold further vectors of the trainable size before the running statistics, and these are treated alike.
        """
        names = self.list_names(layout, round)
        if not names:
            return delta

        is_frozen = np.zeros(layout.size, np.bool_)
        for name, view in layout.views(is_frozen).items():
            view[...] = name in names

        n_further_vectors = (delta.size - layout.size) // layout.trained
        is_frozen = np.concatenate([np.tile(is_frozen[: layout.trained], n_further_vectors), is_frozen])
        return np.where(is_frozen, delta.dtype.type(0), delta)

    def restore(self, params: Params, previous: Params, round: int) -> Params:
        """Return the model after a round, with the frozen tensors' values from before it."""
        return restore_tensors(params, previous, self.list_names(params.layout, round))


def restore_tensors(params: Params, previous: Params, names: Collection[str]) -> Params:
    """Return ``params`` with the values of ``previous`` in the named tensors.

    >>> previous = Params.of({"body": np.zeros(1), "head": np.zeros(1)})
    >>> restore_tensors(previous.replaced(previous.flat + 1), previous, {"body"}).flat.tolist()
    [0.0, 1.0]
    """
    if not names:
        return params

    flat = params.flat.copy()
    for name, view in params.layout.views(flat).items():
        if name in names:
            view[...] = previous[name]
    return params.replaced(flat)
