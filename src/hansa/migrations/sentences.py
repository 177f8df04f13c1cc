"""The sentences of releases up to 0.3.0, which had no codes and parsed each other's text.

The parsers recover a code from what such a release sent or stored. They cover only the codes on which a decision
depends, and leave the fields empty that a sentence does not reveal. :func:`restore_wording` goes the other way, so that
today's sentences can be reworded without misleading an older peer. The text here is frozen, and must not follow them.
"""

from __future__ import annotations

import re
from collections.abc import Collection
from typing import Final

from hansa.core.codes import Code
from hansa.core.protocol import Quarantined
from hansa.deployment.wire import events, reasons

_LOADING: Final = "busy loading its data"
_STANDBY_REASONS: Final[dict[str, Code]] = {"on standby": reasons.OnStandby(), "called up": reasons.CalledUp()}
_POLICY_VIOLATION: Final = re.compile(r"(.*?): \[policy\] (\w+) (.*)", re.DOTALL)
_DATASET_NOT_BOUND: Final = re.compile(r"no data(?:set named| called) ['\"]?([^'\"]*)")
_QUEUED: Final = re.compile(
    r"(submitted|resumed|restarted)(?: from run (\w+))? by (.*); (?:queued|waits for its turn)", re.DOTALL
)
_STARTED: Final = re.compile(r"runs with (\d{1,9}) parties")
_ANSWERED: Final = re.compile(r"(\S+) (refused|is excluded): (.*)", re.DOTALL)
_TOO_FEW_INVITED: Final = re.compile(r"the plan needs (\d{1,9}) parties, and (\d{1,9}) ")
_TOO_FEW_REQUIRED: Final = re.compile(r"the plan needs (\d{1,9}) parties, but with --min-parties (\d{1,9}) ")
_QUARANTINED: Final = re.compile(r"it is in quarantine since round (\d{1,15}), with (\d+\.\d) strikes")


def parse_answer(verdict: str, reason: str) -> Code | None:
    """Return the code of the reason that a node gave with its ``verdict`` on an offer, or that a machine stored."""
    if verdict == "pending":
        return _parse_pending(reason)
    if verdict == "refused":
        return _parse_refusal(reason)
    if verdict == "accepted":
        return _STANDBY_REASONS.get(reason)
    return None


def _parse_pending(reason: str) -> Code | None:
    if reason == _LOADING:
        return reasons.LoadingData()
    if reason.startswith("busy"):
        return reasons.Busy()
    if reason.startswith("hansa approve "):
        return reasons.AwaitingApproval(reason.removeprefix("hansa approve "))
    return None


def _parse_refusal(reason: str) -> Code | None:
    violation = _POLICY_VIOLATION.fullmatch(reason)
    if violation is not None:
        return reasons.PolicyViolation(location=violation[1], setting=violation[2], explanation=violation[3])

    not_bound = _DATASET_NOT_BOUND.match(reason)
    if not_bound is not None:
        return reasons.DatasetNotBound(not_bound[1])
    return None


def parse_event(kind: str, text: str) -> events.EventCode | None:
    """Return the code of an event."""
    if kind == "status":
        return _parse_status(text)

    answer = _ANSWERED.fullmatch(text) if kind == "answer" else None
    if answer is None:
        return None
    node, action, reason = answer.groups()
    if action == "refused":
        return events.Answered(node, "refused", reason)
    return events.Excluded(node, reason)


def _parse_status(text: str) -> events.EventCode | None:
    status, _, cause = text.partition(": ")
    if status in ("completed", "stopped", "failed"):
        return events.Ended(status, cause)
    if text in ("inviting parties", "asks its parties"):
        return events.Inviting()

    started = _STARTED.match(text)
    if started is not None:
        return events.Started(int(started[1]))

    queued = _QUEUED.fullmatch(text)
    if queued is not None:
        return events.Queued(action=queued[1], by=queued[3], earlier_run=queued[2] or "")
    return None


def parse_problem(text: str) -> Code | None:
    """Return the code of the error with which a hub rejected a request."""
    match = _TOO_FEW_INVITED.match(text)
    if match is not None:
        return reasons.TooFewParties(needed=int(match[1]), invited=int(match[2]), min_parties=int(match[2]), setting="")

    match = _TOO_FEW_REQUIRED.match(text)
    if match is not None:
        # This sentence implies that enough parties were invited, but does not say how many.
        return reasons.TooFewParties(needed=int(match[1]), invited=int(match[1]), min_parties=int(match[2]), setting="")
    return None


def parse_missing_parties(cause: str, parties: Collection[str]) -> reasons.PartiesMissing:
    """Return those of ``parties`` that a program's error names.

    A party has failed if an error class follows its name, as in "lab withdrew (DataError)" or "lab: DataError".
    """
    missing = []
    failed = []
    for party in parties:
        if party not in cause:
            continue
        whole_name = rf"(?<![\w.-]){re.escape(party)}(?![\w.-])"
        if re.search(whole_name, cause):
            missing.append(party)
        if re.search(whole_name + r"( withdrew \(|: )[A-Z]\w+", cause):
            failed.append(party)
    return reasons.PartiesMissing(tuple(missing), tuple(failed))


def may_report_quarantine(progress_frame: bytes) -> bool:
    """Return whether a progress report may have a verdict for :func:`parse_verdict`. This is cheaper than decoding it."""
    return b"it is in quarantine" in progress_frame


def parse_verdict(reason: str) -> Quarantined | None:
    """Return the code of the reason for which an update was excluded."""
    match = _QUARANTINED.match(reason)
    if match is None:
        return None
    return Quarantined(since_round=int(match[1]), strikes=float(match[2]))


def rejects_tag(error: str, tag: str) -> bool:
    """Return whether a peer's error says that it does not know a message's tag."""
    return f"a message tagged {tag!r} is not accepted here" in error


def rejects_encoding(error: str, tag: str) -> bool:
    """Return whether a peer's error says that it does not know a message's tag, or one of its fields."""
    return error.startswith(f"{tag}: ") or rejects_tag(error, tag)


def restore_wording(code: Code | None, sentence: str) -> str:
    """Return the sentence for an older peer: that of 0.3.0 if the peer decides by it, and otherwise ``sentence``."""
    match code:
        case reasons.Busy():
            return "busy with another run; it will answer when that run ends"
        case reasons.LoadingData():
            return _LOADING
        case events.Inviting():
            return "inviting parties"
        case events.Started():
            return f"runs with {code.parties} parties"
        case Quarantined():
            return f"it is in quarantine since round {code.since_round:g}, with {code.strikes:.1f} strikes"
    return sentence
