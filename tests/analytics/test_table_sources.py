"""A query reads only its own columns, from every kind of source, and never a feature that preprocessing has altered."""

from dataclasses import replace

import numpy as np
import pandas as pd
import pytest

import hansa as hs
from hansa.analytics import Analysis, HeavyHitters, Histogram, RecordLevelDP, Statistics
from hansa.data.memory_mapped import write
from hansa.data.site.request import DataRequest
from hansa.deployment.wire.plan_summary import resolve_columns
from hansa.deployment.worker import setup
from hansa.deployment.worker.data import binding, loading
from hansa.errors import DataError
from hansa.simulation.modified_data import TransformedData
from hansa.simulation.removed_parties import WithoutParty

ROWS = 60
FRAME = pd.DataFrame({
    "site": np.resize(["a", "b", "c"], ROWS), "id": np.arange(ROWS), "time": 1.7e9 + np.arange(ROWS) / 8,
    "age": [np.nan if row % 7 == 0 else 20 + row for row in range(ROWS)], "ill": np.resize(["no", "yes", "yes", None], ROWS),
    "note": [f"free text {row}" if row % 3 else row for row in range(ROWS)], "stage": np.resize(["I", "II"], ROWS),
})  # fmt: skip


def make_plan(query, **settings):
    return hs.Plan(Analysis(query=query, min_rows=1, **settings))


def mean_of(column, data):
    return hs.simulate(make_plan(Statistics((column,))), data).results["server"]["mean"][column]


def measure(file, query, options="", entries=None, **settings):
    table = {"source": f"csv:{file}?target=ill{options}", binding.PLAN: [make_plan(query, **settings).to_toml(), []]}
    return setup.measure_binding(table | (entries or {}))


@pytest.mark.slow
@pytest.mark.parametrize("data", [
    'source = "csv:all.csv?target=ill&party=site&standardize=global"',
    'source = "csv:all.csv?target=ill"\npartition = { name = "dirichlet", alpha = 5.0 }\nparties = 2',
    'source = "csv:all.csv?target=ill"\npartition = { name = "by_column", column = "stage" }',
    'source = "csv:site-*.csv?target=ill"',
    'source = "csv:?target=ill"\nsites.a = { path = "site-a.csv" }\nsites.b = { path = "site-b.csv" }',
])  # fmt: skip
def test_other_columns_never_block_a_plan_file(tmp_path, data):
    FRAME.to_csv(tmp_path / "all.csv", index=False)
    FRAME[:20].assign(extra=1).to_csv(tmp_path / "site-a.csv", index=False)
    FRAME[20:].iloc[:, ::-1].to_csv(tmp_path / "site-b.csv", index=False)
    plan = make_plan(Statistics(("age", "ill"))).to_toml()
    (tmp_path / "plan.toml").write_text(f"{plan}\n[data]\n{data}\n")
    run = hs.simulate(tmp_path / "plan.toml", folder=tmp_path / "run")
    assert run.results["server"]["mean"] == pytest.approx({"age": FRAME.age.mean(), "ill": 2 / 3})
    assert f"{FRAME.age.mean():.6g}" in (tmp_path / "run" / "report.html").read_text(encoding="utf-8")


def test_target_with_gaps_loads_with_missing_keep():
    data = hs.data.load(FRAME, target="ill", missing="keep").partition(hs.data.IID(), parties=2)
    assert mean_of("target", data) == pytest.approx(2 / 3)


def test_parties_with_other_classes_are_asked_by_name():
    parts = {"a": FRAME[FRAME.ill == "yes"], "b": FRAME[FRAME.ill != "yes"]}
    data = hs.data.from_parties(
        {
            name: hs.data.load(part, target="ill", missing="keep")
            if name == "b"
            else hs.data.load(part[["age", "ill"]], target="ill", missing="keep")
            for name, part in parts.items()
        }
    )
    assert mean_of("ill=yes", data) == pytest.approx((FRAME.ill.dropna() == "yes").mean())
    with pytest.raises(DataError, match="number the categories of 'ill' differently"):
        mean_of("ill", data)


def test_shape_does_not_reveal_that_somebody_has_a_rare_value(tmp_path):
    def measure_shape(n_values):
        FRAME.assign(dose=FRAME.id.where(FRAME.id < n_values) + 0.5).to_csv(tmp_path / "a.csv", index=False)
        return measure(tmp_path / "a.csv", Statistics(("dose",))).shape

    assert measure_shape(0) == measure_shape(1) == measure_shape(9)
    assert measure_shape(10) != measure_shape(9)


def test_nodes_must_agree_only_on_the_queried_columns(tmp_path):
    FRAME.to_csv(tmp_path / "a.csv", index=False)
    FRAME[FRAME.ill == "yes"][["ill", "age"]].to_csv(tmp_path / "b.csv", index=False)

    def compare(column, entries=None):
        first, second = (measure(tmp_path / name, Statistics((column,)), "", entries) for name in ("a.csv", "b.csv"))
        first.shape.require_same(second.shape)

    compare("age"), compare("ill=yes"), compare("ill", {"classes": ["no", "yes"]})
    with pytest.raises(DataError, match="numbers the categories"):
        compare("ill")


def test_owner_learns_why_a_column_cannot_be_queried(tmp_path):
    FRAME.to_csv(file := tmp_path / "a.csv", index=False)
    assert "'time'" in measure(file, Statistics(("tim",))).reason
    assert "no query may read" in measure(file, HeavyHitters("id"), "&split_by=group:id").reason
    assert resolve_columns(["Ill =yes"], "ill") == resolve_columns(["target"], "ill")


def test_one_row_changes_nothing_else_under_row_noise(tmp_path):
    """An invalid cell becomes missing, and neither it nor a rare category removes a row."""
    frame = FRAME.astype({"age": object}).assign(code=[str(2**60 + row) for row in range(ROWS)])
    frame.loc[1, ["age", "stage", "ill", "code"]] = ["old", "IV", "maybe", "1.5"]
    frame.to_csv(file := tmp_path / "a.csv", index=False)
    noise, options = {"record_level_dp": RecordLevelDP(1.0)}, "&standardize=party&missing=mean&categories=ordinal"
    for column in ("age", "ill"):
        measured = measure(file, Histogram(column, (1,)), options, **noise)
        assert (measured.train_rows, measured.mixed_by) == (ROWS, "")
    assert "categories=ordinal" in measure(file, Histogram("stage", (1,)), options, **noise).reason
    table = loading.load(
        binding.Binding(f"csv:{file}?target=ill"), True, DataRequest(dp_unit="example", form="table")
    ).table
    table = table.take_all()
    assert table["age"].to_list()[:3] == [None, None, 22] and table["stage"].to_list()[1] == "IV"
    assert table["code"].to_list()[:3] == [2**60, None, 2**60 + 2]


TIMES = FRAME[["time"]].to_numpy()
SOURCES = {
    "table": lambda: hs.data.load(FRAME[["time", "age", "stage"]], target="stage", missing="drop", standardize="party"),
    "float64": lambda: hs.data.arrays(TIMES, np.zeros(ROWS), features=["time"]),
    "standardized": lambda: hs.data.arrays(FRAME[["time"]], FRAME.stage, standardize="global"),
}


@pytest.mark.parametrize("source", SOURCES)
def test_arrays_and_stored_populations_keep_their_values(tmp_path, source):
    data = SOURCES[source]().partition(hs.data.IID(), parties=3)
    for form in (data, write(data, tmp_path / "stored")):
        assert mean_of("time", form) == pytest.approx(TIMES.mean(), abs=1e-5)


def test_arrays_of_parties_keep_their_targets_and_test_rows():
    parts = {"a": (TIMES[:9], TIMES[:9, 0], TIMES[9:30], TIMES[9:30, 0]), "b": (TIMES[30:], TIMES[30:, 0])}
    data = hs.data.from_parties(parts, features=["time"], standardize="party")
    assert [mean_of("time", data), mean_of("target", data)] == pytest.approx([TIMES.mean()] * 2, abs=1e-5)


def test_altered_data_is_not_answered_from_its_old_table():
    dataset = hs.data.arrays(np.arange(6.0), np.zeros(6), features=["x"])
    assert mean_of("x", replace(dataset, x=2 * dataset.x).partition(hs.data.IID(), parties=2)) == 5
    data = SOURCES["standardized"]().partition(hs.data.IID(), parties=2)
    with pytest.raises(DataError, match="standardize=global"):
        mean_of("time", TransformedData(data, lambda _, rows: rows))
    sites = hs.data.load(FRAME, party="site").partition(hs.data.ByColumn("site"))
    assert mean_of("age", WithoutParty(sites, "b")) == pytest.approx(FRAME.age[FRAME.site != "b"].mean())


def test_manifest_covers_the_queried_cells():
    plan = make_plan(Statistics(("age",)))

    def digest(frame):
        data = hs.data.load(frame, party="site").partition(hs.data.ByColumn("site"))
        return hs.simulate(plan, data).manifest.data[""].digest

    assert digest(FRAME) == digest(FRAME.assign(time=0)) != digest(FRAME.assign(age=FRAME.age + 1))
