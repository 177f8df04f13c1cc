"""What an extension imports: the interfaces of algorithms, aggregation stages, robust rules, learners and protocols.

Each kind has a base class or interface to start from: :class:`Synchronous`, :class:`ClientStage`, :class:`Tolerant`,
:class:`Learner` and :class:`Protocol`. ``hansa.testing`` has the checks for them.

The built-in horizontal algorithms use only public names, so each is a template to copy.
An algorithm is a frozen dataclass that extends :class:`Synchronous`, from which it inherits client sampling, deadlines, evaluation,
checkpoints and the aggregation pipeline. Its fields are its settings, and it has two methods:

* ``requirements`` returns the :class:`Requirements` that the learner and the stages must meet. They are checked before round 1.
* ``algorithm`` returns an :class:`Algorithm`, the hooks in which a round differs from FedAvg's.

This is FedProx:

>>> from dataclasses import dataclass
>>> @dataclass(frozen=True, kw_only=True)
... class Proximal(Synchronous):
...     mu: float
...
...     def requirements(self) -> Requirements:
...         return Requirements(features={Feature.PROXIMAL_TERM})
...
...     def algorithm(self, learner: Learner) -> Algorithm:
...         def work(local: ClientRound) -> LocalWork:
...             return LocalWork(round=local.round, proximal=self.mu)
...
...         return Algorithm(fedavg_step, work=work)
>>> Proximal(rounds=50, cohort=10, mu=0.1).mu
0.1

An algorithm never runs a training loop. It describes the training in a :class:`LocalWork`, with a :data:`StepRule` or a
:data:`LossTerm` if it changes the step itself, and the learner carries that out with the user's optimizer, epochs and data.
A step rule maps a :class:`StepContext` to the step's gradient, in NumPy. A loss term maps a :class:`TrainingBatch` to a
scalar PyTorch tensor.

To change one of the following, copy the built-in algorithm from ``hansa/horizontal/`` that does the same:

* the server's step and its state: ``server_step``, as in ``optimization/fedcm.py``;
* the local objective: ``work``, as in ``optimization/fedprox.py``;
* the gradient of each local step: ``LocalWork.step_rule``, as in ``optimization/fedsam.py``;
* the local loss: ``LocalWork.loss_term`` or ``logit_offsets``, as in ``optimization/fedlc.py``;
* what a client sends and stores: ``report``, as in ``optimization/scaffold.py``;
* client state that must agree with the server's: ``commit``, as in ``optimization/feddyn.py``;
* the clients' weights: ``Update.weight`` and :class:`ClientWeights`, as in ``optimization/adabest.py``;
* the number of local trainings in a round: ``passes``, as in ``personalization/ditto.py``;
* the layers that stay on each client: ``personal_layers``, as in ``personalization/fedper.py``.

Four rules hold for all hooks:

* State is a dictionary of NumPy arrays, so a number that you put into it comes back as an array.
* Simulated clients share ``local.params`` and ``local.server_state``, so a hook must not write to them.
* A flat model ends with its running statistics, such as BatchNorm's. ``layout.trained`` is its size without them.
* ``LocalWork`` and ``Update`` are not dataclasses. To get a changed copy, use ``msgspec.structs.replace``.
"""

from hansa.aggregation.robust import Combined, Rule, RuleContext, Tolerant, Vectors
from hansa.config import validation
from hansa.config.settings import read_settings
from hansa.core.capabilities import (
    Capabilities,
    ClientWeights,
    Feature,
    LearnerFacts,
    OptimizerConstraint,
    OptimizerInfo,
    Requirements,
    StageFacts,
    TrainingSetting,
    UpdateHandling,
    UpdateTracking,
    WeightHandling,
)
from hansa.core.capabilities.features import PARTIAL_TRAINING
from hansa.core.capabilities.records import FULL_BATCH
from hansa.core.examples import Examples, LocalData, Shard
from hansa.core.extra_tensors import Extra
from hansa.core.learner import (
    BatchLearner,
    Learner,
    LocalWork,
    Metrics,
    SupportsAdapters,
    SupportsBatchFit,
    SupportsConstantBuffers,
    SupportsDP,
    SupportsFreezing,
    SupportsGradients,
    SupportsLocalStatistics,
    SupportsNativeModel,
    SupportsNotes,
    SupportsOutputScale,
    SupportsPredict,
    SupportsRepresentations,
    SupportsSampleWeights,
    SupportsSplit,
    SupportsUnsharedTensors,
    TreeLearner,
)
from hansa.core.local_step import ForwardPass, LossTerm, StepContext, StepRule, TrainingBatch, VectorizedRule
from hansa.core.message import Message
from hansa.core.params import Layout, Params
from hansa.core.party import Party, broadcast
from hansa.core.patterns.phase import Arrived, at_least, gather
from hansa.core.pipeline import ClientStage, Codec, Draws, Expected, Projection, ServerStage, Stage, StageContext
from hansa.core.privacy.threat_model import ThreatModel, ThreatStatement
from hansa.core.protocol import (
    OBSERVER,
    OWNER,
    Aggregation,
    BatchFacts,
    Collected,
    CollectRequest,
    EvaluationFacts,
    Excused,
    NoiseFacts,
    Numbered,
    Progress,
    Protocol,
    ProtocolFacts,
    Role,
    RoundContext,
    StageState,
    VerticalFacts,
    View,
    Withdraw,
    sent_by,
)
from hansa.core.rng import Key
from hansa.core.tensor import Array, Tensor, all_finite
from hansa.core.terms import Quorum, Terms
from hansa.core.update import Bounded, Encoded, Mean, Noised, Update
from hansa.horizontal.engine.algorithm import (
    Algorithm,
    ClientRound,
    Pass,
    Slots,
    add_to_trainable,
    apply_mean_update,
    fedavg_step,
    find_optimizer,
    get_optimizer,
    get_positive_scalar,
    pack_vectors,
)
from hansa.horizontal.engine.label_counts import count_labels, count_logits
from hansa.horizontal.engine.layer_names import match_tensors, select_batch_norm, select_head
from hansa.horizontal.engine.local_settings import defers_to_learner, get_overrides, select_changed
from hansa.horizontal.engine.logit_adjustment import to_output_offsets
from hansa.horizontal.engine.server import Synchronous

# Each comment in this list begins a page of the API reference.
__all__ = [
    "Synchronous",
    "Algorithm",
    "ClientRound",
    "Pass",
    "Slots",
    "Extra",
    "Quorum",
    "Requirements",
    "Feature",
    "PARTIAL_TRAINING",
    "FULL_BATCH",
    "OptimizerConstraint",
    "ClientWeights",
    "UpdateTracking",
    "LocalWork",
    "StepRule",
    "StepContext",
    "VectorizedRule",
    "LossTerm",
    "TrainingBatch",
    "ForwardPass",
    "fedavg_step",
    "apply_mean_update",
    "add_to_trainable",
    "pack_vectors",
    "get_positive_scalar",
    "find_optimizer",
    "get_optimizer",
    "count_labels",
    "count_logits",
    "to_output_offsets",
    "defers_to_learner",
    "get_overrides",
    "select_changed",
    "match_tensors",
    "select_batch_norm",
    "select_head",
    # Stages and robust rules
    "Stage",
    "ClientStage",
    "ServerStage",
    "Codec",
    "Expected",
    "Projection",
    "StageContext",
    "StageState",
    "RoundContext",
    "Draws",
    "StageFacts",
    "UpdateHandling",
    "WeightHandling",
    "Aggregation",
    "CollectRequest",
    "Collected",
    "Update",
    "Bounded",
    "Encoded",
    "Mean",
    "Noised",
    "Rule",
    "Tolerant",
    "RuleContext",
    "Vectors",
    "Combined",
    # Learners
    "Learner",
    "Capabilities",
    "OptimizerInfo",
    "TrainingSetting",
    "read_settings",
    "LearnerFacts",
    "Metrics",
    "BatchLearner",
    "TreeLearner",
    "SupportsAdapters",
    "SupportsBatchFit",
    "SupportsConstantBuffers",
    "SupportsDP",
    "SupportsFreezing",
    "SupportsGradients",
    "SupportsLocalStatistics",
    "SupportsNativeModel",
    "SupportsNotes",
    "SupportsOutputScale",
    "SupportsPredict",
    "SupportsRepresentations",
    "SupportsSampleWeights",
    "SupportsSplit",
    "SupportsUnsharedTensors",
    # Protocols
    "Protocol",
    "Terms",
    "Role",
    "sent_by",
    "View",
    "Party",
    "broadcast",
    "gather",
    "at_least",
    "Arrived",
    "ProtocolFacts",
    "BatchFacts",
    "EvaluationFacts",
    "NoiseFacts",
    "VerticalFacts",
    "ThreatModel",
    "ThreatStatement",
    "Message",
    "Numbered",
    "Progress",
    "Withdraw",
    "Excused",
    "OBSERVER",
    "OWNER",
    # Models, data and settings
    "Params",
    "Layout",
    "Tensor",
    "Array",
    "all_finite",
    "Examples",
    "Shard",
    "LocalData",
    "Key",
    "validation",
]
