"""An algorithm whose clients send summaries of their data as extra tensors."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any

import numpy as np

import hansa as hs
from hansa.algorithms import (
    Algorithm,
    Array,
    ClientRound,
    Extra,
    Learner,
    Mean,
    Params,
    Slots,
    Synchronous,
    Update,
    apply_mean_update,
)
from hansa.testing import LeastSquares

SIZES = (6, 9, 8, 7, 12)

EXTRAS = {
    "count": Extra((), "the number of examples", reduce="sum"),
    "positives": Extra((3,), "each feature's number of positive values", reduce="sum", clip=1e6),
    "gram": Extra(lambda layout: (layout.size, layout.size), "the features' second moments", reduce="weighted_mean"),
    "centre": Extra((3,), "the mean features", reduce="weighted_mean", clip=100.0, dtype="float64"),
    "direction": Extra((3,), "the summed features", reduce="mean", clip=0.5),
}


def summarize(local: ClientRound, model: Params, update: Update) -> Slots:
    x = local.data.x
    return {
        "count": np.array(len(x)),
        "positives": (x > 0).sum(axis=0),
        "gram": x.T @ x / len(x),
        "centre": x.mean(axis=0),
        "direction": x.sum(axis=0),
    }


@dataclass(frozen=True, kw_only=True)
class Summaries(Synchronous):
    """FedAvg whose server state is the last round's extras, and whose client state is those that the client sent."""

    extras: Mapping[str, Extra] = field(default_factory=lambda: EXTRAS)
    compute: Callable[[ClientRound, Params, Update], Slots] = summarize
    sends_model: bool = True

    def algorithm(self, learner: Learner) -> Algorithm:
        def step(params: Params, slots: Slots, mean: Mean[Any], round: int, share: float) -> tuple[Array, Slots]:
            return apply_mean_update(params, mean), {**mean.extras, "contributors": np.array(mean.count)}

        return Algorithm(
            step,
            report=lambda local, update: (update, local.extras),
            extras=self.extras,
            compute_extras=self.compute,
            sends_model=self.sends_model,
        )


def make_plan(aggregation: Any = None, rounds: int = 1, **settings: Any) -> hs.Plan:
    protocol = Summaries(rounds=rounds, cohort=len(SIZES), **settings)
    return hs.Plan(protocol, LeastSquares(), aggregation or hs.mean())
