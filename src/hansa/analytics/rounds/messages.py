"""The question that the server of a query sends, and the checkpoints of both roles."""

from __future__ import annotations

from msgspec import UNSET, UnsetType

from hansa.analytics.disclosure.footprints import Footprint
from hansa.core.message import Message
from hansa.core.tensor import Tensor
from hansa.presentation.accounting import Accounting


class Question(Message, frozen=True):
    """One exchange of a query.

    Args:
        round: the number of the exchange, starting at 1.
        state: the query's public state, and what :class:`~hansa.analytics.disclosure.output_checks.PublicState` adds to it.
        seconds: the round timeout.
        quorum: the minimum number of answers.
        told: the settings that the aggregation's stages broadcast.
        parties: the number of parties queried.
    """

    tag = "hansa.question/1"
    discloses = "a query's public state, such as histogram edges or the current coefficients"

    round: int
    state: dict[str, Tensor]
    seconds: float
    quorum: int
    told: dict[str, Tensor] = {}
    parties: int = 1


class Inquiry(Message, frozen=True):
    """The server's checkpoint between two rounds.

    Args:
        round: the last completed round.
        state: the query's public state for the next round.
        parties: the contributors to every sum so far. All sums of a query cover the same parties.
        memory: the state of the aggregation stages.
        agreement: identifies the run and the attempt.
        accounting, footprints: those of the answer, once a round has counted the rows.
    """

    tag = "hansa.inquiry/2"
    discloses = "nothing: it stays with the server"

    round: int
    state: dict[str, Tensor]
    parties: list[str]
    memory: dict[str, Tensor] = {}
    agreement: bytes = b""
    accounting: Accounting | UnsetType = UNSET
    footprints: list[Footprint] = []


class LastAnswer(Message, frozen=True):
    """A party's checkpoint under DP or secure aggregation: the last round that it answered."""

    tag = "hansa.last-answer/1"
    discloses = "nothing: it stays with the party"

    round: int
