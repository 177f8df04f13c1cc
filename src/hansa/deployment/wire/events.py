"""The codes of a run's events, each with its sentence. A round's event has no code; it carries the progress report.

:mod:`hansa.core.codes` explains how codes are sent and stored.
"""

from __future__ import annotations

from collections.abc import Sequence
from datetime import UTC, datetime
from typing import ClassVar, Final, final

from hansa.core.codes import Code

MAX_LISTED: Final = 8
"""Maximum number of names in a list; the rest are counted."""
_LATEST_TIME: Final = 3e10
"""A POSIX time that every platform can still format."""


def join_names(names: Sequence[str]) -> str:
    """Join names for a sentence, listing at most :data:`MAX_LISTED`.

    >>> join_names(["north", "south", "east"])
    'north, south and east'
    """
    listed = list(names[:MAX_LISTED])
    if len(names) > MAX_LISTED:
        listed.append(f"{len(names) - MAX_LISTED} more")

    if len(listed) < 2:
        return "".join(listed)
    return f"{', '.join(listed[:-1])} and {listed[-1]}"


def explain_late_join(run: str) -> str:
    """Return how to add a party to a run that has started without it."""
    return f"to add a late site, the submitter runs: hansa stop {run[:6]}, then: hansa resume {run[:6]}"


class EventCode(Code, frozen=True):
    """The base class of the codes of events. ``kind`` is the event's category, which decides who may read it."""

    kind: ClassVar[str] = "status"


# Before a run starts.


@final
class Queued(EventCode, frozen=True, tag="queued"):
    """The run entered the queue. `action` is "submitted", "resumed", or "restarted" from the run `earlier_run`."""

    action: str
    by: str
    earlier_run: str = ""

    def __str__(self) -> str:
        origin = f" from run {self.earlier_run}" if self.earlier_run else ""
        return f"{self.action}{origin} by {self.by}; queued"


@final
class PublishedSelected(EventCode, frozen=True, tag="published-selected"):
    """The hub set the plan's `published_constructions_only`, because these invited nodes require it."""

    nodes: tuple[str, ...]

    def __str__(self) -> str:
        return (
            f"the policy of {join_names(self.nodes)} allows only published constructions, so the plan runs with "
            "published_constructions_only = true; it may be slower, or add more noise"
        )


@final
class SchemeSelected(EventCode, frozen=True, tag="scheme-selected"):
    """The hub selected Okamoto-Uchiyama encryption and ECDH-PSI for SecureBoost, which all invited nodes admit."""

    def __str__(self) -> str:
        return 'the plan runs with scheme = "okamoto-uchiyama" and ECDH-PSI, the fastest that all its nodes admit'


@final
class QuorumRaised(EventCode, frozen=True, tag="quorum-raised"):
    """The hub set the quorum of a plan that states none, because its nodes would have refused the default."""

    def __str__(self) -> str:
        return "a round must not end with one site's update, so the plan runs with quorum = 1.0 and waits for both"


@final
class Inviting(EventCode, frozen=True, tag="inviting"):
    """An attempt began, and the hub is sending its offers."""

    def __str__(self) -> str:
        return "inviting parties"


@final
class AwaitingOffline(EventCode, frozen=True, tag="awaiting-offline"):
    """These invited nodes are offline, and have `seconds` to connect."""

    nodes: tuple[str, ...]
    seconds: float

    def __str__(self) -> str:
        verb = "is" if len(self.nodes) == 1 else "are"
        return f"waiting up to {self.seconds:g} s for {join_names(self.nodes)}, which {verb} offline"


@final
class Waiting(EventCode, frozen=True, tag="waiting"):
    """The run waits for nodes, for these `reasons`. It has no list of them, which would repeat with every answer."""

    reasons: tuple[str, ...]
    summary: str

    def __str__(self) -> str:
        return self.summary


@final
class Answered(EventCode, frozen=True, tag="answered"):
    """A node answered the offer. It is `occupied` if it is busy with another run, or is loading its data."""

    kind: ClassVar[str] = "answer"

    node: str
    verdict: str
    reason: str = ""
    occupied: bool = False

    def __str__(self) -> str:
        if self.occupied:
            return f"{self.node} is {self.reason}"

        actions = {"accepted": "takes part", "refused": "refused", "pending": "asks its owner for approval"}
        sentence = f"{self.node} {actions.get(self.verdict, self.verdict)}"
        if self.reason:
            sentence += f": {self.reason}"
        return sentence


@final
class ReasonGiven(EventCode, frozen=True, tag="reason-given"):
    """The owner of `node` has rejected the run or withheld its result for this `reason`. Only the submitter gets this event."""

    kind: ClassVar[str] = "reason"

    node: str
    reason: str

    def __str__(self) -> str:
        return f"the owner of {self.node} writes: {self.reason}"


@final
class Excluded(EventCode, frozen=True, tag="excluded"):
    """The hub excluded a node that had accepted, because its data does not match that of the others."""

    kind: ClassVar[str] = "answer"

    node: str
    reason: str

    def __str__(self) -> str:
        return f"{self.node} is excluded: {self.reason}"


@final
class ModelLimited(EventCode, frozen=True, tag="model-limited"):
    """What the parties share limits the model, for this `reason`. Unless it `can_predict`, only nodes can apply it."""

    reason: str
    can_predict: bool

    def __str__(self) -> str:
        if self.can_predict:
            return f"note: {self.reason}"
        return f"warning: outside the nodes, the model will not predict from a raw table, because {self.reason}"


@final
class SitesDiffer(EventCode, frozen=True, tag="sites-differ"):
    """The names or faults that the sites have shared suggest that they mean different things, as the `finding` says."""

    finding: str

    def __str__(self) -> str:
        return f"warning: {self.finding}"


@final
class Started(EventCode, frozen=True, tag="started", omit_defaults=True):
    """The attempt started with this number of data owners or, for a fleet, of gateways."""

    parties: int
    gateways: int = 0

    def __str__(self) -> str:
        if self.gateways:
            return "runs with 1 gateway" if self.gateways == 1 else f"runs with {self.gateways} gateways"
        return f"runs with {self.parties} parties"


@final
class StartedWithout(EventCode, frozen=True, tag="started-without"):
    """The attempt started without these nodes, which had not refused."""

    run: str
    nodes: tuple[str, ...]

    def __str__(self) -> str:
        return f"started without {join_names(self.nodes)}; {explain_late_join(self.run)}"


@final
class PartiesChanged(EventCode, frozen=True, tag="parties-changed"):
    """The attempt has other parties than the one before, whose last reported round was `after_round`."""

    left: tuple[str, ...]
    joined: tuple[str, ...]
    after_round: int | None

    def __str__(self) -> str:
        changes = []
        if self.left:
            changes.append(f"{join_names(self.left)} left")
        if self.joined:
            changes.append(f"{join_names(self.joined)} joined")
        return f"the sites changed after round {self.after_round or 0}: {', and '.join(changes)}"


@final
class ResultHeld(EventCode, frozen=True, tag="result-held"):
    """The hub hides the run's result and its rounds' reports until the owners of these nodes release them."""

    nodes: tuple[str, ...]

    def __str__(self) -> str:
        return f"the result needs a release by {join_names(self.nodes)}, and no metrics are shown until then"


# While it runs.


@final
class NodeOffline(EventCode, frozen=True, tag="node-offline"):
    """A node is offline. A round waits at most `timeout` seconds for it, if the plan has a timeout."""

    node: str
    timeout: float | None

    def __str__(self) -> str:
        if self.timeout is None:
            return f"{self.node} is offline"
        return f"{self.node} is offline; a round that needs it times out after at most {self.timeout:g} s"


@final
class AwaitingSlowParty(EventCode, frozen=True, tag="awaiting-slow-party"):
    """A party has been computing for `seconds`, longer than the default deadline, and the run waits for it."""

    party: str
    seconds: float

    def __str__(self) -> str:
        return f"{self.party} is still computing after {self.seconds:g} s; the run waits, because its plan sets no deadline"


@final
class CoordinatorOffline(EventCode, frozen=True, tag="coordinator-offline"):
    """The node that runs the driver is offline, so the run is paused."""

    node: str

    def __str__(self) -> str:
        return f"the coordinator {self.node} is offline; the run is paused until it returns"


@final
class Paused(EventCode, frozen=True, tag="paused"):
    """The run cannot go on while these nodes are offline. It waits at most `until` that POSIX time."""

    nodes: tuple[str, ...]
    until: float

    def __str__(self) -> str:
        verb = "is" if len(self.nodes) == 1 else "are"
        limit = datetime.fromtimestamp(min(self.until, _LATEST_TIME), UTC)
        return (
            f"paused: waiting for {join_names(self.nodes)}, which {verb} offline; "
            f"the run continues by itself, and waits until {limit:%Y-%m-%d %H:%M} UTC"
        )


@final
class Suspended(EventCode, frozen=True, tag="suspended"):
    """A paused run has stopped its workers, because another run needs its slots."""

    def __str__(self) -> str:
        return "another run takes its slots meanwhile; it continues once its nodes are online and free"


@final
class Continued(EventCode, frozen=True, tag="continued"):
    """A pause is over, after this many `seconds`."""

    seconds: float

    def __str__(self) -> str:
        return "the run continues"


@final
class NodeSkipped(EventCode, frozen=True, tag="node-skipped"):
    """Rounds no longer wait for a node that is offline."""

    node: str

    def __str__(self) -> str:
        return f"rounds that reach their quorum continue without {self.node} until it reconnects"


@final
class NodeReconnected(EventCode, frozen=True, tag="node-reconnected"):
    """A node that was reported as offline has reconnected."""

    node: str

    def __str__(self) -> str:
        return f"{self.node} reconnected"


@final
class DataVersionChanged(EventCode, frozen=True, tag="data-version-changed"):
    """A machine continues the run on another version of its data."""

    machine: str
    previous: str
    version: str

    def __str__(self) -> str:
        return (
            f"the data of {self.machine} changed: the run continues with version {self.version}, after {self.previous}"
        )


@final
class RoundOverdue(EventCode, frozen=True, tag="round-overdue"):
    """A fleet's round is still open after its deadline. The `summary` has the gateways' counts."""

    summary: str

    def __str__(self) -> str:
        return self.summary


@final
class ProgramRaised(EventCode, frozen=True, tag="program-raised"):
    """A party's program or worker failed with an error of the class `error`."""

    kind: ClassVar[str] = "trouble"

    error: str
    cause: str
    remedy: str

    def __str__(self) -> str:
        sentence = f"{self.error}: {self.cause}"
        if self.remedy:
            sentence += f"; {self.remedy}"
        return sentence


@final
class PartyDropped(EventCode, frozen=True, tag="party-dropped"):
    """The attempt continues without the event's party."""

    kind: ClassVar[str] = "trouble"

    cause: str

    def __str__(self) -> str:
        return f"{self.cause}; the run continues without it"


@final
class NoFinalModel(EventCode, frozen=True, tag="no-final-model"):
    """A decentralized run completes without a peer that is offline."""

    kind: ClassVar[str] = "trouble"

    party: str

    def __str__(self) -> str:
        return f"{self.party} is offline, and has no final model"


@final
class MessageRejected(EventCode, frozen=True, tag="message-rejected"):
    """A node rejected one of the run's messages."""

    kind: ClassVar[str] = "refused"

    reason: str

    def __str__(self) -> str:
        return self.reason


@final
class Released(EventCode, frozen=True, tag="released"):
    """An operator released a party from quarantine."""

    kind: ClassVar[str] = "note"

    party: str
    by: str

    def __str__(self) -> str:
        return f"{self.by} released {self.party} from quarantine"


# At its end.


@final
class ModelQuestioned(EventCode, frozen=True, tag="model-questioned"):
    """A fleet's final model is not shown to be good, for this `reason`. If it `is_held`, apps do not get it."""

    run: str
    reason: str
    is_held: bool

    def __str__(self) -> str:
        if not self.is_held:
            return f"warning: the model replaces the served one without a comparison, because {self.reason}"
        return (
            f"warning: apps do not get the model, because {self.reason}. To release it anyway, the operator runs:"
            f" hansa fleet release {self.run[:6]}"
        )


@final
class Guarantee(EventCode, frozen=True, tag="guarantee"):
    """One privacy guarantee of a run that has completed, as its privacy statement words it."""

    summary: str

    def __str__(self) -> str:
        return self.summary


@final
class Ended(EventCode, frozen=True, tag="ended"):
    """The attempt ended as "completed", "failed" or "stopped". `party` and `round` locate the `cause`, if they are known."""

    status: str
    cause: str = ""
    party: str = ""
    round: int | None = None

    def explain(self) -> str:
        """Return the cause with its location; empty if there is no cause."""
        location = []
        if self.party:
            location.append(self.party)
        if self.round is not None:
            location.append(f"round {self.round}")

        if self.cause and location:
            return f"{', '.join(location)}: {self.cause}"
        return self.cause

    def __str__(self) -> str:
        if not self.cause:
            return self.status
        return f"{self.status}: {self.explain()}"


@final
class ReleaseDecided(EventCode, frozen=True, tag="release-decided"):
    """A node's owner has `released` the result of a completed run, or else has withheld it. `reason` is left empty."""

    node: str
    released: bool
    reason: str = ""

    def __str__(self) -> str:
        return f"{self.node} {'released' if self.released else 'withheld'} the result"


@final
class LogReleased(EventCode, frozen=True, tag="log-released"):
    """The owner of the event's party has released this `text`, which is the end of its program's log."""

    kind: ClassVar[str] = "log"

    run: str
    text: str

    def __str__(self) -> str:
        return f"its owner released the log, which this command prints: hansa logs {self.run[:6]}"


EVENT_CODES: Final[tuple[type[EventCode], ...]] = (
    Queued,
    PublishedSelected,
    SchemeSelected,
    QuorumRaised,
    Inviting,
    AwaitingOffline,
    Waiting,
    Answered,
    ReasonGiven,
    Excluded,
    ModelLimited,
    SitesDiffer,
    Started,
    StartedWithout,
    PartiesChanged,
    NodeOffline,
    AwaitingSlowParty,
    CoordinatorOffline,
    Paused,
    Suspended,
    Continued,
    NodeSkipped,
    NodeReconnected,
    DataVersionChanged,
    RoundOverdue,
    ProgramRaised,
    PartyDropped,
    NoFinalModel,
    MessageRejected,
    Released,
    ModelQuestioned,
    Guarantee,
    Ended,
    ResultHeld,
    ReleaseDecided,
    LogReleased,
)
