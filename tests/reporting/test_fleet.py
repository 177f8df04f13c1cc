"""A fleet run is shown by its counts of devices and reports, and no count passes for model quality."""

import re
from dataclasses import replace

import numpy as np
import pytest

import hansa as hs
from hansa.artifacts.saved_run import read_run
from hansa.fleet.intake.counters import REJECTION_CAUSES
from hansa.horizontal import Fleet, FleetStatistics
from hansa.learners import Softmax
from hansa.monitoring.progress import format_metrics
from hansa.reporting.report import render_sections

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def simulated(tmp_path_factory):
    rng = np.random.default_rng(0)
    devices = {f"phone-{index}": (rng.normal(size=(10, 3)), np.arange(10) % 2) for index in range(12)}
    fleet = Fleet(
        population="phones", rounds=3, cohort=4, over_selection=1.5, deadline=10.0, differential_privacy=False
    )
    folder = tmp_path_factory.mktemp("fleet") / "run"
    run = hs.simulate(hs.Plan(fleet, Softmax()), hs.data.from_parties(devices, test=0.2), folder=folder)
    return run.raise_if_failed(), read_run(folder)


def strip_tags(html):
    return " ".join(re.sub("<[^>]+>", " ", html).split())


def with_metrics(saved, change):
    return replace(saved, records=tuple(replace(record, metrics=change(record.metrics)) for record in saved.records))


def test_the_section_totals_the_rounds_and_lists_no_device(simulated):
    _, saved = simulated
    sections = render_sections(saved)

    assert "check-ins 18 18 received a task accepted reports 12 in 3 rounds late reports 6" in strip_tags(
        sections["fleet"]
    )
    assert "12 devices" in sections["members"] and "phone-" not in sections["members"]
    assert "4 devices per round" in sections["asked"]


@pytest.mark.parametrize("cause", ["duplicate", *REJECTION_CAUSES])
def test_every_cause_of_rejection_is_counted_and_explained(simulated, cause):
    added = {f"reports_rejected_{cause}": 2.0, "epsilon": 1.5, "epsilon_limit": 8.0}
    section = render_sections(with_metrics(simulated[1], lambda metrics: {**metrics, **added}), at="/run/")["fleet"]

    assert re.search(f"{cause}</th><td>6</td><td>[^<]+</td>", section)
    assert "epsilon 1.5 of a budget of 8 per device" in strip_tags(section)


def test_without_a_test_set_the_result_is_what_devices_measured(simulated):
    saved = with_metrics(simulated[1], lambda metrics: {k: v for k, v in metrics.items() if not k.startswith("test_")})
    result = render_sections(saved)["result"]

    assert "Devices measured the model that they received in round 3: accuracy" in result
    assert "no evaluation metric" not in result


def test_counters_are_printed_as_counts(simulated):
    run, _ = simulated
    assert re.search(r"reports_accepted +12 in all rounds", run.summary())

    metrics = {"check_ins": 26.0, "reports_accepted": 20.0, "device_loss": 0.5}
    assert format_metrics(metrics) == "device_loss 0.5000  20 reports"
    assert format_metrics(metrics | {"device_loss_standard_error": 0.213}) == "device_loss 0.50 ± 0.21  20 reports"


def test_statistics_are_summarized_as_an_analysis(tmp_path):
    devices = {f"phone-{index}": (np.ones((4, 2)), np.arange(4) % 2) for index in range(6)}
    protocol = FleetStatistics(population="phones", cohort=4, means={"target": (0, 1)}, differential_privacy=False)
    run = hs.simulate(hs.Plan(protocol), hs.data.from_parties(devices), folder=tmp_path / "run")

    assert "4 devices reported" in run.summary()
    sections = render_sections(read_run(tmp_path / "run"))
    assert "Federated analysis" in sections["head"]
    assert "What values do the devices have for target?" in sections["result"]
    assert "mean of target: 0.5" in sections["result"]
    assert 'download="answer.csv"' in sections["result"]
