"""The codes of reasons and events, and their recovery from the sentences that 0.2.0 and 0.3.0 stored."""

import contextlib
import sqlite3

import msgspec
import pytest
from msgspec.structs import replace

from hansa.core.codes import Code, decode_code
from hansa.core.message import decode, encode, tag_in
from hansa.core.patterns.progress import (
    PooledProgress,
    attach_codes,
    decode_progress,
    read_codes,
)
from hansa.core.protocol import Progress, Quarantined, Verdict
from hansa.deployment.process.spool import Spool
from hansa.deployment.store import Database, Mailbox, NodeRunTable, RunTable
from hansa.deployment.store.backends.migrations import MIGRATIONS
from hansa.deployment.wire import api, events, packets, reasons
from hansa.migrations.home.reasons import upgrade_event, upgrade_reason
from hansa.migrations.home.rows import convert_rows
from tests.deployment.rewording import ALL_CODES

RUN = "00000000000000ff"
BUSY = "busy with another run; it will answer when that run ends"
QUARANTINED = "it is in quarantine since round 4, with 3.4 strikes"
SCHEMA_OF_0_3_0 = 12


def upgrade_progress(frame):
    return upgrade_event(api.Event(1, 0.0, RUN, "round", "server", 5, "", frame)).progress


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
def test_stored_answer_gets_its_code(verdict, reason, code):
    assert decode_code(upgrade_reason(verdict, reason), reasons.ANSWER_CODES) == code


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
def test_stored_event_gets_its_code(kind, text, code):
    event = upgrade_event(api.Event(1, 0.0, RUN, kind, "", None, text))
    assert (event.text, event.code) == (text, code)


@pytest.mark.parametrize(
    ("progress", "tag"),
    [(Progress(5, {}), "hansa.progress/1"), (PooledProgress(5, {}, counts=[2.0, 1.0]), "hansa.pooled-progress/1")],
)
def test_stored_verdict_gets_its_code(progress, tag):
    verdicts = {"eve": Verdict(9.0, False, QUARANTINED), "bob": Verdict(5.0, False, "its norm is large")}
    frame = upgrade_progress(encode(replace(progress, verdicts=verdicts)))

    assert tag_in(frame) == tag
    assert read_codes(decode_progress(frame)) == {"eve": Quarantined(since_round=4, strikes=3.4)}


def test_report_without_codes_keeps_its_frame():
    progress = Progress(5, {}, note=QUARANTINED, verdicts={"bob": Verdict(5.0, False, "its norm is large")})
    assert encode(attach_codes(progress, {})) == upgrade_progress(encode(progress)) == encode(progress)


def test_unknown_verdict_code_is_ignored():
    verdicts = {"eve": Verdict(9.0, False, "a reason of a later release")}
    progress = Progress(5, {}, verdicts=verdicts, details={"eve": b'{"code":"added-later"}'})
    assert read_codes(progress) == {}


def test_codes_that_would_make_a_report_too_large_are_omitted():
    progress = Progress(5, {}, note="x" * 100_000, verdicts={"eve": Verdict(9.0, False, QUARANTINED)})
    assert read_codes(decode_progress(upgrade_progress(encode(progress))))

    padding = "x" * (packets.MAX_PROGRESS - len(encode(progress)))
    largest = encode(replace(progress, note=progress.note + padding))
    assert len(largest) == packets.MAX_PROGRESS and upgrade_progress(largest) == largest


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
    assert event.code is None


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
        mailbox = Mailbox(database, Spool(tmp_path / "spool"))
        convert_rows(database, mailbox, 0.0, machine="hub")
        runs = RunTable(database, mailbox)
        assert [seat.code for seat in runs.seats("r")] == [reasons.Busy(), reasons.OnStandby(), reasons.CalledUp()]
        assert [event.code for event in runs.events("r")] == [events.Started(3)]
        offers = NodeRunTable(database).all(("approved", "offered"))
        assert [offer.code for offer in offers] == [reasons.OnStandby(), reasons.Busy(), None]
