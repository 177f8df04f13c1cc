"""The records of a user's learner that does not declare them."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from typing import Any, Final

from hansa.core.capabilities.data_options import OPTIONS
from hansa.core.capabilities.features import BASIC_FEATURES, PARTIAL_TRAINING, Feature
from hansa.core.capabilities.learner_facts import LearnerFacts
from hansa.core.capabilities.optimizer import OptimizerInfo
from hansa.core.capabilities.records import Capabilities, TrainingSetting
from hansa.core.extension_attributes import defines, find_inherited_record, read_added_attributes
from hansa.core.introspection import find_declaration, get_signature
from hansa.core.learner import (
    SupportsGradients,
    SupportsPredict,
    SupportsRepresentations,
    SupportsSampleWeights,
    SupportsSplit,
    uses_dp_sgd,
)
from hansa.core.model.roles import has_local_tensors

_USUAL_SETTINGS: Final = (
    "loss",
    "metrics",
    "reads_float64",
    "optimizer",
    "batch_size",
    "epochs",
    "steps",
    "drop_last",
    "max_grad_norm",
    "layer_lr_scales",
    "unfreeze_at_round",
    "keep_optimizer",
)
"""The fields of :class:`LearnerFacts` that repeat the setting of the same name."""
_USUAL_DEFAULTS: Final = {"batch_size": 32, "epochs": 1}
"""The defaults of Hansa's learners, which stand in for those of a wrapper that has none of its own."""


def make_default_facts(learner: object) -> LearnerFacts:
    """Return the facts that a learner inherits, with the settings that it adds under their usual names."""
    inherited = find_inherited_record(learner, "facts", LearnerFacts) or LearnerFacts()
    changes = read_added_attributes(learner, _USUAL_SETTINGS)
    added = read_added_attributes(learner, ("classes", "class_weights", "dp_sgd", "precision"))

    if "classes" in added:
        classes = added["classes"]  # an array has no truth value
        changes["expects_classes"] = not hasattr(learner, "loss")  # with a choice of loss, it may also regress
        changes["infers_classes"] = isinstance(classes, int | Sequence | None) and not classes
    if isinstance(added.get("class_weights"), str):
        changes["balances_classes"] = added["class_weights"] == "balanced"
    if added.get("dp_sgd") is not None:
        changes["has_dp_sgd"] = True
    if added.get("precision"):
        changes["precision"] = added["precision"]

    # The learner may train and predict in its own way, so it inherits no fact on which a guarantee or a shortcut rests.
    return replace(
        inherited,
        **changes,
        predicts_rows_apart=False,
        samples_by_index=False,
        can_share_noise=False,
        frozen_base=None,
        list_devices=partial(_list_devices, learner),
    )


def _list_devices(learner: Any) -> list[str]:
    """Return the devices of a learner and its head. This waits until it is needed, since a property may start CUDA."""
    parts: list[Any] = [learner, getattr(learner, "head", None)]
    return [str(part.device) for part in parts if hasattr(part, "device")]


def limit_inherited_capabilities(learner: Any, inherited: Capabilities) -> Capabilities:
    """Return the record of a built-in learner's subclass. Its own training may ignore step rules and logit offsets."""
    if not defines(learner, "fit") and not defines(learner, "fit_many"):
        return inherited

    emulated = _list_emulated_features(learner, inherited) & set(inherited.features)
    return replace(inherited, features=set(inherited.features) - emulated, emulated={*inherited.emulated, *emulated})


def make_default_capabilities(learner: Any) -> Capabilities:
    """Return the record of a learner whose class has no method ``capabilities``."""
    features: set[Feature] = set()
    assumed: set[Feature | str] = set()
    data_options = {"weight"} if isinstance(learner, SupportsSampleWeights) else set()

    # A wrapper's own `fit` may drop a request, so it has only the most common features of the learner that it wraps.
    wrapped = find_inherited_record(learner, "capabilities", Capabilities)
    if wrapped is None:
        features.add(Feature.TRAINING_LOSS)
        assumed |= BASIC_FEATURES
        assumed |= OPTIONS.keys() - {"weight"}
    else:
        features |= {Feature.TRAINING_LOSS, *BASIC_FEATURES, *PARTIAL_TRAINING}.intersection(wrapped.features)
        data_options |= set(wrapped.data_options)

    if isinstance(learner, SupportsGradients) and isinstance(learner, SupportsRepresentations):
        features.add(Feature.REPRESENTATIONS)
    elif isinstance(learner, SupportsRepresentations):  # enough for kNN-Per, which only reads them
        assumed.add(Feature.REPRESENTATIONS)
    if isinstance(learner, SupportsPredict) and isinstance(learner, SupportsSplit):
        features.add(Feature.SPLIT_TRAINING)

    record = Capabilities(
        features=features,
        optimizer=_describe_optimizer(learner),
        settings=_read_settings(learner),
        data_options=data_options,
        lazy_data="unsupported" if wrapped is None else wrapped.lazy_data,
        uses_dp_sgd=uses_dp_sgd(learner),
        has_local_tensors=has_local_tensors(learner),
        assumed=assumed,
    )
    return replace(record, emulated=_list_emulated_features(learner, record))


def _list_emulated_features(learner: Any, record: Capabilities) -> set[Feature]:
    """Return the features that the engine can provide from outside the learner."""
    if uses_dp_sgd(learner):
        return set()

    emulated = set()
    if PARTIAL_TRAINING.issubset(record.features):
        emulated.add(Feature.LOGIT_OFFSETS)

    has_single_rate = record.optimizer is not None and not record.optimizer.has_layer_rates
    if has_single_rate and isinstance(learner, SupportsGradients):
        emulated.add(Feature.STEP_RULE)
    return emulated


def _describe_optimizer(learner: Any) -> OptimizerInfo | None:
    """Return the learner's optimizer, if it is one of Hansa's."""
    optimizer = find_declaration(getattr(learner, "optimizer", None), "describe", OptimizerInfo)
    if optimizer is None:
        return None

    has_layer_rates = bool(getattr(learner, "layer_lr_scales", None) or getattr(learner, "unfreeze_at_round", None))
    return replace(optimizer, has_layer_rates=has_layer_rates)


def _read_settings(learner: Any) -> dict[str, TrainingSetting]:
    """Return the training settings that the learner has under their usual names."""
    parameters = get_signature(type(learner).__init__).parameters

    kinds: dict[str, type] = {"batch_size": int, "epochs": int}
    if _describe_optimizer(learner) is not None:
        kinds = {"optimizer": type(learner.optimizer), **kinds}

    settings = {}
    for name, kind in kinds.items():
        value = getattr(learner, name, None)
        if not isinstance(value, kind):  # such as batch_size = "auto", whose meaning only the learner knows
            continue

        default = parameters[name].default if name in parameters else getattr(type(learner), name, None)
        if not isinstance(default, kind):
            default = _USUAL_DEFAULTS.get(name)
        settings[name] = TrainingSetting(value, value == default)

    return settings
