"""FedEx: federated hyperparameter tuning by weight sharing, within a single training run.

Optional successive halving follows Jamieson and Talwalkar, except that all configurations share one model instead of
training one each.

Sources: Khodak, Tu, Li, Li, Balcan, Smith and Talwalkar, "Federated Hyperparameter Tuning: Challenges, Baselines, and
Connections to Weight-Sharing", NeurIPS 2021; Jamieson and Talwalkar, "Non-stochastic Best Arm Identification and
Hyperparameter Optimization", AISTATS 2016.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import product
from typing import Any, Final, final

import numpy as np

from hansa.algorithms import (
    Aggregation,
    Algorithm,
    Array,
    ClientRound,
    Examples,
    Feature,
    Key,
    Learner,
    LocalWork,
    Mean,
    Metrics,
    Params,
    Pass,
    Requirements,
    Role,
    Slots,
    Synchronous,
    Tensor,
    ThreatModel,
    Update,
    all_finite,
    apply_mean_update,
    validation,
)
from hansa.errors import ConfigError

THREAT_MODEL: Final = ThreatModel(
    "In addition, the server learns which configuration each client tried and how its validation loss changed. A"
    " client that misreports these values can bias the search. They are released without noise, so a plan with a"
    " privacy budget or any DP noise is rejected. Secure aggregation is rejected too: it would reveal the loss ratio of"
    " a client that was the only one to try a configuration.",
    extends="hansa.horizontal.engine.server",
)

MAX_LOSS_RATIO: Final = 2.0
"""The cap on the ratio of the validation loss after local training to that before; also reported on divergence."""
_MAX_SETTINGS: Final = 20
_EPS: Final = 1e-10
_SPLIT_KEY: Final = Key.root(0).child("fedex held out")


@final
@dataclass(frozen=True)
class Setting:
    """One hyperparameter configuration for local training.

    Args:
        learning_rate: a multiplier on the learner's learning rate.
        epochs: local epochs; None uses the learner's value.
        proximal: the proximal coefficient, ``mu`` in :class:`~hansa.horizontal.optimization.fedprox.FedProx`.
    """

    learning_rate: float = 1.0
    epochs: int | None = None
    proximal: float = 0.0


@final
@dataclass(frozen=True, kw_only=True)
class FedEx(Synchronous):
    """FedEx: each client samples a hyperparameter configuration, trains with it and reports its validation loss ratio.

    Client ``i`` samples ``c_i`` from a distribution ``theta`` over ``k`` configurations and reports ``r_i``, its
    validation loss after training divided by that before. The server takes an exponentiated gradient step:

        g_j     = mean((r_i - 1) [c_i = j]) / theta_j
        eta_t   = policy_learning_rate * sqrt(2 log k) / sqrt(sum_s max_j g_sj^2)
        theta_j <- theta_j * exp(-eta_t * g_j), then normalized

    Updates are averaged as in FedAvg, so the search costs one run plus each client's validation split. A client whose
    validation loss did not fall sends a zero update. Put ``clip`` before the mean if some learning rates may be far too
    high: a client with few classes does not see the damage to the others. The run reports the most probable
    configuration as ``setting`` (numbered from 1) and its probability as ``setting_chance``.

    *Differences from the paper*: the paper scores a configuration by the validation loss minus a shared baseline, and
    weights clients by their numbers of validation examples. The ratio needs no baseline, is comparable across clients whose
    losses differ in scale, and is capped at :data:`MAX_LOSS_RATIO`. It is weighted like the updates, by the numbers of
    training examples. The configurations form a grid, whereas the paper samples them around one point. The zero update is
    not in the paper.

    >>> FedEx(rounds=50, cohort=10, learning_rates=(0.1, 1.0), local_epochs=(1, 5)).settings[1]
    Setting(learning_rate=0.1, epochs=5, proximal=0.0)

    Args:
        learning_rates: multipliers on the learner's learning rate.
        local_epochs: numbers of local epochs; empty uses the learner's value.
        proximal: proximal coefficients.
        policy_learning_rate: the step size for ``theta``, at least 0; at 0 only successive halving changes ``theta``.
        halve_every: eliminate the worse half of the remaining configurations every this many rounds; 0 disables it.
        validation_fraction: the fraction of each client's training examples used for validation, in (0, 1).

    The other arguments are those of :class:`~hansa.horizontal.engine.server.Synchronous`.

    Raises:
        ConfigError: there are fewer than 2 or more than 20 configurations, the plan uses secure aggregation, or
            ``policy_learning_rate`` and ``halve_every`` are both 0.
        PlanError: the learner uses DP-SGD, which would not cover the reported losses.
    """

    learning_rates: tuple[float, ...] = (0.1, 0.3, 1.0, 3.0)
    local_epochs: tuple[int, ...] = ()
    proximal: tuple[float, ...] = (0.0,)
    policy_learning_rate: float = 1.0
    halve_every: int = 0
    validation_fraction: float = 0.2

    def __post_init__(self) -> None:
        Synchronous.__post_init__(self)
        for value in self.learning_rates:
            validation.positive("FedEx.learning_rates", value)

        for epochs in self.local_epochs:
            validation.count("FedEx.local_epochs", epochs)

        for mu in self.proximal:
            validation.not_negative("FedEx.proximal", mu)

        validation.not_negative("FedEx.policy_learning_rate", self.policy_learning_rate)
        validation.count("FedEx.halve_every", self.halve_every, 0)
        validation.in_unit("FedEx.validation_fraction", self.validation_fraction, zero=False, one=False)

        settings = self.settings
        has_duplicates = len(set(settings)) < len(settings)
        if has_duplicates or not 2 <= len(settings) <= _MAX_SETTINGS:
            raise ConfigError(f"FedEx needs 2 to {_MAX_SETTINGS} settings without duplicates, got {len(settings)}")
        if not self.policy_learning_rate and not self.halve_every:
            raise ConfigError(
                "FedEx: policy_learning_rate and halve_every are both 0, so no setting would ever be preferred"
            )

    @property
    def settings(self) -> Sequence[Setting]:
        """The grid of configurations, in the order in which they are numbered."""
        return [
            Setting(*combination)
            for combination in product(self.learning_rates, self.local_epochs or (None,), self.proximal)
        ]

    def can_sum_securely(self, learner: Learner) -> bool:
        return False

    def roles(self, learner: Learner, aggregation: Aggregation[Any, Any]) -> Mapping[str, Role]:
        if aggregation.is_secure:
            raise ConfigError(
                "FedEx: secure aggregation would reveal the loss of a client that is the only one to try a setting;"
                " end with 'mean', or search with hansa tune on simulated parties"
            )
        return Synchronous.roles(self, learner, aggregation)

    def requirements(self) -> Requirements:
        features = set()
        overrides = {}
        if any(self.proximal):
            features.add(Feature.PROXIMAL_TERM)
        if set(self.learning_rates) != {1}:
            features.add(Feature.LR_SCALE)
        if self.local_epochs:
            features.add(Feature.EPOCHS)
            overrides["epochs"] = f"one of {list(self.local_epochs)}"

        return Requirements(
            features=features,
            overrides=overrides,
            rejects_dp_sgd="uses the parties' losses without noise",
            needs_arrays="holds out validation examples",
        )

    def algorithm(self, learner: Learner) -> Algorithm:
        settings = self.settings
        numbers = range(1, len(self.settings) + 1)

        def passes(local: ClientRound) -> Sequence[Pass]:
            chosen = settings[sample_setting(local)]
            work = LocalWork(local.round, chosen.proximal, epochs=chosen.epochs, lr_scale=chosen.learning_rate)
            return (Pass(work, fit=partial(_fit, learner, self.validation_fraction)),)

        def report(local: ClientRound, update: Update) -> tuple[Update, Slots]:
            scalars = dict(update.scalars)
            chosen = sample_setting(local) + 1
            ratio = scalars.pop("ratio")

            # The means of these one-hot scalars give the server its statistics per configuration.
            for j in numbers:
                tried = float(j == chosen)
                scalars[f"tried {j}"] = tried
                scalars[f"ratio {j}"] = ratio * tried

            return Update(update.delta, update.weight, scalars), local.client_state

        def step(
            params: Params, slots: Slots, mean: Mean[Any], round: int, participation_fraction: float
        ) -> tuple[Array, Slots]:
            tried = [mean.scalars[f"tried {j}"] for j in numbers]
            ratios = [mean.scalars[f"ratio {j}"] for j in numbers]
            stats = np.array([tried, ratios])
            theta, squares = update_theta(slots["chances"], slots["squares"], stats, self.policy_learning_rate)
            totals = slots["judged"] + stats
            if self.halve_every and round % self.halve_every == 0:
                theta = halve_settings(theta, totals)
                totals = np.zeros_like(totals)

            return apply_mean_update(params, mean), {"chances": theta, "squares": squares, "judged": totals}

        names = tuple(f"{prefix} {j}" for prefix in ("tried", "ratio") for j in numbers)
        return Algorithm(
            step,
            partial(_init_slots, len(settings)),
            broadcast_state=("chances",),
            passes=passes,
            report=report,
            scalars=names,
            metrics=_metrics,
        )


def sample_setting(local: ClientRound) -> int:
    """Return the index of the configuration that a client samples in this round."""
    theta = local.server_state["chances"]
    draw = local.rng.generator().random() * theta.sum()
    index = np.searchsorted(np.cumsum(theta), draw, side="right")

    # Rounding could select an index beyond the last configuration that has not been eliminated.
    last_alive = np.flatnonzero(theta)[-1]
    return int(min(index, last_alive))


def update_theta(theta: Array, squares: Array, stats: Array, rate: float) -> tuple[Array, Array]:
    """Take an exponentiated gradient step; return the new ``theta`` and ``sum_s max_j g_sj^2``.

    Args:
        theta: the probabilities of the configurations, shape (k,).
        squares: the sum of the largest squared gradient entries so far, shape (1,).
        stats: per configuration, the fraction of clients that tried it, and their mean loss ratio times that
            fraction; shape (2, k).
        rate: see :class:`FedEx`.
    """
    tried, ratio = stats
    gradient = np.divide(ratio - tried, theta, out=np.zeros_like(theta), where=(tried > 0) & (theta > 0))
    squares = squares + np.abs(gradient).max() ** 2
    if not squares[0]:
        return theta, squares

    weights = theta * np.exp(-rate * math.sqrt(2 * math.log(len(theta)) / squares[0]) * gradient)
    return weights / weights.sum(), squares


def halve_settings(theta: Array, stats: Array) -> Array:
    """Return ``theta`` without the worse half of the remaining configurations; of three, two survive.

    A configuration that no client has tried counts as having a loss ratio of 1.
    """
    tried, ratio = stats
    alive = np.flatnonzero(theta)
    mean_ratios = np.divide(ratio, tried, out=np.ones_like(tried), where=tried > 0)[alive]
    n_survivors = (len(alive) + 1) // 2
    survivors = alive[np.argsort(mean_ratios, kind="stable")[:n_survivors]]
    renormalized = np.zeros_like(theta)
    renormalized[survivors] = theta[survivors] / theta[survivors].sum()

    return renormalized


def _init_slots(count: int, params: Params) -> Slots:
    """Return the server's state: theta, the sum of squares of :func:`update_theta`, and the stats since the last halving."""
    return {"chances": np.full(count, 1 / count), "squares": np.zeros(1), "judged": np.zeros((2, count))}


def _metrics(slots: Slots) -> Metrics:
    best = int(np.argmax(slots["chances"]))
    return {"setting": float(best + 1), "setting_chance": float(slots["chances"][best])}


def _fit(
    learner: Learner, validation_fraction: float, params: Params, data: Examples, work: LocalWork, rng: Key
) -> Update:
    """Train on a client's training split; return the update with the loss ratio on its validation split."""
    site = data.site  # a subset has none, but the learner keeps its state there
    data = data.drop_zero_weights()
    order = _SPLIT_KEY.permutation(len(data))  # fixed across rounds, so validation examples are never trained on
    n_validation = min(len(data) - 1, math.ceil(validation_fraction * len(data)))
    if n_validation < 1:
        return _attach_ratio(learner.fit(params, data if site is None else data.at(site), work, rng), 1.0)

    validation_split = data.subset(order[:n_validation])
    training_split = data.subset(order[n_validation:])
    training_split.site = site
    update = learner.fit(params, training_split, work, rng)
    before = float(learner.evaluate(params, validation_split)["loss"])
    after = math.inf
    if all_finite(update.delta.array):
        after = float(learner.evaluate(params + update.delta.array, validation_split)["loss"])

    if min(before, after) < 0:
        raise ConfigError(
            "FedEx compares losses by their ratio, and the loss of this learner can be below 0; use FedAvg"
        )

    ratio = (after + _EPS) / (before + _EPS)
    if ratio < 1:
        return _attach_ratio(update, ratio)

    # Send a zero update, or one client's bad configuration could wreck the global model.
    zero_update = Update(Tensor(np.zeros_like(update.delta.array)), update.weight, {**update.scalars, "loss": before})
    return _attach_ratio(zero_update, min(MAX_LOSS_RATIO, ratio))  # also maps NaN to the cap


def _attach_ratio(update: Update, ratio: float) -> Update:
    return Update(update.delta, update.weight, {**update.scalars, "ratio": ratio})
