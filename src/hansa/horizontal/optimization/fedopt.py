"""FedOpt: adaptive federated optimization (FedAvgM, FedAdagrad, FedAdam, FedYogi).

The server treats the mean update as a pseudo-gradient. :mod:`hansa.learners.server_optimizers` has the update rules.

Sources: Reddi, Charles, Zaheer, Garrett, Rush, Konečný, Kumar and McMahan, "Adaptive Federated Optimization",
ICLR 2021; for FedAvgM, Hsu, Qi and Brown, "Measuring the Effects of Non-Identical Data Distribution for Federated
Visual Classification", 2019.
"""

from __future__ import annotations

from abc import abstractmethod
from dataclasses import dataclass, field
from typing import Any, Final, Literal, final

from hansa.algorithms import Algorithm, Array, Learner, Mean, Params, Quorum, Slots, Synchronous, ThreatModel
from hansa.learners import ServerAdagrad, ServerAdam, ServerOptimizer, ServerSGD, ServerYogi

THREAT_MODEL: Final = ThreatModel(extends="hansa.horizontal.engine.server")


@dataclass(frozen=True, kw_only=True)
class _FedOpt(Synchronous):
    """FedAvg's local training, with a server optimizer that a subclass builds from its settings."""

    quorum: Quorum = 0.66

    def __post_init__(self) -> None:
        super().__post_init__()
        self._optimizer()  # validates the hyperparameters

    @abstractmethod
    def _optimizer(self) -> ServerOptimizer: ...

    def algorithm(self, learner: Learner) -> Algorithm:
        return stepping(self._optimizer())


@final
@dataclass(frozen=True, kw_only=True)
class FedAvgM(_FedOpt):
    """FedAvg with server momentum: ``b <- momentum * b + delta; w <- w + server_learning_rate * b``.

    *Differences from the paper*: the momentum is the heavy-ball form of the paper's formula, whereas its experiments use
    Nesterov's. As in the paper, clients are weighted by their numbers of examples.

    >>> FedAvgM(rounds=50, cohort=10).momentum
    0.9

    Args:
        server_learning_rate: positive.
        momentum: in [0, 1).

    The other arguments are those of :class:`~hansa.horizontal.engine.server.Synchronous`.
    """

    server_learning_rate: float = 1.0
    momentum: float = 0.9

    def _optimizer(self) -> ServerSGD:
        return ServerSGD(self.server_learning_rate, self.momentum)


@final
@dataclass(frozen=True, kw_only=True)
class FedAdagrad(_FedOpt):
    """FedAdagrad: FedAvg with Adagrad as the server optimizer.

    *Differences from the paper*: clients are weighted by their numbers of examples, as in the paper's experiments. Its
    Algorithm 2 weights them equally, which is ``mean("uniform")``.

    >>> FedAdagrad(rounds=50, cohort=10, server_learning_rate=0.1).tau
    0.001

    Args:
        server_learning_rate: the paper's eta, positive; the default suits standardized tables, so tune it for other data.
        beta_1: in [0, 1).
        tau: the degree of adaptivity, positive; larger values are closer to plain averaging.
        variant: ``"flower"`` follows Flower's strategy, whose second moment starts at 0 and whose FedAdam corrects bias.

    The other arguments are those of :class:`~hansa.horizontal.engine.server.Synchronous`.
    """

    server_learning_rate: float = field(default=0.1, metadata={"once required": True})
    beta_1: float = 0.0
    tau: float = 1e-3
    variant: Literal["paper", "flower"] = "paper"

    def _optimizer(self) -> ServerAdagrad:
        return ServerAdagrad(self.server_learning_rate, self.beta_1, self.tau, variant=self.variant)


@dataclass(frozen=True, kw_only=True)
class _AdamLike(_FedOpt):
    """The settings that FedAdam and FedYogi share.

    Args:
        server_learning_rate: the paper's eta, positive; the default suits standardized tables, so tune it for other data.
        beta_1, beta_2: the decay rates of the first and second moments, each in [0, 1).
        tau: the degree of adaptivity, positive; larger values are closer to plain averaging.
        variant: ``"flower"`` follows Flower's strategy, whose second moment starts at 0 and whose FedAdam corrects bias.
    """

    server_learning_rate: float = field(default=0.03, metadata={"once required": True})
    beta_1: float = 0.9
    beta_2: float = 0.99
    tau: float = 1e-3
    variant: Literal["paper", "flower"] = "paper"


@final
@dataclass(frozen=True, kw_only=True)
class FedAdam(_AdamLike):
    """FedAdam: FedAvg with Adam as the server optimizer, without bias correction as in the paper.

    *Differences from the paper*: clients are weighted by their numbers of examples, as in the paper's experiments. Its
    Algorithm 2 weights them equally, which is ``mean("uniform")``.

    >>> FedAdam(rounds=50, cohort=10, server_learning_rate=0.01).beta_2
    0.99

    ``server_learning_rate``, ``beta_1``, ``beta_2`` and ``tau`` configure :class:`~hansa.learners.ServerAdam`. The
    other arguments are those of :class:`~hansa.horizontal.engine.server.Synchronous`.
    """

    def _optimizer(self) -> ServerAdam:
        return ServerAdam(self.server_learning_rate, self.beta_1, self.beta_2, self.tau, variant=self.variant)


@final
@dataclass(frozen=True, kw_only=True)
class FedYogi(_AdamLike):
    """FedYogi: FedAvg with Yogi as the server optimizer.

    *Differences from the paper*: clients are weighted by their numbers of examples, as in the paper's experiments. Its
    Algorithm 2 weights them equally, which is ``mean("uniform")``.

    >>> FedYogi(rounds=50, cohort=10, server_learning_rate=0.01).beta_1
    0.9

    ``server_learning_rate``, ``beta_1``, ``beta_2`` and ``tau`` configure :class:`~hansa.learners.ServerYogi`. The
    other arguments are those of :class:`~hansa.horizontal.engine.server.Synchronous`.
    """

    def _optimizer(self) -> ServerYogi:
        return ServerYogi(self.server_learning_rate, self.beta_1, self.beta_2, self.tau, variant=self.variant)


def stepping(optimizer: ServerOptimizer) -> Algorithm:
    """Return the algorithm that combines FedAvg's local training with the server optimizer ``optimizer``."""

    def slots(params: Params) -> Slots:
        return optimizer.init(params.size, params.flat.dtype.name)

    def step(
        params: Params, slots: Slots, mean: Mean[Any], round: int, participation_fraction: float
    ) -> tuple[Array, Slots]:
        return optimizer.step(params.flat, mean.delta, slots, round)

    return Algorithm(step, slots)
