"""Which of its settings a plan keeps when a grid chooses another protocol or learner by name."""

from __future__ import annotations

import warnings
from collections.abc import Iterable

from hansa.config import schema


def select_kept_settings(part: str, old_kind: type, new_kind: type, settings: Iterable[str]) -> list[str]:
    """Return those of the old component's settings that carry over to the new one, and warn of the others.

    A setting carries over if the new component has it too. The exception is an algorithm's own hyperparameter, because an
    equal name does not give it an equal meaning: FedProx's ``mu`` is not MOON's.

    Args:
        part: ``"protocol"`` or ``"learner"``.
        old_kind, new_kind: the components' classes.
        settings: those that the plan sets.
    """
    if new_kind is old_kind:
        return list(settings)

    shared_fields = {field.name for field in schema.list_setting_fields(new_kind)}
    if part == "protocol":
        shared_fields -= _list_hyperparameters(old_kind) & _list_hyperparameters(new_kind)

    kept_settings = []
    for setting in settings:
        if setting in shared_fields:
            kept_settings.append(setting)
        else:
            warnings.warn(
                f"{part}.{setting} belongs to the plan's '{schema.display_name(old_kind)}', so"
                f" '{schema.display_name(new_kind)}' runs without it",
                stacklevel=2,
            )
    return kept_settings


def _list_hyperparameters(kind: type) -> set[str]:
    """Return the fields that an algorithm adds to those of its base class; none if no base class defines its rounds."""
    inherited = {name for base in kind.__mro__[1:] for name in getattr(base, "__dataclass_fields__", ())}
    if "rounds" not in inherited:
        return set()
    return {field.name for field in schema.list_setting_fields(kind)} - inherited
