"""The database journal matches the in-memory reference journal, and releases every blob that it held."""

from __future__ import annotations

import shutil
import tempfile
from collections.abc import Callable
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from hansa.core.message import Message
from hansa.deployment.process.spool import Spool
from hansa.deployment.store import Journal, Mailbox
from hansa.deployment.wire.worker_messages import (
    Began,
    Body,
    Delivery,
    Dropped,
    Ended,
    Failed,
    Kept,
    Saved,
    Sent,
    Setup,
    Staged,
    Step,
    Stepped,
)
from hansa.deployment.worker.journal import Journal as Law
from tests.deployment.store import databases

pytestmark = pytest.mark.usefixtures("engine")

RUN, PARTY = "00000000000000aa", "p"
FIRST = Setup(RUN, PARTY, "server", "", {}, {}, "", 1)


class JournalPair:
    """Feeds the same valid sequence of worker messages to the reference journal and the database journal."""

    def __init__(self, folder: Path, starts: bool) -> None:
        self.folder = folder
        self.starts = starts
        self.reference = Law()
        self.time = 0.0
        self.live = self.over = False
        self.open()
        self.journal.enter(RUN, PARTY, "server")

    def open(self) -> None:
        self.database = databases.open_database(self.folder)
        self.spool = Spool(self.folder / "spool")
        self.mailbox = Mailbox(self.database, self.spool)
        self.journal = Journal(self.database, self.mailbox)

    def body(self, text: str, large: bool) -> Body:
        if large:
            return Body("t", len(text), None, self.spool.write([text.encode()]))
        return Body("t", len(text), text.encode())

    def tick(self) -> float:
        self.time += 1.0
        return self.time

    def record(self, message: Message) -> None:
        self.reference.record(message)
        self.journal.record(RUN, PARTY, message)

    def unconsumed(self) -> list[Delivery]:
        """Return the deliveries that no program has consumed."""
        taken = {step.delivery for step in self.reference.steps if step.kind == "took"}
        return [delivery for delivery in self.reference.deliveries if delivery.number not in taken]

    def do(self, action: str, large: bool) -> None:
        if action == "delivery":
            delivery = self.journal.received(RUN, PARTY, "x", self.body("delivery", large))
            self.reference.received(delivery)
        elif action == "drop" and self.unconsumed():
            self.record(Dropped(self.unconsumed()[-1].number, "x", "too late"))
        elif action == "crash":
            self.database.commit()
            databases.crash(self.database)
            self.open()
        elif not self.live and not self.over:
            self.record(Began(self.tick(), not self.starts))
            self.live = True
        elif self.live:
            self.program(action, large)

    def program(self, action: str, large: bool) -> None:
        if action == "took" and self.unconsumed():
            self.record(Stepped(Step("took", self.tick(), self.unconsumed()[0].number)))
        elif action == "computed":
            self.record(Stepped(Step("computed", self.tick())))
        elif action == "value":
            self.record(Stepped(Step("computed", self.tick(), value=self.body("value", large))))
        elif action == "kept":
            self.record(Stepped(Step("computed", self.tick())))
            self.record(Kept(self.body("value", large), b"kept"))
        elif action == "expired":
            self.record(Stepped(Step("expired", self.tick())))
        elif action == "woke":
            self.record(Stepped(Step("woke", self.tick())))
        elif action == "sent":
            self.record(Sent("y", Body("t", 1, b"1"), self.time, b"%d" % self.reference.sent))
        elif action == "saved":
            self.record(Saved(self.body("state", large), self.tick()))
        elif action == "ended":
            saved = None if self.starts else self.body("kept", large)
            self.record(Ended(self.tick(), Body("t", 1, b"1") if self.starts else None, saved))
            self.live, self.over = False, self.starts
        elif action == "failed":
            self.record(Failed("E", "it failed", "", self.tick()))
            self.live, self.over = False, self.starts

    def referenced_blobs(self) -> set[str]:
        bodies = [delivery.body for delivery in self.reference.deliveries]
        bodies += [step.value for step in self.reference.steps if step.value is not None]
        if self.reference.saved is not None:
            bodies.append(self.reference.saved)
        return {body.blob for body in bodies if body.blob}


ACTIONS = st.lists(
    st.tuples(
        st.sampled_from(
            ("delivery", "delivery", "drop", "crash", "began", "took", "took", "computed", "expired", "woke", "sent", "saved",
             "value", "kept", "ended", "failed")
        ),
        st.booleans(),
    ),
    max_size=50,
)  # fmt: skip


def with_journals(starts: bool, check: Callable[[JournalPair], None]) -> None:
    folder = Path(tempfile.mkdtemp())
    try:
        pair = JournalPair(folder, starts)
        check(pair)
        pair.database.close()
    finally:
        shutil.rmtree(folder)


@pytest.mark.slow
@given(st.booleans(), ACTIONS, st.sampled_from((1, 1, 3, 8)))
def test_journal_matches_reference_after_every_transaction(
    starts: bool, words: list[tuple[str, bool]], length: int
) -> None:
    def check(pair: JournalPair) -> None:
        for start in range(0, len(words), length):
            for action, large in words[start : start + length]:
                pair.do(action, large)
            expected = pair.reference.setup(FIRST)
            record = pair.journal.standing(RUN, PARTY)
            for name in ("saved", "live", "since", "steps", "sent", "deliveries", "time", "trail"):
                assert record[name] == getattr(expected, name), name
            pair.database.commit()
            # The spool holds exactly the replayable messages and the saved state.
            assert {path.name for path in pair.spool.folder.iterdir()} == pair.referenced_blobs()
            _, ended = pair.journal.progress(RUN, PARTY)
            if pair.starts:
                assert bool(ended) == pair.reference.over

    with_journals(starts, check)


@given(st.booleans(), ACTIONS, st.booleans())
def test_next_attempt_keeps_only_saved_state(starts: bool, words: list[tuple[str, bool]], forget: bool) -> None:
    def check(pair: JournalPair) -> None:
        for action, large in words:
            pair.do(action, large)
        if forget:
            pair.journal.forget(RUN)
            pair.journal.enter(RUN, PARTY, "server")
        else:
            pair.journal.rewind(RUN)
        record = pair.journal.standing(RUN, PARTY)
        assert record["saved"] == (None if forget else pair.reference.saved)
        assert (record["live"], record["sent"], record["steps"], record["deliveries"]) == (False, 0, [], [])
        assert pair.journal.progress(RUN, PARTY)[1] == 0
        pair.database.commit()
        expected = set() if forget or pair.reference.saved is None else {pair.reference.saved.blob} - {""}
        assert {path.name for path in pair.spool.folder.iterdir()} == expected

    with_journals(starts, check)


def test_parties_and_runs_are_isolated(tmp_path: Path) -> None:
    pair = JournalPair(tmp_path, True)
    other = "00000000000000bb"
    for run, party in ((RUN, "q"), (other, PARTY)):
        pair.journal.enter(run, party, "client")
        pair.journal.received(run, party, "x", Body("t", 1, b"1"))
        pair.journal.record(run, party, Began(1.0, True))
        pair.journal.record(run, party, Saved(Body("t", 1, b"s"), 2.0))
    before = [pair.journal.standing(run, party) for run, party in ((RUN, "q"), (other, PARTY))]
    for action in ("delivery", "began", "took", "saved", "ended"):
        pair.do(action, False)
    # Dropping a delivery number that this party does not have must not affect others.
    pair.journal.record(RUN, PARTY, Dropped(999, "x", "no"))
    assert [pair.journal.standing(run, party) for run, party in ((RUN, "q"), (other, PARTY))] == before
    pair.journal.forget(RUN)
    assert pair.journal.standing(other, PARTY) == before[1]
    pair.database.close()


def test_enter_is_idempotent(tmp_path: Path) -> None:
    pair = JournalPair(tmp_path, True)
    for action in ("delivery", "began", "took", "sent"):
        pair.do(action, False)
    before = pair.journal.standing(RUN, PARTY)
    pair.journal.enter(RUN, PARTY, "server")
    assert pair.journal.standing(RUN, PARTY) == before
    pair.database.close()


@pytest.mark.parametrize("program_ends", [False, True])
def test_staged_state_counts_if_the_attempt_ends_before_its_program(program_ends: bool) -> None:
    def check(pair: JournalPair) -> None:
        pair.do("began", False)
        last = pair.body("staged", True)
        pair.record(Staged(last))
        assert pair.journal.standing(RUN, PARTY)["saved"] is None  # a replay starts from the earlier state

        if program_ends:
            last = pair.body("final", True)
            pair.record(Ended(pair.tick(), None, last))

        pair.journal.complete(RUN)
        pair.database.commit()
        assert pair.journal.last_state(RUN, PARTY) == ("server", last)
        assert [path.name for path in pair.spool.folder.iterdir()] == [last.blob]

    with_journals(False, check)
