"""A labelled column equals its code as well as its label, in expressions, mappings, linked tables and training."""

import msgspec
import numpy as np
import pandas as pd
import pytest

import hansa as hs
from hansa.core.expressions import evaluate, evaluation, find_problems, parse_expression
from hansa.core.study import Study, select_cohort
from hansa.data.read_context import FOR_QUERY
from hansa.data.readers.formats.readstat import read_statistics_file
from hansa.data.readers.table_options import TableOptions
from hansa.data.readers.table_packing import PackedTable, pack_table, unpack_table
from hansa.data.readers.typed_table import build_typed_table
from hansa.data.sources import load_source
from tests.analytics.labelled_sites import LABELS, make_tables, write_site

ROWS = make_tables()["north"][:120].assign(partner=lambda rows: rows.sex[::-1].to_numpy())
ROWS.loc[::7, "smoking"] = np.nan
WITH_PARTNER = {**LABELS, "partner": {1: "a man", 2: "a woman"}}


def read_table(path, **options):
    return load_source(f"csv:{path}", options, FOR_QUERY).data.raw.get_table()


@pytest.fixture(scope="module")
def tables(tmp_path_factory):
    folder = tmp_path_factory.mktemp("labels")
    return {suffix: read_table(write_site(folder / f"rows.{suffix}", ROWS, WITH_PARTNER)) for suffix in ("csv", "sav")}


def compute(text, table):
    return evaluate(parse_expression(text), table.__getitem__, len(table)).to_codes().to_list()


@pytest.mark.parametrize(
    "text",
    [
        *("sex = 1", "2 <> sex", "sex = '2'", "smoking = 8", "smoking > 2", "smoking <= '2'", "grade = 1", "grade < 3"),
        *("smoking IN (1, 9)", "smoking NOT IN (2, cancer)", "smoking BETWEEN 2 AND 8", "smoking IS DISTINCT FROM 9"),
        *("CASE smoking WHEN 8 THEN 'a' WHEN 9 THEN 'b' END", "CASE WHEN cancer THEN smoking END", "NOT cancer"),
        *("sex - 1", "-smoking * grade", "ROUND(smoking / 2)", "CAST(smoking AS INTEGER)", "CAST(sex AS DOUBLE)"),
        *("CAST(sex AS VARCHAR) = '1'", "NULLIF(smoking, 9)", "NULLIF(smoking, 9) = 8", "COALESCE(smoking, 0)"),
        *("COALESCE(smoking, sex) = 1", "COALESCE(smoking, age)", "COALESCE(smoking, 'not asked')"),
        *("GREATEST(smoking, sex)", "sex = partner", "sex < partner", "sex = cancer + 1", "years = 99", "years + 1"),
        *("ward = 'a'", "ward IN ('A', 'C')", "ward >= 'B'", "LOWER(ward) = 'b'", "ward LIKE 'B%'"),
    ],
)
def test_an_expression_of_codes_has_the_values_that_it_has_without_labels(tables, text, monkeypatch):
    expected = compute(text, tables["csv"])
    assert compute(text, tables["sav"]) == expected

    for constant in ("_BLOCK_ROWS", "_ROWS_PER_CATEGORY", "_ROWS_PER_NODE"):
        monkeypatch.setattr(evaluation, constant, 5)
    assert compute(text, tables["sav"]) == expected


@pytest.mark.parametrize(
    ("by_label", "by_code"),
    [
        ("sex = 'Female'", "sex = 2"),
        ("smoking = 'unknown'", "smoking >= 8"),
        ("smoking IN ('never', 9)", "smoking IN (1, 9)"),
        ("grade = '1'", "grade = 3"),
        ("years = 'unknown'", "years = 99"),
        ("NULLIF(years, 'unknown')", "NULLIF(years, 99)"),
        ("ward LIKE '%care'", "ward = 'C'"),
        ("UPPER(ward) = 'SURGERY'", "ward = 'A'"),
    ],
)
def test_a_label_selects_the_rows_of_its_codes(tables, by_label, by_code):
    assert compute(by_label, tables["sav"]) == compute(by_code, tables["csv"])


def test_labels_that_are_quantities_stay_the_numbers_and_the_owner_is_told(tmp_path):
    table = read_table(write_site(tmp_path / "a.sav", pd.DataFrame({"dose": [1, 2]}), {"dose": {1: "10", 2: "20"}}))
    assert compute("dose * 2", table) == [20, 40]
    assert compute("dose = 10", table) == compute("dose = 1", table) == [1, 0]
    assert "has numbers as labels" in find_problems(parse_expression("dose * 2"), table.__getitem__)[0]


def test_a_mapping_and_a_linked_table_read_codes(tmp_path):
    people = ROWS.assign(id=range(len(ROWS)))
    visits = pd.DataFrame({"id": np.arange(360) // 3, "smoking": np.resize([3, 2, 8, 9, 1], 360), "day": 1})
    variables = {
        "current": {"table": "visits", "take": "count", "where": "smoking = 3"},
        "mean": {"table": "visits", "take": "mean", "value": "smoking"},
        "first": {"table": "visits", "take": "first", "value": "smoking", "time": "day"},
        "refused": "first = 8 OR kept = 8",
    }
    mapping = {"id": "id", "woman": "sex = 2", "kept": "smoking", "risk": {"from": "cancer", "recode": {0: 5, 1: 7}}}

    results = []
    for suffix in ("csv", "dta"):
        linked = {"visits": f"csv:{write_site(tmp_path / f'visits.{suffix}', visits)}"}
        table = read_table(write_site(tmp_path / f"a.{suffix}", people), person="id", columns=mapping, tables=linked)
        cohort = select_cohort(Study.from_dict({"variables": variables}), table)
        results.append({name: cohort[name].to_codes().to_list() for name in cohort.names})
    assert results[0] == results[1]


@pytest.mark.parametrize(
    "options",
    [
        {"target": "died", "positive_class": 0},
        {"target": "age", "event": "smoking", "event_value": 8, "missing": "drop"},
        {"target": "age", "event": "died"},
        {"study": Study.from_dict({"targets": ["died", "cancer"], "features": ["age"]})},
    ],
)
def test_the_outcome_of_a_training_may_be_named_by_its_code(tmp_path, options):
    rows = ROWS[["age", "died", "cancer", "smoking"]].dropna()
    codes, labels = (hs.data.load(f"csv:{write_site(tmp_path / name, rows)}", **options) for name in ("a.csv", "a.sav"))
    np.testing.assert_array_equal(labels.y, codes.y)
    assert labels.classes == codes.classes


@pytest.mark.slow
@pytest.mark.parametrize(
    ("trained_on", "condition"), [("csv", "sex = 2"), ("sav", "sex = 2"), ("sav", "sex = 'female'")]
)
def test_a_model_computes_its_variables_from_a_labelled_file(tmp_path, trained_on, condition):
    paths = {suffix: write_site(tmp_path / f"a.{suffix}", ROWS) for suffix in ("csv", "sav")}
    text = f"""
        target = "cancer"
        features = ["age", "woman"]
        variables.woman = "CASE WHEN {condition} THEN 1 ELSE 0 END"
        protocol = {{ name = "fedavg", rounds = 2 }}
        learner.name = "softmax"
    """
    data = hs.data.load(f"csv:{paths[trained_on]}?target=cancer&missing=mean").partition(hs.data.IID(), parties=2)
    model = hs.simulate(hs.plan.parse(text, {})[0], data, progress=False).artifact()

    words = ROWS.assign(sex=ROWS.sex.map(LABELS["sex"]))
    fitting, unfitting = (ROWS, words) if "2" in condition else (words, ROWS)
    assert model.predict_proba(paths["sav"]) == model.predict_proba(fitting)
    with pytest.warns(UserWarning, match="an expression .* sex"):
        model.predict_proba(unfitting)
    with pytest.warns(UserWarning, match="an expression .* sex"):
        model.predict_proba(unfitting.iloc[0].to_dict())


def test_a_cached_table_keeps_its_codes(tmp_path):
    path = write_site(tmp_path / "a.sav", ROWS)
    table = read_statistics_file(path, TableOptions(""), FOR_QUERY, scheme="spss")

    arrays = []
    encoded = msgspec.msgpack.encode(pack_table(table, arrays))
    unpacked = unpack_table(msgspec.msgpack.decode(encoded, type=PackedTable), iter(arrays), lambda _: None)
    typed = build_typed_table(unpacked, TableOptions(""), {})
    assert compute("smoking = 8 OR ward = 'A'", typed) == compute("smoking = 8 OR ward = 'A'", read_table(path))
    assert 1 in compute("smoking = 8", typed)


@pytest.mark.slow
def test_a_vertical_run_on_labelled_files_equals_that_on_codes(tmp_path):
    rows = make_tables()["north"].assign(id=lambda rows: rows.index)

    def fit(suffix):
        guest = write_site(tmp_path / f"guest.{suffix}", rows[["id", "age", "died"]])
        host = write_site(tmp_path / f"host.{suffix}", rows[["id", "sex", "cancer", "smoking"]])
        text = f"""
            protocol.name = "mpc_regression"
            cohort.answered = "smoking <> 9"
            variables = {{ sex = "sex = 2", cancer = "cancer + 0", smoking = "smoking < 3" }}
            [data.roles]
            guest.bank = "csv:{guest.as_posix()}?ids=id&target=died&positive_class=0"
            host.shop = "csv:{host.as_posix()}?ids=id"
        """
        return hs.simulate(hs.plan.parse(text, {})[0], progress=False)

    assert fit("sav").metrics == pytest.approx(fit("csv").metrics, abs=1e-3)


def read_with_plain_file(folder, labels, plain_cells):
    """Return a table of a labelled file with the codes 1 and 2 in its column x, followed by a CSV file."""
    write_site(folder / "a.sav", pd.DataFrame({"x": [1, 2], "age": 50}), {"x": labels})
    write_site(folder / "b.csv", pd.DataFrame({"x": plain_cells, "age": 60}))
    return read_table(folder / "*", encode="x")


@pytest.mark.parametrize("first_cell", ["male", "1"])
def test_a_word_that_only_a_plain_file_has_is_kept_among_the_codes(tmp_path, first_cell):
    table = read_with_plain_file(tmp_path, {1: "male", 2: "female"}, [first_cell, "diverse", ""])
    assert table["x"].to_codes().to_list() == ["1", "2", "1", "diverse", None]
    assert compute("x = 'diverse'", table)[:4] == [False, False, False, True]


@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize(
    ("labels", "text", "expected"),
    [({1: "10", 2: "20"}, "x + 0", [10, 20]), ({1: "some", 2: "many"}, "NOT x", [False, False])],
)
def test_the_words_of_a_plain_file_do_not_change_how_the_labelled_rows_are_read(tmp_path, labels, text, expected):
    table = read_with_plain_file(tmp_path, labels, [labels[1], "yes", "high"])
    assert compute(text, table)[:2] == expected
