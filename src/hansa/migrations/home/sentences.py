"""The sentences of releases up to 0.3.0, which had no codes and parsed each other's text.

The parsers recover a code from what such a release stored. They cover only the codes on which a decision depends, and
leave the fields empty that a sentence does not reveal. The text here is frozen, and must not follow today's sentences.
"""

from __future__ import annotations

import re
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


def may_report_quarantine(progress_frame: bytes) -> bool:
    """Return whether a progress report may have a verdict for :func:`parse_verdict`. This is cheaper than decoding it."""
    return b"it is in quarantine" in progress_frame


def parse_verdict(reason: str) -> Quarantined | None:
    """Return the code of the reason for which an update was excluded."""
    match = _QUARANTINED.match(reason)
    if match is None:
        return None
    return Quarantined(since_round=int(match[1]), strikes=float(match[2]))
