"""What an owner reads before approving a bundle: its files, and a diff against the last accepted one.

A *bundle* is the code that a submitter sends with a plan, and its *baseline* is the accepted bundle to compare it with.
The node only hands over the two (:func:`find_pending_bundle`). The command or the console compares them
(:func:`build_review`), so that a large diff cannot block the node. Every string of a :class:`Review` is safe for a
terminal, and shows each character that Python will read.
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
"""The number of unchanged lines that are shown around a change."""
_MAX_COMPARISONS: Final = 4_000_000
"""The limit on the product of two files' changed line counts; difflib's time grows at least as fast."""
_TOKEN: Final = re.compile(r"\w+|[^\t -~]")
"""Matches a word, or any other character that is neither a tab nor printable ASCII."""
_PADDING: Final = re.compile(r"[ \t]{12,}")
"""Matches the runs of white space whose width is compared with ``_MAX_GAP``."""
_MAX_GAP: Final = 80
"""The widest run of white space, in columns, that is shown as it is."""
_MAX_LISTED_LINES: Final = 10

Status = Literal["added", "changed", "removed", "unchanged"]
_Opcode = tuple[str, int, int, int, int]
"""One of difflib's edits: its kind, its start and end in the old lines, and its start and end in the new ones."""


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
        if self.status == "unchanged":
            return self.status

        marks = [line.mark for line in self.lines]
        return f"{self.status}, +{marks.count('+')} -{marks.count('-')}"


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

    allowlist = list_code(offer.data, offer.submitter, plan.summary.protocol)
    reason = explain_review(settings, runs.bundles, offer, plan, code=allowlist)
    launcher = () if settings.launcher is None else settings.launcher.command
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


def build_review(pending: PendingBundle) -> Review | None:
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
    """Return a match of ``_TOKEN`` with each character that could mislead a reader as its code point."""
    token = match[0]
    if token.isascii() and token.isprintable():
        return token

    # The first word of a letter's Unicode name is its script. These scripts have letters that look like Latin ones.
    scripts = {unicodedata.name(c, "").partition(" ")[0] for c in token if c.isalpha()}
    is_mixed = "LATIN" in scripts and bool(scripts & {"CYRILLIC", "GREEK", "ARMENIAN", "CHEROKEE"})

    # Python normalizes identifiers to NFKC, so two different spellings can be one name.
    is_confusable = is_mixed or (token.isidentifier() and unicodedata.normalize("NFKC", token) != token)

    def is_plain(character: str) -> bool:
        if not is_visible(character):
            return False
        if character.isascii():
            return True

        is_right_to_left = unicodedata.bidirectional(character) in ("R", "AL", "AN")
        return not (is_confusable or is_right_to_left or unicodedata.combining(character))

    return "".join(c if is_plain(c) else f"<U+{ord(c):04X}>" for c in token)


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
        lines = list(_diff(_split(old), new_lines))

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


def _diff(before: Sequence[str], after: Sequence[str]) -> Iterator[Line]:
    """Yield a unified diff. If the changed parts are too long to compare, one replaces the other as a whole."""
    # Trim the common start and end, but for their context, so that difflib compares only the middle.
    same_start = _count_common_lines(before, after)
    same_end = _count_common_lines(before[same_start:][::-1], after[same_start:][::-1])
    offset = max(0, same_start - _CONTEXT)
    trimmed_end = max(0, same_end - _CONTEXT)
    old = before[offset : len(before) - trimmed_end]
    new = after[offset : len(after) - trimmed_end]

    hunks: Sequence[Sequence[_Opcode]]
    if len(old) * len(new) <= _MAX_COMPARISONS:
        hunks = list(difflib.SequenceMatcher(None, old, new).get_grouped_opcodes(_CONTEXT))
    else:
        hunks = [[("replace", 0, len(old), 0, len(new))]]

    for hunk in hunks:
        yield from _render_hunk(hunk, old, new, offset)


def _render_hunk(hunk: Sequence[_Opcode], old: Sequence[str], new: Sequence[str], offset: int) -> Iterator[Line]:
    """Yield a hunk's header and its lines. In the files, ``offset`` lines precede ``old`` and ``new``."""
    _, old_start, _, new_start, _ = hunk[0]
    _, _, old_end, _, new_end = hunk[-1]
    old_range = _format_range(offset + old_start, offset + old_end)
    new_range = _format_range(offset + new_start, offset + new_end)
    yield Line("@", 0, f"@@ -{old_range} +{new_range} @@")

    for kind, old_start, old_end, new_start, new_end in hunk:
        if kind != "equal":
            for index in range(old_start, old_end):
                yield Line("-", offset + index + 1, escape_source(old[index]))

        mark = " " if kind == "equal" else "+"
        for index in range(new_start, new_end):
            yield Line(mark, offset + index + 1, escape_source(new[index]))


def _count_common_lines(first: Sequence[str], second: Sequence[str]) -> int:
    """Return the number of equal lines with which both sequences start."""
    count = 0
    for first_line, second_line in zip(first, second, strict=False):
        if first_line != second_line:
            break
        count += 1
    return count


def _format_range(start: int, end: int) -> str:
    """Format zero-based line indices for a hunk's header. An empty range names the line before it."""
    first_line = start + 1 if end > start else start
    return f"{first_line},{end - start}"
