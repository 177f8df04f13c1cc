"""Derives the records of a learner from the attributes by which learners of earlier releases declared them."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from typing import Any, Final

from hansa._compat.declarations import WORK_FEATURES, defines
from hansa.core.capabilities.data_options import OPTIONS
from hansa.core.capabilities.features import BASIC_FEATURES, PARTIAL_TRAINING, Feature
from hansa.core.capabilities.learner_facts import LearnerFacts
from hansa.core.capabilities.lookup import ADAPT_CAPABILITIES, ADAPT_LEARNER_FACTS
from hansa.core.capabilities.optimizer import OptimizerInfo
from hansa.core.capabilities.records import Capabilities, TrainingSetting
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

_WORK_SPELLINGS: Final = {"gradient_correction": "linear", "lr_scale": "learning_rate"}
_USUAL_DEFAULTS: Final = {"batch_size": 32, "epochs": 1}
"""The defaults of Hansa's learners, which stand in for those of a wrapper that has none of its own."""


def adapt_learner_facts(learner: object) -> LearnerFacts:
    """Return the facts of another package's learner. A record that it only inherits would miss the attributes that it adds."""
    # A server asks in every round, so the cheaper test comes first.
    has_own_method = hasattr(learner, "facts") and defines(learner, "facts")
    declared = find_declaration(learner, "facts", LearnerFacts) if has_own_method else None
    if declared is not None:
        return declared

    # Either of these may be an array, which has no truth value.
    classes = getattr(learner, "classes", True)
    class_weights = getattr(learner, "class_weights", None)

    # Other learners may compute their weights under the name `params`.
    grows_trees = hasattr(learner, "grow")

    return LearnerFacts(
        loss=getattr(learner, "loss", None),
        metrics=getattr(learner, "metrics", None),
        expects_classes=hasattr(learner, "classes") and not hasattr(learner, "loss"),
        infers_classes=isinstance(classes, int | Sequence | None) and not classes,
        infers_loss=getattr(learner, "infers_loss", False),
        reads_float64=getattr(learner, "reads_float64", False),
        tree_params=getattr(learner, "params", {}) if grows_trees else {},
        needs_initial_model=not getattr(learner, "server_builds", True),
        skips_own_masking=getattr(learner, "skip_secagg_mod", False),
        entry_point=getattr(learner, "entry", ""),
        bundled_table=getattr(learner, "table", None),
        list_devices=partial(_list_devices, learner),
        optimizer=getattr(learner, "optimizer", None),
        batch_size=getattr(learner, "batch_size", None),
        epochs=getattr(learner, "epochs", None),
        steps=getattr(learner, "steps", None),
        drop_last=getattr(learner, "drop_last", False),
        max_grad_norm=getattr(learner, "max_grad_norm", None),
        layer_lr_scales=getattr(learner, "layer_lr_scales", {}),
        unfreeze_at_round=getattr(learner, "unfreeze_at_round", {}),
        keep_optimizer=getattr(learner, "keep_optimizer", False),
        precision=getattr(learner, "precision", None) or "float32",
        has_dp_sgd=getattr(learner, "dp_sgd", None) is not None,
        balances_classes=isinstance(class_weights, str) and class_weights == "balanced",
    )


def _list_devices(learner: Any) -> list[str]:
    """Return the devices of a learner and its head. This waits until it is needed, since a property may start CUDA."""
    parts: list[Any] = [learner, getattr(learner, "head", None)]
    return [str(part.device) for part in parts if hasattr(part, "device")]


def adapt_capabilities(learner: Any, record: Capabilities | None) -> Capabilities:
    """Return the record of another package's learner, given what its method ``capabilities`` returns, if it has one."""
    if record is None:
        return _derive_capabilities(learner)

    has_own_training = defines(learner, "fit") or defines(learner, "fit_many")
    if defines(learner, "capabilities") or not has_own_training:
        return record

    # A subclass of a built-in learner inherits its record, but its own training may predate step rules and offsets.
    inherited = {Feature.STEP_RULE, Feature.LOGIT_OFFSETS}.intersection(record.features)
    emulated = inherited.intersection(_list_emulated_features(learner, record.optimizer))
    return replace(record, features=set(record.features) - emulated, emulated={*record.emulated, *emulated})


def _derive_capabilities(learner: Any) -> Capabilities:
    """Return the record of a learner that has no method ``capabilities``."""
    features: set[Feature] = set()
    assumed: set[Feature | str] = set()

    declared_work = getattr(learner, "supported_work", None)
    if declared_work is None:
        assumed |= BASIC_FEATURES
    else:
        names = [_WORK_SPELLINGS.get(name, name) for name in declared_work]
        features |= {WORK_FEATURES[name] for name in names if name in WORK_FEATURES}

    if getattr(learner, "trains_parts", False):
        features |= PARTIAL_TRAINING
    if not getattr(learner, "chooses_evaluation_data", False):
        features.add(Feature.TRAINING_LOSS)
    if isinstance(learner, SupportsGradients) and isinstance(learner, SupportsRepresentations):
        features.add(Feature.REPRESENTATIONS)
    elif isinstance(learner, SupportsRepresentations):  # enough for kNN-Per, which only reads them
        assumed.add(Feature.REPRESENTATIONS)
    if isinstance(learner, SupportsPredict) and isinstance(learner, SupportsSplit):
        features.add(Feature.SPLIT_TRAINING)

    # This one is neither inherited nor delegated: a subclass or wrapper may treat the result of `fit` as an update.
    if vars(type(learner)).get("can_return_model", False):
        features.add(Feature.RETURNS_MODEL)

    data_options = {"weight"} if isinstance(learner, SupportsSampleWeights) else set()
    if defines(learner, "supported_options"):
        data_options |= set(learner.supported_options) - {"weight"}
    else:
        assumed |= OPTIONS.keys() - {"weight"}

    optimizer = _describe_optimizer(learner)
    return Capabilities(
        features=features,
        emulated=_list_emulated_features(learner, optimizer),
        optimizer=optimizer,
        settings=_read_settings(learner),
        data_options=data_options,
        lazy_data="preferred" if getattr(learner, "reads_local_data", False) else "unsupported",
        uses_dp_sgd=uses_dp_sgd(learner),
        has_local_tensors=has_local_tensors(learner),
        assumed=assumed,
    )


def _list_emulated_features(learner: Any, optimizer: OptimizerInfo | None) -> list[Feature]:
    """Return the features for which earlier releases ran their own steps on the learner, or shifted its biases."""
    if uses_dp_sgd(learner):
        return []

    trains_parts = getattr(learner, "trains_parts", False)
    emulated = [Feature.LOGIT_OFFSETS] if trains_parts else []
    if optimizer is not None and not optimizer.has_layer_rates:
        # pFedMe needed no method `gradient`, because one step of plain SGD reveals the gradient too.
        is_plain_sgd = not optimizer.has_state and not optimizer.weight_decay
        has_constant_rate = optimizer.schedule_unit in (None, "rounds")
        if isinstance(learner, SupportsGradients) or (trains_parts and is_plain_sgd and has_constant_rate):
            emulated.append(Feature.STEP_RULE)

    return emulated


def _describe_optimizer(learner: Any) -> OptimizerInfo | None:
    """Return the learner's optimizer, if it is one of Hansa's."""
    optimizer = find_declaration(getattr(learner, "optimizer", None), "describe", OptimizerInfo)
    if optimizer is None:
        return None

    has_layer_rates = bool(getattr(learner, "rates", None) or getattr(learner, "unfreezes", None))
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


ADAPT_CAPABILITIES.provide(adapt_capabilities)
ADAPT_LEARNER_FACTS.provide(adapt_learner_facts)
