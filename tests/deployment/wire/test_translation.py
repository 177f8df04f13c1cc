"""Codes are recovered from the sentences of 0.2.0 and 0.3.0, and older peers get messages without them."""

import contextlib
import sqlite3

import msgspec
import pytest
from msgspec.structs import replace

from hansa.core.codes import Code, decode_code, encode_code
from hansa.core.message import decode, encode, tag_in
from hansa.core.patterns.progress import (
    PooledProgress,
    ProgressWithCodes,
    attach_codes,
    decode_progress,
    read_codes,
)
from hansa.core.protocol import Progress, Quarantined, Verdict
from hansa.deployment.process.spool import Spool
from hansa.deployment.store import Database, Mailbox, NodeRunTable, RunTable
from hansa.deployment.store.backends.migrations import MIGRATIONS
from hansa.deployment.wire import api, events, packets, reasons
from hansa.deployment.wire.translation import downgrade, find_missing_parties, upgrade, upgrade_progress
from tests.deployment.rewording import ALL_CODES, REWORDED, reword

RUN = "00000000000000ff"
BUSY = "busy with another run; it will answer when that run ends"
QUARANTINED = "it is in quarantine since round 4, with 3.4 strikes"
SCHEMA_OF_0_3_0 = 12


@pytest.mark.parametrize(
    ("verdict", "reason", "code"),
    [
        ("pending", BUSY, reasons.Busy()),
        ("pending", "busy with another run; it answers when that is over", reasons.Busy()),
        ("pending", "busy loading its data", reasons.LoadingData()),
        ("pending", f"hansa approve {RUN}", reasons.AwaitingApproval(RUN)),
        ("refused", "no dataset named 'iris' is bound in node.toml", reasons.DatasetNotBound("iris")),
        ("refused", "no data called 'iris' are bound here", reasons.DatasetNotBound("iris")),
        (
            "refused",
            "node.toml line 8: [policy] data does not allow 'iris'",
            reasons.PolicyViolation("node.toml line 8", "data", "does not allow 'iris'"),
        ),
        ("refused", "busy this week, sorry", None),
        ("pending", "on standby", None),
        ("accepted", "", None),
    ],
)
def test_answer_of_an_older_node(verdict, reason, code):
    answer = upgrade(packets.AnswerV1(RUN, 1, verdict, reason))
    assert (answer.verdict, answer.reason, answer.code) == (verdict, reason, code)


@pytest.mark.parametrize(
    ("kind", "text", "code"),
    [
        ("status", "submitted by submitter ada; queued", events.Queued("submitted", "submitter ada")),
        ("status", "resumed by the hub; waits for its turn", events.Queued("resumed", "the hub")),
        ("status", f"restarted from run {RUN} by ada; queued", events.Queued("restarted", "ada", RUN)),
        ("status", "inviting parties", events.Inviting()),
        ("status", "asks its parties", events.Inviting()),
        ("status", "runs with 12 parties", events.Started(12)),
        ("status", "completed", events.Ended("completed")),
        ("status", "failed: server, round 3: it broke", events.Ended("failed", "server, round 3: it broke")),
        ("answer", "lund refused: no: never", events.Answered("lund", "refused", "no: never")),
        ("answer", "lund is excluded: 3 classes", events.Excluded("lund", "3 classes")),
        ("status", "north is offline", None),
        ("round", "runs with 12 parties", None),
    ],
)
def test_event_of_an_older_hub(kind, text, code):
    event = upgrade(api.EventV1(1, 0.0, RUN, kind, "", None, text))
    assert (event.text, event.code) == (text, code)


@pytest.mark.parametrize(
    ("text", "needed"),
    [
        ("the plan needs 3 parties, and 2 are invited: invite more parties", 3),
        (
            "the plan needs 4 parties, but with --min-parties 2 the run could start with fewer: raise --min-parties to 4",
            4,
        ),
    ],
)
def test_problem_of_an_older_hub(text, needed):
    code = upgrade(api.Problem("ConfigError", text)).code
    assert (code.needed, code.min_parties, code.setting) == (needed, 2, "")
    assert str(code) == text


@pytest.mark.parametrize(
    ("cause", "missing", "failed"),
    [
        ("lab withdrew (DataError), and every party is required", ("lab",), ("lab",)),
        (
            "1 of 3 invited parties contributed, the quorum is 3; silent: lab-2; refused: lab: DataError",
            ("lab", "lab-2"),
            ("lab",),
        ),
        ("1 of 2 invited parties contributed, the quorum is 2; refused: lab-2: it is offline", ("lab-2",), ()),
        ("no labels from the collab", (), ()),
    ],
)
def test_trouble_of_an_older_node(cause, missing, failed):
    trouble = upgrade(packets.TroubleV1(RUN, 1, "server", "QuorumNotReached", cause))
    assert find_missing_parties(trouble, ["server", "lab", "lab-2"]) == reasons.PartiesMissing(missing, failed)


@pytest.mark.parametrize(
    ("progress", "tag"),
    [(Progress(5, {}), "hansa.progress/2"), (PooledProgress(5, {}, counts=[2.0, 1.0]), "hansa.pooled-progress/2")],
)
def test_report_survives_the_way_through_an_older_hub(progress, tag, monkeypatch):
    reword(monkeypatch)
    code = Quarantined(since_round=4, strikes=3.4)
    verdicts = {"eve": Verdict(9.0, False, str(code)), "bob": Verdict(5.0, False, "its norm is large")}
    sent = packets.Report(RUN, "server", encode(attach_codes(replace(progress, verdicts=verdicts), {"eve": code})))
    assert tag_in(sent.progress) == tag and upgrade(sent) == sent

    report = downgrade(sent, protocol=2)
    former = {"eve": Verdict(9.0, False, QUARANTINED), "bob": verdicts["bob"]}
    assert report.progress == encode(replace(progress, verdicts=former))

    event = upgrade(api.EventV1(1, 0.0, RUN, "round", "server", 5, "", report.progress))
    for frame in (event.progress, upgrade(report).progress):
        assert tag_in(frame) == tag and read_codes(decode_progress(frame)) == {"eve": code}
    assert downgrade(event, protocol=2).progress == report.progress


def test_report_without_codes_keeps_its_frame():
    progress = Progress(5, {}, note=QUARANTINED, verdicts={"bob": Verdict(5.0, False, "its norm is large")})
    report = packets.Report(RUN, "server", encode(attach_codes(progress, {})))
    assert report.progress == encode(progress)
    assert upgrade(report) == downgrade(report, protocol=2) == report


def test_unknown_verdict_code_is_ignored_and_withheld_from_an_older_peer():
    verdicts = {"eve": Verdict(9.0, False, "a reason of a later release")}
    progress = ProgressWithCodes(5, {}, verdicts=verdicts, details={"eve": b'{"code":"added-later"}'})
    assert read_codes(progress) == {}

    report = downgrade(packets.Report(RUN, "server", encode(progress)), protocol=2)
    assert report.progress == encode(Progress(5, {}, verdicts=verdicts))


def test_codes_that_would_make_a_report_too_large_are_omitted():
    progress = Progress(5, {}, note="x" * 100_000, verdicts={"eve": Verdict(9.0, False, QUARANTINED)})
    assert tag_in(upgrade_progress(encode(progress))) == "hansa.progress/2"

    padding = "x" * (packets.MAX_PROGRESS - len(encode(progress)))
    largest = encode(replace(progress, note=progress.note + padding))
    assert len(largest) == packets.MAX_PROGRESS and upgrade_progress(largest) == largest


@pytest.mark.parametrize("protocol", [1, 2])
def test_older_peer_gets_the_sentences_that_it_decides_by(protocol, monkeypatch):
    reword(monkeypatch)
    busy = encode_code(reasons.Busy())
    answer = packets.Answer(RUN, 1, "pending", REWORDED, detail=busy)
    assert downgrade(answer, protocol) == packets.AnswerV1(RUN, 1, "pending", BUSY)

    started = api.Event(1, 0.0, RUN, "status", "", None, REWORDED, detail=encode_code(events.Started(3)))
    assert downgrade(started, protocol) == api.EventV1(1, 0.0, RUN, "status", "", None, "runs with 3 parties")

    participant = api.Participant("lab", "lab", "pending", REWORDED, True, busy)
    view = api.RunView(RUN, "hearts", "ada", "joining", "", "", "", None, 5, 0.0, None, None, "", (participant,))
    runs = decode(encode(downgrade(api.RunList((view,), 7), protocol)), api.RunListV1)
    assert runs.more == 7 and runs.runs[0].participants[0].reason == BUSY
    assert upgrade(runs).runs[0].participants[0].code == reasons.Busy()

    assert downgrade(api.ProblemWithCode("ConfigError", "no", busy), protocol) == api.Problem("ConfigError", "no")
    assert downgrade(answer, packets.PROTOCOL) is answer


@pytest.mark.parametrize(
    "detail",
    [
        b'{"code":"added-later","n":1}',
        b'{"code":"started"}',
        b'{"code":"started","parties":"3"}',
        b'{"code":[]}',
        b"{}",
        b"\xff",
        b"[" * 9999,
    ],
    ids=range(7),
)
def test_unknown_or_malformed_code_is_no_code(detail):
    event = decode(encode(api.Event(1, 0.0, RUN, "status", "", None, "runs with 3 parties", detail=detail)), api.Event)
    assert upgrade(event).code is None


def test_every_code_is_listed_once_and_accepts_new_fields():
    def find_leaves(base):
        return [leaf for kind in base.__subclasses__() for leaf in find_leaves(kind) or [kind]]

    defined = {kind for kind in find_leaves(Code) if kind.__module__.startswith("hansa.") and kind.__name__ != "Late"}
    assert defined == set(ALL_CODES)
    assert len({kind.__struct_config__.tag for kind in ALL_CODES}) == len(ALL_CODES)

    newer = msgspec.json.encode({"code": "started", "parties": 3, "devices": 40})
    assert decode_code(newer, events.EVENT_CODES) == events.Started(3)


def test_code_that_would_not_fit_is_omitted():
    assert packets.detail(reasons.DatasetNotBound("x" * packets.MAX_DETAIL)) == b""


def test_rows_of_0_3_0_get_their_codes(tmp_path):
    with contextlib.closing(sqlite3.connect(tmp_path / "old.db")) as connection, connection:
        connection.executescript("".join(MIGRATIONS[:SCHEMA_OF_0_3_0]) + f"PRAGMA user_version = {SCHEMA_OF_0_3_0};")
        answers = [
            ("a", "a", "pending", BUSY),
            ("b", "b", "accepted", "on standby"),
            ("c", "c", "accepted", "called up"),
        ]
        connection.executemany("INSERT INTO seats (run, host, party, answer, reason) VALUES ('r', ?, ?, ?, ?)", answers)
        connection.execute(
            "INSERT INTO events (time, run, kind, party, text) VALUES (0, 'r', 'status', '', 'runs with 3 parties')"
        )
        states = [("r", "approved", "on standby"), ("s", "offered", BUSY), ("t", "approved", "")]
        connection.executemany(
            "INSERT INTO node_runs (run, state, reason, offer, since) VALUES (?, ?, ?, x'', 0)", states
        )

    with contextlib.closing(Database(tmp_path / "old.db")) as database:
        runs = RunTable(database, Mailbox(database, Spool(tmp_path / "spool")))
        assert [seat.code for seat in runs.seats("r")] == [reasons.Busy(), reasons.OnStandby(), reasons.CalledUp()]
        assert [event.code for event in runs.events("r")] == [events.Started(3)]
        offers = NodeRunTable(database).all(("approved", "offered"))
        assert [offer.code for offer in offers] == [reasons.OnStandby(), reasons.Busy(), None]
