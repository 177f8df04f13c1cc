"""The hub's seats: the cache equals the database, and an answer does not read all of them."""

import contextlib

import pytest
from hypothesis import given
from hypothesis import strategies as st

from hansa.deployment.process.spool import Spool
from hansa.deployment.store import Database, Mailbox, RunTable
from hansa.deployment.store.tables import runs

RUNS, HOSTS = st.sampled_from("rst"), st.sampled_from("xyz")
CHANGES = st.one_of(
    st.tuples(st.just("add_seat"), RUNS, st.uuids().map(str), HOSTS),
    st.tuples(
        st.just("set_answer"), RUNS, HOSTS, st.sampled_from(["accepted", "pending"]), st.sampled_from(["", "busy"])
    ),
    st.tuples(st.just("set_reason"), RUNS, HOSTS, st.just("on standby")),
    st.tuples(st.just("set_finished"), RUNS, st.just("first"), st.integers(1, 3)),
    st.tuples(st.sampled_from(["clear_answers", "forget", "seats"]), RUNS),
)


@contextlib.contextmanager
def open_tables(folder):
    """Yield a function that returns a new table, with an empty cache, of one database."""
    with contextlib.closing(Database(folder / "hub.db")) as database:
        yield lambda: RunTable(database, Mailbox(database, Spool(folder / "spool")))


@pytest.mark.slow
@given(st.lists(CHANGES, max_size=30))
def test_cached_seats_equal_stored_ones(tmp_path_factory, changes):
    with open_tables(tmp_path_factory.mktemp("hub")) as make_table:
        table = make_table()
        for run in "rst":
            table.add_seat(run, "first", "x")
        for method, run, *arguments in changes:
            table.seats(run)
            getattr(table, method)(run, *arguments)
            assert [table.seats(name) for name in "rst"] == [make_table().seats(name) for name in "rst"]


def test_answers_decode_each_seat_twice(tmp_path, monkeypatch):
    decoded, decode = [], runs._decode_seat
    monkeypatch.setattr(runs, "_decode_seat", lambda *row: decoded.append(row) or decode(*row))
    with open_tables(tmp_path) as make_table:
        table = make_table()
        for number in range(50):
            table.add_seat("r", f"party-{number}", f"node-{number}")
        for number in range(50):
            assert sum(seat.answer == "accepted" for seat in table.seats("r")) == number
            table.set_answer("r", f"node-{number}", "accepted", "")
    assert len(decoded) == 2 * 50
