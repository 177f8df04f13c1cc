"""IFCA: the iterative federated clustering algorithm, in its model-averaging variant.

Source: Ghosh, Chung, Yin and Ramchandran, "An Efficient Framework for Clustered Federated Learning", NeurIPS 2020.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, Final, Literal, final

import numpy as np

from hansa.algorithms import (
    Algorithm,
    Array,
    ClientRound,
    ClientWeights,
    Feature,
    Learner,
    LocalWork,
    Mean,
    Params,
    Requirements,
    Slots,
    Synchronous,
    Tensor,
    ThreatModel,
    Update,
    validation,
)
from hansa.errors import ConfigError

THREAT_MODEL: Final = ThreatModel(
    "In addition, a contribution reveals the client's cluster. Secure aggregation is rejected, because it would reveal"
    " the update of a client that is alone in its cluster.",
    extends="hansa.horizontal.engine.server",
)

_LAST_TRAINED: Final = "model as last trained"


@final
@dataclass(frozen=True, kw_only=True)
class IFCA(Synchronous):
    """IFCA: each client trains the cluster model with the lowest loss on its data; the server averages per cluster.

    All cluster models share one initialization and clients break ties at random, so the first round separates them. A
    model that no client selects is unchanged; if a metric such as ``train_cluster_1`` stays 0, try another seed or more
    clusters. The run's model is that of cluster 0, so use the clients' metrics and ``Run.personal``. A node holds its
    cluster's model as it last trained it. A round costs ``clusters`` times the traffic of FedAvg.

    *Differences from the paper*: the clients of a cluster have equal weights by default, as in the paper. The paper
    initializes the cluster models independently, and also has variants that average gradients or share layers between the
    clusters.

    >>> IFCA(rounds=50, cohort=10, clusters=3).clusters
    3

    Args:
        clusters: the number of cluster models; 1 is FedAvg with the same weights.
        weights: ``"uniform"`` as in the paper, or ``"examples"``, which ``mean()`` and ``secure_sum()`` honour.

    The other arguments are those of :class:`~hansa.horizontal.engine.server.Synchronous`.

    Raises:
        PlanError: the learner does not support personalization, or the plan uses secure aggregation.
    """

    clusters: int = 2
    weights: Literal["uniform", "examples"] = "uniform"

    def __post_init__(self) -> None:
        Synchronous.__post_init__(self)
        validation.count("IFCA.clusters", self.clusters)

    def requirements(self) -> Requirements:
        return Requirements(
            features={Feature.INITIAL_PARAMS, Feature.TRAINING_LOSS},
            rejects_dp_sgd="reveals which model has each client's lowest loss" if self.clusters > 1 else "",
            weights=ClientWeights(self.weights, "chosen" if self.weights == "examples" else "default"),
        )

    def algorithm(self, learner: Learner) -> Algorithm:
        # Cluster 0's model is the run's global model. The other clusters' models are server state.
        others = [f"cluster_{number}" for number in range(1, self.clusters)]
        names = ["cluster_0", *others]

        def slots(params: Params) -> Slots:
            if params.layout.statistics:  # an update has room for only one model's statistics
                raise ConfigError(
                    "IFCA cannot train a model with running statistics, such as batch normalization;"
                    " use group or layer normalization"
                )
            return dict.fromkeys(others, params.flat)

        def models(local: ClientRound) -> list[Array]:
            return [local.params.flat, *(local.server_state[name] for name in others)]

        def work(local: ClientRound) -> LocalWork:
            return LocalWork(local.round, initial_params=models(local)[_select_cluster(local)])

        def report(local: ClientRound, update: Update) -> tuple[Update, Slots]:
            cluster = _select_cluster(local)
            blocks = np.zeros((self.clusters, local.params.size), local.params.flat.dtype)
            blocks[cluster] = update.delta.array
            one_hot = {name: float(number == cluster) for number, name in enumerate(names)}
            weight = update.weight if self.weights == "examples" else 1.0
            contribution = Update(Tensor(blocks.reshape(-1)), weight, {**update.scalars, **one_hot})

            trained_model = models(local)[cluster] + update.delta.array
            return contribution, {"cluster": np.array([cluster]), _LAST_TRAINED: trained_model}

        def step(
            params: Params, slots: Slots, mean: Mean[Any], round: int, participation_fraction: float
        ) -> tuple[Array, Slots]:
            cluster_models = [params.flat, *(slots[name] for name in others)]

            # A block's mean includes the zeros of the other clusters' clients, so it is divided by the cluster's share.
            changes = np.split(mean.delta, self.clusters)
            for number, (name, change) in enumerate(zip(names, changes, strict=True)):
                fraction = mean.scalars[name]
                if fraction:
                    cluster_models[number] = cluster_models[number] + change / change.dtype.type(fraction)

            return cluster_models[0], dict(zip(others, cluster_models[1:], strict=True))

        def personal(local: ClientRound) -> Array:
            # A node receives only cluster 0's model, so it falls back to the one it last trained.
            if len(local.server_state) == len(others):
                return models(local)[_select_cluster(local)]
            return local.client_state[_LAST_TRAINED]

        return Algorithm(
            step,
            slots,
            broadcast_state=others,
            work=work,
            report=report,
            scalars=names,
            vectors_per_update=self.clusters,
            models_to_score=models,
            has_single_client_coordinates=self.clusters > 1,
            personal=personal,
        )


def _select_cluster(local: ClientRound) -> int:
    """Return the cluster with the lowest loss, or the client's previous cluster if no losses were computed."""
    if not local.losses:
        return int(local.client_state["cluster"][0])
    minimizers = np.flatnonzero(np.array(local.losses) == min(local.losses))
    return int(local.rng.generator().choice(minimizers))
