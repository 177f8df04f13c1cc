"""Every table format gives the dataset of the same table in CSV."""

import datetime as dt
import gzip
import json
import traceback
import zipfile
from pathlib import Path

import numpy as np
import pytest

import hansa as hs
from bench.deployment.postgresql import Unavailable, cluster
from hansa.config.connection_strings import redact
from hansa.config.plan_files import resolve_source_paths
from hansa.config.source_strings import TABLE_SCHEMES
from hansa.data.entry_points import calling_user_code
from hansa.data.read_context import ReadContext
from hansa.data.readers import inference_rows
from hansa.deployment.worker.data import binding, loading
from hansa.errors import ConfigError, DataError
from hansa.plan import parse
from tests.data.readers.table_formats import FRAME, WRITERS, pd, pyreadstat, write_sqlite

openpyxl = pytest.importorskip("openpyxl")


@pytest.fixture(autouse=True)
def in_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def assert_same(dataset, expected):
    assert (dataset.features, dataset.classes) == (expected.features, expected.classes)
    np.testing.assert_array_equal(dataset.x, expected.x)
    np.testing.assert_array_equal(dataset.y, expected.y)


@pytest.mark.slow(except_for=["jsonl.gz", "sqlite", "xlsx"])
@pytest.mark.parametrize("suffix", WRITERS)
def test_format_loads_like_csv(suffix, tmp_path, monkeypatch):
    FRAME.to_csv("t.csv", index=False)
    expected = hs.data.load("csv:t.csv?target=ill")
    for name in ("a", "b"):
        WRITERS[suffix](FRAME, f"{name}.{suffix}")
    Path("unnamed").write_bytes(Path(f"a.{suffix}").read_bytes())
    assert_same(hs.data.load(f"a.{suffix}?target=ill"), expected)
    assert_same(hs.data.load("csv:unnamed", target="ill"), expected)
    both = hs.data.load(f"[ab].{suffix}?target=ill&test=t.csv")
    assert (len(both), len(both.test)) == (24, 12)
    np.testing.assert_array_equal(inference_rows.read(Path(f"a.{suffix}"), expected.recipe)[1], expected.x)
    Path("codes.toml").write_text('ward = { categories = ["south", "north", "west"] }')
    monkeypatch.chdir("/")
    bound = binding.resolve_paths(binding.Binding(f"a.{suffix}?target=ill&codebook=codes.toml", test=0.0), tmp_path)
    assert not binding.missing_files(bound)
    assert loading.load(bound, many=True).train.x.shape == (12, 5)
    assert len(hs.data.load(resolve_source_paths(f"a.{suffix}?target=ill", tmp_path))) == 12


@pytest.mark.parametrize("suffix", WRITERS)
def test_truncated_file_is_a_data_error(suffix):
    WRITERS[suffix](FRAME, f"t.{suffix}")
    Path(f"t.{suffix}").write_bytes(Path(f"t.{suffix}").read_bytes()[:101])
    with pytest.raises(DataError, match=f"t.{suffix}"):
        hs.data.load(f"t.{suffix}?target=ill")


@pytest.mark.parametrize("scheme", TABLE_SCHEMES)
def test_misspelled_option_is_rejected(scheme):
    with pytest.raises(DataError, match="did you mean 'target'"):
        hs.data.load(f"{scheme}:t?targt=ill")


def test_spss_portable_file():
    pyreadstat.write_por(FRAME, "t.por")
    np.testing.assert_allclose(hs.data.load("csv:t.por?target=ILL").x[:, :2], FRAME[["age", "dose"]], rtol=1e-6)


def test_workbook_with_titles_margins_dates_and_a_data_dictionary():
    book = openpyxl.Workbook()
    for row in (["variable", "meaning"], ["ill", "diagnosis"], ["seen", "visit"]):
        book.active.append(row)
    sheet = book.create_sheet("2024")
    for row in (["Ward report"], [None, "Exported", "today"], [], [None, "seen", "dose", None, "ill"]):
        sheet.append(row)
    sheet.append([None, dt.date(1970, 1, 3), 1.234, None, True])
    sheet.append([])
    sheet.append([None, dt.datetime.combine(dt.date(1970, 1, 4), dt.time(12)), 2, None, False])
    book.save("t.xlsx")
    for sheet_option in ("", "&sheet=2024", "&sheet=1"):
        dataset = hs.data.load(f"t.xlsx?target=ill&parse_dates=seen{sheet_option}")
        np.testing.assert_allclose(dataset.x, [[2, 1.234], [3.5, 2]], rtol=1e-6)
        assert dataset.y.tolist() == [1, 0]
    with pytest.raises(DataError, match="choose one with sheet="):
        hs.data.load("t.xlsx")


def test_workbook_that_spans_a_huge_range_is_rejected():
    book = openpyxl.Workbook()
    book.active["A1"] = "a"
    book.active["B2"] = 1
    book.save("small.xlsx")
    with zipfile.ZipFile("small.xlsx") as small, zipfile.ZipFile("t.xlsx", "w") as large:
        for name in small.namelist():
            large.writestr(name, small.read(name).replace(b'r="B2"', b'r="XFD1048576"'))
    with pytest.raises(DataError, match="delete stray cells"):
        hs.data.load("t.xlsx?target=a")


def test_value_labels_user_missing_values_and_dates():
    days = [dt.date(1970, 1, day) for day in (2, 3, 4, 5)]
    frame = pd.DataFrame({"sex": [1, 2, 9, 1], "pain": [1, 3, 5, 2], "seen": days, "ill": [0, 1, 1, 0]})
    labels = {"sex": {1: "male", 2: "weiblich ä", 9: "refused"}, "pain": {1: "none", 5: "worst"}}
    pyreadstat.write_sav(frame, "t.sav", variable_value_labels=labels, missing_ranges={"sex": [9]})
    source = "t.sav?target=ill&missing=drop&parse_dates=seen"
    dataset = hs.data.load(source)
    assert dataset.mappings == {"sex": ("male", "weiblich ä")}
    assert dataset.x[:, 2:].tolist() == [[1, 1], [3, 2], [2, 4]]
    assert hs.data.load(source, value_labels=False).x[:, 0].tolist() == [1, 2, 1]
    # A single row on a labelled end of the scale is still a number.
    pyreadstat.write_sav(frame[:1], "new.sav", variable_value_labels=labels)
    np.testing.assert_array_equal(inference_rows.read(Path("new.sav"), dataset.recipe)[1], dataset.x[:1])


def test_stata_extended_missing_values():
    frame = pd.DataFrame({"age": pd.Series([40.0, "a", 42.0], dtype=object), "ill": [0, 1, 1]})
    pyreadstat.write_dta(frame, "t.dta", missing_user_values={"age": ["a"]})
    assert hs.data.load("t.dta?target=ill&missing=drop").x.tolist() == [[40], [42]]


def test_json_lines_with_nested_objects_absent_keys_and_long_ids():
    records = [{"id": 2**63 + 1, "lab": {"na": 140}, "tags": []}, {"id": 2**63 + 2, "lab": None}]
    Path("t.jsonl").write_text("\r\n\r\n".join(map(json.dumps, records)), encoding="utf-16", newline="")
    dataset = hs.data.load("t.jsonl?ids=id&drop=tags&missing=keep")
    assert dataset.features == ("lab.na",)
    np.testing.assert_array_equal(dataset.x, [[140], [np.nan]])
    Path("t.jsonl").write_text('{"a": 1}\n{"a": 2,}\n')
    with pytest.raises(DataError, match="line 2 is not valid JSON"):
        hs.data.load("t.jsonl?target=a")


def test_libsvm_files_share_one_width_and_base():
    Path("a.svm").write_text("# comment\n+1 1:0.5 3:2\n-1\n")
    Path("b.svm.gz").write_bytes(gzip.compress(b"-1 qid:4 0:7 # note\n1 2:1\n"))
    dataset = hs.data.load("libsvm:*.svm*")
    assert dataset.x.tolist() == [[0, 0.5, 0, 2], [0, 0, 0, 0], [7, 0, 0, 0], [0, 0, 1, 0]]
    assert (dataset.classes, dataset.y.tolist()) == (("-1", "1"), [1, 0, 0, 1])
    assert hs.data.load("a.svm?n_features=5").features == ("f1", "f2", "f3", "f4", "f5")
    assert inference_rows.read(Path("b.svm.gz"), dataset.recipe)[1].tolist() == dataset.x[2:].tolist()
    with pytest.raises(DataError, match="line 2: index 3 is outside 1 to 2"):
        hs.data.load("a.svm?n_features=2")


def test_one_libsvm_row_cannot_change_the_width_under_dp():
    Path("t.svm").write_text("1 1:1\n0 2:1\n1 1:2\n0 2:2\n1 0:1 9:1\n")
    with calling_user_code(ReadContext.for_unit("example")):
        assert hs.data.load("t.svm?n_features=2").x.tolist() == [[1, 0], [0, 1], [2, 0], [0, 2]]
        with pytest.raises(DataError, match="set n_features="):
            hs.data.load("t.svm")


def test_sqlite_order_is_deterministic_and_writes_are_rejected(monkeypatch):
    write_sqlite(FRAME[::-1], "t.db")
    monkeypatch.setenv("CLINIC", "sqlite:///t.db")
    assert hs.data.load("sql:env:CLINIC?query=select age + 1 as a, ill from visits&target=ill").x[0] == 41
    assert hs.data.load("t.db", query="select age, ill from visits order by age desc", target="ill").x[0] == 51
    for statement in ("delete from visits returning *", "vacuum into 'copy.db'", "attach 'copy.db' as copy"):
        with pytest.raises(DataError, match="only a SELECT"):
            hs.data.load("t.db", query=statement, target="ill")
    assert not Path("copy.db").exists()


@pytest.mark.parametrize(
    "password",
    ["hunter2", "hun@ter2", "hun/ter2", "hun?ter2", "hun%ter2", "hun ter2", "hun@ter2?x", "hun@x?ter2", "123?ter2"],
)
def test_password_stays_out_of_errors_and_plans(password, tmp_path):
    pytest.importorskip("psycopg")
    source = f"sql:postgresql://ann:{password}@/clinic?host={tmp_path}&table=visits&target=ill"
    bound = binding.resolve_paths(binding.Binding(source), tmp_path)
    with pytest.raises(DataError) as raised:
        loading.load(bound, many=True)
    assert "ter2" not in "".join([*traceback.format_exception(raised.value), repr(bound), redact(source)])
    with pytest.raises(ConfigError, match="sql:env:NAME") as rejected:
        parse(f'[protocol]\nname = "fedavg"\n[learner]\nname = "softmax"\n[data]\nsource = "{source}"', {})
    assert "ter2" not in str(rejected.value)


@pytest.fixture
def database():
    try:
        with cluster() as server:
            yield server.fresh()
    except Unavailable as error:
        pytest.skip(str(error))


@pytest.mark.slow
def test_postgresql_types_and_read_only_transaction(database):
    import psycopg

    with psycopg.connect(database) as connection:
        connection.execute("create table visits (id numeric(22), cost numeric(9, 3), seen date, big bigint, ill bool)")
        connection.execute(
            "insert into visits values (1e20 + 2, 1.234, '1970-01-03', 9007199254740993, true),"
            " (1e20 + 1, null, '1970-01-02', 1, false), (1e20 + 3, 2, null, null, true)"
        )
    Path("dsn").write_text(f"{database}\r\n", encoding="utf-8-sig")
    dataset = hs.data.load("sql:file:dsn?table=visits&ids=id&target=ill&missing=keep&parse_dates=seen")
    np.testing.assert_allclose(dataset.x[:, :2], [[np.nan, 1], [1.234, 2], [2, np.nan]], rtol=1e-6)
    assert dataset.raw.table["big"].values[1] == 2**53 + 1
    for statement in ("delete from visits returning *", "commit; delete from visits"):
        with pytest.raises(DataError, match=r"read-only transaction|multiple commands"):
            hs.data.load("sql:file:dsn", query=statement, target="ill")
    assert len(hs.data.load("sql:file:dsn", query="select id, ill from visits where 'a' like '%'", target="ill")) == 3


def write_ods(rows):
    namespaces = " ".join(
        f'xmlns:{n}="urn:oasis:names:tc:opendocument:xmlns:{n}:1.0"' for n in ("office", "table", "text")
    )
    with zipfile.ZipFile("t.ods", "w") as archive:
        archive.writestr("mimetype", "application/vnd.oasis.opendocument.spreadsheet")
        archive.writestr("META-INF/manifest.xml", "<manifest/>")
        archive.writestr(
            "content.xml",
            f"<office:document-content {namespaces}><office:body><office:spreadsheet><table:table table:name='s'>"
            f"{rows}</table:table></office:spreadsheet></office:body></office:document-content>",
        )


def test_ods_repeats_are_expanded_within_the_limit():
    row = (
        '<table:table-row table:number-rows-repeated="{}"><table:table-cell table:number-columns-repeated="{}"'
        ' office:value-type="float" office:value="{}"/></table:table-row>'
    )
    write_ods(row.format(2, 2, 0) + row.format(1, 2, 1))
    assert hs.data.load("t.ods?header=a,b&target=b").y.tolist() == [0, 0, 1]
    write_ods(row.format(10**6, 10**4, 1))
    with pytest.raises(DataError, match="spans 1,000,000 rows"):
        hs.data.load("t.ods?target=b")


@pytest.mark.parametrize("suffix", ["xlsx", "zsav", "feather", "jsonl.gz"])
def test_decompression_limit(suffix, monkeypatch):
    WRITERS[suffix](FRAME, f"t.{suffix}")
    monkeypatch.setenv("HANSA_MAX_DECOMPRESSED_BYTES", "100")
    with pytest.raises(DataError, match="HANSA_MAX_DECOMPRESSED_BYTES"):
        hs.data.load(f"t.{suffix}?target=ill")


def test_huge_libsvm_index_is_rejected():
    Path("t.svm").write_text("1 4000000000:1\n0 1:1\n")
    with pytest.raises(DataError, match="HANSA_MAX_COLUMNS"):
        hs.data.load("t.svm")


def test_options_follow_the_detected_format_or_are_rejected():
    book = openpyxl.Workbook()
    for row in (["group", "group"], ["age", "ill"], [40, 0], [41, 1], [], ["Source: ward register"]):
        book.active.append(row)
    book.save("t.xlsx")
    assert hs.data.load("csv:t.xlsx?target=ill&skiprows=1").x.tolist() == [[40], [41]]
    assert hs.data.load("t.xlsx?target=ill").x.tolist() == [[40], [41]]
    with pytest.raises(DataError, match="use excel: instead of csv:, and check delimiter="):
        hs.data.load("csv:t.xlsx?target=ill&delimiter=tab")


def test_paths_in_options_survive_special_characters_in_the_folder(tmp_path):
    (folder := tmp_path / "R&D + 100%").mkdir()
    FRAME.to_csv(folder / "t.csv", index=False)
    assert len(hs.data.load(resolve_source_paths("t.csv?target=ill&test=t.csv", folder)).test) == 12


@pytest.mark.slow
def test_vertical_roles_and_joint_prediction():
    ids = ["=1+1", *(f"p{row}" for row in range(119))]
    signal = np.random.default_rng(0).normal(size=(2, 120))
    pyreadstat.write_sav(pd.DataFrame({"id": ids, "a": signal[0], "ill": (signal[1] > 0) * 1}), "ward.sav")
    pd.DataFrame({"id": ids, "b": signal[1]}).to_feather("lab.feather")
    tables = {"guest": hs.data.load("ward.sav?ids=id&target=ill"), "host": hs.data.load("lab.feather?ids=id")}
    boosting = hs.vertical.SecureBoost(trees=hs.learners.GradientBoosting(rounds=1, max_depth=1))
    trained = hs.simulate(hs.Plan(boosting), tables, folder="boost")
    joint = hs.Plan(hs.vertical.JointPrediction(), inputs={"model": "run:boost"})
    hs.simulate(joint, tables, inputs={"model": trained}, folder="joint")
    assert "'=1+1" in Path("joint/result-guest.csv").read_text()


def test_one_json_row_cannot_add_or_reorder_columns_under_dp():
    Path("t.jsonl").write_text(
        '{"c": 9, "b": 2, "a": 1, "y": 0}\n' + '{"a": 1, "b": 2, "y": 0}\n{"a": 1, "b": 2, "y": 1}\n' * 2
    )
    with calling_user_code(ReadContext.for_unit("example")):
        assert hs.data.load("t.jsonl?target=y").x.tolist() == [[1, 2]] * 5


def test_workbook_with_units_markers_and_a_total_keeps_its_numbers():
    book = openpyxl.Workbook()
    rows = [["a", 1.234, 0], ["b", "NA", 1], ["a", 2.345, 1], ["b", 3.456, 0]]
    for row in (["Ward report"], ["Ward", "Weight", "Ill"], [None, "kg", None], *rows, ["Total", 7.035, 2]):
        book.active.append(row)
    book.save("t.xlsx")
    dataset = hs.data.load("t.xlsx?target=ill&missing=drop")
    np.testing.assert_allclose(dataset.x, [[1, 0, 1.234], [1, 0, 2.345], [0, 1, 3.456]], rtol=1e-6)
