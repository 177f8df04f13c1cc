"""Run comparison: metrics, time to target, spread across seeds, and differing settings."""

from __future__ import annotations

import json
import re
from pathlib import Path

import pytest

import hansa as hs
from hansa.artifacts.manifest import flatten
from hansa.errors import ConfigError
from hansa.reporting.compare import Comparison, compare
from hansa.reporting.experiments.run_totals import TimeToTarget
from tests.monitoring.folders import CURVE, PLAN, record, write


def compare_two_runs(folder: Path, target: tuple[str, float] | None = None) -> Comparison:
    slow = [
        record(0, {"test_accuracy": 0.1, "test_loss": 2.0}),
        record(1, {"test_accuracy": 0.95, "test_loss": 0.5, "contributors": 4}, time=10.0),
        record(2, {"test_accuracy": 0.8, "test_loss": None}, time=30.0, seconds=1.5),
    ]
    fast = [record(0, {"test_accuracy": 0.2}), record(1, {"test_accuracy": 0.6}), record(2, {"test_accuracy": 0.7})]
    write(
        folder / "a", slow, status={"seconds": 9.0}, traffic={"Task": {"messages": 2, "bytes": 10}, "B": {"bytes": 5}}
    )
    write(folder / "b", fast, plan=PLAN.replace("10.0", "10").replace("seed = 7", 'seed = 8\nextra = "x"'))
    return compare([folder / "a", folder / "b"], target)


def test_rows_have_final_best_and_cost(tmp_path: Path) -> None:
    a, b = compare_two_runs(tmp_path).rows
    assert a.final == {"test_accuracy": 0.8, "test_loss": None, "contributors": 4.0}
    assert a.best == {"test_accuracy": 0.95, "test_loss": 0.5}
    assert (a.rounds, a.time, a.seconds, a.messages, a.bytes) == (2, 30.0, 9.0, 2, 15)
    assert (b.seconds, b.messages, b.bytes, b.reached) == (1.5, None, None, None)


@pytest.mark.parametrize(
    ("target", "a", "b"),
    [
        (("test_accuracy", 0.6), TimeToTarget(1, 10.0, 1.0), TimeToTarget(1, 0.0, 1.0)),
        (("test_accuracy", 0.7), TimeToTarget(1, 10.0, 1.0), TimeToTarget(2, 0.0, 1.5)),
        (("test_accuracy", 0.95), TimeToTarget(1, 10.0, 1.0), None),
        (("test_accuracy", 0.96), None, None),
        (("test_loss", 2.0), TimeToTarget(0, 0.0, 0.5), None),
        (("test_loss", 0.6), TimeToTarget(1, 10.0, 1.0), None),
        (("test_loss", 0.4), None, None),
    ],
)
def test_target_is_met_by_first_qualifying_round(
    tmp_path: Path, target: tuple[str, float], a: TimeToTarget | None, b: TimeToTarget | None
) -> None:
    assert tuple(row.reached for row in compare_two_runs(tmp_path, target).rows) == (a, b)


def test_only_differing_settings_are_listed(tmp_path: Path) -> None:
    assert dict(compare_two_runs(tmp_path).settings) == {
        "seed": (7, 8),
        "aggregation[0].clip_norm": (10.0, 10),
        "extra": (None, "x"),
    }


def test_simulation_settings_count_except_workers(tmp_path: Path) -> None:
    write(tmp_path / "a", CURVE, status={"settings": {"workers": 1, "faults": {"drop": 0.0}}})
    write(tmp_path / "b", CURVE, status={"settings": {"workers": 2, "faults": {"drop": 0.1}}})
    assert dict(compare([tmp_path / "a", tmp_path / "b"]).settings) == {"simulation.faults.drop": (0.0, 0.1)}


def test_deployed_run_has_no_virtual_time(tmp_path: Path) -> None:
    slow = [record(0, {"test_accuracy": 0.2}, time=1.0), record(1, {"test_accuracy": 0.9}, time=61.0, seconds=60.0)]
    write(tmp_path / "a", slow, status={"virtual": False, "settings": {"run": "c0", "owner": "ada"}})
    result = compare([tmp_path / "a", write(tmp_path / "b", CURVE)], ("test_accuracy", 0.5))
    assert result.rows[0].reached == TimeToTarget(1, 0.0, 60.5)
    assert "virtual" not in result.text() and not result.settings


def test_text_has_one_column_per_run(tmp_path: Path) -> None:
    result = compare_two_runs(tmp_path, ("test_accuracy", 0.7)).text()
    rows = {line[:30].strip(): line[30:].split() for line in result.splitlines()}
    assert "rounds to test_accuracy >= 0.7" in result
    assert [line.split()[-2:] for line in result.splitlines() if line.startswith("rounds to")] == [["1", "2"]]
    assert [line.split()[-2:] for line in result.splitlines() if line.startswith("bytes")] == [["15", "-"]]
    assert [line.split()[-2:] for line in result.splitlines() if line.startswith("contributors")] == [["4", "-"]]
    assert "not finite" in result and str(tmp_path / "a")[-8:] in result  # equal names fall back to the folders
    assert rows and all(line == line.rstrip() for line in result.splitlines())


def test_single_run_and_identical_plans(tmp_path: Path) -> None:
    write(tmp_path / "a", CURVE)
    write(tmp_path / "b", [])
    assert "settings" not in compare([tmp_path / "a"]).text()
    text = compare([tmp_path / "a", tmp_path / "b"]).text()
    assert "identical settings" in text


def test_data_is_strict_json(tmp_path: Path) -> None:
    write(tmp_path / "a", CURVE, plan="x = inf\nday = 2024-01-01\n[t]\ny = [nan, 1]\n")
    write(tmp_path / "b", CURVE, plan="")
    result = compare([tmp_path / "a", tmp_path / "b"], ("test_loss", 1.0)).data()
    parsed = json.loads(json.dumps(result, allow_nan=False))
    assert parsed["settings"] == {"x": ["inf", None], "day": ["2024-01-01", None], "t.y": [["nan", 1], None]}
    assert parsed["target"] == {"metric": "test_loss", "value": 1.0}
    assert parsed["runs"][0]["reached"] == {"round": 1, "time": 0.0, "seconds": 1.0}


def test_long_multiline_name_keeps_table_aligned(tmp_path: Path) -> None:
    write(tmp_path / "a", CURVE, status={"name": "two\nlines " + "x" * 200, "status": "a\tb"})
    plain = write(tmp_path / "b", CURVE)
    text = compare([tmp_path / "a", plain]).text()
    assert text.splitlines()[1].startswith("status") and "two lines" in text.splitlines()[0]
    assert max(map(len, text.splitlines())) < 140


def test_invalid_inputs_are_rejected(tmp_path: Path) -> None:
    good = write(tmp_path / "good", CURVE)
    with pytest.raises(ConfigError, match="no runs to compare"):
        compare([])
    with pytest.raises(
        ConfigError, match=r"missing is not a run folder: it does not exist; recent runs there: .*good$"
    ):
        compare([good, tmp_path / "missing"])
    (tmp_path / "empty").mkdir()
    with pytest.raises(ConfigError, match="empty is not a run folder: it has neither"):
        compare([good, tmp_path / "empty"])
    with pytest.raises(ConfigError, match="did you mean 'test_accuracy'"):
        compare([good], ("test_acuracy", 0.5))
    with pytest.raises(ConfigError, match="finite"):
        compare([good], ("test_accuracy", float("nan")))
    with pytest.raises(ConfigError, match="no recorded rounds"):
        compare([write(tmp_path / "empty")], ("test_accuracy", 0.5))
    with pytest.raises(ConfigError, match=r"plan\.toml is not TOML"):
        compare([write(tmp_path / "bad", CURVE, plan="= 3")])


def test_spread_across_seeds(tmp_path: Path) -> None:
    def run(name: str, accuracy: float, credits: dict[str, float], plan: str) -> Path:
        values = {party: {"value": value} for party, value in credits.items()}
        return write(tmp_path / name, [record(1, {"test_accuracy": accuracy}, credits=values)], plan=plan)

    one = run("one", 0.5, {"north": 3.0, "south": 1.0}, PLAN)
    two = run("two", 0.7, {"north": 5.0}, PLAN.replace("seed = 7", "seed = 8"))  # never sampled south
    other = run("other", 0.7, {"north": 5.0}, PLAN.replace("seed = 7", "seed = 8").replace("10.0", "11.0"))
    result = compare([one, two])
    spread = result.data()["spread"]
    assert spread["final"]["test_accuracy"] == pytest.approx({"mean": 0.6, "deviation": 0.02**0.5})
    assert spread["credits"]["north"] == pytest.approx({"mean": 4.0, "deviation": 2**0.5})
    assert spread["credits"]["south"] == pytest.approx({"mean": 0.5, "deviation": 0.5**0.5})
    assert "0.6000 ± 0.1414" in result.text() and "4.0000 ± 1.4142" in result.text()
    for runs in ([one, other], [one], [one, one]):
        assert "±" not in compare(runs).text() and compare(runs).data()["spread"] == {"final": {}, "credits": {}}
    assert "3.0000" in compare([one, other]).text()
    # Several experiments, some of them repeated: one column each.
    several = compare([one, other, two])
    assert re.search(
        r"^mean ± std +2 runs +1 run\n.*clip_norm +10 +11\n  test_accuracy +0.6000 ± 0.1414 +0.7000$",
        several.text(),
        re.MULTILINE,
    )
    assert [len(experiment["runs"]) for experiment in several.data()["experiments"]] == [2, 1]


def test_flat_does_not_expand_scalar_lists() -> None:
    assert flatten({"a": {"b": []}, "c": [1, 2], "d": [{"e": {"f": 1}}, {"e": 2}], "g": {}}) == {
        "a.b": [], "c": [1, 2], "d[0].e.f": 1, "d[1].e": 2,
    }  # fmt: skip


def test_a_default_that_one_plan_spells_out_is_not_shown_as_a_difference(tmp_path: Path) -> None:
    data = hs.data.load("sklearn:iris").partition(hs.data.IID(), parties=2)
    learners = {"default": hs.learners.Softmax(), "faster": hs.learners.Softmax(optimizer=hs.SGD(1.0))}
    for name, learner in learners.items():
        hs.simulate(hs.Plan(hs.FedAvg(rounds=1, cohort=2), learner), data, folder=tmp_path / name)

    comparison = compare([tmp_path / name for name in learners])
    assert comparison.settings == {"learner.optimizer.learning_rate": (0.1, 1.0)}
