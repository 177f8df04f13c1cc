"""What you need to write a horizontal algorithm. The built-in ones use only public names, so each is a template to copy.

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

from hansa.core.capabilities import (
    Capabilities,
    ClientWeights,
    Feature,
    OptimizerConstraint,
    OptimizerInfo,
    Requirements,
    UpdateTracking,
)
from hansa.core.capabilities.features import PARTIAL_TRAINING
from hansa.core.capabilities.records import FULL_BATCH
from hansa.core.examples import Examples
from hansa.core.extra_tensors import Extra
from hansa.core.learner import Learner, LocalWork, SupportsGradients, SupportsRepresentations
from hansa.core.local_step import ForwardPass, LossTerm, StepContext, StepRule, TrainingBatch, VectorizedRule
from hansa.core.params import Layout, Params
from hansa.core.privacy.threat_model import ThreatModel, ThreatStatement
from hansa.core.tensor import Array, Tensor
from hansa.core.update import Mean, Update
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

__all__ = [
    "FULL_BATCH",
    "PARTIAL_TRAINING",
    "Capabilities",
    "Feature",
    "OptimizerConstraint",
    "OptimizerInfo",
    "Requirements",
    "Examples",
    "Extra",
    "Learner",
    "LocalWork",
    "SupportsGradients",
    "SupportsRepresentations",
    "ForwardPass",
    "LossTerm",
    "StepContext",
    "StepRule",
    "TrainingBatch",
    "VectorizedRule",
    "Layout",
    "Params",
    "ThreatModel",
    "ThreatStatement",
    "Array",
    "Tensor",
    "Mean",
    "Update",
    "Algorithm",
    "ClientRound",
    "ClientWeights",
    "UpdateTracking",
    "Pass",
    "Slots",
    "add_to_trainable",
    "apply_mean_update",
    "fedavg_step",
    "find_optimizer",
    "get_optimizer",
    "get_positive_scalar",
    "pack_vectors",
    "count_labels",
    "count_logits",
    "to_output_offsets",
    "defers_to_learner",
    "get_overrides",
    "select_changed",
    "match_tensors",
    "select_batch_norm",
    "select_head",
    "Synchronous",
]
