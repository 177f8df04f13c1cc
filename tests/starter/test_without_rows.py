"""The starter from a partner's header row or the catalogue, and the choice of its model."""

import tomllib
from pathlib import Path

import numpy as np
import pandas as pd
import pytest

import hansa as hs
from hansa.deployment.wire.catalogue import ColumnEntry, DatasetEntry
from hansa.errors import DataError
from hansa.starter.draft import draft_from_tables
from hansa.starter.headers import read_header

pytestmark = pytest.mark.filterwarnings("ignore::UserWarning")

RNG = np.random.default_rng(0)
PEOPLE = pd.DataFrame(RNG.normal(size=(900, 2)).round(2), columns=["income", "bill"])
PEOPLE["customer"] = [f"C{row:05}" for row in PEOPLE.index]
PEOPLE["region"] = RNG.choice(list("abcdefgh"), 900)
PEOPLE["defaulted"] = np.where(PEOPLE.bill - PEOPLE.income + RNG.logistic(size=900) > 1.5, "yes", "no")


@pytest.fixture(autouse=True)
def _bank(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    PEOPLE.to_csv("bank.csv", columns=["customer", "income", "defaulted"], index=False)


def draft(*tables, **settings):
    return tomllib.loads(draft_from_tables(list(tables), "defaulted", Path(), **settings).to_toml())


@pytest.mark.parametrize(
    "header", ["customer,bill,Größe\n", '\ufeff"customer";"bill";"Größe"\r\n\r\n', "bill\tGröße\tcustomer"]
)
def test_header_row_gives_the_hosts_features(header):
    Path("telecom.csv").write_text(header, encoding="utf-8")

    roles = draft("bank.csv", "telecom.csv")["data"]["roles"]
    assert roles["host"] == {"telecom": "csv:telecom.csv?ids=customer&features=bill,Größe"}


@pytest.mark.parametrize("header", ["number,bill\n", "customer,income,bill\n"])
def test_unclear_id_is_not_guessed(header):
    Path("telecom.csv").write_text(header)

    with pytest.raises(DataError, match="ids=COLUMN"):
        draft("bank.csv", "telecom.csv")


def test_catalogue_gives_the_hosts_ids_and_not_its_outcomes():
    roles = {"number": "id", "bill": "feature", "churned": "target"}
    dataset = DatasetEntry("rows", columns=tuple(ColumnEntry(name, "number", role) for name, role in roles.items()))

    plan = draft("bank.csv?ids=customer", published={"telecom": dataset})
    assert plan["data"]["roles"]["host"] == {"telecom": "csv:telecom.csv?ids=number&features=bill"}
    assert plan["deployment"]["roles"]["host"] == {"nodes": ["telecom"]}


def test_further_columns_are_no_features_and_a_missing_one_is_named():
    PEOPLE.to_csv("telecom.csv", index=False)

    assert hs.data.load("csv:telecom.csv?ids=customer&features=bill").features == ("bill",)
    with pytest.raises(DataError, match="'bills'"):
        hs.data.load("csv:telecom.csv?ids=customer&features=bills")


@pytest.mark.parametrize("line_end", ["\n", "\r\n", "\r"], ids=["lf", "crlf", "cr"])
def test_a_file_with_rows_is_no_header_whatever_ends_its_lines(line_end):
    Path("north.csv").write_text(f"age,größe{line_end}{line_end}", encoding="utf-8", newline="")
    assert read_header(Path("north.csv")) == ["age", "größe"]

    Path("north.csv").write_text(f"age,größe{line_end}1,2{line_end}", encoding="utf-8", newline="")
    assert read_header(Path("north.csv")) is None


def test_horizontal_plan_from_a_header_row():
    Path("north.csv").write_text("patient_id,age,pulse,defaulted\n")

    plan = draft("north.csv")
    assert plan["features"] == ["age", "pulse"]
    assert "data" not in plan


@pytest.mark.parametrize(("model", "protocol"), [("", "mpc_regression"), ("trees", "secureboost")])
def test_model_of_a_vertical_plan(model, protocol):
    PEOPLE.to_csv("telecom.csv", columns=["customer", "bill"], index=False)

    assert draft("bank.csv", "telecom.csv", model=model)["protocol"]["name"] == protocol


@pytest.mark.slow
def test_horizontal_linear_model_learns():
    for site in range(3):
        PEOPLE[site::3].to_csv(f"site-{site}.csv", index=False)

    run = hs.simulate(hs.starter_plan("site-*.csv", "defaulted", model="linear"), progress=False)
    assert isinstance(run.plan.learner, hs.learners.Softmax)
    assert run.metrics["party_roc_auc"] > 0.75
