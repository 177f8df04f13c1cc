"""Parquet files and folders give the dataset of the same flat table, however a writer laid them out."""

import json
import uuid
from datetime import datetime
from pathlib import Path

import numpy as np
import pytest

import hansa as hs
from hansa.config.plan_files import resolve_source_paths
from hansa.config.source_strings import Source
from hansa.data.entry_points import calling_user_code
from hansa.data.read_context import WITHOUT_DP, ReadContext
from hansa.data.readers import inference_rows, parquet_streaming
from hansa.data.readers.formats.parquet import ParquetTable
from hansa.deployment.worker.data import binding
from hansa.errors import DataError

pd = pytest.importorskip("pandas")
pa = pytest.importorskip("pyarrow")
pq = pytest.importorskip("pyarrow.parquet")

FRAME = pd.DataFrame(
    {
        "age": range(40, 52),
        "dose": [1.25, 2.5, -0.125] * 4,
        "drug": ["a", "b", "c", "a"] * 3,
        "ill": [0, 1, 1] * 4,
        "year": [2023] * 6 + [2024] * 6,
        "ward": (["day care/1"] * 3 + ["south"] * 3) * 2,
    }
)
TABLE = pa.Table.from_pandas(FRAME)
ILL = [0, 1, 1, 0]


@pytest.fixture(autouse=True)
def in_temporary_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def write(path, columns, **settings):
    Path(path).parent.mkdir(parents=True, exist_ok=True)
    pq.write_table(pa.table(columns), path, **settings)


def assert_same(dataset, expected):
    assert dataset.features == expected.features
    np.testing.assert_array_equal(dataset.x, expected.x)
    np.testing.assert_array_equal(dataset.y, expected.y)


@pytest.mark.slow(except_for=["encodings1-binary", "encodings2-string", "encodings3-binary"])
@pytest.mark.parametrize("text_type", ["string", "large_string", "binary"])
@pytest.mark.parametrize(
    "encodings",
    [
        {},
        {"drug": "PLAIN"},
        {"drug": "DELTA_BYTE_ARRAY", "age": "DELTA_BINARY_PACKED", "dose": "BYTE_STREAM_SPLIT"},
        {"drug": "DELTA_LENGTH_BYTE_ARRAY"},
    ],
)
def test_every_encoding_gives_the_same_features(encodings, text_type):
    table = TABLE.set_column(2, "drug", TABLE["drug"].cast(text_type))
    expected = hs.data.load(FRAME, target="ill")
    settings = {"use_dictionary": False, "column_encoding": encodings} if encodings else {}
    write("t.parquet", table, row_group_size=5, **settings)
    assert_same(hs.data.load("t.parquet", target="ill"), expected)

    # The parts of one folder may come from different writers.
    write("mixed/0.parquet", table[:5], **settings)
    write("mixed/1.parquet", TABLE[5:])
    assert_same(hs.data.load("parquet:mixed", target="ill"), expected)


@pytest.mark.parametrize("values", [[b"\xff\xfe", b"a"], [b"\x00\x01", b"\x02"]])
def test_binary_values_that_are_no_text_are_rejected(values):
    write("t.parquet", {"scan": values * 2, "age": [1, 2, 3, 4], "ill": ILL})
    with pytest.raises(DataError, match=r"not UTF-8 text.*drop=scan"):
        hs.data.load("t.parquet", target="ill")
    assert hs.data.load("t.parquet", target="ill", drop="scan").features == ("age",)


def test_delta_encoded_strings_count_towards_the_size_limit(monkeypatch):
    notes = {"note": ["x" * 1000] * 1000, "ill": [0, 1] * 500}
    write("t.parquet", notes, use_dictionary=False, column_encoding={"note": "DELTA_BYTE_ARRAY"})
    monkeypatch.setenv("HANSA_MAX_DECOMPRESSED_BYTES", "100000")
    with pytest.raises(DataError, match="HANSA_MAX_DECOMPRESSED_BYTES"):
        hs.data.load("t.parquet", target="ill")


@pytest.mark.parametrize("name", ["lab.sodium", ".hidden", "__filename"])
def test_column_names_have_no_special_meaning(name):
    write("t.parquet", {name: ["a", "b"] * 2, "age": [1, 2, 3, 4], "ill": ILL})
    assert hs.data.load("t.parquet", target="ill").features == (f"{name}=a", f"{name}=b", "age")


def test_spark_timestamps_do_not_wrap_around():
    moments = [datetime(1600, 1, 1), datetime(9999, 12, 31)] * 2
    write("t.parquet", {"until": moments, "ill": ILL}, use_deprecated_int96_timestamps=True, store_schema=False)
    expected = [(moment - datetime(1970, 1, 1)).days for moment in moments]
    assert hs.data.load("t.parquet", target="ill").x[:, 0].tolist() == expected

    far = np.array(["2024-01-01", "12000-01-01"] * 2, "datetime64[us]")
    write("t.parquet", {"until": far, "ill": ILL}, use_deprecated_int96_timestamps=True, store_schema=False)
    with pytest.raises(DataError, match="outside the years 1 to 9999 in row 1"):
        hs.data.load("t.parquet", target="ill")


@pytest.fixture
def visits():
    """A partitioned folder with the files that Spark and object stores leave in it."""
    FRAME.to_parquet("visits", partition_cols=["year", "ward"], basename_template="part-{i}.parquet")
    for marker in ("_SUCCESS", "year=2023_$folder$"):
        Path("visits", marker).touch()
    Path("visits/year=2023/.part-0.parquet.crc").write_text("crc")
    write("visits/_temporary/0/part-0.parquet", TABLE)
    return Path("visits")


def test_partitioned_folder_is_one_table_with_its_keys(visits):
    dataset = hs.data.load("parquet:visits", target="ill", test="visits")
    assert_same(dataset, hs.data.load(FRAME, target="ill"))
    assert not dataset.party and len(dataset.test) == len(FRAME)

    by_ward = hs.data.load("parquet:visits", target="ill", party="ward")
    assert by_ward.columns["ward"].tolist() == pd.read_parquet(visits / "year=2023")["ward"].tolist() * 2


@pytest.mark.parametrize(
    ("pattern", "parties"),
    [("visits/*/*/*.parquet", 4), ("visits/**/*.parquet", 4), ("visits/**.parquet", 4), ("visits/year=202[34]", 2)],
)
def test_pattern_over_partitions_keeps_the_keys(visits, pattern, parties):
    dataset = hs.data.load(f"parquet:{pattern}", target="ill")
    assert_same(dataset, hs.data.load(FRAME, target="ill"))
    assert len(set(dataset.columns["file"])) == parties


def test_each_matched_folder_is_one_party():
    for site in ("north", "south"):
        write(f"sites/{site}.parquet/part-0.parquet", TABLE[:6])
        write(f"sites/{site}.parquet/part-1.parquet", TABLE[6:])
        Path(f"sites/{site}.parquet/_SUCCESS").touch()
    for pattern in ("sites/*", "sites/**/*.parquet"):
        assert hs.data.load(f"parquet:{pattern}", target="ill").columns["file"].tolist() == (
            ["north"] * 12 + ["south"] * 12
        )
    assert len(hs.data.load("parquet:sites/north.parquet/*", target="ill")) == 12


def test_partition_keys_keep_their_text_and_may_be_missing():
    write("t/code=007/000000_0", {"age": [1, 2], "ill": [0, 1]})
    write("t/code=__HIVE_DEFAULT_PARTITION__/000000_0", {"age": [3, 4], "ill": [0, 1]})
    dataset = hs.data.load("parquet:t", target="ill", party="code", missing="drop")
    assert dataset.columns["code"].tolist() == ["007", "007"]


def test_typed_partition_keys_equal_the_columns_of_a_flat_file():
    frame = pd.DataFrame({"ill": ILL, "smokes": [False, False, True, True], "dose": [0.5, 1.5, 2.5, 3.5]})
    frame["day"] = pd.date_range("2024-02-28", periods=4).date
    frame.to_parquet("t", partition_cols=["smokes", "dose", "day"])
    assert_same(hs.data.load("parquet:t", target="ill"), hs.data.load(frame, target="ill"))


def test_parts_may_differ_in_width_of_types_and_in_added_columns():
    write("t/0.parquet", {"age": pa.array([1, 2], pa.int8()), "note": pa.nulls(2), "ill": [0, 1]})
    write("t/1.parquet", {"ill": [1, 0], "note": ["a", "b"], "age": [3.5, 400], "dose": [5, 7]})
    Path("t/README.txt").write_text("an export")
    with pytest.warns(UserWarning, match="not Parquet: README.txt"):
        table = hs.data.load("parquet:t", target="ill", missing="mean").raw.table
    assert table["age"].values.tolist() == [1, 2, 3.5, 400]
    assert len(table["dose"].values) == 4 and table["dose"].values[2:].tolist() == [5, 7]


def test_categoricals_of_several_parts_keep_their_order():
    for part in range(2):
        grade = pd.Categorical(["severe", "weak"] * 50, ["weak", "moderate", "severe"], ordered=True)
        town = pd.Categorical([f"town {part}-{row}" for row in range(100)])
        write(f"t/{part}.parquet", pd.DataFrame({"grade": grade, "town": town}))
    table = ParquetTable(Path("t")).read(drop=(), context=WITHOUT_DP)
    assert table.columns["grade"].order == ("weak", "moderate", "severe")
    assert list(table.columns["town"]) == pd.concat(map(pd.read_parquet, sorted(Path("t").iterdir())))["town"].tolist()


@pytest.mark.parametrize(
    ("other", "message"),
    [("labs.parquet", "more than one table"), ("_delta_log/0.checkpoint.parquet", "Delta Lake")],
)
def test_folder_that_is_not_one_plain_table_is_rejected(other, message):
    write("t/visits.parquet", TABLE)
    write(f"t/{other}", {"sodium": [140]})
    with pytest.raises(DataError, match=message):
        hs.data.load("parquet:t", target="ill")


def test_folder_works_in_plans_bindings_and_predictions(visits, tmp_path):
    assert resolve_source_paths("parquet:visits", tmp_path) == f"parquet:{tmp_path}/visits"

    bound = binding.resolve_paths(binding.Binding("parquet:visits?target=ill"), tmp_path)
    before = binding.stat_files(bound)
    (visits / "_SUCCESS").write_text("again")
    assert not binding.missing_files(bound) and binding.stat_files(bound) == before

    dataset = hs.data.load("parquet:visits", target="ill")
    np.testing.assert_array_equal(hs.data.Preprocessor.of(dataset).transform(visits), dataset.x)

    write("visits/year=2024/ward=south/part-1.parquet", TABLE.drop_columns(["year", "ward"]))
    assert len(binding.stat_files(bound)) == len(before) + 1

    Path("empty").mkdir()
    assert binding.missing_files(binding.Binding("parquet:empty")) == ["empty"]


def save(frame, form):
    """Return a frame as a source in one of the forms that can store its index."""
    if form == "frame":
        return frame
    if form == "arrow":
        return pa.Table.from_pandas(frame)
    if form == "feather":
        pytest.importorskip("pyarrow.feather").write_feather(frame, "t.feather")
        return Path("t.feather")

    write("t.parquet/part-0.parquet" if form == "folder" else "t.parquet", pa.Table.from_pandas(frame))
    return Path("t.parquet")


@pytest.mark.parametrize("form", ["frame", "arrow", "feather", "parquet", "folder"])
@pytest.mark.parametrize("numbers", [[907, 13, 455, 20], range(1001, 1005)], ids=["column", "range"])
def test_pandas_index_is_a_column_only_where_it_is_named(form, numbers):
    frame = pd.DataFrame({"age": [50, 61, 72, 40], "ill": ILL}, index=pd.Index(numbers, name="patient"))
    source = save(frame, form)
    dataset = hs.data.load(source, target="ill")
    assert dataset.features == ("age",)
    assert hs.data.load(source, target="ill", ids="Patient").ids.astype(int).tolist() == list(numbers)

    table, _, _ = inference_rows.read(source, dataset.recipe)
    assert list(table.columns["patient"]) == list(map(str, numbers))


def test_range_index_of_a_whole_frame_is_not_applied_to_its_partitions():
    FRAME.set_axis(pd.RangeIndex(100, 112, name="patient")).to_parquet("t", partition_cols=["drug"])
    with pytest.raises(DataError, match="no column 'patient'"):
        hs.data.load("parquet:t", target="ill", ids="patient")


NESTED = [
    {"lab": {"sodium": 140 + row, "blood": {"group": "ab"[row % 2]}}, "vector": [row, 0.5, -row], "ill": row % 2}
    for row in range(4)
]


@pytest.mark.parametrize("form", ["frame", "arrow", "feather", "parquet", "jsonl"])
def test_structs_and_lists_of_one_length_are_flattened(form):
    flat = pd.json_normalize(NESTED)[["lab.sodium", "lab.blood.group", "ill"]]
    flat[["vector.0", "vector.1", "vector.2"]] = [record["vector"] for record in NESTED]
    Path("t.jsonl").write_text("\n".join(map(json.dumps, NESTED)))
    source = "t.jsonl" if form == "jsonl" else save(pd.DataFrame(NESTED), form)

    assert_same(hs.data.load(source, target="ill"), hs.data.load(flat, target="ill"))
    assert hs.data.load(source, target="ill", drop="lab,vector.1").features == ("vector.0", "vector.2")


@pytest.mark.parametrize("form", ["feather", "parquet", "jsonl"])
def test_mapping_reads_nested_fields_and_ignores_what_has_no_flat_form(form):
    records = [{**record, "codes": list(range(row + 1))} for row, record in enumerate(NESTED)]
    Path("t.jsonl").write_text("\n".join(map(json.dumps, records)))
    source = "t.jsonl" if form == "jsonl" else save(pd.DataFrame(records), form)

    dataset = hs.data.load(source, columns={"sodium": '"Lab.sodium" - 100', "ill": "ill"}, target="ill")
    assert dataset.x.tolist() == [[40], [41], [42], [43]]


@pytest.mark.parametrize("make_type", [pa.list_, pa.large_list])
def test_missing_struct_or_list_is_missing_in_all_of_its_columns(make_type):
    columns = {
        "lab": [{"sodium": 1}, None, {"sodium": None}, {"sodium": 4}],
        "vector": pa.array([[1, 2], None, [], [7, None]], make_type(pa.int32())),
        "id": [1, 2, 3, 4],
    }
    write("t.parquet", columns, row_group_size=3)
    x = hs.data.load("t.parquet", ids="id", missing="keep").x
    np.testing.assert_array_equal(x, [[1, 1, 2], [np.nan] * 3, [np.nan] * 3, [4, 7, np.nan]])


def test_fixed_size_lists_tensors_and_uuids():
    values = np.arange(8.0).reshape(4, 2)
    ids = [uuid.UUID(int=row) for row in range(4)]
    columns = {
        "vector": pa.FixedSizeListArray.from_arrays(values.ravel(), 2),
        "tensor": pa.FixedShapeTensorArray.from_numpy_ndarray(values),
        "id": pa.array([value.bytes for value in ids], pa.uuid()),
    }
    write("t.parquet", columns)
    dataset = hs.data.load("t.parquet", ids="id")
    np.testing.assert_array_equal(dataset.x, np.hstack([values, values]))
    assert dataset.ids.tolist() == list(map(str, ids))


def test_one_odd_row_is_an_error_unless_rows_are_screened():
    vectors = [[1, 2]] * 7 + [[1, 2, 3]]
    wards = [b"\xff"] + [b"east"] * 7
    write("t.parquet", {"vector": vectors, "ward": wards, "ill": ILL * 2})
    with pytest.raises(DataError, match=r"different lengths \(2 to 3\).*drop=vector"):
        hs.data.load("t.parquet", target="ill")
    with calling_user_code(ReadContext.for_unit("example")):
        assert len(hs.data.load("t.parquet", target="ill")) == 6


@pytest.mark.parametrize("source", ["parquet:t?target=ill&party=ward", "parquet:t/*/*.parquet?target=ill&drop=ward"])
def test_streaming_equals_the_read_in_memory(source, tmp_path):
    frame = pd.DataFrame({"vector": list(np.arange(24.0).reshape(12, 2)), "ill": FRAME["ill"], "ward": FRAME["drug"]})
    frame.index = pd.Index([900 + row**2 for row in range(12)], name="patient")
    frame.to_parquet("t", partition_cols=["ward"], basename_template="part-{i}.parquet")

    streamed = parquet_streaming.load(Source.parse(source), {}, tmp_path / "x.npy", WITHOUT_DP)
    expected = hs.data.load(source)
    assert expected.features == ("vector.0", "vector.1")
    assert_same(streamed, expected)
    assert streamed.columns[streamed.party].tolist() == expected.columns[expected.party].tolist()


def test_streamed_columns_equal_those_read_whole(tmp_path, monkeypatch):
    from hansa.data.readers.formats import parquet

    kinds = (pa.int32(), pa.int64(), pa.float32(), pa.float64(), pa.date32())
    pq.write_table(pa.table({str(kind): pa.array([1, 2, None, -4, 5], kind) for kind in kinds}), tmp_path / "t.parquet")

    def read():
        columns = parquet.ParquetTable(tmp_path / "t.parquet").read((), WITHOUT_DP).columns
        return [(name, cells.values.dtype, list(cells)) for name, cells in columns.items()]

    whole = read()
    monkeypatch.setattr(parquet, "_ROWS_PER_BATCH", 2)
    monkeypatch.setattr(parquet, "_ROWS_PER_STREAMED_BATCH", 2)
    assert read() == whole
