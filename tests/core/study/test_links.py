"""Variables from linked tables equal a row-by-row computation in pandas."""

import math

import numpy as np
import pandas as pd
import pytest

import hansa as hs
from hansa.core.study import Study, find_study_problems, select_cohort
from hansa.errors import ConfigError, DataError

pytestmark = pytest.mark.filterwarnings("ignore:.*names nobody of the main table")

TAKES = ("first", "last", "nearest", "count", "mean", "exists")
WINDOW = {"table": "labs", "time": "taken", "around": "seen", "window": [-3, 2]}


def load(main, labs):
    linked = {"source": pd.DataFrame(labs), "options": {"missing": "keep"}}
    return hs.data.load(pd.DataFrame(main), person="id", tables={"labs": linked}).raw.get_table()


def derive(main, labs, **variables):
    table = select_cohort(Study.from_dict({"variables": variables}), load(main, labs))
    return {name: table[name].to_list() for name in variables}


def generate(main_times, lab_times):
    """Return tables with many ties, gaps in every column, people without rows, and rows without people."""
    rng = np.random.default_rng(0)

    def draw_times(kind, size):
        days = rng.integers(-5, 5, size) + (kind != "dates") * rng.integers(0, 4, size) / 4
        return days if kind == "ages" else pd.to_datetime(days, unit="D")

    main = pd.DataFrame({"id": rng.integers(0, 12, 30), "seen": draw_times(main_times, 30)})
    labs = pd.DataFrame({"id": rng.integers(2, 14, 400), "taken": draw_times(lab_times, 400)})
    labs = labs.assign(test=rng.choice(["crp", "hb"], 400), value=rng.integers(-9, 9, 400) / 10)
    return [frame.mask(rng.random(frame.shape) < 0.1) for frame in (main, labs)]


def summarize_in_pandas(visit, labs, low, high):
    if pd.isna(visit.id) or pd.isna(visit.seen):
        return dict.fromkeys(TAKES, np.nan)

    rows = labs[(labs.id == visit.id) & (labs.test == "crp")].dropna()
    offset = distance = rows.taken - visit.seen
    if isinstance(visit.seen, pd.Timestamp):
        offset = (rows.taken.dt.normalize() - visit.seen.normalize()).dt.days
        have_times = (rows.taken != rows.taken.dt.normalize()) & (visit.seen != visit.seen.normalize())
        distance = (distance / pd.Timedelta(days=1)).where(have_times, offset)
    rows = rows.assign(distance=distance.abs())[offset.between(low, high)]

    nearest = rows[rows.distance == rows.distance.min()]
    return {
        "first": rows.value[rows.taken == rows.taken.min()].min(),
        "last": rows.value[rows.taken == rows.taken.max()].min(),
        "nearest": nearest.value[nearest.taken == nearest.taken.min()].min(),
        "count": len(rows),
        "mean": rows.value.mean(),
        "exists": int(len(rows) > 0),
    }


@pytest.mark.slow
@pytest.mark.parametrize("window", [(-3, 2), (0, 0), (1, math.inf)])
@pytest.mark.parametrize("times", ["dates dates", "dates stamps", "stamps dates", "stamps stamps", "ages ages"])
def test_windows_equal_pandas_in_any_row_order(times, window):
    main, labs = generate(*times.split())
    common = {**WINDOW, "window": window, "value": "value", "where": "test = 'CRP'"}
    variables = {take: {**common, "take": take} for take in TAKES}

    derived = derive(main, labs, **variables)

    expected = pd.DataFrame([summarize_in_pandas(visit, labs, *window) for visit in main.itertuples()], dtype=float)
    assert set(expected.exists.dropna()) == {0, 1}
    pd.testing.assert_frame_equal(pd.DataFrame(derived, dtype=float), expected)
    assert derive(main, labs.sample(frac=1, random_state=0), **variables) == derived


def test_an_index_date_anchors_later_variables():
    dates = ["1970-01-11", "1970-01-21", "1970-03-01", None, "1970-01-05"]
    labs = {"id": [1, 1, 1, 1, 2], "taken": dates, "test": ["crp", "hb", "crp", "crp", "hb"]}

    assert derive(
        {"id": [1, 2, 3]},
        labs,
        seen={"table": "labs", "take": "first", "time": "taken", "where": "test = 'crp'"},
        later={**WINDOW, "take": "last", "value": "test", "window": [1, 10]},
        has_hb="later = 'hb'",
        total={"table": "LABS", "take": "count"},
    ) == {"seen": [10, None, None], "later": ["hb", None, None], "has_hb": [1, None, None], "total": [4, 1, 0]}


def test_variables_of_a_table_without_rows_fit_any_type():
    derived = derive(
        {"id": [1], "seen": ["1970-01-11"]},
        {"id": [], "taken": [], "test": []},
        day={**WINDOW, "take": "first", "where": "test = 'hb'"},
        test={**WINDOW, "take": "last", "value": "test", "around": "day"},
        until="DAY(COALESCE(day, seen))",
        label="COALESCE(test, 'untested')",
    )
    assert derived == {"day": [None], "test": [None], "until": [11], "label": ["untested"]}


def test_bounds_include_a_decimal_age():
    near_one = {**WINDOW, "take": "count", "around": 1, "window": [-0.1, 0.1]}
    assert derive({"id": [1]}, {"id": [1] * 3, "taken": [0.9, 1.1, 1.11]}, n=near_one) == {"n": [2]}


@pytest.mark.parametrize("value", ["test", "taken", "taken + 1", "UPPER(test)", "value > 0"])
def test_type_does_not_tell_whether_a_row_matches(value):
    table = load(*generate("dates", "dates"))
    wheres = {"some": "test = 'hb'", "none": "test = 'hgb'"}
    variables = {name: {**WINDOW, "take": "last", "value": value, "where": where} for name, where in wheres.items()}
    study = Study.from_dict({"variables": variables})

    cohort = select_cohort(study, table)
    assert cohort["none"].kind == cohort["some"].kind
    assert not cohort["none"].valid.any()
    (problem,) = find_study_problems(study, table)
    assert "never equals 'hgb'" in problem


@pytest.mark.parametrize(
    ("change", "message"),
    [
        ({"table": "lab"}, "did you mean 'labs'"),
        ({"where": "id = 3"}, "'id', which the table 'labs' does not offer"),
        ({"around": "id"}, "'id', which the table does not offer"),
        ({"around": "5"}, "only one of them holds dates"),
        ({"take": "mean", "value": "test", "where": "FALSE"}, "test is text"),
        ({"window": [0, 0.5]}, "calendar days"),
    ],
)
def test_unusable_columns_are_named(change, message):
    with pytest.raises(DataError, match=message):
        derive(*generate("dates", "dates"), x={**WINDOW, "take": "count", **change})


@pytest.mark.parametrize(
    ("variables", "message"),
    [
        ({"x": {"table": "labs", "value": "a", "where": "b = 1"}}, "set take"),
        ({"x": {"table": "labs", "take": "last", "value": "a"}}, "needs time"),
        ({"x": {"table": "labs", "take": "count", "around": "a"}}, "needs a window"),
        ({"x": {"table": "labs", "take": "count", "where": "a IN (SELECT a FROM other)"}}, "where"),
        ({"x": {"table": "../labs.csv", "take": "count"}}, "table must"),
        ({"x": {**WINDOW, "take": "count", "window": [2, 1]}}, "window must"),
        ({"Labs.taken": "1", "x": {**WINDOW, "take": "count"}}, "rename it"),
        ({"y": "x + 1", "x": {**WINDOW, "take": "count"}}, "define it first"),
    ],
)
def test_invalid_definitions_are_rejected(variables, message):
    with pytest.raises(ConfigError, match=message):
        Study.from_dict({"variables": variables})


def test_digest_and_columns_cover_every_setting():
    base = {**WINDOW, "take": "count", "value": "value", "where": "test = 'hb'"}
    changes = {**dict.fromkeys(base, "other"), "take": "exists", "window": [-3, 3]}
    study = Study.from_dict({"variables": {"x": base}})

    for key, value in changes.items():
        assert Study.from_dict({"variables": {"x": {**base, key: value}}}).digest != study.digest
    assert set(study.columns) == {"labs.value", "labs.test", "labs.taken", "labs.(rows)", "seen"}
