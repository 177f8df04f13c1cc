"""The messages that all protocols share: reports to the run's owner, withdrawals, and a local owner's requests."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

import msgspec

from hansa.core.codes import Code
from hansa.core.message import CONTROL, Message
from hansa.core.round_notes import RoundNote
from hansa.core.tensor import Tensor
from hansa.core.update import Credit

OBSERVER: Final = "observer"
"""The party that represents the run's owner. It receives :class:`Progress` and sends nothing."""

OWNER: Final = "owner"
"""The sender name of a party's local owner, whose requests reach the running program. Replies stay on that machine."""


class Quarantined(Code, frozen=True, tag="quarantined"):
    """The update was excluded because its party is in quarantine."""

    since_round: int
    strikes: float

    def __str__(self) -> str:
        return f"it is in quarantine since round {self.since_round:g}, with {self.strikes:.1f} strikes"


VERDICT_CODES: Final[tuple[type[Code], ...]] = (Quarantined,)
"""The codes that the reason of a :class:`Verdict` may have. They travel beside it, in version 2 of a progress report."""


class Verdict(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A robust aggregator's assessment of one contribution.

    Args:
        score: the update's distance to the aggregate, divided by the round's median distance.
        used: whether the update influenced the aggregate.
        reason: why an earlier stage excluded the update; empty if none did.
    """

    score: float
    used: bool = True
    reason: str = ""


class Progress(Message, frozen=True):
    """A protocol's report to the run's owner after each round.

    Args:
        round: the round number; 0 before the first round.
        metrics, parties: the means over the parties or the metrics on a central test set, and each evaluated party's own.
        note: a human-readable remark.
        verdicts, credits: each contributor's verdict by a robust aggregator, and its credit if the plan values contributions.
        invited: for each invited party, why its update is missing from the aggregate; empty if it is included.
        model: the hex SHA-256 of the parameters after the round; empty if the protocol has no model at that point.
        details: by contributor, the code of its verdict's reason. A contributor without a code is omitted.
        notes: the single notes that ``note`` joins.
    """

    tag = "hansa.progress/1"
    discloses = (
        "a round's averaged metrics, a hash of the model, who was asked and answered, the metrics of each party that was evaluated, and each"
        " contributor's score by a robust rule and credit by the plan's attribution, to the owner of the run"
    )
    plain_contents = ("progress reports, with any metrics that the run computes and who took part",)

    round: int
    metrics: dict[str, float]
    parties: dict[str, dict[str, float]] = {}
    note: str = ""
    verdicts: dict[str, Verdict] = {}
    invited: dict[str, str] = {}
    model: str = ""
    credits: dict[str, Credit] = {}
    details: dict[str, bytes] | msgspec.UnsetType = msgspec.UNSET
    notes: tuple[RoundNote, ...] | msgspec.UnsetType = msgspec.UNSET


MAX_LISTED_PARTIES = 200
"""The maximum number of parties that a round's report lists by name."""


class Numbered(Message, frozen=True):
    """The base class of messages that belong to a round."""

    round: int


GONE: Final = "it has left the run"
"""The reason in the :class:`Withdraw` that the runtime sends on behalf of a party that has left permanently."""


class Withdraw(Numbered, frozen=True):
    """A party's notice that it will not contribute to a round."""

    tag = "hansa.withdraw/1"
    discloses = "that this party could not take part in this round, and the kind of the error"
    content_kind = "control"

    reason: str


class Excused(Numbered, frozen=True):
    """The aggregator's notice that a round needs nothing more from the receiver, which can stop waiting."""

    tag = "hansa.excused/1"
    discloses = "that the round needs nothing more from this party"
    plain_contents = (CONTROL,)


# Messages between a party's owner and its running program. A runtime creates and delivers them without knowing the
# protocol; a role opts in by listing them in ``receives`` with the sender ``OWNER``.


class Release(Message, frozen=True):
    """A command from the aggregator's owner to release a party from quarantine."""

    tag = "hansa.release/1"
    discloses = "nothing: it stays with the aggregator"

    party: str


class PredictionRequest(Numbered, frozen=True):
    """An inference request from the owner of the guest to its running prediction service.

    Args:
        round: a request id that the answer repeats.
        ids: for each row, the value of each id column.
    """

    tag = "hansa.prediction-request/1"
    discloses = "nothing: it stays with the guest"

    ids: list[list[str]]


class RowRequest(PredictionRequest, frozen=True):
    """A request that carries the guest's own values, so that its ids need not be in the guest's table.

    Args:
        rows: for each id, the values of the guest's columns as its table would hold them; None for a missing one.
    """

    tag = "hansa.row-request/1"

    rows: list[dict[str, str | bool | int | float | None]]


class PredictionAnswer(Numbered, frozen=True):
    """The response to a :class:`PredictionRequest`.

    Args:
        values: the prediction for each id, laid out as in :class:`~hansa.vertical.Predictions`. NaN marks a missing
            prediction; the tensor is empty if the whole request failed.
        problem: why predictions are missing; empty if none is.
    """

    tag = "hansa.prediction-answer/1"
    discloses = "nothing: it stays with the guest"

    values: Tensor
    problem: str = ""

    @property
    def warning(self) -> str:
        """Why the predictions are doubtful, such as an unknown category; empty if they are not."""
        return ""


class ScorecardAnswer(PredictionAnswer, frozen=True, kw_only=True):
    """The response of a scorecard, if it has a prediction for at least one id.

    Args:
        points: the score of each id, which is NaN where the prediction is.
        reasons: the reason codes of each id, the costliest first. They are single columns, of the guest and of the hosts
            in ``share_reasons``.
        shortfalls: the points that the columns of all other hosts together cost each id, which are negative if they raise
            its score. The one key names those hosts, as in ``bureau+shop``. It is empty if there is no such host.
    """

    tag = "hansa.scorecard-answer/1"

    points: Tensor
    reasons: list[list[str]]
    shortfalls: dict[str, Tensor] | msgspec.UnsetType = msgspec.UNSET


class RowAnswer(PredictionAnswer, frozen=True, kw_only=True):
    """The response to a :class:`RowRequest`. It has no entry for any id if the whole request failed.

    Args:
        missing_at: for each id, the hosts that lack it.
        points, reasons, shortfalls: as in :class:`ScorecardAnswer`; None and empty for another model.
        warning: the values of the request that the model does not know, and any fault of the guest's table. The rows
            have a prediction all the same.
    """

    tag = "hansa.row-answer/1"

    missing_at: list[list[str]] = []
    points: Tensor | None = None
    reasons: list[list[str]] = []
    shortfalls: dict[str, Tensor] | msgspec.UnsetType = msgspec.UNSET
    warning: str = ""


class ExportRequest(Numbered, frozen=True):
    """An owner's question whether its prediction service holds an export back. With ``accept``, it accepts that export."""

    tag = "hansa.export-request/1"
    discloses = "nothing: it stays with the party"

    accept: bool


class ExportStatus(Numbered, frozen=True):
    """The response to an :class:`ExportRequest`.

    Args:
        version: the fingerprint of the held export; empty if none is held.
        jumps: how it differs from the last accepted one.
        is_accepted: whether the request has accepted it.
    """

    tag = "hansa.export-status/1"
    discloses = "nothing: it stays with the party"

    version: str = ""
    jumps: str = ""
    is_accepted: bool = False


@dataclass(frozen=True)
class View:
    """A party's view, as in the MPC literature: its own data and the messages that it received, in order.

    Privacy claims are statements about views, and tests assert on them.
    """

    party: str
    messages: Sequence[tuple[str, Message]]

    def of(self, kind: type[Message]) -> list[Message]:
        """Return the received messages of one class."""
        return [message for _, message in self.messages if type(message) is kind]
