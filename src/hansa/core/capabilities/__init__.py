"""The contract between a learner and the protocol and stages that use it.

Every setting takes effect, or the user is told before round 1. To that end a learner returns its :class:`Capabilities`, a protocol
or stage returns its :class:`Requirements`, and :func:`find_conflicts` compares them. What a record does not declare is unsupported.
Neither record is part of a plan, so neither enters its digest.
"""

from hansa.core.capabilities.checks import check_components, check_work, compare_components, require_features
from hansa.core.capabilities.conflicts import Conflict, find_conflicts, list_overridden_settings
from hansa.core.capabilities.data_options import ALIGNMENT_OPTIONS, OPTIONS, TRAINING_OPTIONS, DataDescription
from hansa.core.capabilities.features import BASIC_FEATURES, PARTIAL_TRAINING, Feature, list_features
from hansa.core.capabilities.lookup import get_capabilities, list_requirements, needs_sites
from hansa.core.capabilities.optimizer import OptimizerConstraint, OptimizerInfo
from hansa.core.capabilities.records import FULL_BATCH, Capabilities, Requirements, TrainingSetting
from hansa.core.capabilities.weights import ClientWeights, WeightHandling

__all__ = [
    "ALIGNMENT_OPTIONS",
    "BASIC_FEATURES",
    "FULL_BATCH",
    "OPTIONS",
    "PARTIAL_TRAINING",
    "TRAINING_OPTIONS",
    "Capabilities",
    "ClientWeights",
    "Conflict",
    "DataDescription",
    "Feature",
    "OptimizerConstraint",
    "OptimizerInfo",
    "Requirements",
    "TrainingSetting",
    "WeightHandling",
    "check_components",
    "check_work",
    "compare_components",
    "find_conflicts",
    "get_capabilities",
    "list_features",
    "list_overridden_settings",
    "list_requirements",
    "needs_sites",
    "require_features",
]
