"""The attributes by which components declared their support before ``capabilities`` and ``requirements``.

For a component of another package, the records are derived from these attributes: here for a protocol, and in
:mod:`hansa._compat.facts.learners` for a learner. For Hansa's own classes, which now have only
the records, :mod:`hansa._compat.former_attributes` derives the attributes in turn.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import Any, Final

from hansa.core.capabilities.data_options import OPTIONS
from hansa.core.capabilities.features import PARTIAL_TRAINING, Feature
from hansa.core.capabilities.lookup import ADAPT_REQUIREMENTS
from hansa.core.capabilities.records import Requirements
from hansa.core.introspection import find_declaration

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

_BASE_PACKAGES: Final = ("hansa.", "abc", "typing", "builtins")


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


ADAPT_REQUIREMENTS.provide(adapt_requirements)
