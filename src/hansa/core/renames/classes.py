"""The former names of a dataclass's fields."""

from __future__ import annotations

import copy
from collections.abc import Mapping
from typing import Any


def list_former_fields(kind: Any, former_names: Mapping[str, str]) -> None:
    """Make ``dataclasses.fields`` list the fields of a dataclass under their former names."""
    fields = [copy.copy(field) for field in kind.__dataclass_fields__.values()]
    for field in fields:
        field.name = former_names.get(field.name, field.name)
    kind.__dataclass_fields__ = {field.name: field for field in fields}
