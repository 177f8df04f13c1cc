"""Fixtures shared by the tests of all secure aggregation protocols."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from msgspec.structs import replace

import hansa as hs
from hansa.core.message import Message
from hansa.core.tensor import Array
from hansa.testing import LeastSquares, laws, regression

DATA = regression((8, 9, 7, 10, 6), features=5)
PLAIN = hs.clip(1.0) | hs.mean("uniform")
"""The plaintext aggregation that each secure protocol must match."""
ROUNDING_ATOL = 1e-8
"""Tolerance for five clients that each round to a multiple of clip_norm / 2^28."""


def plan(aggregation: Any, learner: Any = None, rounds: int = 2, cohort: int = 5, **settings: Any) -> hs.Plan:
    # With this quorum, three of the five clients suffice, so that the dropouts of a test meet the secure sum's own thresholds.
    settings = {"deadline": 10.0, "quorum": 0.5, "evaluation": hs.Evaluation(parties=0), **settings}
    return hs.Plan(hs.FedAvg(rounds=rounds, cohort=cohort, **settings), learner or LeastSquares(), aggregation)


def train_model(aggregation: Any, **settings: Any) -> Array:
    return laws.outcome(hs.simulate(plan(aggregation, **settings), DATA), "server")


Change = Callable[[Any], Message]


def tamper(kind: type[Message], change: Change, *, sender: str = "", to: str = "") -> Callable[..., Message]:
    """Return a rewrite hook that applies ``change`` to messages of one type, filtered by sender or receiver."""

    def rewrite(by: str, receiver: str, message: Message) -> Message:
        matches = type(message) is kind and sender in ("", by) and to in ("", receiver)
        return change(message) if matches else message

    return rewrite


def map_fields(message: Any, **changes: Callable[[Any], Any]) -> Any:
    """Return a copy of a message with each named field passed through its function."""
    return replace(message, **{name: change(getattr(message, name)) for name, change in changes.items()})
