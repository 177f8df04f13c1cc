"""No feature of a checked training table rests on one person, and all other values stay as they are."""

from dataclasses import replace

import numpy as np
import pandas as pd
import pytest
from msgspec import structs

import hansa as hs
from hansa.core.disclosure.checker import NEW_NODE_CHECKER
from hansa.data import training_check
from hansa.data.training_check import check_table, needs_check, neutralize_features
from hansa.deployment.worker.data import output_checks
from hansa.deployment.worker.data.training_checks import guard_training
from hansa.learners import BoostedTrees, Linear

PLAN = hs.Plan(hs.FedAvg(rounds=1), Linear())
PLANTED = {
    "flag": lambda table, her: 1 * her,
    "complement": lambda table, her: 1e5 - her,
    "dose": lambda table, her: table.planned - 5 * her,
    "sum": lambda table, her: table.planned + table.age + her,
    "outlier": lambda table, her: table.age % 7 + 1e4 * her,
    "factor": lambda table, her: np.where(her, "m", table.sex),
    "level": lambda table, her: np.where(her, "b", np.where(table.age % 2, "a", "c")),
}


def make_table(kind, rows=100, width=0, visits=1):
    rng = np.random.default_rng(0)
    her = np.arange(rows) < visits
    table = pd.DataFrame(rng.normal(size=(rows, 1 + width)), columns=["y", *(f"gene_{i}" for i in range(width))])
    table["planned"], table["age"] = rng.integers(20, 80, (2, rows))
    table["sex"] = np.where(her, "f", rng.choice(["f", "m"], rows))
    table["mrn"] = np.where(her, 0, np.arange(rows))
    return table.assign(planted=PLANTED[kind](table, her))


def load(table):
    return hs.data.load({"north": table}, target="y", person="mrn").partition(hs.data.IID(), parties=1, test=0.0)


def make_shard(table, checker=NEW_NODE_CHECKER):
    return structs.replace(load(table).shard(0), output_checker=checker)


def compute_max_leverage(train):
    x = train.x.astype(np.float64)
    design = np.column_stack([np.ones(len(x)), x - x.mean(axis=0)])
    hat = design @ np.linalg.pinv(design, 1e-9)
    return max(np.linalg.norm(hat[train.persons == person], 2) ** 2 for person in set(train.persons))


def count_changed_rows(shard, checked):
    return (shard.train.x != checked.train.x).any(axis=1).sum()


@pytest.mark.parametrize("visits", [1, 6])
@pytest.mark.parametrize("kind", PLANTED)
def test_only_the_planted_person_changes(kind, visits):
    shard = make_shard(make_table(kind, visits=visits))
    checked = neutralize_features(shard, ["planted"])

    assert compute_max_leverage(shard.train) > 0.99
    assert compute_max_leverage(checked.train) < 0.9
    assert checked.neutralized == ("planted",)
    assert count_changed_rows(shard, checked) == visits


@pytest.mark.parametrize(("kind", "rows"), [("flag", 8), ("flag", 40), ("dose", 40), ("factor", 40)])
def test_small_site_with_a_wide_table_keeps_its_ordinary_values(kind, rows):
    shard = make_shard(make_table(kind, rows, width=60))
    checked = neutralize_features(shard, ())

    assert checked.neutralized == ("planted",)
    assert count_changed_rows(shard, checked) == 1


@pytest.mark.parametrize("rows", [8, 26, 100])
def test_level_that_another_site_named_is_kept(rows):
    shard = make_shard(make_table("level", rows))
    assert neutralize_features(shard, ()) is shard


def test_large_table_is_checked_in_parts(monkeypatch):
    monkeypatch.setattr(training_check, "_MAX_CELLS", 300)
    assert compute_max_leverage(neutralize_features(make_shard(make_table("dose")), ()).train) < 0.9


def test_unshared_column_is_numbered():
    shard = structs.replace(make_shard(make_table("flag")), unshared_columns=("planted",))
    assert neutralize_features(shard, ()).neutralized == ("column 4",)


def test_trees_noise_and_trust_need_no_check():
    table = make_table("flag")
    trees = hs.Plan(hs.FederatedGBDT(rounds=1, reveal_histograms=True), BoostedTrees())
    noisy = hs.Plan(PLAN.protocol, Linear(), aggregation=hs.clip(1.0) | hs.mean() | hs.gaussian(1.0))

    assert [needs_check(plan, make_shard(table)) for plan in (PLAN, trees, noisy)] == [True, False, False]
    assert not needs_check(PLAN, make_shard(table, replace(NEW_NODE_CHECKER, check_inference=False)))


def test_approval_is_consent_only_if_the_plan_compares_sites():
    entries = {"source": "csv:north.csv", output_checks.ASKS_OWNER: True}
    plans = (PLAN, hs.Plan(hs.CrossSiteEvaluation(), Linear()))
    shards = [guard_training(make_shard(make_table("flag")), plan, entries) for plan in plans]

    assert [shard.output_checker.allows_per_site_output for shard in shards] == [False, True]


def test_rehearsal_names_the_column():
    table = make_table("dose", 180).drop(columns="mrn")
    data = hs.data.load({site: table[index::3] for index, site in enumerate("abc")}, target="y")
    plan = hs.Plan(PLAN.protocol, Linear())
    run = hs.simulate(plan, data.partition(hs.data.ByColumn("file"), test=0.0), progress=False)

    (line,) = [line for line in run.rehearsal if "'planted'" in line]
    assert "1 person" in line


@pytest.mark.parametrize("visits", [1, 6])
@pytest.mark.parametrize("kind", PLANTED)
def test_planted_person_is_left_out_and_no_value_changes(kind, visits):
    shard = make_shard(make_table(kind, visits=visits))
    checked = check_table(shard, ["planted"])

    assert (checked.people_left_out, len(checked.train)) == (1, 100 - visits)
    assert np.array_equal(checked.train.x, shard.train.x[np.isin(shard.train.persons, checked.train.persons)])
    assert compute_max_leverage(checked.train) < 0.9


def test_site_keeps_its_people_if_many_stand_out():
    flags = pd.DataFrame(np.eye(100, 20)).add_prefix("mutation_")
    checked = check_table(make_shard(make_table("flag").join(flags)), ())

    assert (checked.people_left_out, len(checked.train)) == (0, 100)
    assert compute_max_leverage(checked.train) < 0.9
