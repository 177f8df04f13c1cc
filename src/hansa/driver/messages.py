"""The messages and saved states of a run with a driver.

Training and queries use the messages of their own protocols. The field ``round`` of the messages here is the call's
*wire number*; see :class:`~hansa.driver.limits.Limits`.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Final

import msgspec
import numpy as np

from hansa.analytics.disclosure.footprints import Footprint
from hansa.analytics.query import Answer
from hansa.core.disclosure import Released
from hansa.core.message import Message
from hansa.core.params import Params
from hansa.core.patterns.progress import add_notes
from hansa.core.protocol import Numbered, Progress
from hansa.core.round_notes import RoundNote
from hansa.core.tensor import Tensor
from hansa.horizontal.engine.party_state import PartyState


class EvaluateCall(Numbered, frozen=True):
    """The request to evaluate ``params``, with the party's local state after the round ``after_round``."""

    tag = "hansa.driver.evaluate/1"
    discloses = "a model and settings that the driver chose, to every party that is asked to evaluate it"

    after_round: int
    params: Params
    settings: bytes


class PartyMetrics(Numbered, frozen=True):
    """A party's metrics as its output checker released them, with the count ``examples``."""

    tag = "hansa.driver.party-metrics/1"
    discloses = "one party's metrics and counts on its own test examples, to the driver"
    content_kind = "test metrics"

    metrics: Released


class MetricNames(Numbered, frozen=True):
    """The names of the metrics that a party holds ready for a secure sum."""

    tag = "hansa.driver.metric-names/1"
    discloses = "the names of one party's metrics, but not their values"
    plain_contents = ("the names of its metrics",)

    names: list[str]


class SumMetrics(Numbered, frozen=True):
    """The request to contribute the named metrics to a secure sum."""

    tag = "hansa.driver.sum-metrics/1"
    discloses = "the names of the metrics that are summed"

    names: list[str]


class FlowerMessage(Numbered, frozen=True):
    """A ``ServerApp``'s message. ``content`` holds the bytes of its encoded ``RecordDict``, and ``seconds`` is its timeout."""

    tag = "hansa.driver.flower-message/1"
    discloses = "whatever the ServerApp puts into a message"

    message_type: str
    group_id: str
    message_id: str
    content: Tensor
    seconds: float = 3600.0


class FlowerReply(Numbered, frozen=True):
    """A ``ClientApp``'s reply: its encoded ``RecordDict``, or the code and the reason of its error."""

    tag = "hansa.driver.flower-reply/1"
    discloses = "whatever the ClientApp puts into a reply, unchecked, which could be single rows of its data"

    content: Tensor
    error: tuple[int, str] | None = None


class HeldMetrics(Numbered, frozen=True):
    """Metrics that await their secure sum, with the digest of the call for which they were measured."""

    tag = "hansa.driver.held-metrics/1"
    discloses = "nothing: it stays with the party"

    metrics: Released
    binding: bytes


class ClientState(Message, frozen=True):
    """What a party remembers between a driver's calls.

    Args:
        answered: for each kind of call, the last wire number that the party answered, and the agreement of that attempt
            at the run.
        repeatable: the digests of the calls that a new attempt may repeat, by their kind and wire number. It also has a
            key for each name under which a metric has been summed.
        training: the state of the client program of synchronous rounds.
        held: the metrics of the last call, for their sum.
    """

    tag = "hansa.driver.client-state/1"
    discloses = "nothing: it stays with the party"

    answered: dict[str, tuple[int, bytes]] = {}
    repeatable: dict[str, bytes] = {}
    training: PartyState | None = None
    held: HeldMetrics | None = None


_FOOTPRINTS: Final = "@footprints"
_NOTES: Final = "@notes"


class CoordinatorState(Message, frozen=True):
    """The server role's state after a call.

    Args:
        agreement: identifies the attempt at the run that saved it.
        seed: the seed of the driver's global generators.
        parties: the parties when the run began, which a replayed driver must be told again.
        record: the latest round's record. It is reported when the next round begins, since the driver may add to it.
        params: the final model; empty until the driver has returned one.
        calls, rounds, evaluations, samples: the numbers of all calls so far, and of those of each kind.
        answers: the answers to the queries so far.
        checkpoint, checkpoint_call: the bytes of the driver's last checkpoint, and the number of the call that stored it.
        counted, memory: as in :class:`~hansa.horizontal.engine.round.RoundState`. ``memory`` also holds the
            :attr:`footprints` and the :attr:`notes`, because a sixteenth field would change the encoding of this
            released message.
        is_finished: whether the driver has returned.
    """

    tag = "hansa.driver.coordinator-state/1"
    discloses = "nothing: it stays with the coordinator"

    agreement: bytes
    seed: bytes
    parties: list[str]
    record: Progress
    params: Params
    calls: int = 0
    rounds: int = 0
    evaluations: int = 0
    samples: int = 0
    answers: dict[str, Answer] = {}
    checkpoint: Tensor | None = None
    checkpoint_call: int = 0
    counted: dict[str, int] = {}
    memory: dict[str, Tensor] = {}
    is_finished: bool = False

    @property
    def round(self) -> int:
        """The last round, which with ``params`` makes this the state from which personalized models are built."""
        return self.rounds

    @property
    def stage_memory(self) -> dict[str, Tensor]:
        """The state of the aggregation's stages."""
        return {name: tensor for name, tensor in self.memory.items() if name not in (_FOOTPRINTS, _NOTES)}

    @property
    def footprints(self) -> list[Footprint]:
        """The footprints of the exact numbers in ``answers``."""
        if _FOOTPRINTS not in self.memory:
            return []
        return msgspec.msgpack.decode(self.memory[_FOOTPRINTS].array.tobytes(), type=list[Footprint])

    @property
    def notes(self) -> tuple[RoundNote, ...]:
        """The notes of the latest round."""
        if _NOTES not in self.memory:
            return ()
        return msgspec.msgpack.decode(self.memory[_NOTES].array.tobytes(), type=tuple[RoundNote, ...])

    @property
    def report(self) -> Progress:
        """The latest round's record with its notes."""
        return add_notes(self.record, self.notes)


def pack_memory(
    stage_memory: Mapping[str, Tensor], footprints: list[Footprint], notes: Sequence[RoundNote]
) -> dict[str, Tensor]:
    """Return the ``memory`` of a :class:`CoordinatorState`."""
    further = {_FOOTPRINTS: footprints, _NOTES: notes}
    packed = {name: wrap_bytes(msgspec.msgpack.encode(items)) for name, items in further.items() if items}
    return {**stage_memory, **packed}


def wrap_bytes(content: bytes) -> Tensor:
    """Return bytes as a tensor, because a message's other fields are limited in size."""
    return Tensor(np.frombuffer(content, np.uint8))
