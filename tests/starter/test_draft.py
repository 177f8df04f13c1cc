"""What a starter plan chooses for the sites' tables, and that the sites can then train."""

import json
import tomllib
from dataclasses import replace
from pathlib import Path

import numpy as np
import pandas as pd
import pytest

import hansa as hs
from hansa.cli.local.init import init
from hansa.data.readers.detection.identifiers import is_integer_key
from hansa.deployment.wire.catalogue import ColumnEntry, DatasetEntry, NodeEntry
from hansa.errors import ConfigError
from hansa.simulation.plan_data import load_data
from hansa.starter.draft import draft_from_catalogue, draft_from_tables

ROWS = 300
RNG = np.random.default_rng(0)
ROW = np.arange(ROWS)
DOSE = RNG.normal(size=ROWS)
SITES = ("north", "south", "west")
COLUMNS = {
    "Unit": (RNG.permutation(ROWS) + 5000, "drop"),
    "line": (ROW % 100, "drop"),
    "loanID": (RNG.integers(0, 10**6, ROWS), "drop"),
    "card": (RNG.integers(10**11, 10**12, ROWS), "drop"),
    "token": ([f"x{number:x}" for number in RNG.integers(0, 2**40, ROWS)], "drop"),
    "Last Name": ([f"secret {chr(97 + row % 25)}" for row in ROW], "drop"),
    "notes, other": ([f"secret remark {row}" if row % 3 == 0 else None for row in ROW], "drop"),
    "unused": ([None] * ROWS, "drop"),
    "income": (RNG.lognormal(13, 1, ROWS).astype(int), "keep"),
    "turnover": (np.sort(RNG.integers(0, 10**9, ROWS)), "keep"),
    "uric_acid": (RNG.random(ROWS), "keep"),
    "phone": (RNG.choice(["yes", "no"], ROWS), "keep"),
    "member": (ROW % 2, "keep"),
    "admitted": (pd.date_range("2020-01-01", periods=ROWS).strftime("%Y-%m-%d"), "time"),
    "sodium": (np.where(ROW < 100, np.nan, RNG.random(ROWS)), "keep"),
    "ward": ([None] * 100 + ["secret a", "secret b"] * 100, "encode"),
    "children": (["1", "2"] * 100 + ["1", "many"] * 50, "encode"),
    "icd": (["E11", "I10", "250"] * 100, "encode"),
    "region_id": (ROW % 4, "encode"),
    "patient_id": (ROW // 3, "group"),
}


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("sites").mkdir()


def write_sites(**columns):
    table = pd.DataFrame({"dose": DOSE, "outcome": np.where(DOSE > 0, "secret ill", "secret well"), **columns})
    frames = {site: table[100 * index : 100 * index + 100] for index, site in enumerate(SITES)}
    for site, frame in frames.items():
        frame.to_csv(f"sites/{site}.csv", index=False)
    return frames


def draft(source="sites/*.csv", target="outcome", **settings):
    return draft_from_tables(source, target, Path(), **settings)


def shorten(plan):
    return replace(plan, protocol=replace(plan.protocol, rounds=2))


@pytest.mark.slow(except_for=["turnover"])
@pytest.mark.parametrize("name", COLUMNS)
def test_choice_for_a_column(name):
    values, action = COLUMNS[name]
    write_sites(**{name: values})
    assert draft().inputs.choices[name].action == action


@pytest.mark.parametrize("rows", [30, 300, 30_000])
def test_measurements_are_no_keys_at_any_resolution(rows):
    rng = np.random.default_rng(rows)
    for scale in 3.0 ** np.arange(1, 22):
        assert not is_integer_key("amount", list((scale * rng.lognormal(size=(3, rows))).astype(np.int64)))


@pytest.mark.slow
def test_untidy_tables_train_and_no_value_but_the_classes_enters_the_plan():
    frames = write_sites(**{name: values for name, (values, _) in COLUMNS.items()})
    frames["west"].assign(extra=1.5).to_csv("sites/west.csv", index=False)

    def list_values(**settings):
        return [line for line in draft(**settings).to_toml().splitlines() if "secret" in line]

    event = 'positive_class = "secret well"'
    assert list_values() == [event]
    assert list_values(private=True) == [event, 'outcome = { categories = ["secret ill", "secret well"] }']
    plan = hs.starter_plan("sites/*.csv", "outcome")
    assert plan.preparation["split_by"] == "group:patient_id"
    assert "extra" not in plan.features

    run = hs.simulate(plan)
    assert np.mean(run.predict("sites/south.csv") == frames["south"]["outcome"]) > 0.9


@pytest.mark.parametrize(
    ("values", "task"),
    [
        (ROW % 2, "classification"),
        (DOSE, "regression"),
        (ROW // 10, "regression"),  # each site alone would see ten classes
        (RNG.poisson(5, ROWS), "regression"),
        *((RNG.poisson(mean, ROWS), "regression") for mean in (0.2, 0.5, 1, 2)),  # a guess, which init states
        (RNG.geometric(0.6, ROWS), "regression"),
        (ROW % 10, "classification"),
        (RNG.choice(3, ROWS, p=[0.6, 0.3, 0.1]), "classification"),
        (RNG.choice([0, 1, 9], ROWS, p=[0.6, 0.3, 0.1]), "classification"),
    ],
)
def test_task(values, task):
    write_sites(outcome=values)
    assert draft().preparation["task"] == task


@pytest.mark.parametrize(
    ("columns", "warning"),
    [({"outcome": ["a", "b"] * 149 + ["c"] * 2}, "1 class with fewer"), ({"bmi": [*DOSE[1:], "refused"]}, "na_values")],
)
def test_warnings(columns, warning):
    write_sites(**columns)
    with pytest.warns(UserWarning, match=warning):
        draft()


@pytest.mark.parametrize("target", ["", "outcom", "token", "unused"])
def test_unusable_target_is_rejected(target):
    write_sites(token=COLUMNS["token"][0], unused=None)
    with pytest.raises(ConfigError, match="target"):
        draft(target=target)


@pytest.mark.parametrize("target", ["ill", "0.5"])
def test_first_row_is_not_taken_for_the_header(target):
    rows = [f"person {chr(97 + row)},{row}.5,{'ab'[row % 2]},{('ill', 'well')[row % 2]}" for row in range(26)]
    Path("north.csv").write_text("\n".join(rows))
    with pytest.raises(ConfigError, match="header"):
        draft("north.csv", target)

    assert draft("north.csv?header=who,dose,arm,outcome").preparation["drop"] == ["who"]


@pytest.mark.parametrize("others", [{"age": ROW % 70}, {"sex": ["f", "m"] * 150, "seat": ["front", "rear"] * 150}])
def test_columns_may_hold_their_own_names(others):
    table = pd.DataFrame({"airbag": ["airbag", "none"] * 150, "dead": ["alive", "dead", "alive"] * 100, **others})
    assert hs.starter_plan(table, "dead").features == ("airbag", *others)


def test_options_of_the_source_are_kept():
    write_sites(id=ROW, leak=DOSE)
    plan = hs.starter_plan("sites/*.csv?target=outcome&drop=leak&na_values=-9")
    assert plan.data.source == "csv:sites/*.csv?na_values=-9"
    assert load_data(plan).features == ("dose",)


@pytest.mark.parametrize("sites", [SITES, SITES[:2], SITES[:1]])
def test_expanded_glob_with_a_plan_in_another_folder(sites, monkeypatch):
    write_sites()
    first, *others = [Path(f"sites/{site}.csv") for site in sites]
    file, *expanded = [*others, Path("plans/first.toml")]
    init(file, data=[str(first)], target=["outcome"], expanded=expanded)

    monkeypatch.chdir("plans")
    names = tuple(load_data(hs.Plan.load("first.toml")).names)
    assert names == (sites if others else ("client-0", "client-1", "client-2"))


@pytest.mark.slow
def test_command_frames_and_other_formats_agree(capsys):
    frames = write_sites(id=ROW)
    init(json=True, data=["sites/*.csv"], target=["outcome"])
    assert json.loads(capsys.readouterr().out)["preparation"] == {
        "task": "classification",
        "drop": ["id"],
        "split_key": "id",
        "positive_class": "secret well",
    }
    plan = hs.Plan.load("plan.toml")
    assert hs.starter_plan("sites/*.csv", "outcome").digest == plan.digest

    frames["north"].to_parquet("north.parquet")
    frames["south"].to_excel("south.xlsx", index=False)
    for tables in (frames, frames["west"], ["north.parquet", "south.xlsx"]):
        preparation = hs.starter_plan(tables, "outcome").preparation
        assert {**preparation, "positive_class": "secret well"} == plan.preparation  # one site's rarer class may differ

    from_frames = hs.simulate(shorten(hs.starter_plan(frames, "outcome")), hs.data.load(frames))
    assert from_frames.metrics == pytest.approx(hs.simulate(shorten(plan)).metrics, nan_ok=True)


def test_catalogue_is_enough():
    def publish(node, **types):
        types |= {"loan_id": "number", "email": "string", "age": "number", "outcome": "string"}
        columns = tuple(ColumnEntry(name, kind, "feature") for name, kind in types.items())
        return NodeEntry(node, True, (DatasetEntry("rows", columns=columns),))

    nodes = [publish("north", grade="number", bmi="number"), publish("south", grade="string")]
    tables = tomllib.loads(draft_from_catalogue(nodes, "rows", "outcome").to_toml())
    preparation = {"task": "classification", "drop": ["loan_id", "email"], "encode": ["grade"]}
    assert tables["preparation"] == preparation
    assert tables["features"] == ["grade", "age"]
    assert "data" not in tables

    with pytest.warns(UserWarning, match="task"):
        draft_from_catalogue(nodes, "rows", "age")
    with pytest.raises(ConfigError, match="publish = true"):
        draft_from_catalogue(nodes, "other", "outcome")


@pytest.mark.slow
def test_private_plan_runs_unedited_and_a_codebook_saves_its_setup():
    write_sites()
    Path("plan.toml").write_text(draft(private=True).to_toml())

    plan = hs.Plan.load("plan.toml")
    assert plan.hides_rows
    assert hs.starter_plan("sites/*.csv", "outcome", private=True).digest == plan.digest

    run = hs.simulate(plan)
    assert run.metrics["test_accuracy"] > 0.7
    assert hs.starter_plan("sites/*.csv", "outcome", private=True, codebook=run.plan.codebook).private_setup is None


def test_person_identifier_may_have_gaps_or_repeat_at_one_site_only():
    write_sites(patient_id=[None, None, *(ROW[2:100] // 2), *ROW[100:]])
    data = load_data(hs.starter_plan("sites/*.csv", "outcome"))
    assert data.features == ("dose",)
    assert sum(len(data.shard(site).train) + len(data.shard(site).test) for site in range(3)) == ROWS


@pytest.mark.slow
@pytest.mark.parametrize("name", ["patient_id", "icd", "admitted"])
def test_plan_from_one_file_simulates(name):
    write_sites(**{name: COLUMNS[name][0]}, outcome=DOSE)
    hs.simulate(shorten(hs.starter_plan("sites/north.csv", "outcome")))


@pytest.mark.slow
def test_training_ends_when_the_held_out_loss_stops_falling_and_reports_the_kept_model():
    rng = np.random.default_rng(1)
    frames = {
        site: pd.DataFrame({"dose": rng.normal(size=ROWS), "ill": rng.choice(["no", "yes"], ROWS)}) for site in SITES
    }
    run = hs.simulate(hs.starter_plan(frames, target="ill"), hs.data.load(frames))

    # Each round reports the loss of the model that the sites have received, which is that of the round before.
    loss_by_round = {record.round - 1: record.metrics.get("received_loss") for record in run.history}
    kept_loss = loss_by_round[int(run.metrics["kept_round"])]

    assert 0 < len(run.params["ends"]) <= 30
    assert run.metrics["party_loss"] == pytest.approx(kept_loss, rel=1e-4)
    assert kept_loss <= run.metrics["received_loss"]
    assert run.metrics["kept_round"] < run.history[-1].round < run.plan.protocol.rounds
