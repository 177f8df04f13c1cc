"""The memory with which a site prepares a long table and searches its bins, in bytes for each row."""

import tracemalloc

import pytest

import hansa as hs
from bench.jobs.scale import write_table
from hansa.data.readers import limits
from hansa.data.site.binding import Binding
from hansa.data.site.preparation import prepare_site
from hansa.data.site.request import DataRequest
from hansa.horizontal.gbdt import client, setup
from tests.costs.meter import check_budget

pytestmark = pytest.mark.slow

PLAN = hs.Plan(hs.FederatedGBDT(rounds=1, reveal_histograms=True), hs.learners.BoostedTrees(), target="ill")
REQUEST = DataRequest.of(PLAN)
ROWS = 200_000


def trace_peak(function, *arguments):
    tracemalloc.start()
    try:
        return function(*arguments), tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()


def test_memory_for_each_row_of_a_long_table(tmp_path, monkeypatch):
    """The table has 30 columns, so it would take 120 bytes for each row in float32."""
    monkeypatch.setattr(limits, "LONG_TABLE_ROWS", 1)
    monkeypatch.setattr(setup, "_MAX_SORTED_BYTES", 0)  # a fixed amount, which matters little for a long table
    monkeypatch.setattr("hansa.simulation.recording.build.is_cheap", lambda *_: False)  # a node digests no features

    def prepare(name):
        return prepare_site(Binding(f"csv:{tmp_path / name}", test=0.2), REQUEST).examples

    write_table(tmp_path / "short.csv", 2000)
    write_table(tmp_path / "long.csv", ROWS)
    prepare("short.csv")  # imports
    data, peak = trace_peak(prepare, "long.csv")
    check_budget(peak / ROWS, 210)

    class Measured(BaseException):
        """Ends the run after its first round of the search."""

    def count_once(*arguments):
        raise Measured(trace_peak(setup.count_for_binning, *arguments)[1])

    monkeypatch.setattr(client, "count_for_binning", count_once)
    with pytest.raises(Measured) as measured:
        hs.simulate(PLAN, data, progress=False)
    check_budget(measured.value.args[0] / ROWS, 60)
