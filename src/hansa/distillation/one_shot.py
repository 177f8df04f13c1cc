"""One-shot federated learning: clients train locally and send logits once, and the server distils their average.

Reference: Guha, Talwalkar and Smith, "One-Shot Federated Learning", arXiv 1902.11175, 2019.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Final, final

from hansa.core.capabilities import Requirements
from hansa.core.learner import Learner
from hansa.core.privacy.threat_model import ThreatModel
from hansa.core.protocol import ProtocolFacts
from hansa.distillation.client import Method
from hansa.distillation.server import Distilling
from hansa.distillation.training import Distillation

THREAT_MODEL: Final = ThreatModel(
    "No model leaves its client, and each client sends one vector.",
    extends="hansa.distillation.server",
)


@final
@dataclass(frozen=True, kw_only=True)
class OneShot(Distilling):
    """One-shot distillation of the ensemble of all client models into one server model (Guha et al., 2019).

    Each client trains once, for its learner's epochs. The server's model starts from a random initialization and never
    sees a client's examples. The five small epochs of ``Distillation`` only refine a trained model, so if both its
    ``epochs`` and its ``optimizer`` have their default values, this student trains with ``epochs = "auto"``.

    The student depends on well-trained teachers, so in a plan without a ``[privacy]`` table, the clients
    train a ``softmax`` or an ``mlp`` for 30 epochs.

    *Differences from the paper*: the paper's server receives the models and selects some of them for its ensemble. Here it
    receives logits, and uses those of all clients. They are weighted by the clients' numbers of examples; the paper's plain
    average is ``mean("uniform")``.

    >>> import hansa as hs
    >>> data = hs.data.load("sklearn:iris", standardize="global").partition(hs.data.IID(), parties=3)
    >>> plan = hs.Plan(OneShot(synthetic_examples=200), hs.learners.MLP(epochs=20))
    >>> hs.simulate(plan, data).raise_if_failed().metrics["test_accuracy"] > 0.8
    True

    Args:
        learners: per-client overrides of the plan's learner. The server uses the plan's learner.

    For the other arguments, see :class:`~hansa.distillation.server.Distilling`.
    """

    learners: Mapping[str, Learner] = field(default_factory=dict)

    def requirements(self) -> Requirements:
        return Requirements(trains_once=True)

    def facts(self) -> ProtocolFacts:
        return replace(super().facts(), party_learners=self.learners, trains_once=True)

    @property
    def method(self) -> Method:
        settings = self.distillation
        default = Distillation()
        if settings.epochs == default.epochs and settings.optimizer == default.optimizer:
            settings = replace(settings, epochs="auto")
        return Method(settings, self.synthetic_examples, server_distils=True, learners=self.learners)
