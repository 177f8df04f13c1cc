"""A site's column mapping gives the agreed table, whatever its file calls, codes and formats the columns."""

import numpy as np
import pandas as pd
import pytest

import hansa as hs
from hansa.data.entry_points import calling_user_code
from hansa.data.read_context import ReadContext
from hansa.deployment.operations.doctor.loading import check_data
from hansa.deployment.worker.data import binding
from hansa.deployment.worker.data.binding import Binding
from hansa.deployment.worker.review.mapping_check import check_mapping
from hansa.errors import DataError

EXPORT = """\
Nr;Alter;Geschl;Chol_mmol;Aufnahme;Entlassung;Name;Befund
007;61;w;5,2;30.01.2024;02.02.2024;Abel;krank
7;48;M;-9;13.02.2024;13.02.2024;Brandt;gesund
008;70;m;6,0;25.12.2023;04.01.2024;Claas;krank
009;55;9;4,5;01.03.2024;15.03.2024;Dorn;gesund
"""
MAPPING = {
    "age": "alter",
    "sex": {"from": "geschl", "recode": {"w": "female", "m": "male", "9": ""}},
    "chol": {"sql": "chol_mmol * 38.67", "unit": "mg/dL"},
    "admitted": "aufnahme",
    "stay": "entlassung - aufnahme",
    "sick": "befund = 'krank'",
}
AGREED = pd.DataFrame(
    {
        "age": [61, 48, 70, 55],
        "sex": ["female", "male", "male", None],
        "chol": np.array([5.2, np.nan, 6.0, 4.5]) * 38.67,
        "admitted": pd.to_datetime(["2024-01-30", "2024-02-13", "2023-12-25", "2024-03-01"]),
        "stay": [3, 0, 10, 14],
        "sick": [1, 0, 1, 0],
    }
)
CODEBOOK = {name: {} for name in AGREED} | {"sex": {"categories": ["female", "male"]}}


@pytest.fixture
def export(tmp_path):
    path = tmp_path / "export.csv"
    path.write_text(EXPORT, encoding="utf-8")
    return path


def load(source, columns=MAPPING, **options):
    return hs.data.load(source, **{"columns": columns, "na_values": "-9,0", "missing": "mean", **options})


@pytest.mark.parametrize("suffix", ["csv", "xlsx", "parquet", "jsonl", "dta", "frame"])
def test_mapped_table_has_the_agreed_features(suffix, export):
    frame = pd.read_csv(export, sep=";", decimal=",", parse_dates=["Aufnahme", "Entlassung"], dayfirst=True)
    writers = {
        "csv": lambda path: None,
        "xlsx": lambda path: frame.to_excel(path, index=False),
        "parquet": frame.to_parquet,
        "jsonl": lambda path: frame.to_json(path, orient="records", lines=True, date_format="iso"),
        "dta": lambda path: frame.to_stata(path, write_index=False),
    }
    source = frame
    if suffix != "frame":
        source = export.with_suffix(f".{suffix}")
        writers[suffix](source)

    dataset = load(source, target="sick")
    expected = hs.data.load(AGREED, target="sick", missing="mean")
    assert dataset.features == expected.features
    np.testing.assert_array_equal(dataset.x, expected.x)
    np.testing.assert_array_equal(dataset.y, expected.y)
    np.testing.assert_array_equal(hs.data.Preprocessor.of(dataset).transform(AGREED), expected.x)


def test_only_mapped_columns_are_visible(export):
    assert load(export).raw.get_table().names == tuple(MAPPING)
    with pytest.raises(DataError, match="does not offer"):
        load(export, target="sick", study={"cohort": {"one": "name = 'Abel'"}})


def test_columns_can_swap_their_names():
    table = hs.data.load(pd.DataFrame({"a": [1], "b": [2]}), columns={"a": "b", "b": "a"}).raw.get_table()
    assert (table["a"].to_list(), table["b"].to_list()) == ([2], [1])


def test_identifiers_keep_their_text(export):
    dataset = load(export, {"id": "nr", "age": "alter"}, ids="id")
    assert dataset.ids.tolist() == ["007", "7", "008", "009"]


def test_expression_can_clean_a_column_of_numbers_and_words():
    frame = pd.DataFrame({"crp": ["<5", "12", "30", "8"]})
    table = hs.data.load(frame, columns={"crp": "CAST(REPLACE(crp, '<', '') AS DOUBLE)"}).raw.get_table()
    assert table["crp"].to_list() == [5, 12, 30, 8]

    with pytest.warns(UserWarning, match="<5"):
        hs.data.load(frame, columns={"crp": "crp * 10"})


def test_unmapped_value_is_an_error_unless_dp_forbids_one(export):
    mapping = {"sex": {"from": "geschl", "recode": {"w": "female", "m": "male"}}}
    with pytest.raises(DataError, match=r"'sex' does not list '9' \(1 row\)"):
        load(export, mapping)

    with calling_user_code(ReadContext.for_unit("example")), pytest.warns(UserWarning, match="read as missing"):
        dataset = load(export, mapping)
    assert dataset.raw.get_table()["sex"].to_list() == ["female", "male", "male", None]


def test_absent_column_is_named_with_the_nearest(export):
    with pytest.raises(DataError, match=r"no column 'altr', which the mapping of 'age' reads.*Alter"):
        load(export, {"age": "altr"})


def test_sites_with_different_units_are_rejected(export):
    other = MAPPING | {"chol": {"from": "chol_mmol", "unit": "mmol/L"}}
    with pytest.raises(DataError, match=r"'chol' is in"):
        hs.data.from_parties({"a": load(export, target="sick"), "b": load(export, other, target="sick")})


def test_binding_keeps_the_order_of_its_mapping_in_a_message(export):
    plain = Binding(f"csv:{export}", columns=MAPPING, options={"na_values": "-9"}).plain()
    received = binding.read(dict(sorted(plain.items())))
    assert hs.data.load(received.source, **received.options).raw.get_table().names == tuple(MAPPING)


@pytest.mark.parametrize(
    ("settings", "fragment"),
    [
        ({"source": "sklearn:iris", "columns": {"a": "b"}}, "bind a table"),
        ({"source": "csv:a.csv", "columns": {"a": "sum(b)"}}, r"columns\.a"),
        ({"source": "csv:a.csv", "options": {"study": {"cohort": {"c": "a > 1"}}}}, "each plan sets"),
    ],
)
def test_invalid_binding_is_rejected(settings, fragment):
    with pytest.raises(DataError, match=fragment):
        Binding(**settings)


def test_check_lists_every_departure_from_the_codebook(export):
    mapping = {"sex": "geschl", "chol": "name", "extra": "alter", "sick": {"from": "befund", "recode": {"krank": 1}}}
    findings = check_mapping(Binding(f"csv:{export}", columns=mapping), CODEBOOK)
    problems = "\n".join(text for verdict, text in findings if verdict == "problem")

    assert "'sick' does not list 'gesund' (2 rows)" in problems
    assert "'sex' holds" in problems and "'w' (1 row)" in problems
    assert "'chol' holds numbers in the codebook" in problems
    assert all(f"'{name}' is not mapped" in problems for name in ("age", "admitted", "stay"))
    assert any(verdict == "warning" and "extra" in text for verdict, text in findings)


@pytest.mark.slow
def test_doctor_accepts_a_mapping_that_fits(export):
    bound = Binding(f"csv:{export}?na_values=-9", columns=MAPPING)
    findings = list(check_data({"hearts": bound}, is_node=True, codebook=CODEBOOK))
    assert [finding.verdict for finding in findings] == ["ok", "ok", "ok"]
    assert "not visible: Nr, Name" in findings[0].text


@pytest.mark.parametrize("criterion", [{"high": "chol > 200"}, {}])
def test_query_on_sites_with_different_units_is_rejected(criterion, export):
    sites = {"a": load(export), "b": load(export, MAPPING | {"chol": {"from": "chol_mmol", "unit": "mmol/L"}})}
    column = "age" if criterion else "chol"
    plan = hs.Plan(hs.analytics.Analysis(query=hs.analytics.Statistics(columns=(column,))), cohort=criterion)
    with pytest.raises(DataError, match=r"'chol' is in mg/dL in site 'a'"):
        hs.simulate(plan, hs.data.from_parties(sites), progress=False)


def test_ambiguous_format_is_still_an_error(tmp_path):
    (tmp_path / "a.csv").write_text("seen,n\n01/02/2024,1\n03/04/2024,2\n", encoding="utf-8")
    with pytest.raises(DataError, match="date_format"):
        hs.data.load(tmp_path / "a.csv", columns={"month": "MONTH(seen)"})
