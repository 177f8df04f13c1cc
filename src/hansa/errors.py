"""The exception hierarchy: every error that Hansa raises deliberately.

::

    HansaError
    ├── ConfigError              an invalid setting, plan or dataset; the CLI prints the message and exits with 2
    │   ├── PlanError            all errors in a plan, each with its location
    │   ├── DataError            an unusable source, column, value or partition
    │   ├── MissingExtra         an optional dependency is not installed; names the extra
    │   ├── MissingPart          an optional part of Hansa has been removed from this installation
    │   └── ResumeError          a run folder cannot be resumed
    ├── MessageError             an invalid message
    │   ├── MalformedMessage     not a frame, or a frame that violates its schema
    │   ├── UnknownMessage       a tag that the receiver does not accept
    │   ├── OversizedMessage     a frame above the receiver's size limit
    │   └── MessageRefused       a message not allowed from this sender, or in this state of the run
    ├── RunError                 a run cannot continue; names the party, the round and a remedy
    │   ├── DeadlineExpired      a receive timed out
    │   ├── QuorumNotReached     fewer contributions than the round's quorum
    │   ├── Deadlock             every party is blocked and no message is in flight
    │   ├── PartyFailed          a party's program raised; carries its traceback
    │   ├── WorkerLost           a worker process exited unexpectedly
    │   ├── ProgramFailed        a party's training script failed
    │   └── NonFinite            a model or an aggregate contains NaN or infinity
    ├── TrustError               a security check failed; nothing was done
    │   ├── IdentityError        an invalid, expired, used or revoked certificate, key, name or invitation
    │   ├── NotAuthorized        the identity lacks permission for this action on this object
    │   ├── PolicyRefused        a party's policy forbids a plan; names the policy line
    │   ├── SealError            an envelope was forged, altered, replayed, reordered or sealed for another party
    │   └── AuditError           an audit log was tampered with, or a privacy audit refuted a claim
    ├── LinkError                two parties cannot connect
    │   ├── Unreachable          nothing responds at the address
    │   └── VersionMismatch      the peer's version is too old or too new
    └── StoreError               durable state cannot be read or written, as with a full disk or a corrupt file
        └── Unavailable          a database is unreachable or locked by another process; a retry may succeed
"""

from __future__ import annotations

import difflib
import heapq
import re
from collections.abc import Iterable, Mapping, Sequence
from itertools import pairwise
from typing import Any, Self

__all__ = [
    "AuditError",
    "ConfigError",
    "DataError",
    "DeadlineExpired",
    "Deadlock",
    "HansaError",
    "IdentityError",
    "LinkError",
    "MalformedMessage",
    "MessageError",
    "MessageRefused",
    "MissingExtra",
    "MissingPart",
    "NonFinite",
    "NotAuthorized",
    "OversizedMessage",
    "PartyFailed",
    "PlanError",
    "PolicyRefused",
    "ProgramFailed",
    "QuorumNotReached",
    "ResumeError",
    "RunError",
    "SealError",
    "StoreError",
    "TrustError",
    "Unavailable",
    "UnknownMessage",
    "Unreachable",
    "VersionMismatch",
    "WorkerLost",
]

_URL_SECRETS = (
    # A password, unless it is the placeholder of a usage hint, or a port.
    re.compile(r"(://[^\s:/@]{0,256}:)(?!(?i:password)@|\d+[/?,'\"])\S{1,512}(?=@)"),
    re.compile(r"(https?://)[^\s:/@\[]{1,512}(?=@)"),  # a token in place of the user
    re.compile(r"(https?://[^\s?]{1,512}\?)[^\s'\"]*[^\s'\".,:;)]"),
    re.compile(r"([?&](?i:(?:ssl)?password|passwd|pwd|odbc_connect(?==[^\s&]*(?:pwd|password)))=)[^\s&'\"]+"),
    re.compile(r"(with url: )/\S+"),  # how urllib3 quotes a path
)


def hide_url_secrets(text: str) -> str:
    """Mask the credentials of each URL in a text, and the query of an HTTP URL.

    >>> hide_url_secrets("cannot reach postgresql://ann:s3cr@t@db/clinic or https://mlflow.example.org/?token=abc")
    'cannot reach postgresql://ann:***@db/clinic or https://mlflow.example.org/?***'
    """
    for pattern in _URL_SECRETS:
        text = pattern.sub(r"\1***", text)
    return text


class HansaError(Exception):
    """The base class of all Hansa errors. Credentials of URLs in the message are masked, since libraries quote them.

    Attributes:
        code: the :class:`~hansa.core.codes.Code` of an error that Hansa handles differently from others of its class.
        run: the failed :class:`~hansa.Run`, if :func:`hansa.simulate` has raised the error for one; otherwise None.
    """

    code: object = None
    run: Any = None

    def __init__(self, *args: object) -> None:
        super().__init__(*(hide_url_secrets(arg) if isinstance(arg, str) else arg for arg in args))

    @classmethod
    def from_code(cls, code: object) -> Self:
        """Return an error that has this code, and the code's sentence as its message."""
        error = cls(str(code))
        error.code = code
        return error


class ConfigError(HansaError):
    """An invalid setting, plan or dataset. The message names the fault, its location and the remedy."""


class PlanError(ConfigError):
    """All errors in one plan.

    Args:
        mistakes: one message per error, with its line number if the plan came from a file.
        source: the file name, or a label in its place.
    """

    def __init__(self, mistakes: Sequence[str], source: str = "plan") -> None:
        self.mistakes = tuple(map(hide_url_secrets, mistakes))
        self.source = source
        super().__init__("\n".join(f"{source}: {mistake}" for mistake in self.mistakes))


class DataError(ConfigError):
    """A data source, column, value or partition that cannot be used."""


class MissingExtra(ConfigError):
    """An optional dependency is not installed. The message names the machine that lacks it.

    On the user's own machine, it ends with the install command for this environment.

    Args:
        what: the feature that needs it, as the user named it.
        extra: the extra of the ``hansa`` distribution that provides it.
        more: any other missing extras.
        machine: the name of the hub or node that lacks them, if other parties read the error. A worker knows its own.

    Attributes:
        extras: all missing extras.
        reason: the message without the command, which contains local paths.
    """

    def __init__(self, what: str, extra: str, *more: str, machine: str = "") -> None:
        from hansa._installation import get_machine, install_command

        self.extra = extra
        self.extras = (extra, *more)

        *others, last = [f"'{name}'" for name in self.extras]
        if others:
            self.reason = f"{what} needs the {', '.join(others)} and {last} extras"
        else:
            self.reason = f"{what} needs the {last} extra"

        machine = machine or get_machine()
        if machine:
            self.reason += f", which {machine} lacks"
            super().__init__(f"{self.reason}; install Hansa there with [{','.join(self.extras)}]")
        else:
            super().__init__(f"{self.reason}, which this machine lacks: {install_command(self.extras)}")


class MissingPart(ConfigError, ImportError):
    """One of Hansa's optional parts, such as analytics, has been removed from this installation."""


class ResumeError(ConfigError):
    """A run folder cannot be resumed."""


class MessageError(HansaError):
    """Bytes or a value that is not a valid message."""


class MalformedMessage(MessageError):
    """Not a frame, or a frame whose content violates its schema."""


class UnknownMessage(MessageError):
    """A well-formed frame whose tag the receiver does not accept."""


class OversizedMessage(MessageError):
    """A frame above the receiver's size limit."""


class MessageRefused(MessageError):
    """A well-formed message that the receiver does not accept from this sender, or in this state of a run."""


class RunError(HansaError):
    """A run cannot continue.

    Args:
        what: what happened.
        party: the party concerned.
        round: the round concerned, if any.
        remedy: a hint on how to fix it.
        missing: the parties that ``what`` names because their messages were missing. Each has the reason for which it
            withdrew or was rejected, or "" if it was silent. A hub uses them to find the failure that came first.
    """

    def __init__(
        self,
        what: str,
        *,
        party: str = "",
        round: int | None = None,
        remedy: str = "",
        missing: Mapping[str, str] | None = None,
    ) -> None:
        self.what = hide_url_secrets(what)
        self.party = party
        self.round = round
        self.remedy = remedy
        self.missing = missing

        location = [party] if party else []
        if round is not None:
            location.append(f"round {round}")
        message = f"{', '.join(location)}: {what}" if location else what
        if remedy:
            message += f"; {remedy}"
        super().__init__(message)

    def set_round(self, round: int | None) -> None:
        """Name another round, for a protocol whose rounds each consist of several of its aggregation's."""
        RunError.__init__(self, self.what, party=self.party, round=round, remedy=self.remedy, missing=self.missing)

    def set_remedy(self, remedy: str) -> None:
        """Give another hint, for a protocol that permits less than its aggregation assumes."""
        RunError.__init__(self, self.what, party=self.party, round=self.round, remedy=remedy, missing=self.missing)

    def is_caused_by(self, error_class: type[BaseException]) -> bool:
        """Return whether a missing party withdrew because its program raised an error of this class."""
        if self.missing is None:  # then only the message can have the reasons
            return error_class.__name__ in self.what
        return error_class.__name__ in self.missing.values()


def limit_round(number: int | None, last_reported: int | None) -> int | None:
    """Return the round of an error. Its ``number`` may count sums or batches, of which a round can have many.

    >>> limit_round(21, last_reported=3)
    4
    """
    if number is None or last_reported is None:
        return number
    return min(number, last_reported + 1)


class DeadlineExpired(RunError):
    """A receive timed out."""


class QuorumNotReached(RunError):
    """A round ended with fewer contributions than its quorum."""

    diverged: bool = False
    """Whether contributions were lost because they held NaN or infinity."""


class Deadlock(RunError):
    """Every party is blocked and no message is in flight."""


class PartyFailed(RunError):
    """A party's program raised an exception, whose traceback is in ``traceback``."""

    def __init__(self, what: str, *, party: str, round: int | None = None, traceback: str = "") -> None:
        self.traceback = traceback
        super().__init__(what, party=party, round=round, remedy="its traceback is attached to this error")


class WorkerLost(RunError):
    """A worker process exited unexpectedly. This is not a party's dropout, so the run ends."""


class ProgramFailed(RunError):
    """A party's training script crashed, timed out or sent an invalid answer. The message points to its log."""


class NonFinite(RunError):
    """A model or an aggregate contains NaN or infinity."""


class TrustError(HansaError):
    """An authentication, authorization or integrity check failed; nothing was done."""


class IdentityError(TrustError):
    """A certificate, key, name or invitation is invalid, expired, already used or revoked."""


class NotAuthorized(TrustError):
    """The identity lacks permission for this action on this object."""


class PolicyRefused(TrustError):
    """A party's policy forbids a plan. The message names the policy line."""


class SealError(TrustError):
    """An envelope that was forged, altered, replayed, reordered or sealed for another party."""


class AuditError(TrustError):
    """An audit log was tampered with, or a privacy audit refuted the claimed epsilon."""


class LinkError(HansaError):
    """Two parties cannot connect."""


class Unreachable(LinkError):
    """Nothing responds at the address."""


class VersionMismatch(LinkError):
    """The peer's version is too old or too new."""


class StoreError(HansaError):
    """Durable state cannot be read or written, for example because the disk is full or a file is corrupt."""


class Unavailable(StoreError):
    """A database is unreachable or locked by another process. A retry may succeed."""


_MAX_COMPARED = 500


def nearest(name: str, known: Iterable[str]) -> str:
    """Return a hint for an unknown ``name``: the closest known name, or else the list of all known names.

    >>> nearest("fedvag", ["fedavg", "fedprox"])
    "did you mean 'fedavg'?"
    >>> nearest("zzz", ["fedavg", "fedprox"])
    'known: fedavg, fedprox'
    """
    names = sorted(known)
    closest = find_closest(name, names)
    return f"known: {join_names(names)}" if closest is None else f"did you mean '{closest}'?"


def find_closest(name: str, known: Iterable[str]) -> str | None:
    """Return the known name of which ``name`` is most likely a misspelling, or None if none is close."""
    candidates = sorted(known)
    if len(candidates) > 2 * _MAX_COMPARED:  # difflib takes tens of microseconds per name, so compare only likely ones
        pairs = set(pairwise(name))
        candidates = heapq.nlargest(
            _MAX_COMPARED, candidates, key=lambda other: len(pairs.intersection(pairwise(other)))
        )

    close = difflib.get_close_matches(name, candidates, n=1)
    return close[0] if close else None


def join_names(names: Iterable[str], limit: int = 100) -> str:
    """List names for a message, up to ``limit`` of them.

    >>> join_names("abc", 2)
    'a, b and 1 more'
    """
    all_names = list(names)
    text = ", ".join(all_names[:limit])
    if len(all_names) > limit:
        text += f" and {len(all_names) - limit:,} more"
    return text
