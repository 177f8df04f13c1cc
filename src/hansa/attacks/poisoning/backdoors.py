"""Trigger backdoors: BadNets, model replacement and the distributed backdoor attack (DBA).

The backdoored model behaves normally on clean inputs and assigns the target label to any input with the trigger. For
model replacement, each of m attackers in a cohort of n scales its update by n / m.

Sources: Gu, Dolan-Gavitt and Garg, "BadNets: Identifying Vulnerabilities in the Machine Learning Model Supply Chain",
2017 (the trigger); Bagdasaryan, Veit, Hua, Estrin and Shmatikov, "How To Backdoor Federated Learning", AISTATS 2020
(model replacement); Xie, Huang, Chen and Li, "DBA: Distributed Backdoor Attacks against Federated Learning", ICLR 2020
(split triggers).
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import final

import numpy as np

from hansa.attacks.poisoning.attack import Attack, Insight, validate_attack
from hansa.core.examples import Examples
from hansa.core.learner import Learner, SupportsPredict
from hansa.core.params import Params
from hansa.core.rng import Key
from hansa.core.tensor import Array
from hansa.errors import ConfigError


@final
@dataclass(frozen=True, kw_only=True)
class Backdoor(Attack):
    """Corrupt parties stamp a trigger on some examples, relabel them as the target, and scale up their updates.

    The trigger is a bright square in the bottom-right corner of an image, or a fixed value in the last features of a
    row.

    Args:
        target: the label for triggered examples.
        share: the fraction of examples to poison.
        size: the side of the square, or the number of trigger features.
        value: the value of the trigger's pixels or features.
        parts: the number of pieces of the trigger (DBA). Each corrupt party trains on one; the full trigger activates
            the backdoor.
        scale: the factor applied to the update. None uses cohort size / corrupt parties, so that the mean replaces the
            global model with the attackers' model.
    """

    target: int = 0
    share: float = 0.5
    size: int = 3
    value: float = 1.0
    parts: int = 1
    scale: float | None = None

    def __post_init__(self) -> None:
        validate_attack(self)
        if not 0 < self.share <= 1 or not 1 <= self.parts <= self.size:
            raise ConfigError(
                f"Backdoor: share must be in (0, 1] and parts from 1 to size ({self.size}), "
                f"not {self.share} and {self.parts}"
            )

    def poisoned(self, examples: Examples, classes: int, key: Key) -> Examples:
        """Return a corrupt party's poisoned training set."""
        check_target(self, self.target, classes)
        rng = key.generator()
        mask = rng.random(len(examples)) < self.share
        piece = int(rng.integers(self.parts))

        x = examples.x.copy()
        y = examples.y.copy()
        x[mask] = self.triggered(x[mask], piece)
        y[mask] = self.target
        return Examples(x, y, weights=examples.weights)

    def forged(self, insight: Insight) -> Array:
        """Return the poisoned update that a corrupt party sends."""
        return scale_update(insight, self.scale)

    def triggered(self, x: Array, piece: int | None = None) -> Array:
        """Return a copy of ``x``, shape (examples, ...), stamped with the full trigger or with one piece of it."""
        columns = np.arange(-self.size, 0)
        if piece is not None:
            columns = columns[piece :: self.parts]

        stamped = x.copy()
        if x.ndim > 2:  # images, whose last rows are stamped
            stamped[..., -self.size :, columns] = self.value
        else:
            stamped[..., columns] = self.value
        return stamped

    def success(self, learner: Learner, params: Params, examples: Examples) -> float:
        """Return the attack success rate: the fraction of triggered non-target examples classified as the target."""
        non_target = examples.subset(np.flatnonzero(examples.y != self.target))
        return measure_success_rate(learner, params, self.triggered(non_target.x), self.target)


def check_target(attack: Attack, target: int, classes: int) -> None:
    """Validate a backdoor's target label.

    Raises:
        ConfigError: it is not a class of the data.
    """
    if not 0 <= target < classes:
        name = type(attack).__name__
        raise ConfigError(f"{name}: target must be among the {classes} classes of the data, not {target}")


def scale_update(insight: Insight, scale: float | None) -> Array:
    """Return the party's update times ``scale``. None uses the model-replacement factor, cohort / corrupt."""
    if scale is None:
        scale = insight.cohort / insight.corrupt
    return scale * insight.own


def measure_success_rate(learner: Learner, params: Params, x: Array, target: int) -> float:
    """Return the fraction of inputs that the model classifies as ``target``, or NaN if there are none.

    Raises:
        ConfigError: the learner does not support prediction.
    """
    if not isinstance(learner, SupportsPredict):
        raise ConfigError(f"cannot measure the attack success rate: {type(learner).__name__} does not support predict")
    if len(x) == 0:
        return math.nan

    predictions = learner.predict(params, x).argmax(axis=1)
    return float(np.mean(predictions == target))
