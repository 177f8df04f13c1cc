"""The comparison of what a protocol and its stages need with what a learner offers.

A conflict is an error if the run would compute something other than the algorithm, and a warning if it would be correct but
leave one of the user's settings without effect.

Each rule is a function that yields its conflicts. The rules are grouped by subject in the ``*_conflicts`` modules of this package, and
:func:`find_conflicts` applies them in the order in which the user sees their messages.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from hansa.core.capabilities.data_conflicts import check_lazy_data, check_missing_loader, compare_data_option
from hansa.core.capabilities.data_options import DataDescription
from hansa.core.capabilities.feature_conflicts import (
    check_dp_sgd,
    check_emulation,
    check_local_tensors,
    check_predict,
    compare_features,
    report_fallbacks,
)
from hansa.core.capabilities.finding import Conflict
from hansa.core.capabilities.loader_conflicts import compare_loaders
from hansa.core.capabilities.optimizer_conflicts import (
    check_kept_state,
    check_layer_rates,
    check_proximal_stability,
    check_single_step,
    compare_optimizer,
)
from hansa.core.capabilities.records import Capabilities, Requirements
from hansa.core.capabilities.setting_conflicts import check_restated_settings, compare_settings
from hansa.core.capabilities.stage_conflicts import compare_update_handling, compare_weights


def find_conflicts(
    required: Sequence[Requirements], offered: Capabilities | None, data: DataDescription | None = None
) -> list[Conflict]:
    """Compare the requirements of a protocol and its stages with a learner's capabilities.

    >>> from hansa.core.capabilities import Feature
    >>> fedprox = Requirements(name="FedProx", features={Feature.PROXIMAL_TERM})
    >>> [conflict.code for conflict in find_conflicts([fedprox], Capabilities(name="Centroids"))]
    ['feature.unsupported']

    Args:
        required: the records of the protocol, its own first, and those of the stages.
        offered: the learner's record; None if the protocol uses no learner.
        data: the run's data; None if it is not known yet.
    """
    conflicts: list[Conflict] = []
    if offered is not None:
        for requirements in required:
            conflicts += compare_features(requirements, offered)
            if data is not None:
                conflicts += compare_features(replace(requirements, features=requirements.deferred_features), offered)
            conflicts += report_fallbacks(requirements, offered)
            conflicts += check_emulation(requirements, offered)
            conflicts += compare_optimizer(requirements, offered)
            conflicts += check_proximal_stability(requirements, offered)
            conflicts += check_predict(requirements, offered)
            conflicts += check_dp_sgd(requirements, offered)
            conflicts += check_layer_rates(requirements, offered)

        conflicts += check_local_tensors(required, offered)
        conflicts += compare_settings(required, offered)
        conflicts += check_restated_settings(required, offered)
        conflicts += check_single_step(required, offered)
        conflicts += check_kept_state(required, offered)

    conflicts += compare_weights(required)
    conflicts += compare_update_handling(required)

    if data is not None:
        for name in sorted(data.options):
            conflicts += compare_data_option(name, required, offered)
        if data.is_lazy and offered is not None:
            conflicts += check_lazy_data(required, offered)
        if data.loader_batch_sizes and offered is not None:
            conflicts += compare_loaders(required, offered, data)
        if data.has_only_options:
            conflicts += check_missing_loader(required)

    return conflicts
