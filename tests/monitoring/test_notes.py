"""A terminal shows each note once, and a routine one only on request."""

import io

import pytest
from rich.console import Console

from hansa.artifacts.records import RoundRecord, RunEnd
from hansa.core.round_notes import make_notes
from hansa.horizontal.gbdt.pooled_checks import PooledChecks, note_changes
from hansa.monitoring.notes import NewNotes, is_routine
from hansa.monitoring.progress import Heartbeat, Lines, Live


@pytest.mark.parametrize(
    "make", [Lines, lambda out: Heartbeat(out, 60), lambda out: Live(Console(file=out, width=200))]
)
def test_repeated_note_is_shown_once_and_counted(make):
    stream = io.StringIO()
    tracker = make(stream)
    for round, note in enumerate(["site-1: timed out", "site-1: timed out; site-2: timed out", "site-1: timed out"]):
        tracker.round(RoundRecord(round, {}, {}, note, 0.0, 0.0))
    tracker.end(RunEnd("completed", "", 0.0, {}))

    output = stream.getvalue()
    assert output.count("site-1: timed out") == output.count("site-2: timed out") == 1
    assert "site-1 recurred in 2 later rounds" in output


def test_rule_with_other_counts_is_the_same_note_but_a_lost_round_is_news():
    notes = NewNotes()
    first, second = (
        make_notes(note_changes({"pruned-leaves": f"{count} of 5 pruned; add rows"}) | {"quorum": "missed"})
        for count in (1, 2)
    )
    assert notes.select(first).startswith("min_rows")
    assert notes.select(second) == "quorum: missed"
    assert not notes.describe_repeats()


def test_merged_bins_are_routine_unless_more_was_changed():
    merged = PooledChecks(min_rows=5, merged_columns=3).describe_setup()
    assert is_routine(*make_notes(note_changes(merged)))
    assert is_routine(*make_notes(note_changes(dict.fromkeys(merged, "reworded"))))
    assert not is_routine(*make_notes(note_changes(merged | {"discarded-tree": "a tree was discarded"})))


def test_stored_text_of_an_earlier_release_gets_its_codes():
    text = "min_rows: bins of fewer than 5 rows were merged in 3 of the columns; min_rows: {} pruned; add rows"
    first, second = (RoundRecord(1, {}, {}, text.format(count), 0.0, 0.0).notes for count in (1, 2))
    assert list(map(is_routine, first)) == [True, False]

    notes = NewNotes()
    assert notes.select(first) == text.format(1)
    assert not notes.select(second)
