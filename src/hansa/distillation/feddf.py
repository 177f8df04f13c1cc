"""FedDF: FedAvg followed by ensemble distillation at the server.

In each round the server averages the client updates, then distils the clients' average logits on the public dataset
into the averaged model.

Reference: Lin, Kong, Stich and Jaggi, "Ensemble Distillation for Robust Model Fusion in Federated Learning", arXiv
2006.07242, 2020.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final, final

from hansa.config import validation
from hansa.core.privacy.threat_model import SiteOutput, ThreatModel
from hansa.distillation.client import Method
from hansa.distillation.server import Distilling

THREAT_MODEL: Final = ThreatModel(
    "The server also sees as much of each client's update as the plan's aggregation reveals.",
    extends="hansa.distillation.server",
    reveals=(SiteOutput("model updates"),),
)


@final
@dataclass(frozen=True, kw_only=True)
class FedDF(Distilling):
    """FedDF: FedAvg, after which the server distils the clients' average logits into the global model (Lin et al., 2020).

    A client sends its update and its logits as one vector, so the plan's clip norm bounds both together.

    *Guarantees*: with zero distillation epochs, this is FedAvg with full participation.

    *Differences from the paper*: in the paper the server computes the logits from the client models. Here each client
    computes its own, so that secure aggregation can hide both. Updates and logits therefore share their weights, by default
    the numbers of examples, whereas the paper weights the models by examples and the logits equally. All clients train in
    every round, with one architecture. Distillation stops early only with ``epochs = "auto"``, and then on held-out public
    examples, whereas the paper's validation set has labels.

    >>> import hansa as hs
    >>> data = hs.data.load("sklearn:iris", standardize="global").partition(hs.data.Dirichlet(0.5), parties=3)
    >>> run = hs.simulate(hs.Plan(FedDF(rounds=5, synthetic_examples=60), hs.learners.MLP()), data).raise_if_failed()
    >>> run.metrics["test_accuracy"] > 0.6
    True

    Args:
        rounds: the number of rounds.

    For the other arguments, see :class:`~hansa.distillation.server.Distilling`.
    """

    rounds: int = 30

    contributes = "model update and scores for the public examples"

    def __post_init__(self) -> None:
        Distilling.__post_init__(self)
        validation.count("FedDF.rounds", self.rounds)

    @property
    def method(self) -> Method:
        return Method(
            self.distillation, self.synthetic_examples, self.rounds, has_global_model=True, server_distils=True
        )
