"""Training a model until it has memorized a few examples, as a watermark requires."""

from __future__ import annotations

from typing import Final

from hansa.core.examples import Examples
from hansa.core.learner.interface import Learner
from hansa.core.learner.work import LocalWork
from hansa.core.params import Params
from hansa.core.rng import Key
from hansa.errors import ConfigError

_MEMORIZED_LOSS: Final = 0.02
"""The mean loss at which examples count as memorized, firmly enough to survive later training on other data."""
_BURST: Final = LocalWork(steps=20, lr_scale=0.1)
"""One short burst of training, so that the model changes no more than necessary."""
_MAX_BURSTS: Final = 200


def overfit(learner: Learner, params: Params, examples: Examples, key: Key) -> Params:
    """Fine-tune the model until it has memorized a few examples, for at most 200 short bursts.

    Raises:
        ConfigError: the model has running statistics, which out-of-distribution examples would corrupt.
    """
    if params.layout.statistics:
        raise ConfigError(
            "a model with running statistics cannot memorize a few out-of-distribution examples; use a normalization"
            " layer without them, such as GroupNorm"
        )

    for burst in range(_MAX_BURSTS):
        if learner.evaluate(params, examples)["loss"] <= _MEMORIZED_LOSS:
            break
        params = params + learner.fit(params, examples, _BURST, key.child("lesson", burst)).delta.array

    return params
