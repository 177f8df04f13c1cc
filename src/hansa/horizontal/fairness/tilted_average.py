"""Exponentially tilted averaging with weights that each client computes locally, shared by AFL and TERM."""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Any, Final

import numpy as np

from hansa.algorithms import Algorithm, Array, ClientRound, Mean, Params, Slots, Update, get_positive_scalar
from hansa.errors import NonFinite

_MAX_LOG_WEIGHT: Final = 30.0
"""The maximum log-weight of a client. A much larger weight would overflow float32."""


def make_tilted_average(
    exponent: Callable[[ClientRound], float], keep: Callable[[ClientRound], Slots] | None = None
) -> Algorithm:
    """Return FedAvg with the step ``w <- w + sum(n_i e_i d_i) / sum(n_i e_i)``.

    ``e_i = exp(exponent_i)`` and ``n_i`` is the aggregation weight. A client sends ``e_i d_i`` and the scalar ``e_i``,
    so secure aggregation applies. Both can grow without bound, so they are divided by the previous round's mean
    ``e_i``, which the server broadcasts with the model.

    Args:
        exponent: returns a client's log-weight, given the loss of the global model.
        keep: returns the client state to store; None stores nothing.
    """

    def init_server_state(params: Params) -> Slots:
        return {"level": np.zeros(1)}  # the logarithm of the previous round's mean e_i

    def report(local: ClientRound, update: Update) -> tuple[Update, Slots]:
        log_weight = exponent(local) - float(local.server_state["level"][0])
        if not log_weight < _MAX_LOG_WEIGHT:
            raise NonFinite(
                "client weight overflow:"
                f" its weight would be exp({log_weight:.3g}) relative to the previous round's mean",
                remedy="lower the factor on the loss",
            )

        factor = math.exp(log_weight)
        delta = update.delta.scaled(factor, local.params.layout.trained)
        client_state = keep(local) if keep else {}
        return Update(delta, update.weight, {**update.scalars, "tilt": factor}), client_state

    def step(
        params: Params, slots: Slots, mean: Mean[Any], round: int, participation_fraction: float
    ) -> tuple[Array, Slots]:
        tilt = get_positive_scalar(mean, "tilt", round)
        level = slots["level"] + math.log(tilt)
        return params.flat + params.flat.dtype.type(1 / tilt) * mean.delta, {"level": level}

    return Algorithm(
        step,
        init_server_state,
        broadcast_state=("level",),
        report=report,
        scalars=("tilt",),
        models_to_score=lambda local: (local.params.flat,),
    )
