"""FedMD: clients with heterogeneous architectures distil from their average logits on a public dataset.

Reference: Li and Wang, "FedMD: Heterogenous Federated Learning via Model Distillation", arXiv 1910.03581, 2019.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Final, final

from hansa.config import validation
from hansa.core.capabilities import Feature, Requirements
from hansa.core.learner import Learner
from hansa.core.privacy.threat_model import ThreatModel
from hansa.core.protocol import ProtocolFacts
from hansa.distillation.client import Method
from hansa.distillation.server import Distilling

THREAT_MODEL: Final = ThreatModel(
    "No model leaves its client.",
    extends="hansa.distillation.server",
)


@final
@dataclass(frozen=True, kw_only=True)
class FedMD(Distilling):
    """FedMD: each client trains its own architecture and distils from all clients' average logits (Li and Wang, 2019).

    In each round a client distils from the last average (the paper's *digest*), trains on its local data (*revisit*),
    and sends its logits on the public dataset. After the last round it does both steps once more and evaluates on its
    local test set. A learner with ``dp_sgd`` skips that final revisit, because the accountant charges one local training
    per round.

    A folder that a site fetches on its node holds only that site's model, which ``hansa predict`` uses. A simulated run
    has every client's model, so choose one with ``--party``.

    *Guarantees*: with one client, this equals training that client alone. ``Run.personal(party)`` returns a client's
    model; the run's result is the last average.

    *Differences from the paper*: the paper first pretrains each model on labelled public data, and draws a subset of it for
    each round. Here the public labels are never used, and every round uses all public examples. The logits are weighted by
    the clients' numbers of examples; the paper's plain average is ``mean("uniform")``.

    >>> import hansa as hs
    >>> data = hs.data.load("sklearn:iris", standardize="global").partition(hs.data.IID(), parties=3)
    >>> large = hs.learners.MLP(hidden=(16, 16), epochs=20)
    >>> plan = hs.Plan(FedMD(rounds=2, synthetic_examples=60, learners={"client-1": large}), hs.learners.Softmax(epochs=20))
    >>> run = hs.simulate(plan, data).raise_if_failed()
    >>> [run.personal(name).size for name in data.names]
    [15, 403, 15]

    Args:
        rounds: the number of rounds.
        learners: per-client overrides of the plan's learner.
        pretrain_epochs: the epochs of a client's first local training, before it sends logits; None for the learner's
            setting.

    For the other arguments, see :class:`~hansa.distillation.server.Distilling`.
    """

    rounds: int = 30
    learners: Mapping[str, Learner] = field(default_factory=dict)
    pretrain_epochs: int | None = None

    def __post_init__(self) -> None:
        Distilling.__post_init__(self)
        validation.count("FedMD.rounds", self.rounds)
        if self.pretrain_epochs is not None:
            validation.count("FedMD.pretrain_epochs", self.pretrain_epochs)

    def requirements(self) -> Requirements:
        if self.pretrain_epochs is None:
            return Requirements()
        return Requirements(features={Feature.EPOCHS}, remedy="remove pretrain_epochs")

    def facts(self) -> ProtocolFacts:
        return replace(super().facts(), party_learners=self.learners)

    @property
    def method(self) -> Method:
        return Method(
            self.distillation,
            self.synthetic_examples,
            self.rounds,
            clients_distil=True,
            learners=self.learners,
            first_epochs=self.pretrain_epochs,
        )
