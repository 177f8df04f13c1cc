"""The requests by which an operator releases a fleet's models, and gateways get them."""

from __future__ import annotations

from typing import Annotated, Final

import msgspec

from hansa.core.message import Message
from hansa.core.party.intake import DeviceScore

LONG_POLL_SECONDS: Final = 20.0
"""The longest time for which the hub holds a :class:`NextModel` while it has no newer release."""
UPLOAD_NAME: Final = "model"
"""The name of the file that follows a :class:`ReleaseFile`."""
MAX_NAME_LENGTH: Final = 64

_Short = Annotated[str, msgspec.Meta(max_length=MAX_NAME_LENGTH)]
_Number = Annotated[int, msgspec.Meta(ge=0, le=2**53)]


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


class ReleaseRound(Message, frozen=True):
    """An operator's request to release the model of one round to devices.

    Args:
        run: the run's ID or a unique prefix of it; empty to only list the models.
        round: the round; None for the run's latest.
    """

    tag = "hansa.api.release-round/1"
    discloses = "only the caller's identity"

    run: _Short
    round: _Number | None


class ReleaseFile(Message, frozen=True):
    """An operator's request to Submit to release a model without a run. The file ``model`` follows.

    Args:
        name: the name under which the hub lists the model.
        digest: ``sha256:`` and the digest of the file, which is a frame of ``hansa.fleet.model-offer/1``.
    """

    tag = "hansa.api.release-file/1"
    discloses = "the model, which every admitted device may then download"

    name: _Short
    digest: Annotated[str, msgspec.Meta(max_length=71)]


class FindServed(Message, frozen=True):
    """A submitter's request for the models that apps get, without their names.

    Args:
        population: the apps' population.
    """

    tag = "hansa.api.find-served/1"
    discloses = "the population on which the caller wants to train"

    population: _Short


class ScoredModel(FleetModel, frozen=True, omit_defaults=True):
    """A model that the hub keeps, with what it knows of its quality.

    Args:
        population, run, name, round, sequence, is_current: as in a :class:`FleetModel`.
        score: the devices' measurement of it, or else of the last model before it that they have measured.
        held: why the hub has held it back; empty if it has not.
    """

    score: DeviceScore | None = None
    held: str = ""


class ScoredModels(Message, frozen=True):
    """The answer to a :class:`ReleaseRound`.

    Args:
        models: the releases, newest first, and then each run's latest model if it is not released.
    """

    tag = "hansa.api.scored-models/1"
    discloses = "which runs have a model for devices, which of them are released, and the devices' noised metrics"

    models: tuple[ScoredModel, ...]


class NextModel(Message, frozen=True):
    """A gateway's request for the first current release that it lacks.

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
    """A gateway's request for one part of a released model's file.

    Args:
        sha256: the file's digest.
        part: the index of the part, from 0. A part has at most 2^20 bytes.
    """

    tag = "hansa.api.read-model-blob/1"
    discloses = "that the caller is a gateway that lacks this file"

    sha256: _Short
    part: _Number
