"""Round timing: phases, stragglers, and their rendering in the report."""

from __future__ import annotations

import json
import re
from pathlib import Path

import pytest

import hansa as hs
from hansa.artifacts.round_timing import OWN, RoundClock
from hansa.artifacts.saved_run import read_run
from hansa.reporting.report import report
from hansa.reporting.round_times import render_timing
from hansa.reporting.units import duration
from hansa.simulation import Device, Devices
from hansa.testing import LeastSquares, regression
from tests.monitoring.folders import record, write


def test_slowest_device_is_reported_as_straggler(tmp_path: Path) -> None:
    plan = hs.Plan(hs.FedAvg(rounds=2, cohort=4, deadline=60.0), LeastSquares())
    data = regression((6, 9, 8, 7))
    slow = Devices(named={data.names[2]: Device(latency=1.5)}, kinds=((1.0, Device(latency=0.25)),))
    first = hs.simulate(plan, data, devices=slow, folder=tmp_path / "first", progress=False)
    for entry in first.history[1:]:
        assert next(iter(entry.pace.answers)) == data.names[2]
        assert entry.pace.answers[data.names[2]] == pytest.approx(3.5) and min(entry.pace.answers.values()) == 1.0
        assert 0 < sum(entry.pace.phases.values()) <= entry.seconds + 1e-3
    saved = read_run(tmp_path / "first")
    assert [entry.pace for entry in saved.records] == [entry.pace for entry in first.history]
    page = report(tmp_path / "first")
    lines = [json.loads(line) for line in (tmp_path / "first" / "metrics.jsonl").read_text().splitlines()]
    total, fitted = sum(line["seconds"] for line in lines), sum(line["pace"]["phases"].get("fit", 0) for line in lines)
    match = re.search(r'row">fit</th><td>(.*?)</td><td>.*?</td><td>(.*?)</td>', page)
    assert match is not None and match.groups() == (duration(fitted), f"{fitted / total:.0%}")
    slowest = re.search(r'maximum</th></tr></thead><tbody><tr><th scope="row">(.*?)</th><td>(\d+)</td>', page)
    assert slowest is not None and slowest.groups() == (data.names[2], "2")

    later = hs.simulate(plan, data, inputs={"model": first}, folder=tmp_path / "later", progress=False)
    assert later.history[1].pace.answers == {}  # an ideal network has no clock
    page = report(tmp_path / "later")
    assert "the model of first" in page and "model.safetensors, last round" in page and saved.status["digest"] in page


def test_secret_sampling_records_no_party_latencies() -> None:
    aggregation = (
        hs.aggregation.clip(1.0)
        | hs.aggregation.mean(weights="uniform")
        | hs.aggregation.gaussian(noise_multiplier=1.0)
    )
    plan = hs.Plan(hs.FedAvg(rounds=1, cohort=2, deadline=60.0), LeastSquares(), aggregation)
    devices = Devices(kinds=((1.0, Device(latency=0.25)),))
    run = hs.simulate(plan, regression((6, 9, 8, 7)), devices=devices, progress=False)
    assert [dict(entry.pace.answers) for entry in run.history] == [{}, {}]


def test_phases_do_not_overlap_and_dropout_counts_to_round_end() -> None:
    clock = RoundClock(10.0)
    for party in ("a", "b", "silent"):
        clock.asked(party, 12.0)
    clock.answered("stranger", 12.5, "wait")
    clock.answered("b", 15.0, "wait")
    clock.answered("b", 16.0, "wait")  # no request pending
    clock.answered("a", 14.0, "wait")  # recorded out of order
    pace = clock.end(20.0)
    assert pace.phases == {OWN: 6.0, "wait": 4.0} and sum(pace.phases.values()) == 10.0
    assert pace.answers == {"silent": 8.0, "b": 3.0, "a": 2.0}
    assert clock.end(21.0).answers == {}


def test_malformed_timing_is_ignored(tmp_path: Path) -> None:
    malformed = [None, 3, {"phases": {"fit": "x"}}, {"phases": {"fit": 1.0}, "more": 1}, {"answers": {"<b>": 2.0}}]
    folder = write(tmp_path, [record(number, {}, pace=entry) for number, entry in enumerate(malformed)])
    records = read_run(folder).records
    assert [bool(entry.pace.phases) for entry in records] == [False] * 5 and "&lt;b&gt;" in render_timing(
        records, virtual=False
    )
