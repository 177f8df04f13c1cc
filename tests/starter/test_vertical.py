"""The starter plan for tables with different columns of the same people. A pandas join is the oracle of the overlap."""

import json
import tomllib
from pathlib import Path

import numpy as np
import pandas as pd
import pytest

import hansa as hs
from hansa.cli.local.init import init
from hansa.errors import ConfigError, DataError
from hansa.starter.draft import draft_from_tables

ROWS = 700
RNG = np.random.default_rng(0)
ROW = np.arange(ROWS)
PEOPLE = pd.DataFrame(RNG.normal(size=(ROWS, 3)).round(2), columns=["income", "bill", "basket"])
PEOPLE["customer"] = [f"C{row:05}" for row in ROW]
PEOPLE["default"] = np.where(PEOPLE.bill > 0.5 + 0.3 * RNG.normal(size=ROWS), "bad", "good")
BANK = PEOPLE.loc[:649, ["customer", "income", "default"]]
PARTNER = PEOPLE.loc[50:, ["bill", "customer"]].sample(frac=1, random_state=0)
SHARED = len(BANK.merge(PARTNER))
SPARSE = RNG.choice(10**7, ROWS, replace=False)


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def draft(bank=BANK, partner=PARTNER, given=("bank.csv", "partner.csv"), **settings):
    bank.to_csv("bank.csv", index=False)
    partner.to_csv("partner.csv", index=False)
    return draft_from_tables(given, "default", Path(), **settings)


def with_ids(table, name, spell):
    return table.drop(columns="customer").assign(**{name: [spell(row) for row in table.index]})


def simulate(text, path="plan.toml"):
    """Run a plan, with few trees and toy keys."""
    tables = tomllib.loads(text)
    protocol = tables["protocol"]
    if protocol["name"] == "secureboost":
        protocol["trees"] = {**protocol.get("trees", {}), "rounds": 3, "max_depth": 2, "learning_rate": 0.7}
        protocol["security_level"] = "toy"

    Path(path).write_text(hs.plan.to_toml(tables))
    return hs.simulate(hs.Plan.load(path)).metrics


@pytest.mark.parametrize("given", [["partner.csv", "bank.csv"], ["*.csv"], ["*"], ["*.csv?ids=customer"]])
def test_plan_does_not_depend_on_how_the_files_are_named(given):
    assert draft(given=given).to_toml() == draft().to_toml()


def test_init_reports_overlap_and_exposure_and_places_the_roles(capsys):
    draft()
    init(Path("bank.csv"), data=["partner.csv"], target=["default"])

    output = " ".join("".join(capsys.readouterr()).split())
    assert f"on customer: {SHARED} rows in common" in output
    assert "The guest (bank) sees the hosts' total of whole points" in output
    assert "Each host (partner)" in output
    roles = tomllib.loads(Path("plan.toml").read_text())["deployment"]["roles"]
    assert roles == {"guest": {"nodes": ["bank"]}, "host": {"nodes": ["partner"]}}


@pytest.mark.parametrize(
    ("own", "other", "rule"),
    [
        (("customer", int), ("customer", float), "text"),
        (("customer", "1{:021}".format), ("customer", "1{:021}".format), "text"),
        (("Kundennummer", SPARSE.item), ("kundennummer", SPARSE.item), "text"),
        (("Customer ID", "{:06}".format), ("customer_id", int), "number"),
        (("Kunde", "K-{}".format), ("holder", " k-{}".format), "text"),
        (("phone", "+49 30 55{:04}".format), ("phone", "4930-55{:04}".format), "digits"),
    ],
)
def test_ids_match_however_they_are_spelled(own, other, rule):
    bank = with_ids(BANK, *own)
    partner = with_ids(PARTNER, *other)
    match = draft(bank, partner).match

    assert (len(match.rows), match.rule) == (SHARED, rule)
    assert list(bank.index[match.rows[:, 0]]) == list(partner.index[match.rows[:, 1]])


@pytest.mark.parametrize("counter", ["id", "index", "record_no"])
def test_row_numbers_are_neither_the_key_nor_features(counter):
    numbers = {counter: ROW[:650]}
    drafted = draft(BANK.assign(**numbers), PARTNER.assign(**numbers).rename(columns={"customer": "holder"}))

    assert drafted.match.describe() == "customer = holder"
    assert drafted.to_json()["features"] == ["income", "bill"]


def test_numbers_under_different_names_match_with_a_warning():
    with pytest.warns(UserWarning, match="equal by chance"):
        drafted = draft(with_ids(BANK, "cust_no", int), with_ids(PARTNER, "client_id", int))
    assert len(drafted.match.rows) == SHARED


def test_user_decides_between_conflicting_keys():
    bank = BANK.assign(account=RNG.permutation(650))
    partner = PARTNER.assign(account=RNG.permutation(650))
    with pytest.raises(ConfigError, match=r"match different rows.*ids=COLUMN"):
        draft(bank, partner)

    assert len(draft(bank, partner, ["bank.csv?ids=customer", "partner.csv"]).match.rows) == SHARED


def test_further_shared_columns_do_not_hide_the_key():
    both = {"age": pd.Series(20 + ROW % 50), "sex": pd.Series(ROW % 2), "email": PEOPLE.customer + "@example.org"}
    both["town"] = pd.Series([f"town {row % 90}" for row in ROW])
    assert draft(BANK.assign(**both), PARTNER.assign(**both)).match.describe() == "customer"


@pytest.mark.parametrize("further", [{}, {"defaulted": ROW[:650] % 2}])
def test_site_without_the_target_is_no_host(further):
    other_people = BANK.drop(columns="default").assign(income=RNG.normal(size=650), **further)
    with pytest.raises(ConfigError, match=r"no column 'default'.*otherwise like"):
        draft(partner=other_people)


@pytest.mark.parametrize(
    ("partner", "message"),
    [
        (with_ids(PARTNER, "customer", "D{:05}".format), "share 0 IDs.*C00000"),
        (PARTNER[PARTNER.index >= 645], "share 5 IDs"),
        (PARTNER[["bill"]], "no identifier"),
        (PARTNER.assign(bill=1), "no column to predict from"),
        (PARTNER[PEOPLE.default[PARTNER.index] == "bad"], "fewer than two values"),
    ],
)
def test_useless_partner_is_rejected(partner, message):
    with pytest.raises(ConfigError, match=message):
        draft(partner=partner)


def test_repeated_ids_are_found_under_any_name():
    with pytest.raises(DataError, match=r"'holder' repeats in 1,300 rows.*combine"):
        draft(partner=pd.concat([PARTNER] * 3).rename(columns={"customer": "holder"}))


def test_numbers_with_a_stray_word_are_left_out():
    with pytest.warns(UserWarning, match="leaves the column out"):
        drafted = draft(partner=PARTNER.assign(calls=["ask Bob", *PEOPLE.basket[:649]]))
    assert "calls" not in drafted.parties[1].options["features"]


def test_small_overlap_gets_a_warning():
    with pytest.warns(UserWarning, match="only 80 rows"):
        draft(partner=PARTNER[PARTNER.index >= 570])


def test_private_plan_is_refused_with_the_alternative():
    with pytest.raises(ConfigError, match="label_epsilon"):
        draft(private=True)


@pytest.mark.slow
@pytest.mark.filterwarnings("default")
@pytest.mark.parametrize("model", ["linear", "trees"])
def test_untidy_tables_train_and_put_no_value_into_the_plan(model):
    days = pd.date_range("2020-01-01", periods=650).strftime("%Y-%m-%d")
    notes = [f"secret remark {row}" for row in range(650)]
    bank = BANK.assign(opened=days, **{"notes, other": notes})
    bank.loc[::40, "default"] = None
    partner = PARTNER.assign(since=days, region_id=ROW[:650] % 4, income=PEOPLE.basket, **{"Q&A + 5%": notes})
    partner.iloc[::30, 0] = None

    bank.loc[590:, ["customer", "default"]] = BANK[["customer", "default"]][
        100:160
    ].to_numpy()  # these take a second loan
    drafted = draft(bank, partner, model=model)

    assert [party.options.get("split_by") for party in drafted.parties] == ["time:opened", None]
    assert "secret" not in drafted.to_toml()
    assert simulate(drafted.to_toml())["test_roc_auc"] > 0.85


@pytest.mark.slow
def test_three_companies_with_their_own_formats(capsys):
    shop = PEOPLE.loc[90:, ["customer", "basket"]]
    BANK.to_parquet("My_Bank.parquet")
    PARTNER.to_excel("host.xlsx", index=False)
    shop.to_csv("shop.csv", sep=";", decimal=",", index=False)
    init(Path("plans"), json=True, data=["host.xlsx", "My_Bank.parquet", "shop.csv"], target=["default"])

    chosen = json.loads(capsys.readouterr().out)
    assert list(chosen["sources"]) == ["my-bank", "host-1", "shop"]
    assert chosen["shared_rows"] == len(BANK.merge(PARTNER).merge(shop))
    assert simulate(Path(chosen["plan"]).read_text(), chosen["plan"])["test_roc_auc"] > 0.85


@pytest.mark.slow
def test_key_of_two_columns():
    parts = {"branch": pd.Series(ROW % 7), "number": pd.Series(ROW // 7)}
    drafted = draft(BANK.assign(**parts), PARTNER.assign(**parts), ["*.csv?ids=branch,number&drop=income"])

    assert drafted.to_json()["features"] == ["bill"]
    assert simulate(drafted.to_toml())["test_roc_auc"] > 0.85


@pytest.mark.slow
@pytest.mark.parametrize("protocol", ["secureboost", "mpc_regression", "split_learning"])
@pytest.mark.parametrize("outcome", ["binary", "grades", "amount"])
def test_name_alone_selects_each_model(protocol, outcome):
    risk = PEOPLE.bill + 0.2 * PEOPLE.basket
    targets = {"binary": PEOPLE.default, "grades": np.sign(risk.round()) + 2, "amount": 900 + 100 * risk}
    text = draft(BANK.assign(default=targets[outcome]), model="trees").to_toml()

    text = text.replace('name = "secureboost"', f'name = "{protocol}"')
    metrics = simulate(text)
    assert metrics["test_r2" if outcome == "amount" else "test_accuracy"] > 0.7
