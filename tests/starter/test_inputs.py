"""The features, variables and split of a starter plan for tables with times, codes, persons and differing columns."""

from dataclasses import replace
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
from sklearn.metrics import r2_score

import hansa as hs
from hansa.data.readers.encoding.columns import MISSING_CATEGORY
from hansa.starter.draft import draft_from_tables

ROWS = 400
ROW = np.arange(ROWS)
RNG = np.random.default_rng(0)
HOURS = pd.Series(pd.date_range("2023-11-01", periods=ROWS, freq="7h"))
BIRTHS = pd.Timestamp("1935-01-01") + pd.to_timedelta(np.sort(RNG.integers(0, 60 * 365, ROWS)), "D")
SPREAD = {"年": HOURS.dt.year, "月": HOURS.dt.month, "日": HOURS.dt.day}


def make_sites(**columns):
    """Return three frames. A column that is a function gets the number of its site."""
    frames = {}
    for number, site in enumerate(("north", "south", "west")):
        dose = np.random.default_rng(number).normal(size=ROWS).round(3)
        own = {name: values(number) if callable(values) else values for name, values in columns.items()}
        frames[site] = pd.DataFrame({"dose": dose, "load": 2 * dose, **own})
    return frames


def draw_codes(site):
    return [f"C{code % 5000}" for code in np.random.default_rng(site).zipf(1.12, ROWS)]


def summarize(frames, **settings):
    return "\n".join(draft_from_tables(frames, "load", Path(), **settings).summarize())


@pytest.mark.parametrize(
    ("columns", "split"),
    [
        ({"at": HOURS}, "time:at"),
        ({"at": HOURS.to_numpy()[::-1]}, "time:at"),
        ({"at": np.tile(HOURS[:100], 4)}, "time:at"),
        ({"at": HOURS + pd.to_timedelta(RNG.integers(0, 48, ROWS), "h")}, "time:at"),
        ({"at": pd.date_range("1980-01-01", periods=ROWS, freq="MS")}, "time:at"),
        ({"at": HOURS.mask(ROW == 7)}, "time"),
        (SPREAD, "time"),
        ({"at": RNG.permutation(HOURS)}, None),
        ({"出生日期": BIRTHS}, None),
        ({"DateOfBirth": HOURS.dt.normalize()}, None),
        ({"built": 1950 + ROW // 8, "rooms": RNG.integers(1, 13, ROWS)}, None),
        ({"at": HOURS, "patient_id": ROW % 50}, "group:patient_id"),
    ],
)
def test_latest_rows_are_held_out_only_if_the_rows_follow_the_time_of_events(columns, split):
    assert hs.starter_plan(make_sites(**columns), "load").preparation.get("split_by") == split


def test_summary_says_why_the_latest_rows_are_held_out_or_not():
    assert "the latest rows (the rows are ordered by at" in summarize(make_sites(at=HOURS))
    assert "but whole people are held out" in summarize(make_sites(at=HOURS, patient_id=ROW % 50))
    assert "but differential privacy" in summarize(make_sites(at=HOURS), private=True)


@pytest.mark.parametrize(
    ("columns", "variables"),
    [
        ({"at": HOURS, "At_Hour": ROW % 3}, ["at_hour_", "at_weekday", "at_month", "at_year"]),
        ({"on": RNG.permutation(HOURS.dt.normalize())}, ["on_weekday", "on_month"]),
        (SPREAD, ["date_weekday"]),
        ({"geboren": BIRTHS}, []),
    ],
)
def test_parts_of_the_calendar(columns, variables):
    assert list(hs.starter_plan(make_sites(**columns), "load").variables) == variables


@pytest.mark.parametrize("sites", [1, 3])
def test_plan_lists_only_codes_that_many_people_hold(sites):
    frames = make_sites(code=draw_codes, patient_id=np.maximum(ROW, 29))
    for frame in frames.values():
        frame.loc[:29, "code"] = "B20"  # thirty visits of one patient
    frames = dict(list(frames.items())[:sites])

    codes = set(hs.starter_plan(frames, "load").codebook["code"]["categories"]) - {"missing"}
    people = pd.concat([frame.groupby("code")["patient_id"].nunique() for frame in frames.values()], axis=1)
    assert {"C1", "C2"} <= codes <= set(people.index[people.sum(axis=1) >= 10])
    assert "C1" not in draft_from_tables(frames, "load", Path(), private=True).to_toml()


def test_persons_and_sites_are_recognized_by_their_values():
    frames = make_sites(
        номер=lambda site: 100_000 + 1000 * site + ROW // 10,
        имя=lambda site: [f"Person {site} of {row // 10}" for row in ROW],
        широта=lambda site: 50.5 + site,
    )
    plan = hs.starter_plan(frames, "load")
    assert (plan.features, plan.preparation["split_by"]) == (("dose",), "group:номер")
    assert "Left out: широта (names the site)" in summarize(frames)


def test_no_feature_names_a_site_by_its_constant():
    frames = make_sites(
        clinic=lambda site: ["harbour", "centre"] * 200 if site else "hill",
        sex=lambda site: ["female", "male"] * 200 if site else "Female",
        at=lambda site: pd.date_range(f"{2020 + site}-01-01", periods=ROWS, freq="7h"),
    )
    assert hs.starter_plan(frames, "load").features == ("dose", "sex", "at_hour", "at_weekday", "at_month")


def test_other_spelling_of_a_column_is_named_with_its_site():
    frames = make_sites(pi_ratio=RNG.random(ROWS))
    frames["west"] = frames["west"].rename(columns={"pi_ratio": "pi ratio"})
    with pytest.warns(UserWarning, match="'pi ratio' at west is probably 'pi_ratio' at north"):
        assert hs.starter_plan(frames, "load").optional_columns == ("pi_ratio",)


@pytest.mark.parametrize(
    ("name", "values"),
    [
        ("load", lambda site: ROW % 2 + (site == 2)),
        ("sex", lambda site: (["M", "F"] if site == 2 else ["male", "female"]) * 200),
        ("ratio", lambda site: np.linspace(0.2, 0.5, ROWS) * (100 if site == 2 else 1)),
    ],
)
def test_site_that_means_something_else_is_named(name, values):
    with pytest.warns(UserWarning, match=f"'west'.*'{name}'"):
        hs.starter_plan(make_sites(**{name: values}), "load")


def test_summary_has_the_classes_in_one_spelling():
    spellings = [["no", "yes"], [0, 1], ["No", "Yes"]]
    assert "classes: no, yes" in summarize(make_sites(load=lambda site: spellings[site] * 200)).lower().splitlines()


def make_untidy_sites():
    frames = make_sites(code=draw_codes, lactate=RNG.random(ROWS), ward=["day", "icu"] * 200, **{"taken at": HOURS})
    frames["west"] = frames["west"].drop(columns=["lactate", "ward"]).assign(extra=RNG.random(ROWS))
    for frame in frames.values():
        frame["load"] += HOURS.dt.hour / 2
    return frames


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:.*(codebook does not list|does not know a value)")
@pytest.mark.parametrize("learner", ["boosted_trees", "linear", "mlp"])
def test_each_offered_learner_trains_and_predicts_from_raw_rows(tmp_path, learner):
    frames = make_untidy_sites()
    for site, frame in frames.items():
        frame.to_csv(tmp_path / f"{site}.csv", index=False)

    text = draft_from_tables(f"{tmp_path}/*.csv", "load", tmp_path).to_toml()
    text = text.replace("[protocol]", "[protocol]\nrounds = 30")
    if learner != "boosted_trees":
        text = text.replace('"boosting"', '"fedavg"').replace("boosted_trees", learner)
    (tmp_path / "plan.toml").write_text(text, encoding="utf-8")

    run = hs.simulate(hs.Plan.load(tmp_path / "plan.toml"))
    assert not [line for line in run.rehearsal if line.startswith(("refused", "stopped"))]
    with pytest.warns(UserWarning, match="lacks 'lactate', 'ward'"):
        assert r2_score(frames["west"]["load"], run.predict(tmp_path / "west.csv")) > 0.8

    artifact = run.artifact()
    features = pd.DataFrame(artifact.transform(tmp_path / "north.csv"), columns=artifact.signature.features)
    expected = {"hour": HOURS.dt.hour, "weekday": HOURS.dt.day_of_week + 1, "month": HOURS.dt.month}
    for part, values in expected.items():
        assert features[f"taken at_{part}"].corr(values) == pytest.approx(1)  # a learner may standardize it


@pytest.mark.slow
@pytest.mark.parametrize(
    "optional", [{}, {"lactate": {"range": [0, 1]}, "ward": {"categories": ["day", "icu", "missing"]}}]
)
def test_private_plan_needs_only_the_codebook_of_the_tables_own_columns(optional):
    frames = make_untidy_sites()
    codebook = {"dose": {"range": [-3, 3]}, "load": {"range": [-6, 18]}, "taken at": {"range": [19_000, 20_000]}}
    plan = hs.starter_plan(frames, "load", private=True, codebook=codebook | optional)
    assert plan.optional_columns == tuple(optional)
    assert "taken at_hour" in plan.features

    run = hs.simulate(plan, hs.data.load(frames))
    assert not [line for line in run.rehearsal if line.startswith(("refused", "stopped"))]


@pytest.mark.slow
@pytest.mark.parametrize(
    "declaration",
    [{"preparation": {"encode": ["ward"]}}, {"codebook": {"ward": {"categories": ["0", "1", "2", MISSING_CATEGORY]}}}],
)
def test_site_predicts_without_an_optional_column_that_is_declared_categorical(tmp_path, declaration):
    frames = make_sites(ward=lambda site: ROW % 3)
    del frames["west"]["ward"]
    for site, frame in frames.items():
        frame.to_csv(tmp_path / f"{site}.csv", index=False)

    plan = hs.starter_plan(f"{tmp_path}/*.csv", "load")
    changes = {table: {**getattr(plan, table), **entries} for table, entries in declaration.items()}
    run = hs.simulate(replace(plan, protocol=replace(plan.protocol, rounds=10), **changes))

    with pytest.warns(UserWarning, match="lacks 'ward'"):
        assert len(run.predict(tmp_path / "west.csv")) == ROWS


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::UserWarning")
@pytest.mark.parametrize("is_in_order", [False, True], ids=["date as feature", "date as split"])
def test_variables_read_a_column_in_any_sites_spelling(tmp_path, is_in_order):
    frames = make_sites(at=HOURS if is_in_order else HOURS.sample(frac=1, random_state=0).to_numpy())
    for site, frame in frames.items():
        frame.rename(columns=str.upper if site == "north" else str).to_csv(tmp_path / f"{site}.csv", index=False)
    plan = hs.starter_plan(f"{tmp_path}/*.csv", "load")
    model = hs.simulate(replace(plan, protocol=replace(plan.protocol, rounds=2)), progress=False).artifact()

    expected = model.transform(tmp_path / "north.csv")
    lower_case = frames["north"].drop(columns="load")
    for rows in (lower_case, lower_case.rename(columns=str.upper)):
        np.testing.assert_array_equal(model.transform(rows), expected)
        np.testing.assert_array_equal(model.transform(rows.iloc[0].to_dict()), expected[:1])
