"""Data sources (CSV, Parquet, data frames, npz, scikit-learn, Hugging Face, functions) and their errors."""

from __future__ import annotations

import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import hansa as hs
import hansa.data as d
from hansa.errors import DataError, MissingExtra

PLAIN = "age,sex,site,sick\n30,f,north,no\n40,m,south,yes\n50,f,north,yes\n60,m,south,no\n"
COLUMNS = "age,sex,cp,trestbps,chol,fbs,restecg,thalach,exang,oldpeak,slope,ca,thal,num"


def write(folder: Path, text: str, name: str = "table.csv") -> str:
    (folder / name).write_text(text)
    return str(folder / name)


def test_csv_encodes_categories_and_records_mappings(tmp_path: Path) -> None:
    data = d.load(f"csv:{write(tmp_path, PLAIN)}?target=sick&party=site")
    assert data.features == ("age", "sex=f", "sex=m")
    assert data.x.tolist() == [[30, 1, 0], [40, 0, 1], [50, 1, 0], [60, 0, 1]]
    assert data.x.dtype == np.float32
    assert data.classes == ("no", "yes")
    assert data.y.tolist() == [0, 1, 1, 0]
    assert data.mappings == {"sex": ("f", "m")}
    assert list(data.partition(d.ByColumn("site"), test=0.0).names) == ["north", "south"]


def test_csv_options(tmp_path: Path) -> None:
    path = write(tmp_path, PLAIN)
    assert d.load(f"csv:{path}", target="sick", categories="ordinal", drop=["site"]).features == ("age", "sex")
    assert d.load(f"csv:{path}?target=sick&drop=site,age&drop_first=yes").features == ("sex=m",)
    assert d.load(f"csv:{path}?target=age&threshold=45&drop=site").y.tolist() == [0, 0, 1, 1]
    real = d.load(f"csv:{path}?target=age&task=regression&drop=site")
    assert real.classes == () and real.y.dtype == np.float32
    assert d.load(f"csv:{path}?target=age").classes == ("30", "40", "50", "60")
    with_test = d.load(f"csv:{path}?target=sick&test={write(tmp_path, PLAIN[:50].rsplit(chr(10), 1)[0], 'more.csv')}")
    assert not with_test.party, "the test file must not count as a party"
    assert with_test.test is not None and len(with_test.test) == 2 and len(with_test) == 4


def test_equal_numbers_are_one_category(tmp_path: Path) -> None:
    path = write(tmp_path, "cp,y\n1,0\n1.0,1\n10,1\n2.5,0\n")
    assert d.load(f"csv:{path}?target=y&encode=cp").features == ("cp=1", "cp=2.5", "cp=10")


def test_missing_values_follow_the_policy(tmp_path: Path) -> None:
    path = write(tmp_path, "a,b,y\n1,u,0\n?,v,1\n3, ,1\n")
    with pytest.raises(DataError, match=r"2 missing values, the first in column 'a', table\.csv, line 3"):
        d.load(f"csv:{path}?target=y")
    assert d.load(f"csv:{path}?target=y&missing=drop").x.tolist() == [[1.0, 1.0]]
    mean = d.load(f"csv:{path}?target=y&missing=mean")
    assert mean.features == ("a", "b=missing", "b=u", "b=v")
    assert mean.x[:, 0].tolist() == [1.0, 2.0, 3.0]
    assert len(d.load(f"csv:{path}?target=y&missing=drop&drop=b")) == 2


def test_several_files_are_parties(tmp_path: Path) -> None:
    write(tmp_path, "a,y\n1,0\n2,1\n", "north.csv")
    write(tmp_path, "a,y\n3,0\n", "south.csv")
    fed = d.load(f"csv:{tmp_path}/*.csv?target=y").partition(d.ByColumn("file"), test=0.0)
    assert list(fed.names) == ["north", "south"]
    assert fed.sizes.tolist() == [2, 1]


def test_local_read_matches_simulated_party(tmp_path: Path) -> None:
    north = write(tmp_path, "age,dose,y\n30,1,0\n40,,1\n50,2,1\n", "north.csv")
    write(tmp_path, "age,dose,y\n30,50,0\n40,,1\n", "south.csv")
    for query in ("target=y&missing=mean", "target=y&missing=drop"):
        simulated = d.load(f"csv:{tmp_path}/*.csv?{query}").partition(d.ByColumn("file"), test=0.0)
        local = d.load(f"csv:{north}?{query}")
        assert sorted(simulated.shard(0).train.x.tolist()) == sorted(local.x.tolist())
    with pytest.warns(UserWarning, match="standardize=global uses the rows of all sites"):
        d.load(f"csv:{tmp_path}/*.csv?target=y&missing=drop&standardize=global").partition(d.ByColumn("file"))
    write(tmp_path, "age,dose,y\n30,,0\n40,,1\n", "coast.csv")
    for query, message in (("drop", "removes every row of site 'coast'"), ("mean", "no values at site 'coast'")):
        with pytest.raises(DataError, match=message):
            d.load(f"csv:{tmp_path}/*.csv?target=y&missing={query}")


def test_index_columns_are_not_features(tmp_path: Path) -> None:
    path = ""
    for name in ("", "Unnamed: 0", "__index_level_0__"):
        path = write(tmp_path, f"{name},age,y\n0,30,0\n1,40,1\n")
        assert d.load(f"csv:{path}?target=y").features == ("age",)
    assert d.load(f"csv:{path}?target=y&encode={name}&drop=age").features == (f"{name}=0", f"{name}=1")


def test_codebook_gives_parties_the_same_encoding(tmp_path: Path) -> None:
    codebook_path = write(
        tmp_path,
        'city.categories = ["athens", "ghent", "oslo"]\ndose = { fill = 3.0, mean = 2.0, deviation = 0.5 }\n',
        "book.toml",
    )
    first, second = (
        write(tmp_path, "city,dose,y\noslo,,0\nghent,2,1\n", "1.csv"),
        write(tmp_path, "city,dose,y\nathens,1,1\n"),
    )
    options = f"target=y&missing=mean&codebook={codebook_path}"
    assert d.load(f"csv:{first}?{options}").x.tolist() == [[0, 0, 1, 2], [0, 1, 0, 0]]
    assert d.load(f"csv:{second}?{options}&categories=ordinal").x.tolist() == [[0, -2]]
    all_missing = write(tmp_path, "city,dose,y\noslo,,0\nghent,,1\n", "bare.csv")
    assert d.load(f"csv:{all_missing}?{options}").x[:, 3].tolist() == [2, 2]
    classes = {"y": {"categories": ["2", "1", "0"]}, "dose": {"fill": 0.0}}
    agreed = d.load(f"csv:{first}", target="y", missing="mean", codebook=classes)
    assert (agreed.classes, agreed.y.tolist()) == (("2", "1", "0"), [2, 1])
    pilot = d.load(f"csv:{first}?target=y&missing=mean")
    codebook = d.codebook_of(pilot)
    assert codebook == {"city": {"categories": ["ghent", "oslo"]}, "dose": {"fill": 2.0, "mean": 2.0, "deviation": 1.0}}
    assert d.load(f"csv:{first}", target="y", missing="mean", codebook=codebook).x.tolist() == [[0, 1, 0], [1, 0, 0]]
    with pytest.raises(DataError, match="is not a table"):
        d.codebook_of(d.arrays([[1.0]], [0]))
    for table, message in (
        ({"city": {"categories": ["ghent"]}}, "holds 'oslo' (1.csv, line 2), which is not among the codebook's"),
        ({"y": {"categories": ["1"]}}, "column 'y' holds '0' (1.csv, line 2)"),
        ({"city": {"categoris": []}}, "did you mean 'categories'?"),
        ({"dose": {"deviation": 0.0}}, "std positive"),
        ({"dosis": {"fill": 0.0}}, "no column 'dosis' for codebook: did you mean 'dose'?"),
        (f"{tmp_path}/none.toml", "cannot read codebook"),
    ):
        with pytest.raises(DataError) as caught:
            d.load(f"csv:{first}", target="y", missing="mean", codebook=table)
        assert message in str(caught.value)


@pytest.mark.parametrize(
    ("text", "query", "message"),
    [
        (PLAIN, "?target=sik", "did you mean 'sick'?"),
        (PLAIN, "?target=zzz", "known: age, sex, sick, site"),
        (PLAIN, "?target=sick&party=sit", "for party: did you mean 'site'?"),
        (PLAIN, "?target=sick&drop=age,foo", "no column 'foo' for drop"),
        (PLAIN, "?target=sick&encode=aeg", "for encode"),
        (PLAIN, "?taget=sick", "no option 'taget': did you mean 'target'?"),
        (PLAIN, "?target=sick&target=age", "given twice"),
        (PLAIN, "?target=sick&missing=skip", "invalid missing='skip'"),
        (PLAIN, "?target=sick&categories=hot", "invalid categories='hot'"),
        (PLAIN, "?target=sick&task=guess", "invalid task='guess'"),
        (PLAIN, "?target=sick&standardize=all", "standardize must be one of"),
        (PLAIN, "?target=sick&threshold=x", "'threshold' must be a number"),
        (PLAIN, "?target=sick&threshold=1", "holds strings"),
        (PLAIN, "?target=sick&drop_first=maybe", "yes or no"),
        (PLAIN, "?target=sick&delimiter=ab", "one character"),
        ("a,y\n1,0\n2\n", "?target=y", "line 3: 1 fields, but the table has 2 columns"),
        ("a,a,y\n1,1,0\n", "?target=y", "two columns named 'a'"),
        ("a,y\n", "?target=y", "has no rows"),
        ("", "?target=y", "has no rows"),
        ("a,y\ninf,0\n", "?target=y", "feature 'a' is inf (table.csv, line 2)"),
        ("a,y\n1,inf\n", "?target=y", "target 'y' is inf"),
        ("a,y\n1,?\n", "?target=y&missing=mean", "1 missing values, the first in column 'y'"),
        ("a,b,y\n?,1,1\n1,?,1\n", "?target=y&missing=drop", "every row has a missing value"),
        ("a,y\n?,1\n", "?target=y&missing=mean", "has no values"),
        ("a,y\n1,0.5\n", "?target=y&task=classification", "holds non-integer numbers"),
        ('a,y\n"1,0\n', "?target=y", "cannot be read as CSV"),
        ("id,y\n" + "".join(f"p{i},0\n" for i in range(1001)), "?target=y", "1001 distinct values"),
        ("id,y\n" + "".join(f"p{i},0\n" for i in range(1001)), "?target=y&encode=id", "1001 distinct values"),
        (
            "id,y\n" + "".join(f"p{i},0\n" for i in range(21)),
            "?target=y",
            "21 distinct values in 21 rows, such as 'p0'",
        ),
        ("patient_id,y\n" + "".join(f"{i},0\n" for i in range(21)), "?target=y", "drop=patient_id"),
        ("a,y\nGent,0\nGENT,0\n", "?target=y", "holds 'GENT' and 'Gent', which differ only in case"),
        ("a,y\n1,Ill\n2,ill\n", "?target=y", "use one spelling, or set task=classification"),
        ("kg,y\n" + "".join(f"{i} kg,0\n" for i in range(21)) + "3 lb,0\n", "?target=y", "'3 lb'"),
        ("a,y\n" + "".join(f"1,t{i}\n" for i in range(21)), "?target=y", "choose another target"),
        ("a,y\n1,0\n3a,0\n5,0\n", "?target=y", "'3a' (table.csv, line 3) is not numeric"),
        ("a,y\n1,2\n3,2a\n3,1\n", "?target=y", "'2a' (table.csv, line 3) is not numeric"),
        ("a,y\n1,0\n", "?target=y&parse_dates=b", "no column 'b' for parse_dates"),
        ("a,y\n1,0\n", "?target=y&skiprows=x", "'skiprows' must be a non-negative integer"),
    ],
)
def test_invalid_tables_are_rejected(tmp_path: Path, text: str, query: str, message: str) -> None:
    with pytest.raises(DataError) as caught:
        d.load(f"csv:{write(tmp_path, text)}{query}")
    assert message in str(caught.value)
    assert "\n" not in str(caught.value)


def test_missing_or_mismatched_files_are_rejected(tmp_path: Path) -> None:
    write(tmp_path, "a,y\n1,0\n", "one.csv")
    write(tmp_path, "b,y\n1,0\n", "two.csv")
    (tmp_path / "damaged.txt").write_bytes(b"a,y\ncaf\xc3\xa9,0\ncaf\xe9,1\n")
    for source, message in (
        (f"csv:{tmp_path}/*.csv?target=y", "differ in columns: a, b"),
        (f"csv:{tmp_path}/ona.csv?target=y", "did you mean 'one.csv'?"),
        (f"csv:{tmp_path}?target=y", "is a folder"),
        (f"csv:{tmp_path}/nowhere/x.csv?target=y", "nor does the folder"),
        (f"csv:{tmp_path}/*.tsv?target=y", "no file matches"),
        (f"csv:{tmp_path}/damaged.txt?target=y", "cannot be read as text"),
    ):
        with pytest.raises(DataError) as caught:
            d.load(source)
        assert message in str(caught.value)


def test_missing_file_does_not_list_unrelated_files(tmp_path: Path) -> None:
    write(tmp_path, "", "node.toml")
    with pytest.raises(DataError, match=r"visits\.csv does not exist$"):
        d.load(f"csv:{tmp_path}/visits.csv?target=y")


def test_parquet_matches_equivalent_csv(tmp_path: Path) -> None:
    pyarrow = pytest.importorskip("pyarrow")
    from pyarrow import parquet

    table = pyarrow.table(
        {"age": [30, 40, 50, None], "sex": ["f", "m", "f", "m"], "ok": [True, False, True, True], "y": [0, 1, 1, 0]}
    )
    parquet.write_table(table, tmp_path / "t.parquet")
    text = write(tmp_path, "age,sex,ok,y\n30,f,1,0\n40,m,0,1\n50,f,1,1\n,m,1,0\n")
    first = d.load(f"parquet:{tmp_path}/t.parquet?target=y&missing=mean")
    second = d.load(f"csv:{text}?target=y&missing=mean")
    assert first.features == second.features
    assert np.array_equal(first.x, second.x) and np.array_equal(first.y, second.y)
    assert len(d.load(f"parquet:{text}?target=y&missing=mean")) == len(second)
    with pytest.raises(DataError, match="cannot be read as Parquet"):
        d.load(f"parquet:{write(tmp_path, PLAIN, 'plain.parquet')}?target=y")


def test_data_frame_matches_equivalent_csv(tmp_path: Path) -> None:
    pandas = pytest.importorskip("pandas")
    pytest.importorskip("pyarrow")
    frame = pandas.DataFrame(
        {"age": [30, 40, 50, None], 7: list("fmfm"), "y": ["no", "yes", "yes", "no"]}, [3, 1, 4, 2]
    )
    text = write(tmp_path, "age,7,y\n30,f,no\n40,m,yes\n50,f,yes\n,m,no\n")
    first, second = d.load(frame, target="y", missing="mean"), d.load(f"csv:{text}?target=y&missing=mean")
    assert (first.features, first.classes) == (second.features, second.classes)
    assert np.array_equal(first.x, second.x) and np.array_equal(first.y, second.y)
    per_party = d.load({"north": frame, "south": frame[1:3]}, target="y", missing="drop")
    assert per_party.partition(d.ByColumn(per_party.party), test=0.0).sizes.tolist() == [3, 2]
    for source, options, message in (
        (frame, {"target": "y"}, "1 missing values, the first in column 'age', DataFrame, row 3"),
        (frame, {"targt": "y"}, "no option 'targt': did you mean 'target'"),
        ({"north": frame, "south": [1, 2]}, {"target": "y"}, "'south' is of type list"),
        (pandas.DataFrame([[1, 2]], columns=["a", "a"]), {"target": "a"}, "two columns named 'a'"),
        (pandas.DataFrame({"a": [[1], [1, 2]], "y": [0, 1]}), {"target": "y"}, "different lengths"),
        (frame, {"target": ["y"]}, "'target' must name one column"),
        (frame, {"target": "y", "missing": None}, "invalid missing='None'"),
        (frame.assign(age=[30, "old", 50, 60]), {"target": "y"}, "'age' holds numbers, but 'old'"),
    ):
        with pytest.raises(DataError, match=message):
            d.load(source, **options)
    with pytest.raises(DataError, match="for data frames, use"):
        d.from_parties({"north": frame})


def test_frame_index_and_dtypes_do_not_change_features() -> None:
    pandas = pytest.importorskip("pandas")
    pytest.importorskip("pyarrow")
    frame = pandas.DataFrame(
        {0: [1.5, 2.5, 3.5], "note": [1, "a", {}], 2: [1, 0, 1]}, pandas.Index([9, 7, 8], name="patient")
    )
    data = d.load(frame, target=2, drop="note", test=frame[1:])
    assert data.features == ("0",) and data.test is not None and len(data.test) == 2
    # pandas casts an integer column to float if a value is missing.
    for variant in (frame, frame.set_index(frame.index.astype(float))):
        ids = d.load(variant.drop(columns="note"), target=2, ids="patient").ids
        assert ids is not None and ids.tolist() == ["9", "7", "8"]
    range_ids = d.load(pandas.DataFrame({"x": [1.5, 2.5]}).rename_axis("row"), ids="row").ids
    assert range_ids is not None and range_ids.tolist() == ["0", "1"]
    with pytest.raises(DataError, match="set its id columns"):
        hs.simulate(hs.Plan(hs.vertical.PSI()), {"guest": data, "host": data})
    with pytest.raises(DataError, match=r"got a DataFrame; load data frames with hs\.data\.load"):
        hs.simulate(hs.Plan(hs.FedAvg(rounds=1, cohort=1), hs.learners.Softmax()), frame)


def test_npz_keys(tmp_path: Path) -> None:
    x, y = np.arange(6.0).reshape(3, 2), np.array([0, 1, 0])
    np.savez(tmp_path / "a.npz", x_train=x, y_train=y, x_test=x[:1], y_test=y[:1], who=y)
    data = d.load(f"npz:{tmp_path}/a.npz?party=who")
    assert data.test is not None and len(data.test) == 1
    fed = data.partition(d.ByColumn("who"), test=0.0)
    assert list(fed.names) == ["0", "1"] and len(fed.central_test) == 1
    np.savez(tmp_path / "b.npz", x=x, y=y)
    assert d.load(f"npz:{tmp_path}/b.npz?scale=2&shape=2,1").x.tolist() == (x / 2).reshape(3, 2, 1).tolist()
    np.savez(tmp_path / "c.npz", x=np.array([{}], object), y=y[:1])
    np.save(tmp_path / "d.npy", x)
    write(tmp_path, "text", "e.npz")
    for rest, message in (
        ("b.npz?x=xx", "no array 'xx'"),
        ("b.npz?shape=a", "comma-separated integers"),
        ("c.npz", "cannot be read"),
        ("d.npy", "single array"),
        ("e.npz", "cannot be read"),
    ):
        with pytest.raises(DataError, match=message):
            d.load(f"npz:{tmp_path}/{rest}")


@pytest.mark.parametrize("name", ["breast_cancer", "diabetes", "digits", "iris", "wine"])
def test_sklearn_toy_datasets(name: str) -> None:
    pytest.importorskip("sklearn")
    data = d.load(f"sklearn:{name}")
    assert data.x.dtype == np.float32
    assert bool(data.classes) == (name != "diabetes")
    if name == "digits":
        assert data.x.shape == (1797, 64) and data.x.max() == 1.0
        assert d.load("sklearn:digits?shape=1,8,8").x.shape == (1797, 1, 8, 8)


@pytest.mark.slow
def test_hugging_face_parquet_folder_keeps_float64(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    datasets = pytest.importorskip("datasets")
    monkeypatch.setattr(datasets.config, "HF_DATASETS_CACHE", tmp_path / "cache")
    monkeypatch.setattr(datasets.config, "HF_HUB_OFFLINE", True)
    times = [1.7e9 + second for second in range(40)]
    (tmp_path / "set" / "data").mkdir(parents=True)
    table = datasets.Dataset.from_dict({"time": times, "site": times, "label": [0, 1] * 20})
    table.to_parquet(tmp_path / "set" / "data" / "train-00000-of-00001.parquet")
    data = d.load(f"hf:{tmp_path}/set?x=time&party=site")
    expected = d.arrays(np.array(times), np.array([0, 1] * 20))
    assert data.x.dtype == expected.x.dtype and data.x.tolist() == expected.x.tolist()
    assert len({*data.columns["site"].tolist()}) == 40


@pytest.mark.slow
def test_hugging_face_folder(tmp_path: Path) -> None:
    datasets = pytest.importorskip("datasets")
    features = datasets.Features(
        {
            "a": datasets.Value("float32"),
            "b": datasets.Value("int64"),
            "label": datasets.ClassLabel(names=["no", "yes"]),
        }
    )
    rows = {"a": [0.5, 1.5, 2.5], "b": [1, 2, 3], "label": [0, 1, 1]}
    both = datasets.DatasetDict(
        {split: datasets.Dataset.from_dict(rows, features=features) for split in ("train", "test")}
    )
    both.save_to_disk(str(tmp_path / "set"))
    data = d.load(f"hf:{tmp_path}/set?test=test")
    assert data.classes == ("no", "yes")
    assert data.x.tolist() == [[0.5, 1.0], [1.5, 2.0], [2.5, 3.0]]
    assert data.test is not None and len(data.test) == 3
    for query, message in (
        ("?y=lable", "did you mean 'label'?"),
        ("?split=trian", "no split 'trian'"),
        ("?x=c", "no column 'c'"),
    ):
        with pytest.raises(DataError) as caught:
            d.load(f"hf:{tmp_path}/set{query}")
        assert message in str(caught.value)


def test_missing_extras_are_named(monkeypatch: pytest.MonkeyPatch) -> None:
    for module, source, extra in (
        ("sklearn", "sklearn:wine", "sklearn"),
        ("datasets", "hf:mnist", "hf"),
    ):
        monkeypatch.setitem(sys.modules, module, None)
        with pytest.raises(MissingExtra) as caught:
            d.load(source)
        assert caught.value.extra == extra


def test_python_source(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    write(
        tmp_path,
        "def rows(n='2'):\n    return [[0.0]] * int(n), [0] * int(n)\ndef bad():\n    return 3\n"
        "def homes():\n    import hansa.data as d\n    return d.from_parties({'north': rows(), 'south': rows()})\n",
        "mine_77.py",
    )
    monkeypatch.syspath_prepend(str(tmp_path))
    assert len(d.load("python:mine_77:rows?n=5")) == 5
    assert list(d.load("python:mine_77:homes").names) == ["north", "south"]  # type: ignore[attr-defined]
    assert len(d.load(lambda: ([[1.0]], [0], [[1.0]], [0]))) == 1
    for source, message in (
        ("python:mine_77:row", "did you mean 'rows'?"),
        ("python:mine_77:bad", "must return"),
        ("python:mine_77", "must be python:package"),
        ("python:no_such_module_77:f", "cannot be imported"),
    ):
        with pytest.raises(DataError) as caught:
            d.load(source)
        assert message in str(caught.value)


@pytest.mark.parametrize(
    ("source", "message"),
    [
        ("digits", "scheme:location"),
        ("scv:a.csv", "did you mean 'csv'?"),
        ("sklearn:digts", "did you mean 'digits'?"),
    ],
)
def test_unknown_sources_are_rejected(source: str, message: str) -> None:
    with pytest.raises(DataError) as caught:
        d.load(source)
    assert message in str(caught.value)


def test_fed_heart_disease_matches_flamby_counts(real_data: Callable[[str], Path]) -> None:
    """FLamby v0.1.0, Fed-Heart-Disease: 13 features; train/test rows 199/104, 172/89, 30/16, 85/45."""
    selection = pytest.importorskip("sklearn.model_selection")
    data = d.load(
        f"csv:{real_data('heart-disease-4-hospitals')}/processed.*.data", header=COLUMNS, target="num", threshold=0, drop="slope,ca,thal",
        missing="drop", encode="cp,restecg", drop_first=True,
    )  # fmt: skip
    assert data.x.shape == (740, 13)
    parties: dict[str, Any] = {}
    for name in np.unique(data.columns["file"]).tolist():
        at_party = data.columns["file"] == name
        x, y = data.x[at_party], data.y[at_party]
        rows = np.arange(len(y))
        rare = np.bincount(y).min() < 2
        train, test = selection.train_test_split(rows, test_size=0.34, random_state=43, stratify=None if rare else y)
        parties[name.removeprefix("processed.")] = (x[train], y[train], x[test], y[test])
    fed = d.from_parties(parties, features=data.features, classes=data.classes, standardize="party")
    assert list(fed.names) == ["cleveland", "hungarian", "switzerland", "va"]
    counts = [(len(fed.shard(i).train), len(fed.shard(i).test)) for i in range(4)]
    assert counts == [(199, 104), (172, 89), (30, 16), (85, 45)]
    assert np.abs(fed.shard(3).train.x.mean(axis=0)).max() < 1e-5
