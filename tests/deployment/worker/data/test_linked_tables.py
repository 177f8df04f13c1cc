"""A node reads, hides, versions, publishes and guards its linked tables as it does the main one."""

import sqlite3
from contextlib import closing
from dataclasses import replace

import numpy as np
import pandas as pd
import pytest

import hansa as hs
from hansa.analytics import Analysis, Statistics
from hansa.config.source_strings import Source
from hansa.core.study import Study
from hansa.data.site.request import DataRequest
from hansa.deployment.guard.policy.definition_checks import check_definitions
from hansa.deployment.machine.data_guard import _digest_settings
from hansa.deployment.machine.settings import load_new_node_policy
from hansa.deployment.wire.data_version import VersionCheck
from hansa.deployment.worker.data import binding as bindings
from hansa.deployment.worker.data.bound_data import read_bound_data
from hansa.deployment.worker.data.connections import list_sources
from hansa.deployment.worker.description import describe
from hansa.deployment.worker.review.table_schema import describe_schema
from hansa.errors import ConfigError, DataError
from tests.deployment.guard.histories import History

COUNT = {"table": "labs", "take": "count"}
MEAN = {"table": "labs", "take": "mean", "value": "crp"}
LABS = {"id": [1, 1, 2], "crp": [1.0, 2.0, 5.0], "secret": [7, 8, 9]}
LONG = 2**60


def bind(folder, labs=LABS, suffix="csv", people=(1, 2), **entry):
    pd.DataFrame({"id": people, "age": 50}).to_csv(folder / "people.csv", index=False)
    file = folder / f"labs.{suffix}"
    frame = pd.DataFrame(labs)
    if suffix == "sqlite":
        with closing(sqlite3.connect(file)) as database:
            frame.to_sql("labs", database, index=False, if_exists="replace")
    elif suffix == "csv":
        frame.to_csv(file, index=False)
    elif suffix == "xlsx":
        frame.to_excel(file, index=False)
    else:
        frame.to_parquet(file)

    source = file.name + "?table=labs" * (suffix == "sqlite")
    binding = bindings.read({"source": "people.csv", "person": "id", "tables": {"labs": {"source": source, **entry}}})
    return bindings.read(bindings.resolve_paths(binding, folder).plain())


def read(binding, variable=None, dp_unit=""):
    study = Study.from_dict({"variables": {"x": variable} if variable else {}})
    check = VersionCheck("00", _digest_settings(binding), ())
    return read_bound_data(binding, check, DataRequest(study=study, form="table", dp_unit=dp_unit))


def derive(binding, variable, dp_unit=""):
    return read(binding, variable, dp_unit).site.get_query_shard().table.take_all()["x"].to_list()


@pytest.mark.parametrize("suffix", ["csv", "parquet"])
@pytest.mark.parametrize(
    ("people", "keys"),
    [
        (["007", "008"], [7, 8]),
        ([7, 8], ["007", "008"]),
        ([7, 8], [7.0, 8.0]),
        ([-7, 0], [-7.0, 0.0]),
        ([0, 2], [0, 2]),
        ([100000, 8], ["1e+05", "8"]),
        ([LONG, LONG + 1], [LONG, LONG + 1]),
        (["P-1", "12e45"], ["p-1", "12e45"]),
    ],
)
def test_keys_match_however_they_are_stored(tmp_path, suffix, people, keys):
    labs = {"id": np.repeat(keys, [40, 1]), "crp": 1}
    assert derive(bind(tmp_path, labs, suffix, people), COUNT) == [40, 1]


@pytest.mark.parametrize(
    ("people", "keys", "message"),
    [
        ([1, 2], ["P1", "P2"], "'labs' matches no person: it holds text"),
        ([1, 2], [3, 4], "'labs' matches no person"),
        ([1, LONG + 1], [1.0, float(LONG + 1)], "'labs' holds .* lost digits"),
        ([1, 2**24 + 1], np.array([1, 2**24 + 1], np.float32), "'labs' holds .* lost digits"),
        ([1, 2], ["1", "1.23457E+12"], "'labs' holds .* lost digits"),
        (["007", "7"], [7, 7], "main table holds '007' and '7'"),
    ],
)
def test_doubtful_keys_are_refused(tmp_path, people, keys, message):
    with pytest.raises(DataError, match=f"column 'id' of the .*{message}"):
        derive(bind(tmp_path, {"id": keys, "crp": 1}, "parquet", people), COUNT)


def test_lookup_expects_one_row_but_fails_on_none_under_dp(tmp_path):
    lookup = {"table": "labs", "value": "crp"}
    assert derive(bind(tmp_path, {"id": [2], "crp": [5]}), lookup) == [None, 5]

    with pytest.raises(DataError, match="column 'id' of the linked table 'labs' has duplicates"):
        derive(bind(tmp_path), lookup)
    with pytest.warns(UserWarning, match="has duplicates"):
        assert derive(bind(tmp_path), lookup, "example") == [None, 5]


def test_under_dp_an_invalid_cell_changes_only_its_person(tmp_path):
    binding = bind(tmp_path, {"id": [1, 1, 2, 2, 2], "crp": [1, "high", 4, 5, 6]})

    assert derive(binding, MEAN, "example") == [1, 5]
    with pytest.raises(DataError, match="high"):
        derive(binding, {**MEAN, "where": "FALSE"})


@pytest.mark.parametrize("suffix", ["csv", "parquet", "sqlite"])
@pytest.mark.parametrize("entry", [{"options": {"drop": "Secret"}}, {"columns": {"crp": "crp"}}])
def test_hidden_columns_are_neither_read_nor_published(tmp_path, suffix, entry):
    binding = replace(bind(tmp_path, suffix=suffix, **entry), publish=True)

    assert derive(binding, MEAN) == [1.5, 5]
    assert [column.name for column in describe_schema(binding).columns] == ["age", "labs.(rows)", "labs.crp"]
    for name in ("secret", "ID"):
        with pytest.raises(DataError, match="does not offer"):
            derive(binding, {**MEAN, "value": name})


@pytest.mark.slow(except_for=["entry1-parquet"])
@pytest.mark.parametrize("suffix", ["csv", "parquet", "sqlite", "xlsx"])
@pytest.mark.parametrize("entry", [{"options": {"drop": "secret"}}, {"columns": {"crp": "crp * 10"}}])
def test_a_table_with_only_a_header_needs_the_owners_word(tmp_path, suffix, entry):
    binding = bind(tmp_path, pd.DataFrame(LABS)[:0], suffix, **entry)
    with pytest.raises(DataError, match=r"'labs' has no rows.*missing=keep"):
        derive(binding, COUNT)
    with pytest.warns(UserWarning, match="'labs' has no rows"):
        assert derive(binding, COUNT, "example") == [0, 0]

    options = {**entry.get("options", {}), "missing": "keep"}
    binding = bind(tmp_path, pd.DataFrame(LABS)[:0], suffix, **entry | {"options": options})
    assert derive(binding, COUNT) == derive(binding, COUNT, "example") == [0, 0]
    assert derive(binding, MEAN) == derive(binding, {"table": "labs", "value": "crp"}) == [None, None]
    with pytest.raises(DataError, match="does not offer"):
        derive(binding, {**MEAN, "value": "secret"})


def test_one_of_several_files_may_have_only_a_header(tmp_path):
    (tmp_path / "labs-2019.csv").write_text("id,crp,secret\n")
    assert derive(bind(tmp_path, source="labs*.csv"), MEAN) == [1.5, 5]


def test_a_plan_cannot_name_a_pandas_index(tmp_path):
    with pytest.raises(DataError, match="does not offer"):
        derive(bind(tmp_path, pd.DataFrame(LABS).set_index("secret"), "parquet"), {**MEAN, "value": "secret"})


@pytest.mark.parametrize("suffix", ["csv", "parquet"])
def test_mapping_renames_the_key_and_converts_values(tmp_path, suffix):
    labs = {"pid": [1, 2], "mg": [0.5, 2.0]}
    columns = {"crp": {"sql": "mg * 10", "unit": "mg/L"}}

    assert derive(bind(tmp_path, labs, suffix, person="pid", columns=columns), MEAN) == [5, 20]
    assert derive(bind(tmp_path, labs, suffix, columns={"id": "pid", **columns}), MEAN) == [5, 20]


@pytest.mark.parametrize("suffix", ["csv", "parquet", "sqlite"])
def test_version_covers_the_linked_rows_and_settings_but_not_the_plan(tmp_path, suffix):
    version = read(bind(tmp_path, suffix=suffix)).version
    (tmp_path / "moved").mkdir()

    assert read(bind(tmp_path / "moved", suffix=suffix), MEAN).version == version
    assert read(bind(tmp_path, {**LABS, "crp": [1.0, 2.0, 6.0]}, suffix)).version != version
    assert read(bind(tmp_path, suffix=suffix, options={"na_values": "5"})).version != version


def test_a_file_cannot_change_between_its_version_and_its_use(tmp_path):
    site = read(bind(tmp_path), MEAN).site
    bind(tmp_path, {**LABS, "crp": [1, 2, 600]})

    with pytest.raises(DataError, match="changed while it was read"):
        site.get_query_shard()


def test_the_node_knows_the_linked_files_and_credentials():
    tables = {"labs": "/no/labs.csv", "drugs": "sql:env:DSN?table=drugs"}
    binding = bindings.read({"source": "people.csv", "person": "id", "tables": tables})

    assert "/no/labs.csv" in bindings.missing_files(binding)
    assert Source.parse(tables["drugs"]) in list_sources(binding.plain())
    with pytest.raises(ConfigError, match="set person"):
        bindings.read({"source": "people.csv", "tables": tables})


def test_approval_and_policy_see_the_link():
    plan = hs.Plan(Analysis(query=Statistics(columns=("x",))), variables={"x": {**MEAN, "where": "secret=7"}})
    described = describe(plan.to_toml(), ())
    policy = load_new_node_policy()
    policy = replace(policy, disclosure=replace(policy.disclosure, columns=("labs.crp", "secret")))

    assert described.summary.definitions.list_lines() == ["variable x: MEAN(crp) FROM labs WHERE secret = 7"]
    ((_, violation),) = check_definitions(policy, described.summary)
    assert "labs.secret" in violation


@pytest.mark.slow
@pytest.mark.parametrize("take", ["count", "mean", "exists"])
def test_history_holds_a_nearly_equal_window_and_an_erased_row(take):
    rng = np.random.default_rng(0)
    people = pd.DataFrame({"id": range(100), "age": rng.normal(60, 9, 100), "died": np.arange(100) % 2})
    labs = pd.DataFrame({"id": range(60), "day": [31, *rng.integers(0, 30, 59)], "crp": rng.normal(9, 2, 60)})

    def ask(days):
        linked = {**MEAN, "take": take, "time": "day", "around": 0, "window": [0, days]}
        return history.ask(Statistics(columns=("y",)), variables={"x": linked, "y": "2 * x"})

    with History(people, load_new_node_policy(), person="id", tables={"labs": labs}) as history:
        assert ask(30) == ask(30) == ask(15) == set()
        assert ask(31) == {"definitions"}
        assert history.was_held

        history.options["tables"] = {"labs": labs[:-1]}
        assert ask(30) == {"version"}
        assert history.was_held
