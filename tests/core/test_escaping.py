"""Untrusted strings cannot inject control sequences, forge lines or imitate names in terminals, logs, tables or pages."""

from __future__ import annotations

import csv
import io
import re
from collections.abc import Callable

import pytest
from hypothesis import given
from hypothesis import strategies as st
from rich.console import Console

from hansa.artifacts.records import RoundRecord, RunEnd, RunInfo
from hansa.cli.federation import approvals
from hansa.cli.federation.watch_view import WatchView, format_event
from hansa.cli.home import hint, table
from hansa.cli.output import show
from hansa.core.escaping import printable, printable_lines, unmistakable
from hansa.core.message import encode
from hansa.core.protocol import Progress
from hansa.deployment.operations.doctor import Diagnostic, post_mortem
from hansa.deployment.wire.api import Event, Participant, RunView
from hansa.monitoring import run_folder
from hansa.monitoring.progress import Lines, Live
from hansa.presentation import svg_charts
from tests.deployment.node.reviews import make_request

HOSTILE = (
    "\x1b[2J\x1b]0;title\x07", "ok\ncompleted in 8.6 s", "ok\r\nada approved", "\u202egnp.exe", "a\u2066b\u2069", "\x9b31m",
    "\x08\x08\x08x", "\u2028new line", "\x00", "\ud800", "zero\u200bwidth", "\x7f",
)  # fmt: skip
"""Strings that a peer could put into a name, a reason or a metric name."""


def view(text: str) -> RunView:
    participant = Participant("clinic", "clinic", "refused", text, True)
    return RunView("0" * 16, text, text, "failed", text, text, text, 1, 2, 0.0, 0.0, 1.0, "ab" * 32, (participant,))


def event(text: str, kind: str = "note") -> Event:
    return Event(1, 0.0, "0" * 16, kind, text, 1, text)


def render_watch(text: str) -> None:
    watcher = WatchView(view(text), json=False)
    watcher.event(event(text, "answer"))
    progress = encode(Progress(1, {f"test_{text}": 0.5}, {}, text)) if "\ud800" not in text else None
    watcher.event(Event(2, 0.0, "0" * 16, "round", "", 1, "", progress))
    watcher.end(view(text))


def render_progress(text: str) -> None:
    console = Console(force_terminal=True, width=200, color_system=None, legacy_windows=False)
    lines = Live(console)
    lines.begin(RunInfo(text, "", "", 2, 0, 0))
    lines.round(RoundRecord(1, {f"test_{text}": 0.5}, {}, text, 0.0, 0.1))
    lines.end(RunEnd("failed", text, 0.1, {}))


def render_post_mortem(text: str) -> None:
    for finding in post_mortem(view(text), [event(text, "trouble")]):
        show(str(finding))


RENDERERS: dict[str, tuple[Callable[[str], None], int]] = {
    "a table": (lambda text: show(table([(text, text)], ("a", "b"))), 2),
    "an event": (lambda text: show(format_event(event(text))), 1),
    "a finding": (lambda text: show(str(Diagnostic("ok", text, text))), 1),
    "a post-mortem": (render_post_mortem, 3),
    "a watched run": (render_watch, 4),
}
"""Each output path for untrusted text, and the number of lines that it must print."""


@pytest.mark.parametrize("text", HOSTILE, ids=ascii)
@pytest.mark.parametrize("where", RENDERERS)
def test_hostile_text_stays_in_its_line(where: str, text: str, capfd: pytest.CaptureFixture[str]) -> None:
    render, lines = RENDERERS[where]
    render(text)
    output = "".join(capfd.readouterr())
    assert len(output.splitlines()) == output.count("\n") == lines
    assert output.replace("\n", "").isprintable()


@pytest.mark.parametrize("text", HOSTILE, ids=ascii)
def test_errors_hints_and_progress_bar_escape_control_sequences(text: str, capfd: pytest.CaptureFixture[str]) -> None:
    hint(f"hansa: {text}")
    assert capfd.readouterr().err.replace("\n", "").isprintable()
    render_progress(f"[link=http://evil]{text}[/link]")
    output = capfd.readouterr().out
    assert "[link=http://evil]" in output and "\x1b]" not in output, "names must not be interpreted as markup"
    assert re.sub(r"\x1b\[\??[0-9;]*[a-zA-Z]", "", output).replace("\n", "").replace("\r", "").isprintable()


def test_approval_flags_homoglyphs(monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]) -> None:
    forged = make_request(
        "0" * 16, "he\u0430rts\x1b[8m", "\u0430da", "scans", 'name = "x"\nlearner = "s\u043eftmax"\x1b[1A\n'
    )
    monkeypatch.setattr(approvals, "_list_pending", lambda _: [forged])
    approvals.pending("")
    approvals.pending("0000")
    output = capfd.readouterr().out
    assert output.replace("\n", "").isprintable()
    for spelled in (r"[he\u0430rts", r"[\u0430da: CYRILLIC and LATIN letters]", r"s\u043eftmax"):
        assert spelled in output
    assert 'name = "x"\n' in output


@pytest.mark.parametrize(
    ("text", "spelled"),
    [
        ("ada", ""), ("Z\u00fcrich", ""), ("Bj\u00f8rn", ""), ("e\u0301", ""), ("a-1_b", ""),
        ("\u0430\u0501\u0430", "CYRILLIC letters"), ("\u03bfslo", "GREEK and LATIN"), ("\uff41da", "FULLWIDTH"),
        ("m\u0131ne", r"m\u0131ne"), ("\U0001d41ada", "MATHEMATICAL"), ("a\u2010b", r"a\u2010b"), ("x\u3164", r"\u3164"),
        ("\u5317\u4eac", "CJK letters"),
    ],
)  # fmt: skip
def test_homoglyphs_are_spelled_out(text: str, spelled: str) -> None:
    output = unmistakable(text)
    assert (output == text) if not spelled else (output.startswith(text) and spelled in output)


@given(st.text())
def test_escaped_text_is_always_printable(text: str) -> None:
    for output in (printable(text), unmistakable(text), printable_lines(text).replace("\n", "").replace("\t", "")):
        assert output.isprintable()
    if text.isprintable() and len(text) <= 400:
        assert printable(text) == text


def test_no_injection_into_pages_or_tables() -> None:
    for text in HOSTILE:
        output = svg_charts.text(f"<script>{text}</script>\"'")
        assert not re.search("[<\"'\u202a-\u202e\u2066-\u2069\u200e\u200f\x1b\x00]", output)
    rows = [{"=cmd|' /C calc'!A0": -0.5, "note": "@SUM(1)", "round": 1}]
    [head, row] = list(csv.reader(io.StringIO(run_folder._encode_csv(rows).decode())))
    assert head == ["'=cmd|' /C calc'!A0", "note", "round"] and row == ["-0.5", "'@SUM(1)", "1"]


def test_followed_run_output_is_escaped(capfd: pytest.CaptureFixture[str]) -> None:
    stream = io.StringIO()
    lines = Lines(stream)
    lines.begin(RunInfo("a\nb", "", "", 2, 0, 0))
    lines.round(RoundRecord(1, {"test_\x1b[2J": 0.5}, {}, "c\nd", 0.0, 0.1))
    lines.end(RunEnd("failed", "e\nf", 0.1, {}))
    assert stream.getvalue().count("\n") == 3 and stream.getvalue().replace("\n", "").isprintable()
