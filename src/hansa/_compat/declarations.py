"""The attributes by which components declared their support before ``capabilities`` and ``requirements``.

For a component of another package, the records are derived from these attributes. For Hansa's own classes, which now have only
the records, :mod:`hansa._compat.former_attributes` derives the attributes in turn.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import Any, Final

from hansa.core.capabilities.data_options import OPTIONS
from hansa.core.capabilities.features import BASIC_FEATURES, PARTIAL_TRAINING, Feature
from hansa.core.capabilities.optimizer import OptimizerInfo
from hansa.core.capabilities.records import Capabilities, Requirements, TrainingSetting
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

WORK_FEATURES: Final[Mapping[str, Feature]] = {
    "proximal": Feature.PROXIMAL_TERM,
    "linear": Feature.GRADIENT_CORRECTION,
    "epochs": Feature.EPOCHS,
    "steps": Feature.STEPS,
    "full_batch": Feature.FULL_BATCH,
    "learning_rate": Feature.LR_SCALE,
    "traces_sgd": Feature.STEP_SIZES,
    "reports_gradient": Feature.MEAN_GRADIENT,
}
"""The feature behind each entry of a learner's ``supported_work``."""

_WORK_SPELLINGS: Final = {"gradient_correction": "linear", "lr_scale": "learning_rate"}
_BASE_PACKAGES: Final = ("hansa.", "abc", "typing", "builtins")
_USUAL_DEFAULTS: Final = {"batch_size": 32, "epochs": 1}
"""The defaults of Hansa's learners, which stand in for those of a wrapper that has none of its own."""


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


def adapt_requirements(protocol: Any, records: list[Requirements]) -> list[Requirements]:
    """Return the records of another package's protocol, amended by the attributes that its own classes define."""
    declared = find_declaration(protocol, "requirements", Requirements)
    if declared is not None and defines(protocol, "requirements"):
        return records

    assumed: set[Feature | str] = set()
    if defines(protocol, "supported_options"):
        records = [replace(record, data_options=protocol.supported_options) for record in records]
    else:
        assumed |= OPTIONS.keys()

    own, *shared = records
    if defines(protocol, "reads_rows"):
        own = replace(own, needs_arrays=protocol.reads_rows)
    elif defines(protocol, "roles") or defines(protocol, "algorithm"):
        assumed.add("lazy")  # its code may read the rows

    if defines(protocol, "algorithm"):  # it may replace the hooks whose needs it inherits from a built-in protocol
        assumed.update(own.features)
        if own.optimizer is not None:
            own = replace(own, optimizer=replace(own.optimizer, is_advisory=True))

    allows_local_tensors = own.allows_local_tensors or defines(protocol, "list_personal_layers")
    return [replace(own, assumed=assumed, allows_local_tensors=allows_local_tensors), *shared]


def derive_attribute(name: str, component: Any) -> Any:
    """Return the value that a former property of one of Hansa's own classes would have."""
    if hasattr(component, "requirements") and not hasattr(component, "fit"):
        own = find_declaration(component, "requirements", Requirements) or Requirements()
        records = [own, *getattr(component, "shared_requirements", tuple)()]
        if name == "reads_rows":
            return records[0].needs_arrays
        return tuple(dict.fromkeys(option for record in records for option in record.data_options))

    capabilities = component.capabilities()
    features = capabilities.features
    values = {
        "supported_options": tuple(option for option in capabilities.data_options if option != "weight"),
        "supported_work": frozenset(work for work, feature in WORK_FEATURES.items() if feature in features),
        "trains_parts": PARTIAL_TRAINING.issubset(features),
        "chooses_evaluation_data": Feature.TRAINING_LOSS not in features,
        "reads_rows": capabilities.limited_by,
    }
    return values[name]


def defines(component: object, name: str) -> bool:
    """Return whether one of the component's classes outside Hansa defines the attribute."""
    external_classes = [kind for kind in type(component).__mro__ if not kind.__module__.startswith(_BASE_PACKAGES)]
    return any(name in vars(kind) for kind in external_classes)
