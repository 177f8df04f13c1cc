"""What the commands need for a fleet's plan: its duration, advice on its settings, and the export of its model."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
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


@final
@dataclass(frozen=True, kw_only=True)
class FleetOutcome:
    """What a fleet's simulation shows about its settings.

    Args:
        states: the parties' final states. That of a device has the norm of its last update.
        size: the number of trained parameters.
        rounds: the metrics of each round, in order.
    """

    states: Iterable[Message]
    size: int
    rounds: Sequence[Mapping[str, float]]


LIST_ADVICE: Final[Service[Callable[[Plan, FleetOutcome], list[tuple[str, str]]]]] = Service(
    "hansa.fleet.protocols.advice"
)
"""Returns the summary's lines on a fleet's updates, its server's step and its bound on the loss, each with a label."""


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


@final
@dataclass(frozen=True, kw_only=True)
class WrittenExport:
    """What changes in a fleet's plan once its model is exported.

    Args:
        learner, inputs: the tables that replace the plan's own.
        protocol_settings: the values of those settings in ``[protocol]`` that depend on the model.
    """

    learner: dict[str, Any]
    inputs: dict[str, str]
    protocol_settings: dict[str, float]


_WriteExport: TypeAlias = Callable[[Plan, str, Path, Callable[[str], None]], WrittenExport]
WRITE_EXPORT: Final[Service[_WriteExport]] = Service("hansa.remote.fleet_export")
"""Takes a plan, its label, a folder and ``notify``, and writes the export into that folder."""
