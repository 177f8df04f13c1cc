"""The plain-text output of ``hansa watch``, and table formatting."""

from __future__ import annotations

from io import StringIO
from json import loads

import pytest

pytest.importorskip("grpc")

from hansa.cli.federation.watch_view import WatchView
from hansa.cli.home import table, terminal
from hansa.cli.output import VERBOSITY
from hansa.core.codes import encode_code
from hansa.core.message import encode
from hansa.core.protocol import Progress
from hansa.deployment.wire.api import Event, Participant, RunView
from hansa.deployment.wire.events import Answered, Ended, EventCode, Inviting, ModelLimited, Queued, Started, Waiting


def render_rounds(created: float, times: list[float], capfd: pytest.CaptureFixture[str]) -> list[str]:
    """Return the lines printed for a run created at ``created`` whose rounds end at ``times``."""
    view = RunView("1234", "hearts", "ada", "completed", "", "", "", 2, 2, created, created, max(times), "", ())
    display = WatchView(view, json=False)
    for number, time in enumerate(times):
        frame = encode(Progress(number, {"train_loss": 0.5}, {}, ""))
        display.event(Event(number, time, "1234", "round", "server", number, "", frame))
    display.end(view)
    return capfd.readouterr().err.splitlines()


def test_round_duration_is_time_since_previous_round(capfd: pytest.CaptureFixture[str]) -> None:
    lines = render_rounds(100.0, [101.0, 103.5], capfd)
    assert "1.00 s" in lines[-3] and "2.50 s" in lines[-2] and "completed in 3.5 s" in lines[-1]


def test_resumed_run_has_no_negative_duration(capfd: pytest.CaptureFixture[str]) -> None:
    lines = render_rounds(102.0, [101.0, 103.5], capfd)
    assert " -" not in "\n".join(lines)
    assert "0.00 s" in lines[-3] and "2.50 s" in lines[-2] and "completed in 2.5 s" in lines[-1]


REASON = "node.toml line 8: [policy] max_rounds = 3 does not allow 50 rounds"
CAUSE = f"1 of 3 parties accepted and 3 are required: lund refused ({REASON})"
EVENTS = [
    Queued("submitted", "submitter ada"),
    Inviting(),
    Answered("kiel", "accepted"),
    Answered("lund", "refused", REASON),
    Ended("failed", CAUSE, "lund"),
]


def make_event(number: int, time: float, code: EventCode) -> Event:
    return Event(number, time, "1234", code.kind, "", None, str(code), detail=encode_code(code))


def render_failed_run(
    events: list[EventCode], capfd: pytest.CaptureFixture[str], json: bool = False, cause: str = CAUSE
) -> str:
    """Return the output for a failed run with these events."""
    participants = (
        Participant("kiel", "kiel", "accepted", "", True),
        Participant("lund", "lund", "refused", REASON, True),
    )
    view = RunView("1234", "hearts", "ada", "failed", cause, "lund", "", None, 2, 1.0, 1.0, 4.0, "", participants)
    display = WatchView(view, json=json)
    for number, code in enumerate(events):
        display.event(make_event(number, 2.0, code))
    display.end(view)
    output = capfd.readouterr()
    return output.out if json else output.err


@pytest.mark.parametrize("live", [False, True])
def test_refusal_reason_is_printed_once(
    live: bool, capfd: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    if live:
        monkeypatch.setenv("FORCE_COLOR", "1")
        monkeypatch.setenv("COLUMNS", "400")
    output = render_failed_run(EVENTS, capfd)
    assert output.count(REASON) == 1 and output.count("are required") == 1 and output.count("failed") == 1
    assert output.endswith(f"\n  {REASON}\n")
    last = output.splitlines()[-2].removeprefix("\x1b[?25h")  # the "show cursor" escape
    assert last == "failed in 3.0 s; lund: 1 of 3 parties accepted and 3 are required: lund refused"


def test_reason_is_printed_at_end_without_answer_events(capfd: pytest.CaptureFixture[str]) -> None:
    lines = render_failed_run([event for event in EVENTS if event.kind == "status"], capfd).splitlines()
    assert lines[-2].endswith("lund refused") and lines[-1] == f"  {REASON}"
    assert render_failed_run([], capfd).splitlines()[-2:] == lines[-2:]


def test_resumed_run_shows_earlier_failure(capfd: pytest.CaptureFixture[str]) -> None:
    resumed = [Queued("resumed", "submitter ada"), Ended("failed", "it broke", "server", 3)]
    lines = render_failed_run(EVENTS + resumed, capfd, cause="it broke").splitlines()
    assert lines[-3:] == [
        f"failed: lund: {CAUSE}",
        "resumed by submitter ada; queued",
        "failed in 3.0 s; server, round 3: it broke",
    ]


@pytest.mark.parametrize("flag", ["", "quiet", "verbose"])
def test_verbosity_hides_steps_but_no_warning(flag, capfd, monkeypatch):
    if flag:
        monkeypatch.setattr(VERBOSITY, flag, True)
    history = [
        Answered("kiel", "pending", "hansa approve 1234"),
        Answered("lund", "pending", "hansa approve 1234 (warning: the launcher lacks torch)"),
        Waiting(("approval",), "waiting for approval by the owners of kiel and lund"),
        Answered("kiel", "accepted"),
        ModelLimited("kiel shares no names", can_predict=False),
    ]

    output = render_failed_run(history, capfd)

    assert "lacks torch" in output and "shares no names" in output and REASON in output
    assert ("owners of kiel and lund" in output) == (flag != "quiet")
    assert ("kiel takes part" in output) == ("kiel asks its owner" in output) == (flag == "verbose")


def test_json_output_has_every_event_verbatim(capfd: pytest.CaptureFixture[str]) -> None:
    texts = [loads(line)["text"] for line in render_failed_run(EVENTS, capfd, json=True).splitlines()]
    assert texts == [str(code) for code in EVENTS]


@pytest.mark.parametrize("width", [0, 30, 60, 100])
def test_table_truncates_last_column(width: int) -> None:
    rows = [("1234", "hearts", CAUSE), ("5678", "scans", "")]
    lines = table(rows, ("run", "name", "cause"), width).splitlines()
    assert [line[:12].rstrip() for line in lines] == ["run   name", "1234  hearts", "5678  scans"] and len(lines) == 3
    if not width:
        assert lines[1].endswith(CAUSE)
    else:
        assert len(lines[1]) == max(width, len("1234  hearts  ") + 24) and lines[1].endswith("...")
        assert CAUSE.startswith(lines[1][14:-3])
    assert table([("1", "x" * 30)], ("a", "b"), 33) == f"a  b\n1  {'x' * 30}"  # an exact fit is not truncated


def test_terminal_width_is_zero_without_terminal(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("COLUMNS", raising=False)
    monkeypatch.setattr("sys.__stdout__", StringIO())
    assert terminal() == 0
    monkeypatch.setenv("COLUMNS", "77")
    assert terminal() == 77


@pytest.mark.parametrize("tested", [False, True])
def test_dp_run_shows_epsilon_and_excludes_the_wait_for_approval(
    tested: bool, capfd: pytest.CaptureFixture[str]
) -> None:
    view = RunView("1234", "hearts", "ada", "completed", "", "", "", 1, 1, 0.0, 30.0, 33.0, "", ())
    display, quality = WatchView(view, json=False), {"test_loss": 0.5} if tested else {}
    display.event(make_event(1, 30.0, Started(2)))
    for round, metrics in enumerate([{}, {"epsilon": 0.4321, "epsilon_limit": 1.0}]):
        frame = encode(Progress(round, {**quality, **metrics}))
        display.event(Event(2 + round, 31.0 + round, "1234", "round", "server", round, "", frame))
    display.end(view)
    lines = capfd.readouterr().err.splitlines()
    assert lines[2].endswith(" 1.00 s") and "epsilon 0.432 of 1 " in lines[-2] and lines[-1] == "completed in 3.0 s"
    assert any("hansa evaluate 1234 --data NAME" in line for line in lines) != tested


@pytest.mark.parametrize(
    ("rounds", "measured", "is_explained"),
    [((0, 1), {}, True), ((0, 1), {"device_loss": 0.5}, False), ((1,), {}, False)],
    ids=["noise dominates", "devices measure", "statistics"],
)
def test_fleet_run_explains_missing_quality_only_if_noise_hides_it(
    rounds: tuple[int, ...], measured: dict[str, float], is_explained: bool, capfd: pytest.CaptureFixture[str]
) -> None:
    view = RunView("1234", "phones", "ada", "completed", "", "", "", 1, 1, 0.0, 30.0, 33.0, "", ())
    display = WatchView(view, json=False)
    released = {"epsilon": 1.0, "reports_accepted": 4.0, "contributors": 4.0, **measured}

    for round in rounds:
        frame = encode(Progress(round, released if round else {}))
        display.event(Event(round, 31.0 + round, "1234", "round", "server", round, "", frame))

    printed = capfd.readouterr().err
    assert ("DP noise dominates" in printed) == is_explained
    assert "parties" not in printed
