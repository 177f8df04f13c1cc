"""`hansa node --data --allow` adds to node.toml, changes nothing else in it, and can be repeated."""

from dataclasses import replace

import numpy as np
import pandas as pd
import pytest

from hansa.core.study import Study
from hansa.data.readers.derived.party_options import merge_party_options
from hansa.deployment.machine.granting import draft_node_file, find_person_columns
from hansa.deployment.machine.settings import load_new_node_policy, load_node
from hansa.deployment.operations.load_checks import find_person_column
from hansa.errors import ConfigError


@pytest.fixture
def file(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name in ("north.csv", "März [1].xlsx", "old.csv", "rows.txt"):
        (tmp_path / name).touch()
    (tmp_path / "home").mkdir()
    return tmp_path / "home/node.toml"


def apply(file, data, allow):
    file.write_text(draft_node_file(file, data, allow), encoding="utf-8")
    assert draft_node_file(file, data, allow) == ""
    return load_node(file)


def test_new_node_gets_only_its_datasets_and_submitters(file, tmp_path):
    settings = apply(file, ["rows=north.csv", "visits=März [1].xlsx", "text=csv:*.txt"], ["ada", "submitter/bob"])

    sources = [binding.source for binding in settings.data.values()]
    assert sources == [f"csv:{tmp_path}/north.csv", f"excel:{tmp_path}/März [1].xlsx", f"csv:{tmp_path}/*.txt"]
    assert settings.policy == replace(
        load_new_node_policy(), data=("rows", "visits", "text"), submitters=("ada", "operator/ada", "bob")
    )


@pytest.mark.parametrize(
    "text",
    [
        '[data.rows]\nsource = "../old.csv"\nperson = "id"\n[policy]\nsubmitters = [\n  "bob", # ours\n]\n',
        'data = { rows = { source = "../old.csv", person = "id" } }\npolicy = { submitters = ["bob"] } # ours',
        'data.rows.source = "../old.csv"\ndata.rows.person = "id"\npolicy.submitters = ["bob"] # ours\n',
        '[policy]\nsubmitters = ["bob"] # ours\n[data.rows]\nsource = "../old.csv"\nperson = "id"\n[policy.disclosure]\n',
    ],
)
def test_existing_file_keeps_its_settings_and_comments(file, tmp_path, text):
    file.write_text(text)
    before = load_node(file)
    after = apply(file, ["rows=north.csv", "old=old.csv"], ["operator/ada"])

    assert after.data["rows"] == replace(before.data["rows"], source=f"csv:{tmp_path}/north.csv")
    assert after.policy == replace(before.policy, data=("rows", "old"), submitters=("bob", "operator/ada"))
    assert "# ours" in file.read_text()


def test_options_of_a_source_are_never_discarded(file):
    file.write_text('[data.rows]\nsource = "csv:../north.csv?drop=name"\n')
    assert apply(file, ["rows=north.csv"], []).data["rows"].source.endswith("?drop=name")
    with pytest.raises(ConfigError, match=r"data\.rows"):
        draft_node_file(file, ["rows=old.csv"], [])


def test_no_grant_escapes_the_rules(file):
    file.write_text('[[policy.rules]]\nsubmitters = ["ada"]\ndata = ["rows"]\nmin_rows = 50\n')
    before = load_node(file).policy
    assert apply(file, ["rows=north.csv"], ["ada"]).policy == before

    for data, allow in ((["old=old.csv"], []), ([], ["bob"]), (["rows=north.csv"], ["ada", "bob"])):
        with pytest.raises(ConfigError, match=r"policy\.rules"):
            draft_node_file(file, data, allow)


def test_rule_that_only_allows_more_leaves_the_options_working(file):
    apply(file, ["rows=north.csv", "old=old.csv"], ["bob"])
    rule = '[[policy.rules]]\nsubmitters = ["ada"]\ndata = ["rows"]\nmin_rows = 3\nallow_open_sums = true\n'
    file.write_text(file.read_text() + rule)
    assert draft_node_file(file, ["rows=north.csv"], ["ada"]) == ""

    policy = apply(file, ["new=north.csv"], ["eve"]).policy
    assert all(policy.grants(data, "eve") for data in ("rows", "old", "new"))
    assert policy.select("rows", "eve", "fedavg").min_rows == 5
    assert not policy.grants("old", "ada") and not policy.grants("new", "ada")


def test_option_that_would_grant_nothing_beside_rules_is_rejected(file):
    file.write_text('[[policy.rules]]\nsubmitters = ["ada"]\ndata = ["rows"]\n')
    with pytest.raises(ConfigError, match="both --data and --allow"):
        draft_node_file(file, [], ["bob"])


@pytest.mark.parametrize(
    "data", ["north.csv", "rows=", "Rows=north.csv", "a=gone.csv", "a=rows.txt", "a=old.csv a=north.csv"]
)
def test_invalid_dataset_is_rejected(file, data):
    with pytest.raises(ConfigError, match="--data"):
        draft_node_file(file, data.split(), [])


@pytest.mark.parametrize("member", ["", "Ada", "ada,bob", "node/north"])
def test_invalid_member_is_rejected(file, member):
    with pytest.raises(ConfigError, match="--allow"):
        draft_node_file(file, [], [member])


ROW = np.arange(240)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("columns", "person"),
    [
        ({"Patient ID": 1000 + ROW // 3}, "Patient ID"),
        ({"account_id": 5000 + ROW // 2, "customer_id": 1000 + ROW // 4}, "customer_id"),
        ({"employee_id": 5000 + ROW % 37, "customer_id": 1000 + ROW // 4}, ""),
        ({"patient_id": 1000 + ROW, "household": 1 + ROW * 7 % 13}, ""),
    ],
)
def test_new_binding_names_a_repeating_key_as_its_person(file, columns, person):
    pd.DataFrame({**columns, "dose": np.sin(ROW)}).to_csv("north.csv", index=False)
    data = ["rows=north.csv"]

    file.write_text(draft_node_file(file, data, [], find_person_columns(file, data, find_person_column)))
    assert load_node(file).data["rows"].person == person

    if person:  # a vertical plan can still match on the column
        study = Study().with_options({"ids": [person]})
        options, _ = merge_party_options(load_node(file).data["rows"].source_options, study, "rows")
        assert list(options["ids"]) == [person]

    # An owner who has removed the line keeps that choice.
    file.write_text(file.read_text().replace(f'person = "{person}"', ""))
    assert find_person_columns(file, data, find_person_column) == {}
