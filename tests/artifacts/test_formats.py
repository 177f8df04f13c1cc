"""Every stored file carries a format marker; newer or truncated files raise a Hansa error."""

import json
import shutil
from dataclasses import replace
from pathlib import Path

import pytest
from safetensors import safe_open

import hansa as hs
from hansa.artifacts import formats, party_states
from hansa.core.file_format import HEADER_SIZE, MAGIC, FileFormat
from hansa.data import memory_mapped
from hansa.errors import ConfigError, DataError
from hansa.horizontal import PartyState, RoundState

MARKED = {
    "status.json": formats.RUN,
    "manifest.json": formats.MANIFEST,
    "metrics.jsonl": formats.METRICS,
    "environment.json": formats.ENVIRONMENT,
    "features.json": formats.FEATURES,
    "model.safetensors": formats.MODEL,
    "best.safetensors": formats.MODEL,
    "states.bin": formats.STATES,
    "checkpoint.bin": formats.CHECKPOINT,
    "checkpoint-*.bin": formats.CHECKPOINT,
    "part-*.safetensors": formats.PART,
}
VERSIONED_BY_STATUS = ("plan.toml", "messages.json", "metrics.csv", "parties.csv", "result-*.csv", "report.html")
"""Files without a marker, because readers would take one for an extra setting, message class or column."""

DATA = hs.data.arrays([[i % 5, i % 3] for i in range(40)], [i % 2 for i in range(40)]).partition(
    hs.data.IID(), parties=2
)
PLAN = hs.Plan(hs.FedAvg(rounds=2, cohort=2), hs.learners.Softmax())


def read_markers(file):
    if file.suffix == ".safetensors":
        with safe_open(file, framework="np") as opened:
            return {opened.metadata()["hansa.format"]}
    content = file.read_bytes()
    if file.suffix == ".bin":
        assert content.startswith(MAGIC)
        return {content[len(MAGIC) : HEADER_SIZE - 4].rstrip(b"\0").decode()}
    return {json.loads(text)["format"] for text in (content.splitlines() if file.suffix == ".jsonl" else [content])}


def assert_inventory(folder):
    for file in folder.iterdir():
        if not any(map(file.match, VERSIONED_BY_STATUS)):
            expected = [kind.marker for pattern, kind in MARKED.items() if file.match(pattern)]
            assert expected, f"{file.name} needs a FileFormat, and a row in docs/reference/stored-formats.md"
            assert read_markers(file) == {*expected}


@pytest.fixture(scope="module")
def finished(tmp_path_factory):
    return hs.simulate(PLAN, DATA, folder=tmp_path_factory.mktemp("run"), keep_checkpoints=1).folder


def open_all(folder):
    run = hs.read_run(folder)
    assert run.params.size
    assert run.features["shape"] == [2]
    party_states.read(folder, [PartyState, RoundState])
    hs.simulate(PLAN, DATA, folder=folder, resume=True)


def test_run_files_have_format_markers(finished):
    assert_inventory(finished)


@pytest.mark.slow
def test_vertical_run_files_have_format_markers(tmp_path):
    rows = range(30)
    (tmp_path / "a.csv").write_text("id,x,y\n" + "".join(f"{i},{i % 7},{i % 2}\n" for i in rows))
    (tmp_path / "b.csv").write_text("id,z\n" + "".join(f"{i},{i % 5}\n" for i in rows))
    roles = '[data.roles]\nguest = "csv:a.csv?ids=id&target=y"\nhost = { b = "csv:b.csv?ids=id" }\n'
    (tmp_path / "plan.toml").write_text(f'[protocol]\nname = "mpc_regression"\nepochs = 1\n{roles}')
    folder = hs.simulate(tmp_path / "plan.toml", folder=tmp_path / "run").folder
    assert (folder / "part-b.safetensors").exists()
    assert_inventory(folder)


def test_manual_lists_every_format():
    manual = (Path(__file__).parents[2] / "docs" / "reference" / "stored-formats.md").read_text(encoding="utf-8")
    assert [kind.marker for kind in MARKED.values() if kind.marker not in manual] == []


READ_BY_HANSA = [name for name in MARKED if "*" not in name and name != "best.safetensors"]


@pytest.mark.parametrize("name", READ_BY_HANSA)
def test_newer_format_is_rejected(finished, tmp_path, name):
    file, kind = shutil.copytree(finished, tmp_path / "run") / name, MARKED[name]
    newer = replace(kind, version=9)
    content = file.read_bytes().replace(kind.header(), newer.header())
    file.write_bytes(content.replace(kind.marker.encode(), newer.marker.encode()))
    with pytest.raises(ConfigError, match=f"{name} has format {newer.marker}.*upgrade Hansa"):
        open_all(file.parent)


@pytest.mark.parametrize("name", READ_BY_HANSA)
@pytest.mark.parametrize("size", [5, 20, 70])
def test_truncated_file_is_rejected(finished, tmp_path, name, size):
    file = shutil.copytree(finished, tmp_path / "run") / name
    file.write_bytes(file.read_bytes()[:size])
    with pytest.raises(ConfigError):
        open_all(file.parent)


def test_partition_folder_has_format_marker(tmp_path):
    memory_mapped.write(DATA, tmp_path / "p")
    metadata = tmp_path / "p" / "population.json"
    assert read_markers(metadata) == {"hansa.population/1"}
    metadata.write_text(metadata.read_text().replace("population/1", "population/2"))
    with pytest.raises(DataError, match="upgrade Hansa"):
        hs.data.load(f"partition:{metadata.parent}")


@pytest.mark.parametrize("marker", ["hansa.other/1", "hansa.example", "hansa.example/x", 1, ["hansa.example/1"]])
def test_invalid_marker_is_rejected(marker):
    with pytest.raises(ConfigError, match="damaged or of another kind"):
        FileFormat("hansa.example", 1).check(marker, "file")
