"""The test of whether a strategy's model depends only on the mean of its replies.

Krum, a median or weighting by loss would accept replies that all hold the mean, and silently do nothing. A list of known
classes would miss the user's own, so the strategy is tried on two sets of made-up replies with the same mean: identical
ones, and widely scattered ones. A strategy that averages returns the same model for both.

A strategy has state and may write files. Each trial therefore runs in a forked process that can change no file through
Python's ``open``. This is a test and no proof: it cannot see a rule that begins only in a later round.
"""

from __future__ import annotations

import builtins
import inspect
import io
import logging
import os
import random  # noqa: TID251 - a strategy may draw from the global generator
import signal
import sys
from collections.abc import Callable, Mapping, Sequence
from types import SimpleNamespace
from typing import Any, Final

import numpy as np
from flwr.common import parameters_to_ndarrays

from hansa.client.driver.encoding import decode_value, encode_value
from hansa.client.flower import import_compat

_SCATTER: Final = 10.0
"""The standard deviation of the scattered models. Their mean lies 1 from the model that was sent."""
_TOLERANCE: Final = 1e-3
"""The difference between the two results that counts as rounding, relative to the strategy's step."""
_TRIAL_SECONDS: Final = 600
_ASSERT_IT: Final = "if it only averages its replies, add --set protocol.assume_averaging=true"


class NeedsSingleReplies(Exception):
    """The app cannot work with the mean of its replies."""

    def __init__(self, reason: str, remedy: str = "") -> None:
        alternative = f"{remedy}, or " if remedy else ""
        super().__init__(
            f"{reason}, but the plan gives it only the mean of the replies; {alternative}run it without Hansa's secure"
            " aggregation and DP"
        )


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


def require_averaging(
    strategy: Any,
    messages: Sequence[Any],
    sent: Mapping[str, Any],
    metrics: Mapping[str, Any],
    *,
    make_reply: Callable[..., Any],
    is_weighted: bool,
) -> None:
    """Check that a strategy computes the same model from the mean of its replies as from the replies themselves.

    Args:
        strategy: the strategy, or None.
        messages, sent: its train messages, and the model in them.
        metrics: the mean training metrics.
        make_reply: builds the reply to a message from arrays, metrics and a number of examples.
        is_weighted: whether the mean weights the parties by their examples.

    Raises:
        NeedsSingleReplies: it does not, or cannot be tried.
    """
    if strategy is None:
        raise NeedsSingleReplies("the app aggregates in a loop of its own, which cannot be checked", _ASSERT_IT)

    # Three replies are the fewest whose median can differ from their mean.
    messages = [*messages, *messages, *messages][: max(3, len(messages))]
    equal = [10 * (len(messages) + 1)] * len(messages)
    unequal = [20 * (index + 1) for index in range(len(messages))]  # with the same total

    def aggregate(counts: Sequence[int], scatter: float) -> list[Any]:
        models = _scatter_models(sent, counts, scatter)
        replies = []
        for message, model, count, factor in zip(
            messages, models, counts, _scatter_factors(counts, scatter), strict=True
        ):
            own_metrics = {name: (np.array(value) * factor).tolist() for name, value in metrics.items()}
            replies.append(make_reply(message, model, own_metrics, count))
        return _aggregate(strategy, replies)

    name = type(strategy).__name__
    expected = _run_trial(name, lambda: aggregate(equal, 0.0))
    if not _are_close(expected, _run_trial(name, lambda: aggregate(equal, _SCATTER)), sent):
        raise NeedsSingleReplies(f"the strategy {name} needs each node's own reply")
    if is_weighted and not _are_close(expected, _run_trial(name, lambda: aggregate(unequal, _SCATTER)), sent):
        remedy = "if it weights them equally, add --set protocol.weights=uniform"
        raise NeedsSingleReplies(f"the strategy {name} does not weight its nodes by their examples", remedy)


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


def _scatter_factors(counts: Sequence[int], scatter: float) -> Any:
    """Return positive factors on the nodes' metrics, whose weighted mean is 1."""
    factors = 1 + scatter * np.arange(len(counts))
    return factors / np.average(factors, weights=counts)


def _aggregate(strategy: Any, replies: Sequence[Any]) -> list[Any]:
    """Return the arrays of the model that a strategy computes from the replies of its first round."""
    if hasattr(strategy, "aggregate_train"):
        record, _ = strategy.aggregate_train(1, replies)
        return [array.numpy() for array in record.values()]

    results = []
    for reply in replies:
        client = SimpleNamespace(node_id=reply.metadata.src_node_id, cid=str(reply.metadata.src_node_id))
        results.append((client, import_compat().recorddict_to_fitres(reply.content, keep_input=True)))
    parameters, _ = strategy.aggregate_fit(1, results, [])
    return list(parameters_to_ndarrays(parameters))


def _are_close(first: Sequence[Any], second: Sequence[Any], sent: Mapping[str, Any]) -> bool:
    for one, other, before in zip(first, second, sent.values(), strict=False):
        if before.dtype.kind == "f" and one.size:
            step = float(np.abs(one - before).max()) if one.shape == before.shape else 1.0
            if not np.allclose(one, other, rtol=1e-5, atol=_TOLERANCE * step):
                return False
    return True


def _run_trial(strategy_name: str, trial: Callable[[], list[Any]]) -> list[Any]:
    """Return the result of ``trial``, computed in a forked process."""
    reader, writer = os.pipe()
    child = os.fork()
    if child == 0:
        try:
            with os.fdopen(writer, "wb") as pipe:
                pipe.write(_run_isolated(trial))
        finally:
            os._exit(0)

    os.close(writer)
    with os.fdopen(reader, "rb") as source:
        encoded = source.read()
    os.waitpid(child, 0)

    outcome = decode_value(encoded) if encoded else "its process ended"
    if isinstance(outcome, str):
        raise NeedsSingleReplies(f"the strategy {strategy_name} failed on trial replies ({outcome})", _ASSERT_IT)
    return list(outcome)


def _run_isolated(trial: Callable[[], list[Any]]) -> bytes:
    """Run a trial in the forked process, and return its encoded result or error."""
    real_open = builtins.open

    def open_without_writing(file: Any, mode: str = "r", *arguments: Any, **keywords: Any) -> Any:
        if set(mode) & set("wax+"):
            return real_open(os.devnull, mode.replace("x", "w"), *arguments, **keywords)
        return real_open(file, mode, *arguments, **keywords)

    builtins.open = io.open = open_without_writing
    sys.stdout = sys.stderr = io.StringIO()
    logging.disable()
    signal.alarm(_TRIAL_SECONDS)
    random.seed(0)  # a fork reseeds it, and the trials must draw alike

    torch: Any = sys.modules.get("torch")
    if torch is not None:
        torch.set_num_threads(1)  # the parent's threads do not exist here
        torch.save = lambda *_, **__: None  # it opens its file outside Python

    try:
        return encode_value(trial())
    except Exception as error:
        return encode_value(f"{type(error).__name__}: {error}")
