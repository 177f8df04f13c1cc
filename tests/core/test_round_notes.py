"""A round's notes reach their readers as the records that they were made as, whatever their words."""

from dataclasses import replace

import pytest

import hansa as hs
from hansa.artifacts.metrics_log import read_lines
from hansa.artifacts.records import build_round_record
from hansa.core.message import encode
from hansa.core.patterns.progress import (
    add_notes,
    decode_progress,
    read_notes,
)
from hansa.core.patterns.skipped_rounds import explain_untrained
from hansa.core.protocol import Progress
from hansa.core.round_notes import CodedText, LayersInEvaluationMode, RoundNote, RoundSkipped, make_note
from hansa.deployment.wire import packets
from tests.deployment.federation import PLAN, drive, federation, iris

RUN = "00000000000000ff"
TEXT = "one thing; noise: no note of its own; the model stays"
"""Earlier releases would have taken this for a note on noise, and for a skipped round."""
NOTE = RoundNote("training", TEXT)


def warn_of(monkeypatch, text):
    monkeypatch.setattr("hansa.horizontal.engine.evaluation.get_learner_note", lambda *_: text)


def test_note_survives_a_simulation_its_folder_and_a_resumption(tmp_path, monkeypatch):
    warn_of(monkeypatch, TEXT)
    plan = hs.Plan(hs.FedAvg(rounds=1), hs.learners.Softmax())
    run = hs.simulate(plan, iris(), folder=tmp_path / "run")
    stored, _ = read_lines((run.folder / "metrics.jsonl").read_bytes().splitlines())
    resumed = hs.simulate(hs.Plan(hs.FedAvg(rounds=2), hs.learners.Softmax()), iris(), folder=run.folder, resume=True)

    for history in (run.history, stored, resumed.history):
        assert history[0].notes == (NOTE,)
        assert history[0].note == f"training: {TEXT}"
    assert "no note of its own" not in run.summary()


@pytest.mark.slow
@pytest.mark.parametrize("server", ["hub", "node-3"])
def test_note_survives_on_nodes(server, tmp_path, monkeypatch):
    warn_of(monkeypatch, TEXT)

    async def scenario():
        async with federation(tmp_path, iris()) as fed:
            run = await fed.submit(PLAN.format(name="fedavg"), server=server)
            assert (await fed.end(run)).status == "completed"
            return (await fed.events(run, "round"))[0]

    event = drive(scenario())
    assert read_notes(decode_progress(event.progress)) == (NOTE,)
    assert event.text == f"training: {TEXT}"


def test_note_of_a_driver_stays_whole_and_in_its_round():
    def drive_rounds(fed):
        model = fed.train(fed.initial_model()).model
        fed._channel.call("log", metrics={}, note=TEXT)
        fed.evaluate(model)
        return fed.train(model).model

    run = hs.simulate(hs.Plan(hs.Driven(main=drive_rounds, rounds=2), hs.learners.Softmax()), iris())
    assert [record.notes for record in run.raise_if_failed().history] == [(), (RoundNote("", TEXT),), ()]


def test_codes_decide_and_words_do_not(monkeypatch):
    skipped = make_note("cohort", CodedText("reworded", RoundSkipped()))
    assert explain_untrained([add_notes(Progress(1, {}), [skipped])]) is not None
    assert explain_untrained([add_notes(Progress(1, {}), [NOTE])]) is None

    warn_of(monkeypatch, CodedText("reworded", LayersInEvaluationMode()))
    assert "training: reworded" in hs.simulate(hs.Plan(hs.FedAvg(rounds=1), hs.learners.Softmax()), iris()).summary()


def test_program_that_replaces_the_text_replaces_the_notes():
    record = build_round_record(add_notes(Progress(1, {}), [NOTE]), 0.0, 0.0)
    assert replace(record, note="north: late").notes == (RoundNote("north", "late"),)
    assert replace(record, note="").notes == ()


def test_records_do_not_make_a_report_too_large():
    report = add_notes(Progress(1, {}), [RoundNote("north", "x" * (packets.MAX_PROGRESS * 3 // 4))])
    assert len(encode(report)) <= packets.MAX_PROGRESS and read_notes(report)[0].topic == "north"
