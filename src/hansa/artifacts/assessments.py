"""The assessments of a run's final model, as its status stores them."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any, Final

import msgspec

from hansa.core.assessment import Assessment

_KEY: Final = "assessments"


def store_assessments(assessments: Iterable[Assessment]) -> dict[str, Any]:
    """Return the entry of a run's status with the last assessment of each source; empty if there is none."""
    by_source = {assessment.source: assessment for assessment in assessments}
    if not by_source:
        return {}

    return {_KEY: msgspec.json.decode(msgspec.json.encode(list(by_source.values())))}


def read_assessments(status: Mapping[str, Any]) -> list[Assessment]:
    """Return the assessments in a run's status; none if they are missing or malformed."""
    try:
        return msgspec.convert(status.get(_KEY, []), list[Assessment])
    except msgspec.ValidationError, UnicodeEncodeError:
        return []
