"""What an owner reads before approving a bundle: its files, and a diff against the last accepted one.

A *bundle* is the code that a submitter sends with a plan, and its *baseline* is the accepted bundle to compare it with.
The node only hands over the two (:func:`find_pending_bundle`). The command or the console compares them
(:func:`build_review`), so that a large diff cannot block the node. Every string of a :class:`Review` is safe for a
terminal, and shows each character that Python will read.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass
from typing import Final, Literal, final

from hansa.config.bundles.format import Bundle
from hansa.core.escaping import printable, unmistakable
from hansa.core.message import Message
from hansa.deployment.bundles.admission import explain_review
from hansa.deployment.bundles.settings import BundleSettings
from hansa.deployment.bundles.source_diff import (
    Line,
    diff_lines,
    escape_source,
)
from hansa.deployment.store import NodeRunTable
from hansa.errors import ConfigError

_MAX_LISTED_LINES: Final = 10

Status = Literal["added", "changed", "removed", "unchanged"]


class ShowBundle(Message, frozen=True):
    """Request for the code bundle of a pending run."""

    tag = "hansa.control.show-bundle/1"
    discloses = "only the caller's identity"

    run: str


class PendingBundle(Message, frozen=True):
    """A pending run's code bundle.

    Args:
        bundle: its encoding; empty if the run has none.
        reason: why its code needs an approval; empty if it has one.
        launcher: the command that would run it.
        baseline: the encoding of the accepted bundle to compare it with; empty if there is none.
        submitter, data, accepted: whose that was, on which dataset, and the POSIX time of its acceptance.
    """

    tag = "hansa.control.pending-bundle/1"
    discloses = "a pending run's code and earlier code, to the node's owner"

    bundle: bytes = b""
    reason: str = ""
    launcher: tuple[str, ...] = ()
    baseline: bytes = b""
    submitter: str = ""
    data: str = ""
    accepted: float = 0.0


class CheckRequirements(Message, frozen=True):
    """Request to compare the requirements of a pending run with the launcher's packages as they are now."""

    tag = "hansa.control.check-requirements/1"
    discloses = "only the caller's identity"

    run: str


class RequirementWarning(Message, frozen=True):
    """Response to :class:`CheckRequirements`; ``text`` is empty if the launcher has all that the bundle declares."""

    tag = "hansa.control.requirement-warning/1"
    discloses = "the packages that a node's launcher lacks, to the node's owner"

    text: str = ""


class CheckHardware(Message, frozen=True):
    """Request for the GPUs and threads of a pending run's code, or without a run for those of a worker or the launcher."""

    tag = "hansa.control.check-hardware/1"
    discloses = "only the caller's identity"

    run: str = ""
    of_launcher: bool = False


class HardwareReport(Message, frozen=True):
    """Response to :class:`CheckHardware`. It is a warning if a GPU is hidden or missing, or if the probe has failed."""

    tag = "hansa.control.hardware-report/1"
    discloses = "the GPUs and threads that a node gives to code, to the node's owner"

    text: str = ""
    is_warning: bool = False


@final
@dataclass(frozen=True)
class FileReview:
    """One file of either bundle.

    Args:
        path, status, size: its escaped path, how it differs from the baseline, and its size in bytes.
        lines: its diff; every line of an unchanged file.
        warning: where the new file has characters that had to be escaped; empty if nowhere.
    """

    path: str
    status: Status
    size: int
    lines: tuple[Line, ...]
    warning: str = ""

    @property
    def summary(self) -> str:
        """The status, with the numbers of added and removed lines."""
        if self.status == "unchanged":
            return self.status

        marks = [line.mark for line in self.lines]
        return f"{self.status}, +{marks.count('+')} -{marks.count('-')}"


@final
@dataclass(frozen=True)
class Review:
    """A bundle's digest, the labelled facts about it, its files, and which of its requirements the launcher lacks."""

    digest: str
    facts: tuple[tuple[str, str], ...]
    files: tuple[FileReview, ...]
    warning: str = ""


def find_pending_bundle(
    settings: BundleSettings, runs: NodeRunTable, run: str, list_code: Callable[[str, str, str], Collection[str]]
) -> PendingBundle:
    """Answer :class:`ShowBundle`; ``list_code`` returns the policy's allowlist for a dataset, submitter and protocol.

    Raises:
        ConfigError: the run is not pending.
    """
    if runs.state(run) != "pending":
        raise ConfigError(f"no run {run!r} is awaiting approval; see: hansa pending")

    offer = runs.offer(run)
    plan = runs.described(run)
    if not offer.bundle or plan is None:
        return PendingBundle()

    allowlist = list_code(offer.data, offer.submitter, plan.summary.protocol)
    reason = explain_review(settings, runs.bundles, offer, plan, code=allowlist)
    launcher = settings.choose_launcher().command
    baseline = runs.bundles.find_baseline(offer.submitter, offer.data)
    return PendingBundle(
        bundle=offer.bundle,
        reason=reason,
        launcher=launcher,
        baseline=baseline.content,
        submitter=baseline.submitter,
        data=baseline.data,
        accepted=baseline.time,
    )


def build_review(pending: PendingBundle, warning: str = "", *, hardware: str = "") -> Review | None:
    """Compare a pending bundle with its baseline; None if the run has no bundle."""
    if not pending.bundle:
        return None

    bundle = Bundle.decode(pending.bundle)
    new = bundle.files
    if pending.baseline:
        baseline = Bundle.decode(pending.baseline)
        old = baseline.files
        compared = (
            f"{baseline.digest[:19]}, accepted from {unmistakable(pending.submitter)} for {unmistakable(pending.data)}"
            f" on {time.strftime('%Y-%m-%d %H:%M', time.gmtime(pending.accepted))} UTC"
        )
    else:
        old = {}
        compared = "nothing: this node has not accepted a bundle before"

    facts = [
        ("Code bundle", bundle.digest),
        ("Approval", pending.reason or "its code is already approved"),
        ("Launcher", printable(" ".join(pending.launcher), 2000)),
        ("Compared with", compared),
    ]
    if hardware:
        facts.append(("Hardware", hardware))

    files = (_compare(path, old.get(path), new.get(path)) for path in sorted({*old, *new}))

    return Review(bundle.digest, tuple(facts), tuple(files), warning)


def _compare(path: str, old: str | None, new: str | None) -> FileReview:
    """Compare a file's text in the baseline and in the pending bundle; None means that it is absent there."""
    status: Status
    if old is None:
        status = "added"
    elif new is None:
        status = "removed"
    elif old == new:
        status = "unchanged"
    else:
        status = "changed"

    new_lines = _split(new)
    shown = [escape_source(line) for line in new_lines]
    if status == "unchanged":
        lines = [Line(" ", number, text) for number, text in enumerate(shown, 1)]
    else:
        lines = list(diff_lines(_split(old), new_lines))

    return FileReview(
        path=escape_source(path),
        status=status,
        size=len((new or "").encode()),
        lines=tuple(lines),
        warning=_describe_escapes(new_lines, shown),
    )


def _describe_escapes(lines: Sequence[str], shown: Sequence[str]) -> str:
    """Return a warning that lists the lines which are not shown as they are; empty if there are none."""
    numbers = [str(index + 1) for index, line in enumerate(lines) if line != shown[index]]
    if not numbers:
        return ""

    listed = ", ".join(numbers[:_MAX_LISTED_LINES])
    if len(numbers) > _MAX_LISTED_LINES:
        listed += ", ..."
    return f"invisible or confusable characters are shown in <angle brackets>, on line {listed}"


def _split(text: str | None) -> list[str]:
    """Split at line feeds only, as Python's tokenizer does; ``splitlines`` would also end a comment at U+2028."""
    return text.removesuffix("\n").split("\n") if text else []
