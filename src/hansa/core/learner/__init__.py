"""The :class:`Learner` interface: training and evaluation as pure functions of parameters and examples.

A learner adapts one ML library. It is stateless: the same arguments give the same result in any process. Its method
``capabilities`` declares which parts of :class:`LocalWork` it carries out; see :mod:`hansa.core.capabilities`. Optional
methods, such as ``predict``, are typed by the ``Supports*`` interfaces.
"""

from hansa.core.learner.batching import BatchLearner, SupportsBatchFit, fit_sequentially, get_initial_values
from hansa.core.learner.interface import Learner, Metrics
from hansa.core.learner.memorization import overfit
from hansa.core.learner.optional import (
    Scale,
    SupportsAdapters,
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
    check_device,
    check_weights,
    example_release,
    get_full_model,
    get_learner_note,
    has_local_statistics,
    uses_dp_sgd,
)
from hansa.core.learner.work import LocalWork, apply_start_values, make_frozen_mask

__all__ = [
    "BatchLearner",
    "Learner",
    "LocalWork",
    "Metrics",
    "Scale",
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
    "TreeLearner",
    "apply_start_values",
    "check_device",
    "check_weights",
    "example_release",
    "fit_sequentially",
    "get_full_model",
    "get_initial_values",
    "get_learner_note",
    "has_local_statistics",
    "make_frozen_mask",
    "overfit",
    "uses_dp_sgd",
]
