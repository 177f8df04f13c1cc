"""Memory-mapped populations equal in-memory ones, may exceed RAM, and are rejected if incomplete or modified."""

from __future__ import annotations

import json
import os
import pickle
import subprocess
import sys
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import hansa as hs
from hansa.cli import main
from hansa.config.source_strings import Source
from hansa.data import IID, ByColumn, Dirichlet, FederatedData, Stored, arrays, from_function, load, write
from hansa.data.read_context import WITHOUT_DP
from hansa.data.readers import parquet_streaming
from hansa.deployment.worker.data import binding, loading
from hansa.errors import ConfigError, DataError

RNG = np.random.default_rng(0)
X, Y = RNG.normal(size=(90, 3)).astype(np.float32), RNG.integers(0, 3, 90)


def assert_same_examples(actual: Any, expected: Any) -> None:
    assert len(actual) == len(expected)
    np.testing.assert_array_equal(actual.x, expected.x)
    np.testing.assert_array_equal(actual.y, expected.y)
    np.testing.assert_array_equal(actual.weights, expected.weights)


def assert_same_population(stored: FederatedData, data: FederatedData) -> None:
    assert list(stored.names) == list(data.names)
    for name in ("classes", "features", "codes", "standardize", "mixed_by"):
        assert getattr(stored, name) == getattr(data, name)
    assert json.dumps(dict(stored.recipe)) == json.dumps(dict(data.recipe))
    assert stored.sizes.tolist() == data.sizes.tolist()
    for party in range(len(data)):
        assert_same_examples(stored.shard(party).train, data.shard(party).train)
        assert_same_examples(stored.shard(party).test, data.shard(party).test)
        assert stored.shard(party).train.ref == data.shard(party).train.ref
    assert_same_examples(stored.central_test, data.central_test)
    assert_same_examples(stored.example, data.example)


@pytest.mark.parametrize(
    "data",
    [
        arrays(X, Y).partition(Dirichlet(0.5), parties=7),
        arrays(X, Y, weights=np.arange(90)).partition(IID(), parties=4, test=0.5),
        arrays(X, Y, test=(X[:9], Y[:9]), standardize="global").partition(IID(), parties=4),
        arrays(X, Y, columns={"who": Y.astype(str)}).partition(ByColumn("who")),
        arrays(X, Y).partition(IID(examples=30), parties=8),  # sampled with replacement
    ],
    ids=["skewed", "weighted", "predefined test set", "named", "with replacement"],
)
def test_stored_population_equals_in_memory_one(data: FederatedData, tmp_path: Path) -> None:
    stored = write(data, tmp_path / "population")
    assert_same_population(stored, data)
    pickled = pickle.dumps(stored)
    assert len(pickled) < 300, "the pickle must hold the path, not the data"
    assert_same_population(pickle.loads(pickled), data)


def test_incomplete_population_is_rejected(tmp_path: Path) -> None:
    data = arrays(X, Y).partition(IID(), parties=4)
    with pytest.raises(DataError, match="not a complete population"):
        Stored(tmp_path)
    folder = tmp_path / "population"
    write(data, folder)
    with pytest.raises(DataError, match="File exists; choose a new folder"):
        write(data, folder)
    with pytest.raises(DataError, match="only a partitioned dataset"):
        write(from_function(lambda party: (X, Y), parties=3, sizes=72), tmp_path / "other")
    metadata = folder / "population.json"
    metadata.write_text(json.dumps({**json.loads(metadata.read_text()), "version": 2}))
    with pytest.raises(DataError, match="another version of Hansa"):
        Stored(folder)
    (folder / "x.npy").write_bytes(b"short")
    metadata.write_text(json.dumps({**json.loads(metadata.read_text()), "version": 1}))
    with pytest.raises(DataError, match=r"x\.npy does not match its recorded digest"):
        Stored(folder)


def test_swapped_or_missing_files_are_detected(tmp_path: Path) -> None:
    for seed in (1, 2):
        write(arrays(X, Y, weights=np.arange(90)).partition(IID(), parties=4, seed=seed), tmp_path / str(seed))
    pickled = pickle.dumps(Stored(tmp_path / "1"))
    (tmp_path / "1").rename(tmp_path / "here")
    (tmp_path / "2").rename(tmp_path / "1")
    with pytest.raises(DataError, match="different population on this machine"):
        pickle.loads(pickled)
    (tmp_path / "1").rename(tmp_path / "2")
    (tmp_path / "here").rename(tmp_path / "1")
    labels = tmp_path / "1" / "y.npy"
    original = labels.read_bytes()
    labels.write_bytes((tmp_path / "2" / "y.npy").read_bytes())
    with pytest.raises(DataError, match=r"1/y\.npy does not match its recorded digest"):
        Stored(tmp_path / "1")
    labels.write_bytes(original)
    Stored(tmp_path / "1")
    (tmp_path / "1" / "weights.npy").unlink()
    with pytest.raises(DataError, match=r"weights\.npy does not match"):
        Stored(tmp_path / "1")


def test_write_failure_raises_and_removes_folder(tmp_path: Path) -> None:
    resource = pytest.importorskip("resource")
    soft, hard = resource.getrlimit(resource.RLIMIT_FSIZE)
    data = arrays(X, Y).partition(IID(), parties=4)
    resource.setrlimit(resource.RLIMIT_FSIZE, (900, hard))
    try:
        with pytest.raises(DataError, match=r"cannot write the population to .*too large"):
            write(data, tmp_path / "population")
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, (soft, hard))
    assert not (tmp_path / "population").exists()


PLAN = """
[protocol]
name = "fedavg"
rounds = 2
cohort = 4
[learner]
name = "softmax"
[data]
"""


def test_run_on_stored_partition_matches_run_on_source(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    first, second = tmp_path / "first.toml", tmp_path / "second.toml"
    np.savez(tmp_path / "table.npz", x=X, y=Y)
    first.write_text(PLAN + 'source = "npz:table.npz"\npartition = "iid"\nparties = 6\n')
    with pytest.raises(SystemExit) as exit_info:
        main(["partition", str(first), str(tmp_path / "population")])
    assert not exit_info.value.code
    output = capsys.readouterr().out
    assert "6 parties with 72 training rows" in output
    second.write_text(PLAN + output.partition("[data]\n")[2])
    runs = [hs.simulate(plan, digest=True) for plan in (first, second)]
    assert runs[0].log.digest() == runs[1].log.digest()
    second.write_text(second.read_text() + 'partition = "iid"\n')
    with pytest.raises(ConfigError, match="already partitioned; remove partition"):
        hs.simulate(second)
    partitioned = f"partition:{tmp_path}/population"
    with pytest.raises(DataError, match="already partitioned"):
        hs.simulate(first, server=partitioned)
    with pytest.raises(DataError, match="already partitioned"):
        loading.load(binding.Binding(partitioned), many=True)


def write_parquet(folder: Path, rows: int, features: int, **columns: Any) -> str:
    """Write a Parquet file with several row groups, and return its source string."""
    pyarrow, parquet = pytest.importorskip("pyarrow"), pytest.importorskip("pyarrow.parquet")
    rng = np.random.default_rng(1)
    columns["y"] = columns.get("y", rng.integers(1, 4, rows))
    numbers = {f"f{i}": rng.random(rows, np.float32) for i in range(features)}
    parquet.write_table(
        pyarrow.table({**numbers, "who": rng.integers(0, 12, rows), **columns}),
        folder / "t.parquet",
        row_group_size=min(rows, 5000) // 2,
    )
    return f"parquet:{folder}/t.parquet?target=y&party=who"


@pytest.mark.parametrize(
    "columns",
    [
        {},
        {"y": np.tile(["1", "10", "2"], 1000)[:2500]},
        {"y": np.linspace(0, 1, 2500)},
        {"y": np.tile([0.0, 1.0], 1250)},
        {"whole": np.arange(2500), "__index_level_0__": np.arange(2500)},
    ],
    ids=["classes", "strings", "floats", "classes as floats", "integer and index columns"],
)
def test_streamed_parquet_equals_in_memory_read(columns: dict[str, Any], tmp_path: Path) -> None:
    source = write_parquet(tmp_path, 2500, 2, **columns)
    streamed = parquet_streaming.load(Source.parse(source), {}, tmp_path / "x.npy", WITHOUT_DP)
    assert streamed is not None
    assert_same_population(streamed.partition(ByColumn("who")), load(source).partition(ByColumn("who")))


def test_streaming_falls_back_or_rejects_missing_values(tmp_path: Path) -> None:
    categorical = write_parquet(tmp_path, 4, 1, town=["a", "b", "c", "d"])
    for source, options in (
        (categorical, {}),
        (categorical, {"missing": "mean"}),
        (f"{categorical}&drop=twon", {}),
        ("sklearn:iris", {}),
    ):
        assert parquet_streaming.load(Source.parse(source), options, tmp_path / "x.npy", WITHOUT_DP) is None
    for columns, message in (
        ({"hole": [1.0, None, 2.0, 3.0]}, "column 'hole' has a missing .* in row 1"),
        ({"y": ["a", None, "b", "b"]}, "the first in column 'y'"),
        ({"who": ["north", None, "south", "south"]}, "the first in column 'who'"),
    ):
        with pytest.raises(DataError, match=message):
            parquet_streaming.load(
                Source.parse(write_parquet(tmp_path, 4, 1, **columns)), {}, tmp_path / "x.npy", WITHOUT_DP
            )


MEMORY_LIMITED_SCRIPT = """
import resource, sys
from pathlib import Path
import numpy as np, pyarrow.parquet
import hansa as hs
from hansa.cli import main
from hansa.learners import Softmax

held = next(int(line.split()[1]) for line in open("/proc/self/status") if line.startswith("VmData")) << 10
resource.setrlimit(resource.RLIMIT_DATA, (held + (200 << 20), -1))
try:
    np.ones((250_000, 256), np.float32)
except MemoryError:
    print("too large for memory")
try:
    main(["partition", sys.argv[1], sys.argv[2]])
except SystemExit as ended:
    assert not ended.code
data = hs.data.Stored(sys.argv[2])
never = hs.Evaluation(every=0, parties=0)
result = hs.simulate(hs.Plan(hs.FedAvg(rounds=3, cohort=20, evaluation=never), Softmax()), data)
result.raise_if_failed()
print(result.status)
"""


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="RLIMIT_DATA is enforced only on Linux")
def test_partitions_and_trains_population_larger_than_memory(tmp_path: Path) -> None:
    """250,000 rows of 256 features take 256 MB, and the process may take 210 MB beside its libraries."""
    source, plan = write_parquet(tmp_path, 250_000, 256), tmp_path / "plan.toml"
    plan.write_text(PLAN + f'source = "{source}"\npartition = "iid"\nparties = 10_000\n')
    command = [sys.executable, "-c", MEMORY_LIMITED_SCRIPT, str(plan), str(tmp_path / "population")]
    # Arrow's own allocator reserves a gigabyte at once, which the limit would count.
    settings = {**os.environ, "OMP_NUM_THREADS": "1", "ARROW_DEFAULT_MEMORY_POOL": "system"}
    # Without a fixed threshold, glibc keeps a varying amount of freed memory, which the limit would count too.
    settings["MALLOC_MMAP_THRESHOLD_"] = str(128 << 10)
    process = subprocess.run(command, capture_output=True, text=True, check=False, env=settings)
    assert process.returncode == 0, process.stderr[-2000:]
    assert process.stdout.startswith("too large for memory\n") and process.stdout.endswith("completed\n")
