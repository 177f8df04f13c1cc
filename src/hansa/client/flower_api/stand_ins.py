"""As much of the messages and records of flwr 1.8 as Hansa needs to carry the ``Client`` API of earlier versions."""

from __future__ import annotations

import io
from dataclasses import dataclass, field
from typing import Any

import numpy as np


@dataclass
class Array:
    """A serialized array."""

    dtype: str
    shape: list[int]
    stype: str
    data: bytes

    def numpy(self) -> Any:
        """Return the array, which must be in the NPY format."""
        return np.load(io.BytesIO(self.data), allow_pickle=False)


class ParametersRecord(dict[str, Array]):
    """Named arrays."""


class MetricsRecord(dict[str, Any]):
    """Named numbers."""


class ConfigsRecord(dict[str, Any]):
    """Named values. These versions of flwr do not check their types in a simulation."""


@dataclass
class RecordSet:
    """Named records, by their kind."""

    parameters_records: dict[str, ParametersRecord] = field(default_factory=dict)
    metrics_records: dict[str, MetricsRecord] = field(default_factory=dict)
    configs_records: dict[str, ConfigsRecord] = field(default_factory=dict)


@dataclass
class Context:
    """What a client keeps between messages."""

    state: RecordSet


@dataclass
class Error:
    """The content of a message that reports a failure."""

    code: int
    reason: str


class Metadata:
    """A message's ID. Its other fields are set as attributes."""

    def __init__(self, message_id: str) -> None:
        self._message_id = message_id

    @property
    def message_id(self) -> str:
        """The ID, which the grid assigns as it does in flwr's own class."""
        return self._message_id


@dataclass
class Message:
    """Records or an error, with their metadata."""

    metadata: Metadata
    content: RecordSet | None = None
    error: Error | None = None

    def has_error(self) -> bool:
        """Return whether the message reports a failure."""
        return self.error is not None
