"""A plan partitions one data set among a script's clients, each of which gets its share in the source's format."""

import json
import sys
from pathlib import Path

import numpy as np
import pytest

import hansa as hs
from hansa.config.sandbox import find_sandbox_problem
from hansa.errors import DataError
from hansa.simulation.plan_data import load_data
from tests.config.project_files import write

pd = pytest.importorskip("pandas")

IDS = np.arange(120)
LABELS = IDS % 4
FRAME = pd.DataFrame({"id": IDS, "note": [f'two\nlines, "é" {row}' for row in IDS], "label": LABELS})
SKEW = '{ name = "dirichlet", alpha = 0.3 }'
TARGET = 'options = { target = "label" }'
PLAN = """
code = "code"
protocol = {{ name = "fedavg", rounds = 1 }}
learner = {{ name = "script", program = "train.py" }}

[data]
source = "{source}"
partition = {partition}
parties = 5
{more}
"""
WRITERS = {
    "data.csv": lambda path: FRAME.to_csv(path, index=False),
    "german.csv": lambda path: FRAME.to_csv(path, index=False, sep=";", encoding="cp1252", lineterminator="\r\n"),
    "data.tsv.gz": lambda path: FRAME.to_csv(path, index=False, sep="\t", encoding="utf-8-sig"),
    "data.jsonl": lambda path: FRAME.to_json(path, orient="records", lines=True),
    "data.parquet": FRAME.to_parquet,
    "data.feather": FRAME.to_feather,
    "data.npz": lambda path: np.savez(path, **{name: np.array(FRAME[name].tolist()) for name in FRAME}),
}
READERS = {
    "data.csv": pd.read_csv,
    "german.csv": lambda path: pd.read_csv(path, sep=";", encoding="cp1252"),
    "data.tsv.gz": lambda path: pd.read_csv(path, sep="\t", encoding="utf-8-sig"),
    "data.jsonl": lambda path: pd.read_json(path, lines=True),
    "data.parquet": pd.read_parquet,
    "data.feather": pd.read_feather,
    "data.npz": lambda path: pd.DataFrame(dict(np.load(path))),
}


def make_plan(folder, source, partition=SKEW, more="", script=""):
    plan = PLAN.format(source=source, partition=partition, more=more)
    write(folder, {"plan.toml": plan, "code/train.py": script})
    return hs.Plan.load(folder / "plan.toml")


def list_shares(folder, *args, **options):
    data = load_data(make_plan(folder, *args, **options))
    return [Path(data.shard(party).train.options["path"]) for party in range(len(data))]


def partition_arrays(labels):
    """Return the rows that the same partitioner gives each client of any other learner."""
    data = hs.data.arrays(IDS[:, None], labels).partition(hs.data.Dirichlet(0.3), parties=5, test=0)
    return [sorted(data.shard(party).train.rows.tolist()) for party in range(5)]


def write_classes(folder, count=30):
    write(folder, {f"{label}/{label * count + row:03}.wav": str(row) for label in range(4) for row in range(count)})


@pytest.mark.parametrize("name", WRITERS)
def test_file_is_divided_as_arrays_are(name, tmp_path):
    WRITERS[name](tmp_path / name)
    shares = list_shares(tmp_path, f"site:{name}", more=TARGET)

    for share, rows in zip(shares, partition_arrays(LABELS), strict=True):
        assert share.name == name
        assert READERS[name](share).to_dict("list") == FRAME.iloc[rows].to_dict("list")


@pytest.mark.parametrize("scheme", ["folder", "site"])
def test_folder_is_divided_as_arrays_are(scheme, tmp_path):
    write_classes(tmp_path / "sounds")
    shares = list_shares(tmp_path, f"{scheme}:sounds")

    for share, rows in zip(shares, partition_arrays(IDS // 30), strict=True):
        assert sorted(int(file.stem) for file in share.glob("*/*")) == rows
        assert sorted(folder.name for folder in share.iterdir()) == list("0123")


def test_table_without_a_header_and_an_array_lose_and_repeat_no_row(tmp_path):
    table = np.column_stack([IDS, LABELS])
    np.savetxt(tmp_path / "data.csv", table, delimiter=",")
    np.save(tmp_path / "data.npy", table)

    texts = list_shares(tmp_path, "site:data.csv?target=1")
    assert [np.loadtxt(share, delimiter=",", ndmin=2)[:, 0].tolist() for share in texts] == partition_arrays(LABELS)
    arrays = list_shares(tmp_path, "site:data.npy", '"iid"')
    assert sorted(np.concatenate([np.load(share)[:, 0] for share in arrays])) == IDS.tolist()


@pytest.mark.parametrize("n_test", [40, 120])
def test_predefined_test_arrays_follow_each_clients_classes(n_test, tmp_path):
    test_labels = IDS[:n_test] * 4 // n_test
    one_hot = np.eye(4)
    arrays = {"x_train": IDS, "y_train": one_hot[LABELS], "x_test": IDS[:n_test], "y_test": one_hot[test_labels]}
    np.savez(tmp_path / "data.npz", **arrays, classes=list("abcd"))
    shares = [
        dict(np.load(share))
        for share in list_shares(tmp_path, "site:data.npz", '{ name = "label_limited", classes = 1 }')
    ]

    assert sorted(np.concatenate([share["x_test"] for share in shares])) == IDS[:n_test].tolist()
    for share in shares:
        assert set(test_labels[share["x_test"]]) == set(LABELS[share["x_train"]])
        assert share["y_test"].argmax(axis=1).tolist() == test_labels[share["x_test"]].tolist()
        assert share["classes"].tolist() == list("abcd")


def test_predefined_folders_are_all_divided(tmp_path):
    for name in ("train", "val", "test"):
        write_classes(tmp_path / "sounds" / name, count=5)
    shares = list_shares(tmp_path, "folder:sounds")

    files = [file.relative_to(share) for share in shares for file in share.rglob("*.wav")]
    assert len(files) == len(set(files)) == 60
    assert all(any(share.glob(f"{name}/*/*")) for share in shares for name in ("train", "val", "test"))


def test_changed_source_is_divided_again(tmp_path):
    for n_rows in (50, 60):
        FRAME[:n_rows].to_csv(tmp_path / "data.csv")
        assert sum(len(pd.read_csv(share)) for share in list_shares(tmp_path, "site:data.csv", '"iid"')) == n_rows


@pytest.mark.parametrize(
    ("source", "files", "message"),
    [
        ("site:", {}, "no path"),
        ("site:absent.npz", {}, "does not exist"),
        ("site:data.h5", {"data.h5": "x"}, "convert it.*sites.north"),
        ("site:data.npz", {"data.npz": "x"}, "cannot be read"),
        ("site:data.csv", {"data.csv": "a,b\n1,2\n"}, "needs the labels.*target"),
        ("site:data.csv?target=lable", {"data.csv": "a,label\n1,2\n"}, "did you mean 'label'"),
        ("site:data.csv", {"data.csv": "1,cat\n2,dog\n"}, "header = true"),
        ("site:data.csv", {"data.csv": "a,b\n1,2\n3\n"}, "same number of cells"),
        ("folder:data", {"data/images/1.png": "x", "data/masks/1.png": "x"}, "would be separated"),
        ("site:data", {"data/MNIST/raw/train-images": "x"}, "neither a subfolder for each class"),
        ("site:data", {"data/train.csv": "x", "data/test.csv": "x"}, "neither a subfolder for each class"),
    ],
)
def test_what_cannot_be_divided_is_rejected_with_a_remedy(source, files, message, tmp_path):
    write(tmp_path, files)
    with pytest.raises(DataError, match=message):
        list_shares(tmp_path, source)


LOOK_AROUND = """
import glob, json, os
import numpy as np
from hansa import client

share = os.environ["HANSA_DATA"]
model = {{"w": np.zeros(1)}}
for task in client.rounds(model):
    own = [open(file).read() for file in glob.glob(f"{{share}}/*/*")]
    all_shares = glob.glob(f"{{share}}/../../*/*/*/*")
    print("SEEN", json.dumps([len(own), len(all_shares), os.path.exists({source!r})]))
    client.send(examples=len(own))
"""


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="the sandbox needs Linux")
def test_sandbox_shows_a_client_only_its_share(tmp_path):
    if find_sandbox_problem():
        pytest.skip(find_sandbox_problem())

    write_classes(tmp_path / "sounds")
    plan = make_plan(tmp_path, "folder:sounds", script=LOOK_AROUND.format(source=str(tmp_path / "sounds")))
    hs.simulate(plan, folder=tmp_path / "run")

    lines = [line for log in sorted(tmp_path.glob("run/logs/*.log")) for line in log.read_text().splitlines()]
    seen = [json.loads(line.removeprefix("SEEN")) for line in lines if line.startswith("SEEN")]
    assert seen == [[len(rows), len(rows), False] for rows in partition_arrays(IDS // 30)]
