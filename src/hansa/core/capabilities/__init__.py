"""The contract between a learner and the protocol and stages that use it.

Every setting takes effect, or the user is told before round 1. To that end a learner returns its :class:`Capabilities`, a protocol
or stage returns its :class:`Requirements`, and :func:`find_conflicts` compares them. What a record does not declare is unsupported.
Neither record is part of a plan, so neither enters its digest.

``records`` defines the two records, from the parts in ``features``, ``optimizer``, ``data_options``, ``weights`` and ``updates``.
``lookup`` obtains a component's record, ``conflicts`` compares records, and ``checks`` combines both steps for a whole plan.
``learner_facts`` and ``stage_facts`` define what else a learner or a stage declares about itself.
"""

from hansa.core.capabilities.checks import (
    check_components,
    check_work,
    compare_components,
    list_notes,
    list_run_notes,
    require_features,
)
from hansa.core.capabilities.conflicts import find_conflicts
from hansa.core.capabilities.data_options import (
    ALIGNMENT_OPTIONS,
    OPTIONS,
    SURVIVAL_OPTIONS,
    TRAINING_OPTIONS,
    DataDescription,
)
from hansa.core.capabilities.features import BASIC_FEATURES, PARTIAL_TRAINING, Feature, list_features
from hansa.core.capabilities.finding import Conflict
from hansa.core.capabilities.learner_facts import LearnerFacts
from hansa.core.capabilities.lookup import (
    get_capabilities,
    get_learner_facts,
    get_stage_facts,
    get_stage_requirements,
    list_requirements,
    needs_sites,
)
from hansa.core.capabilities.optimizer import OptimizerConstraint, OptimizerInfo
from hansa.core.capabilities.records import FULL_BATCH, Capabilities, Requirements, TrainingSetting
from hansa.core.capabilities.setting_conflicts import list_overridden_settings
from hansa.core.capabilities.stage_conflicts import describe_effective_weights, get_client_weights, get_update_tracking
from hansa.core.capabilities.stage_facts import StageFacts
from hansa.core.capabilities.updates import UpdateHandling, UpdateTracking
from hansa.core.capabilities.weights import ClientWeights, WeightHandling

__all__ = [
    "ALIGNMENT_OPTIONS",
    "BASIC_FEATURES",
    "FULL_BATCH",
    "OPTIONS",
    "PARTIAL_TRAINING",
    "SURVIVAL_OPTIONS",
    "TRAINING_OPTIONS",
    "Capabilities",
    "ClientWeights",
    "Conflict",
    "DataDescription",
    "Feature",
    "LearnerFacts",
    "OptimizerConstraint",
    "OptimizerInfo",
    "Requirements",
    "StageFacts",
    "TrainingSetting",
    "UpdateHandling",
    "UpdateTracking",
    "WeightHandling",
    "check_components",
    "check_work",
    "compare_components",
    "describe_effective_weights",
    "find_conflicts",
    "get_capabilities",
    "get_client_weights",
    "get_learner_facts",
    "get_stage_facts",
    "get_stage_requirements",
    "get_update_tracking",
    "list_features",
    "list_notes",
    "list_overridden_settings",
    "list_requirements",
    "list_run_notes",
    "needs_sites",
    "require_features",
]
