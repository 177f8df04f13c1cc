"""Conflicts over the data: options that a component would ignore, and lazy data that a component cannot read."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Final

from hansa.core.capabilities.data_options import OPTIONS
from hansa.core.capabilities.feature_conflicts import list_emulated_features
from hansa.core.capabilities.finding import Conflict
from hansa.core.capabilities.records import Capabilities, Requirements

_LOAD_ARRAYS: Final = "load the data with hs.data.arrays, or from an npz, csv or parquet source"


def compare_data_option(
    name: str, required: Sequence[Requirements], offered: Capabilities | None
) -> Iterator[Conflict]:
    """Report an option of the data that the protocol or the learner would ignore."""
    option = OPTIONS[name]
    components: dict[str, Sequence[Requirements | Capabilities]] = {"protocol": required}
    if option.needs_learner and offered is not None:
        components["learner"] = [offered]

    for kind, records in components.items():
        if any(name in record.data_options for record in records):
            continue

        subject = f"the {kind} {records[0].name}"
        if any(name in record.assumed for record in records):
            if not option.is_harmless:
                message = f"{subject} does not declare whether it supports {option.setting}, and may ignore that"
                yield Conflict("warning", "option.undeclared", name, f"{message}; list {name!r} in its data_options")
        elif option.is_harmless:
            message = f"{subject} does not use {option.setting}; {option.remedy}"
            yield Conflict("warning", "option.unused", name, message)
        else:
            message = f"{subject} does not support {option.setting}; {option.remedy}"
            yield Conflict("error", "option.unsupported", name, message)


def check_missing_loader(required: Sequence[Requirements]) -> Iterator[Conflict]:
    """Report an algorithm that must open data which only the user's own code can read."""
    for requirements in required:
        if requirements.opens_data:
            message = (
                f"{requirements.name} {requirements.opens_data}, but only your own code can read this data; pass loader="
                " to hs.data.local, or bind a 'loader:' or 'folder:' source"
            )
            yield Conflict("error", "data.no_loader", "protocol", message)


def explain_array_need(required: Requirements, offered: Capabilities) -> str:
    """Return why an algorithm cannot run on lazy data with this learner, as a predicate; empty if it can."""
    if required.needs_arrays:
        return required.needs_arrays

    emulated = [feature.value for feature in list_emulated_features(required, offered)]
    return f"provides {' and '.join(emulated)} in the learner's place" if emulated else ""


def check_lazy_data(required: Sequence[Requirements], offered: Capabilities) -> Iterator[Conflict]:
    """Report a learner or protocol that needs arrays, for data that is read lazily."""
    if offered.lazy_data == "unsupported":
        if offered.limited_by:
            subject = f"the learner {offered.name} with {offered.limited_by}"
            remedy = "remove that setting"
        else:
            subject = f"the learner {offered.name}"
            remedy = "use Torch, TorchLoop or a script"
        message = f"{subject} needs arrays, but the data is read lazily; {remedy}, or {_LOAD_ARRAYS}"
        yield Conflict("error", "data.lazy", "learner", message)

    for requirements in required:
        reason = explain_array_need(requirements, offered)
        if reason:
            message = (
                f"{requirements.name} needs arrays, because it {reason}, but the learner"
                f" {offered.name} reads this data lazily; {_LOAD_ARRAYS}"
            )
            yield Conflict("error", "data.lazy", "protocol", message)
