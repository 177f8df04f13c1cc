"""The requests by which an operator releases a fleet's models, and gateways get them; from protocol 4 on."""

from __future__ import annotations

from typing import Annotated, Final

import msgspec

from hansa.core.message import Message

LONG_POLL_SECONDS: Final = 20.0
"""The longest time for which the hub holds a :class:`NextModel` while it has no newer release."""

_Short = Annotated[str, msgspec.Meta(max_length=64)]
_Number = Annotated[int, msgspec.Meta(ge=0, le=2**53)]


class ReleaseModel(Message, frozen=True):
    """An operator's request to release the model of a run to devices, from protocol 4 on.

    Args:
        run: the run's ID or a unique prefix of it; empty to only list the models.
    """

    tag = "hansa.api.release-model/1"
    discloses = "only the caller's identity"

    run: _Short


class FleetModel(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A run's model that the hub keeps for the devices of a population.

    Args:
        population: the devices for which it is meant.
        run, name: the ID and the name of its run, which may have been deleted.
        round: the number of rounds for which it was trained.
        sequence: the number of its latest release; 0 if it has had none.
        is_current: whether it is the newest release with its interface, so that gateways serve it.
    """

    population: str
    run: str
    name: str
    round: int
    sequence: int
    is_current: bool


class FleetModels(Message, frozen=True):
    """The models that the hub keeps for devices.

    Args:
        models: all of them, newest release first.
    """

    tag = "hansa.api.fleet-models/1"
    discloses = "which runs have trained a model for devices, and which of them are released"

    models: tuple[FleetModel, ...]


class NextModel(Message, frozen=True):
    """A gateway's request for the first current release that it lacks, from protocol 4 on.

    Args:
        after: the highest sequence number that it has.
        seconds: how long the hub waits if it has no higher one.
    """

    tag = "hansa.api.next-model/1"
    discloses = "that the caller is a gateway, and its newest release"

    after: _Number
    seconds: Annotated[float, msgspec.Meta(ge=0, le=LONG_POLL_SECONDS)] = LONG_POLL_SECONDS


class SignedModel(Message, frozen=True):
    """A release, as gateways serve it.

    Args:
        envelope: the JSON of the signed model; empty if there is no newer release.
    """

    tag = "hansa.api.signed-model/1"
    discloses = "a released model's description, which every admitted device may download"

    envelope: bytes


class ReadModelBlob(Message, frozen=True):
    """A gateway's request for one part of a released model's file, from protocol 4 on.

    Args:
        sha256: the file's digest.
        part: the index of the part, from 0. A part has at most 2^20 bytes.
    """

    tag = "hansa.api.read-model-blob/1"
    discloses = "that the caller is a gateway that lacks this file"

    sha256: _Short
    part: _Number
