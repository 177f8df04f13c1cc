"""The step sizes of a user's own SGD, for algorithms that derive gradients from a model update.

SCAFFOLD, FedNova and FedCM divide the update by its *displacement*: how far the same steps move a parameter under a
constant gradient of 1. It is ``K * eta`` for ``K`` vanilla steps, and FedNova's ``eta * ||a_i||_1`` in general.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Mapping, Sequence
from typing import Final, final

import torch
from torch.optim.optimizer import Optimizer

from hansa.client.round_spec import UnsupportedTraining

_PROBLEM: Final = "the algorithm derives gradients from the steps of SGD"
_REMEDY: Final = "or choose an algorithm that works with any optimizer, such as FedProx or FedDyn"


@final
class SGDTrace:
    """Runs the recursion of ``torch.optim.SGD`` on one scalar per parameter tensor.

    Args:
        proximal: the coefficient of the proximal term.
        factor: the algorithm's factor on the learning rate.
    """

    def __init__(self, proximal: float, factor: float) -> None:
        self._proximal = proximal
        self._factor = factor
        self._base_rate = 0.0
        self._displacement = defaultdict[str, float](float)
        self._velocity = dict[str, float]()

    def record(
        self, optimizer: Optimizer, groups: Sequence[Sequence[str]], parameters: Mapping[str, torch.Tensor]
    ) -> None:
        """Record the step that ``optimizer`` is about to take on the named parameters of each of its groups.

        Raises:
            UnsupportedTraining: the update would not be a weighted sum of this round's gradients.
        """
        if not isinstance(optimizer, torch.optim.SGD):
            raise UnsupportedTraining(
                f"{_PROBLEM}, but the loop uses {type(optimizer).__name__}; use torch.optim.SGD, {_REMEDY}"
            )
        for group, names in zip(optimizer.param_groups, groups):
            rate = float(group["lr"])
            momentum = group["momentum"]
            if group["maximize"]:
                raise UnsupportedTraining(
                    f"{_PROBLEM}, which must minimize; negate the loss instead of setting maximize"
                )

            for name in names:
                self._base_rate = self._base_rate or float(group.get("initial_lr", rate))
                velocity = gradient = 1.0 - self._proximal * self._displacement[name]
                if momentum and optimizer.state.get(parameters[name], {}).get("momentum_buffer") is not None:
                    if name not in self._velocity:
                        raise UnsupportedTraining(
                            f"{_PROBLEM}, but the loop keeps momentum from an earlier round; create the optimizer anew"
                            f" in each round, set its momentum to 0, {_REMEDY}"
                        )
                    velocity = momentum * self._velocity[name] + (1 - group["dampening"]) * gradient

                self._velocity[name] = velocity
                direction = gradient + momentum * velocity if group["nesterov"] else velocity
                self._displacement[name] += self._factor * rate * direction

    def record_manual(self, names: Sequence[str], rate: float) -> None:
        """Record a vanilla SGD step that the loop takes itself."""
        self._base_rate = self._base_rate or rate
        for name in names:
            self._displacement[name] += self._factor * rate * (1.0 - self._proximal * self._displacement[name])

    def summarize(self) -> dict[str, float]:
        """Return ``displacement`` and ``base_rate``, the learning rate before any schedule.

        Raises:
            UnsupportedTraining: no step moved the model, or the parameters differ in their step sizes.
        """
        low = min(self._displacement.values(), default=0.0)
        high = max(self._displacement.values(), default=0.0)
        if not 0 < high < math.inf:
            raise UnsupportedTraining(f"{_PROBLEM}, but the loop took no step with a positive learning rate")
        if not math.isclose(low, high):
            raise UnsupportedTraining(
                f"{_PROBLEM}, but their sizes differ between layers (in total {low:.3g} and {high:.3g}); use one"
                f" learning rate and number of steps for all layers, {_REMEDY}"
            )

        return {"displacement": high, "base_rate": self._base_rate}
