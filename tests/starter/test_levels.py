"""The levels and classes that a starter plan lists, the refusals that it foresees, and its reading of long tables."""

from dataclasses import replace
from pathlib import Path

import numpy as np
import pandas as pd
import pytest

import hansa as hs
from hansa.errors import DataError
from hansa.starter import unique_texts
from hansa.starter.draft import draft_from_tables

ROWS = 200
ROW = np.arange(ROWS)


def make_sites(rows=ROWS, **columns):
    """Return four frames. Each column is a function of the number of its site."""
    frames = {}
    for site in range(4):
        dose = np.random.default_rng(site).normal(size=rows).round(3)
        own = {name: make(site) for name, make in columns.items()}
        frames[f"site{site}"] = pd.DataFrame({"dose": dose, "y": 2 * dose, **own})
    return frames


def write_sites(frames, folder):
    for site, frame in frames.items():
        frame.to_csv(folder / f"{site}.csv", index=False)
    return f"{folder}/*.csv"


def fill(first, others):
    return [*first, *np.resize(others, ROWS - len(first)).tolist()]


def draft(data, **settings):
    return draft_from_tables(data, "y", Path(), **settings)


def draw_wards(site):
    shared = ["burns"] * 3 + ["eye"] * 2 + ["local"] * (10 if site == 0 else 0)
    wards = fill(shared, ["day", "icu"])
    return [ward.upper() for ward in wards] if site == 3 else wards


def test_plan_lists_the_levels_of_ten_people_at_two_sites_in_any_spelling():
    made = draft(make_sites(ward=draw_wards))
    assert made.inputs.codebook == {"ward": {"categories": ["burns", "day", "icu", "missing"]}}
    assert made.inputs.levels["ward"].share_without == (8 + 10) / 800
    assert "Rows without a level: 2% in ward" in "\n".join(made.summarize())


def test_private_plan_lists_no_level():
    assert "burns" not in draft(make_sites(ward=draw_wards), private=True).to_toml()


def test_column_that_the_nodes_can_name_stays_open_to_new_levels():
    assert not draft(make_sites(ward=lambda _: fill([], ["day", "icu"]))).inputs.codebook


@pytest.mark.parametrize("query", ["", "?split_by=random", "?person=patient_id"])
def test_visits_of_one_patient_count_once(query, tmp_path):
    frames = make_sites(
        patient_id=lambda site: 1000 * site + np.maximum(ROW, 2),
        ward=lambda _: fill(["burns"] * 3 + ["eye"] * 3, ["day", "icu"]),
    )
    listed = draft(write_sites(frames, tmp_path) + query).inputs.codebook["ward"]["categories"]
    assert listed == ["day", "eye", "icu", "missing"]


def test_plan_lists_as_many_codes_as_a_site_encodes():
    frames = make_sites(
        4400, code=lambda site: [f"C{code}" for code in np.random.default_rng(site).permutation(4400) // 4]
    )
    assert len(draft(frames).inputs.codebook["code"]["categories"]) == 1000


def test_encoding_too_many_rare_values_is_refused(tmp_path):
    frames = make_sites(400, key=lambda site: [f"K{site}x{row}" for row in range(400)])
    with pytest.raises(DataError, match="sites refuse more than 1,000"):
        draft(write_sites(frames, tmp_path) + "?encode=key")


@pytest.mark.parametrize(
    ("outcome", "classes"),
    [
        (lambda site: fill(["died"] * (3 * (site > 0)), ["home", "ward"]), ["died", "home", "ward"]),
        (lambda site: fill([f"odd{site}"], ["home", "ward"]), ["home", "ward"]),
        (lambda site: fill(["died"] * (2 * (site > 0)), ["home"]), ["died", "home"]),
    ],
)
@pytest.mark.filterwarnings("ignore::UserWarning")  # the sites warn of the rows that they leave out
def test_sites_accept_a_plan_with_rare_classes(outcome, classes, tmp_path):
    plan = hs.starter_plan(write_sites(make_sites(y=outcome), tmp_path), "y")
    assert list(plan.codebook["y"]["categories"]) == classes
    hs.simulate(replace(plan, protocol=replace(plan.protocol, rounds=1)))


def test_rare_numbers_are_a_regression_until_the_guess_is_reversed(tmp_path):
    source = write_sites(make_sites(y=lambda site: fill([5 + site], [0, 1, 2])), tmp_path)
    made = draft(source)
    assert made.preparation["task"] == "regression"

    (guess,) = made.guesses
    reversed_draft = draft(guess.reverse([source]))
    assert reversed_draft.preparation == {"task": "classification"}
    assert "leaves out 4 rows" in "\n".join(reversed_draft.summarize())


def test_regression_of_words_is_refused(tmp_path):
    source = write_sites(make_sites(y=lambda _: fill([], ["low", "high"])), tmp_path)
    with pytest.raises(DataError, match="needs numbers"):
        draft(f"{source}?task=regression")


def test_site_without_outcomes_is_refused():
    with pytest.raises(DataError, match="is empty at site1"):
        draft(make_sites(y=lambda site: ROW * (np.nan if site == 1 else 0.5)))


def test_tiny_site_is_named():
    frames = make_sites()
    frames["site2"] = frames["site2"][:4]
    with pytest.warns(UserWarning, match="at site2, and a new node"):
        draft(frames)


@pytest.mark.filterwarnings("ignore::UserWarning")
def test_sample_gives_the_plan_of_the_full_parser(tmp_path, monkeypatch):
    rows = np.arange(1000)
    frames = make_sites(
        len(rows),
        record_id=lambda site: [f"R{site}x{row}" for row in rows],
        late_codes=lambda site: [f"U{site}x{row}" if row < 500 else f"C{row % 7}" for row in rows],
        seen=lambda _: pd.date_range("2020-01-01", periods=len(rows)).strftime("%d %b %Y"),
        price=lambda _: [f"${row * 7 % 1000}.50" for row in rows],
    )
    source = write_sites(frames, tmp_path)
    in_full = draft(source).to_toml()

    monkeypatch.setattr(unique_texts, "_MIN_ROWS", len(rows))
    assert list(unique_texts.read_table(frames["site0"], {"target": "y"})[1]) == ["record_id"]
    assert draft(source).to_toml() == in_full


@pytest.mark.parametrize(
    "weight",
    [lambda site: [f"{row % 31}.5 {'lb' if site else 'kg'}" for row in ROW], lambda _: fill([np.inf], [1.5, 2.5])],
)
def test_numbers_that_a_site_would_refuse_are_left_out(weight, tmp_path):
    with pytest.warns(UserWarning, match="leaves the column out"):
        assert draft(write_sites(make_sites(weight=weight), tmp_path)).inputs.features == ["dose"]
