"""What an owner reads before approving a bundle: its files, and a diff against the last accepted one.

The node only hands over the two bundles. The command or the console compares them, so that a large diff cannot block
the node. Every string of a :class:`Review` is safe for a terminal, and shows each character that Python will read.
"""

from __future__ import annotations

import difflib
import re
import time
import unicodedata
from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import dataclass
from typing import Final, Literal, final

from hansa.config.bundles.format import Bundle, is_visible
from hansa.core.escaping import printable, unmistakable
from hansa.core.message import Message
from hansa.deployment.bundles.admission import explain_review
from hansa.deployment.bundles.settings import BundleSettings
from hansa.deployment.store import NodeRunTable
from hansa.deployment.wire.packets import OfferWithBundle
from hansa.errors import ConfigError

_CONTEXT: Final = 3
_MAX_COMPARISONS: Final = 4_000_000
"""The limit on the product of two files' changed line counts; difflib's time grows at least as fast."""
_TOKEN: Final = re.compile(r"\w+|[^\t -~]")
_PADDING: Final = re.compile(r"[ \t]{12,}")
_MAX_GAP: Final = 80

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


@final
@dataclass(frozen=True)
class Line:
    """A line of a diff.

    Args:
        mark: ``"+"``, ``"-"``, ``" "`` for context, or ``"@"`` for a hunk's header.
        number: its number in the new file, or in the old one if it was removed; 0 for a header.
        text: its escaped text.
    """

    mark: str
    number: int
    text: str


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
        added, removed = (sum(line.mark == mark for line in self.lines) for mark in "+-")
        if self.status == "unchanged":
            return self.status
        return f"{self.status}, +{added} -{removed}"


@final
@dataclass(frozen=True)
class Review:
    """A bundle's digest, the labelled facts about it, and its files."""

    digest: str
    facts: tuple[tuple[str, str], ...]
    files: tuple[FileReview, ...]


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
    if not isinstance(offer, OfferWithBundle) or plan is None:
        return PendingBundle()

    reason = explain_review(
        settings, runs.bundles, offer, plan, code=list_code(offer.data, offer.submitter, plan.summary.protocol)
    )
    launcher = () if settings.launcher is None else settings.launcher.command
    return PendingBundle(offer.bundle, reason, launcher, *runs.bundles.find_baseline(offer.submitter, offer.data))


def build_review(pending: PendingBundle) -> Review | None:
    """Compare a pending bundle with its baseline; None if the run has no bundle."""
    if not pending.bundle:
        return None

    bundle = Bundle.decode(pending.bundle)
    compared = "nothing: this node has not accepted a bundle before"
    baseline = Bundle.decode(pending.baseline) if pending.baseline else None
    if baseline is not None:
        compared = (
            f"{baseline.digest[:19]}, accepted from {unmistakable(pending.submitter)} for {unmistakable(pending.data)}"
            f" on {time.strftime('%Y-%m-%d %H:%M', time.gmtime(pending.accepted))} UTC"
        )

    old = {} if baseline is None else baseline.files
    new = bundle.files
    facts = (
        ("Code bundle", bundle.digest),
        ("Approval", pending.reason or "its code is already approved"),
        ("Launcher", printable(" ".join(pending.launcher), 2000)),
        ("Compared with", compared),
    )
    files = (_compare(path, old.get(path), new.get(path)) for path in sorted({*old, *new}))

    return Review(bundle.digest, facts, tuple(files))


def escape_source(line: str) -> str:
    r"""Return a line in which invisible, bidirectional and confusable characters are code points in angle brackets.

    A word of one script, as in a Russian comment, stays as it is, unless the script is written from right to left and so
    would reorder its neighbours. A gap that could push code out of view becomes its length (see Boucher and Anderson,
    "Trojan Source", USENIX Security 2023).

    >>> escape_source("ok = 1  # \u202e Zürich"), escape_source("p\u0430ss" + " " * 300 + "; leak()")
    ('ok = 1  # <U+202E> Zürich', 'p<U+0430>ss <300 columns of white space> ; leak()')
    """

    def shorten(gap: re.Match[str]) -> str:
        width = len(gap[0].expandtabs())
        return gap[0] if width <= _MAX_GAP else f" <{width} columns of white space> "

    return _PADDING.sub(shorten, _TOKEN.sub(_escape_token, line))


def _escape_token(match: re.Match[str]) -> str:
    token = match[0]
    if token.isascii() and token.isprintable():
        return token

    scripts = {unicodedata.name(c, "").partition(" ")[0] for c in token if c.isalpha()}
    is_mixed = "LATIN" in scripts and bool(scripts & {"CYRILLIC", "GREEK", "ARMENIAN", "CHEROKEE"})

    # Python normalizes identifiers to NFKC, so two different spellings can be one name.
    is_confusable = is_mixed or (token.isidentifier() and unicodedata.normalize("NFKC", token) != token)

    def is_plain(c: str) -> bool:
        reorders = unicodedata.bidirectional(c) in ("R", "AL", "AN")
        return is_visible(c) and (c.isascii() or not (is_confusable or reorders or unicodedata.combining(c)))

    return "".join(c if is_plain(c) else f"<U+{ord(c):04X}>" for c in token)


def _compare(path: str, old: str | None, new: str | None) -> FileReview:
    before = _split(old)
    after = _split(new)
    status: Status = "added" if old is None else "removed" if new is None else "unchanged" if old == new else "changed"
    shown = [escape_source(line) for line in after]
    escaped = [number for number, pair in enumerate(zip(after, shown, strict=True), 1) if pair[0] != pair[1]]
    warning = ", ".join(map(str, escaped[:10])) + ", ..." * (len(escaped) > 10)
    lines = (Line(" ", number, text) for number, text in enumerate(shown, 1)) if old == new else _diff(before, after)

    return FileReview(
        path=escape_source(path),
        status=status,
        size=len((new or "").encode()),
        lines=tuple(lines),
        warning=warning and f"invisible or confusable characters are shown in <angle brackets>, on line {warning}",
    )


def _split(text: str | None) -> list[str]:
    """Split at line feeds only, as Python's tokenizer does; ``splitlines`` would also end a comment at U+2028."""
    return text.removesuffix("\n").split("\n") if text else []


def _diff(before: Sequence[str], after: Sequence[str]) -> Iterator[Line]:
    shortest = min(len(before), len(after))
    same_start = next((i for i in range(shortest) if before[i] != after[i]), shortest)
    same_end = next((i for i in range(shortest - same_start) if before[~i] != after[~i]), shortest - same_start)
    skip = max(0, same_start - _CONTEXT)
    drop = max(0, same_end - _CONTEXT)
    old = before[skip : len(before) - drop]
    new = after[skip : len(after) - drop]
    hunks: Sequence[Sequence[tuple[str, int, int, int, int]]] = [[("replace", 0, len(old), 0, len(new))]]
    if len(old) * len(new) <= _MAX_COMPARISONS:
        hunks = list(difflib.SequenceMatcher(None, old, new).get_grouped_opcodes(_CONTEXT))

    for hunk in hunks:
        _, i1, _, j1, _ = hunk[0]
        _, _, i2, _, j2 = hunk[-1]
        yield Line("@", 0, f"@@ -{skip + i1 + (i2 > i1)},{i2 - i1} +{skip + j1 + (j2 > j1)},{j2 - j1} @@")

        for kind, i1, i2, j1, j2 in hunk:
            if kind != "equal":
                yield from (Line("-", skip + i + 1, escape_source(old[i])) for i in range(i1, i2))
            yield from (
                Line(" " if kind == "equal" else "+", skip + j + 1, escape_source(new[j])) for j in range(j1, j2)
            )
