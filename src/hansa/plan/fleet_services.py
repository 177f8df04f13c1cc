"""What the commands need for a fleet's plan: its duration, advice on its settings, and the export of its model."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final, TypeAlias, final

from hansa.core.message import Message
from hansa.core.protocol import Protocol
from hansa.core.services import Service
from hansa.plan.plan import Plan

DESCRIBE_ROUNDS: Final[Service[Callable[[Protocol, int | None], list[str]]]] = Service("hansa.fleet.protocols.duration")
"""Returns sentences on the duration of a fleet's rounds, given the app's daily users if they are known."""


LIST_SUBMISSION_NOTES: Final[Service[Callable[[Plan], list[str]]]] = Service("hansa.fleet.protocols.advice")
"""Returns sentences on the devices, the time and the app's policy that a fleet's run needs."""


_DescribeNorms: TypeAlias = Callable[[Plan, Iterable[Message], int, float], str]
DESCRIBE_NORMS: Final[Service[_DescribeNorms]] = Service("hansa.fleet.protocols.advice")
"""Compares a simulation's updates with its noise, given the parties' states, the model's size and a round's reports."""


@final
@dataclass(frozen=True, kw_only=True)
class TrialExport:
    """What the export of a model for devices would give.

    Args:
        training_bytes: the size of the training graph.
        prefix_bytes: the size of the prefix; 0 without one.
        warnings: what the app's developer must know.
    """

    training_bytes: int
    prefix_bytes: int
    warnings: list[str]


TRY_EXPORT: Final[Service[Callable[[Plan], TrialExport]]] = Service("hansa.remote.fleet_export")
"""Exports a plan's model without writing it, and raises ``ConfigError`` if devices cannot train it."""


_WriteExport: TypeAlias = Callable[[Plan, str, Path, Callable[[str], None]], tuple[dict[str, Any], dict[str, str]]]
WRITE_EXPORT: Final[Service[_WriteExport]] = Service("hansa.remote.fleet_export")
"""Takes a plan, its label, a folder and ``notify``. Writes the export, and returns the hub's ``[learner]`` and ``[inputs]``."""
