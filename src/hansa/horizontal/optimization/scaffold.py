"""SCAFFOLD: stochastic controlled averaging, which corrects client drift with control variates.

The client's control variate is the mean gradient of its local steps, which costs no extra gradient (the paper's option II).

Source: Karimireddy, Kale, Mohri, Reddi, Stich and Suresh, "SCAFFOLD: Stochastic Controlled Averaging for Federated
Learning", ICML 2020.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, Final, Literal, final

import numpy as np
from msgspec.structs import replace

from hansa.algorithms import (
    Algorithm,
    Array,
    ClientRound,
    ClientWeights,
    Feature,
    Learner,
    LocalWork,
    Mean,
    OptimizerConstraint,
    Params,
    Quorum,
    Requirements,
    Slots,
    Synchronous,
    ThreatModel,
    Update,
    UpdateTracking,
    add_to_trainable,
    find_optimizer,
    pack_vectors,
    validation,
)
from hansa.learners import objectives

THREAT_MODEL: Final = ThreatModel(
    "A client's contribution holds two vectors: its model update and the change in its control variate, which is its"
    " mean gradient over the round. The server's control variate, an average of all clients' past gradients, is sent to"
    " every sampled client. Clipping bounds the two vectors' joint norm.",
    extends="hansa.horizontal.engine.server",
)


@final
@dataclass(frozen=True, kw_only=True)
class Scaffold(Synchronous):
    """SCAFFOLD: clients correct their local SGD steps for client drift with control variates.

    Each client stores ``c_i`` and the server stores ``c``. With ``K`` local steps at rate ``eta``, and a cohort ``S``
    out of ``N`` clients:

        local step   y    <- y - eta * (g(y) - c_i + c)
        client       c_i+ =  c_i - c + (x - y) / (K * eta)
        server       x    <- x + server_learning_rate * mean(y - x)
                     c    <- c + |S| / N * mean(c_i+ - c_i)

    *Guarantees*: ``c`` equals the mean of all clients' ``c_i`` after every round. That holds if messages are lost, late or
    duplicated, because a client whose contribution was not aggregated rolls ``c_i`` back. It also holds under clipping,
    quantization, ``random_k`` and secure sums, because a client changes ``c_i`` only by what it sent. Under error feedback, the
    two differ by the residuals that are still to be sent. Noise, robust rules and sketches make ``c`` drift, and get a warning.

    *Differences from the paper*: clients have equal weights by default, as in the paper, whose option II this is. With
    ``weights="examples"`` both means are weighted by example counts, which gives FedAvg's objective. The paper has no clipping or
    compression. Here they apply to the model update and the change in ``c_i`` together, and a client first shrinks both if the
    compressor would overshoot them, as ``random_k`` and quantization to few bits do. With a ``random_k`` fraction below 0.5, or
    with one bit, that also shortens the model's step, which a larger ``server_learning_rate`` makes up for.

    With the user's own loop or trainer, ``c_i+`` is the mean of the ``K`` gradients ``g(y)`` themselves. That is the same
    for vanilla SGD, and valid for any optimizer and schedule, though the paper analyses only SGD.

    >>> Scaffold(rounds=50, cohort=10).server_learning_rate
    1.0

    Args:
        server_learning_rate: the paper's eta_g, positive.
        weights: ``"uniform"`` as in the paper, or ``"examples"``, which ``mean()`` and ``secure_sum()`` honour.

    The other arguments are those of :class:`~hansa.horizontal.engine.server.Synchronous`.

    Raises:
        PlanError: a managed learner's optimizer is not SGD without momentum, or its learning rate varies within a round.
    """

    quorum: Quorum = 0.66
    server_learning_rate: float = 1.0
    weights: Literal["uniform", "examples"] = "uniform"

    def __post_init__(self) -> None:
        Synchronous.__post_init__(self)
        validation.positive("Scaffold.server_learning_rate", self.server_learning_rate)
        validation.choice("Scaffold.weights", self.weights, ("uniform", "examples"))

    def requirements(self) -> Requirements:
        reason = "its control variates are derived from a sum of vanilla SGD steps"
        return Requirements(
            features={Feature.GRADIENT_CORRECTION},
            optimizer=OptimizerConstraint(reason=reason, waived_by=Feature.MEAN_GRADIENT),
            weights=ClientWeights(self.weights, "chosen" if self.weights == "examples" else "required"),
            update_tracking=UpdateTracking(),
        )

    def algorithm(self, learner: Learner) -> Algorithm:
        # A learner that reports its mean gradient needs no known optimizer.
        optimizer = find_optimizer(learner, unless=Feature.MEAN_GRADIENT)
        server_rate = self.server_learning_rate
        weighted = self.weights == "examples"

        def slots(params: Params) -> Slots:
            return {"c": np.zeros_like(params.flat)}

        def work(local: ClientRound) -> LocalWork:
            term = objectives.control_variate(local.server_state["c"], _get_c_i(local))
            return replace(term.work(round=local.round), reports_gradient=optimizer is None)

        def report(local: ClientRound, update: Update) -> tuple[Update, Slots]:
            trained = local.params.layout.trained
            delta = update.delta.array
            if optimizer is None:
                assert local.gradient is not None
                delta_c = local.gradient[:trained] - _get_c_i(local)[:trained]
            else:
                k_eta = update.scalars["steps"] * optimizer.get_learning_rate(local.round)
                delta_c = -local.server_state["c"][:trained] - delta[:trained] * delta.dtype.type(1.0 / k_eta)

            weight = update.weight if weighted else 1.0
            vectors = pack_vectors(delta, delta_c)
            return Update(vectors, weight, update.scalars), commit(local, vectors.array)

        def commit(local: ClientRound, sent: Array) -> Slots:
            trained = local.params.layout.trained
            return {"c": add_to_trainable(_get_c_i(local), sent[trained : 2 * trained])}

        def step(
            params: Params, slots: Slots, mean: Mean[Any], round: int, participation_fraction: float
        ) -> tuple[Array, Slots]:
            dtype = params.flat.dtype.type
            trained = params.layout.trained
            delta_c = mean.delta[trained : 2 * trained]
            flat = add_to_trainable(params.flat, dtype(server_rate) * mean.delta[:trained])
            if weighted and mean.share is None:  # with a share, the aggregation gave all clients equal weight
                return flat, _update_weighted_c(slots, delta_c, mean.weight, participation_fraction)
            return flat, {"c": add_to_trainable(slots["c"], dtype(participation_fraction) * delta_c)}

        return Algorithm(
            step,
            slots,
            broadcast_state=("c",),
            work=work,
            report=report,
            commit=commit,
            vectors_per_update=2,
            commit_on_ack=True,
            # The server's c = sum(n_i * c_i) / n only receives changes, so another n_i would bias it for good.
            row_dependence="state" if weighted else "none",
        )


def _update_weighted_c(slots: Slots, delta_c: Array, cohort_weight: float, participation_fraction: float) -> Slots:
    """Return the server's state with ``c = sum(n_i * c_i) / n``, given the cohort's weighted mean change ``delta_c``.

    The server sees only the cohorts' total weights, so it estimates the weight ``n`` of all clients from those so far. An error in
    that estimate scales ``c``, but does not move the fixed point, at which ``c`` is 0.
    """
    # The entry "totals" sums the cohorts' weights and their participation fractions over all rounds.
    totals = slots.get("totals", np.zeros(2))
    new_totals = totals + np.array([cohort_weight, participation_fraction])
    population_weight = new_totals[0] / new_totals[1]
    previous_population_weight = totals[0] / totals[1] if totals[1] else population_weight

    dtype = slots["c"].dtype.type
    c = slots["c"] * dtype(previous_population_weight / population_weight)
    return {"c": add_to_trainable(c, dtype(cohort_weight / population_weight) * delta_c), "totals": new_totals}


def _get_c_i(local: ClientRound) -> Array:
    """Return the client's control variate, which starts at 0."""
    c_i = local.client_state.get("c")
    return np.zeros_like(local.params.flat) if c_i is None else c_i
