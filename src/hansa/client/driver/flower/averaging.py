"""The test of whether a strategy's model depends only on the mean of its replies.

Krum, a median or weighting by loss would accept replies that all hold the mean, and silently do nothing. A list of known
classes would miss the user's own, so the strategy is tried on two sets of made-up replies with the same mean: identical
ones, and widely scattered ones. A strategy that averages returns the same model for both.
"""

from __future__ import annotations

import inspect
from collections.abc import Collection, Mapping, Sequence
from typing import Any, Final

import numpy as np

from hansa.client.driver.flower.trial import NeedsSingleReplies, Outcome, Trial

_SCATTER: Final = 10.0
"""The standard deviation of the scattered models. Their mean lies 1 from the model that was sent."""


def find_strategy() -> Any:
    """Return the strategy for which the calling code sends messages; None if the app has a loop without one."""
    frame = inspect.currentframe()
    while frame is not None:
        # It is `self` in Strategy.start, and an attribute of the legacy server or of a workflow's context.
        for name in ("self", "context", "strategy"):
            holder = frame.f_locals.get(name)
            for candidate in (holder, getattr(holder, "strategy", None)):
                if hasattr(candidate, "aggregate_train") or hasattr(candidate, "aggregate_fit"):
                    return candidate
        frame = frame.f_back
    return None


def require_averaging(trial: Trial, metrics: Collection[str], *, is_weighted: bool) -> None:
    """Check that a strategy computes the same model from the mean of its replies as from the replies themselves.

    Args:
        trial: the strategy, with its train messages.
        metrics: the names of the training metrics.
        is_weighted: whether the mean weights the parties by their examples.

    Raises:
        NeedsSingleReplies: it does not, or cannot be tried.
    """
    size = len(trial.messages)
    equal = [10 * (size + 1)] * size
    unequal = [20 * (index + 1) for index in range(size)]  # with the same total

    # Whole numbers suit both counts and rates. The scattered ones have the same mean, and another median.
    same_values = [2] * size
    scattered_values = [1] * (size - 1) + [size + 1]

    def aggregate(counts: Sequence[int], values: Sequence[float], scatter: float) -> Outcome:
        reports = [(count, dict.fromkeys(metrics, float(value))) for count, value in zip(counts, values, strict=True)]
        outcome = trial.run(reports, _scatter_models(trial.sent, counts, scatter))
        trial.require_success(outcome)
        return outcome

    expected = aggregate(equal, same_values, 0.0)
    if not trial.have_same_model(expected, aggregate(equal, scattered_values, _SCATTER)):
        raise NeedsSingleReplies(f"{trial.name} needs each node's own reply")
    if is_weighted and not trial.have_same_model(expected, aggregate(unequal, same_values, _SCATTER)):
        remedy = "if it weights them equally, add --set protocol.weights=uniform"
        raise NeedsSingleReplies(f"{trial.name} does not weight its nodes by their examples", remedy)


def _scatter_models(sent: Mapping[str, Any], counts: Sequence[int], scatter: float) -> list[dict[str, Any]]:
    """Return one model for each count, such that their weighted mean is ``sent`` plus 1."""
    generator = np.random.default_rng(0)  # noqa: TID251 - this process has no plan to derive a key from
    models = [dict(sent) for _ in counts]
    for name, array in sent.items():
        if array.dtype.kind == "f":
            noise = generator.normal(0.0, scatter, (len(counts), *array.shape))
            noise -= np.average(noise, axis=0, weights=counts)
            dtype = np.promote_types(array.dtype, np.float32)  # 16 bits would round by more than the tolerance
            for model, own_noise in zip(models, noise, strict=True):
                model[name] = np.asarray(array + 1 + own_noise, dtype)
    return models
