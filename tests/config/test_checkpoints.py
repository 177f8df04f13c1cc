"""A checkpoint's digest covers the files that decide a result, and only such files are stored."""

import json
import shutil

import pytest

import hansa as hs
from hansa import plan as plans
from hansa.config.checkpoints import CheckpointMissing, locate, make_cache_view, pin
from hansa.config.checkpoints.manifest import Entry, Manifest
from hansa.config.checkpoints.store import CheckpointStore, read_folder
from hansa.errors import ConfigError, PlanError
from hansa.plan.plan import pin_checkpoints
from tests.config.tiny_checkpoint import flip_last_byte, go_offline, rename_weights, write_cached, write_checkpoint

PLAN = '[protocol]\nname = "fedavg"\nrounds = 1\ncohort = 2\n[learner]\nname = "softmax"\n'


@pytest.fixture
def base(tmp_path, monkeypatch):
    go_offline(monkeypatch, tmp_path)
    monkeypatch.chdir(tmp_path)
    return write_checkpoint(tmp_path / "base")


def test_digest_covers_weights_config_and_tokenizer(base):
    digests = {pin("base")}
    for name in ("model.safetensors", "vocab.txt"):
        flip_last_byte(base / name)
        digests.add(pin("base"))
    (base / "config.json").write_text("{}")
    assert len(digests | {pin("base")}) == 4


def test_code_pickles_and_data_are_left_out(base):
    names = {path.name for path in base.iterdir()}
    for name in ("modeling.py", "pytorch_model.bin", "adapter_config.json", "patients.json", "notes.txt"):
        (base / name).write_text("{}")
    assert {path.name for path in locate("base", pin("base")).iterdir()} == names


@pytest.mark.parametrize(
    "name",
    [
        "../config.json",
        "/config.json",
        "1_a/../config.json",
        "a.py",
        "config.json\n",
        "../a.safetensors",
        "a/b.safetensors",
        "NUL.safetensors",
    ],
)
def test_manifest_rejects_other_names(name):
    manifest = Manifest((Entry(name, 2, "0" * 64),))
    with pytest.raises(ConfigError, match="may hold only"):
        Manifest.decode(manifest.encoded, manifest.digest)


@pytest.mark.parametrize(
    ("name", "content"),
    [
        ("model.safetensors", "no tensors"),
        ("model.safetensors.index.json", {"weight_map": {"weight": "vocab.txt"}}),
        ("config.json", {"transformers_weights": "../model.safetensors"}),
        ("tokenizer_config.json", {"vocab_file": "base/vocab.txt"}),
    ],
)
def test_invalid_contents_are_rejected(base, name, content):
    (base / name).write_text(json.dumps(content))
    with pytest.raises(ConfigError, match=f"{name} is invalid"):
        pin("base")


def test_digest_is_that_of_earlier_releases(tmp_path):
    names = ["1_Pooling/config.json", "chat_template.jinja", "model-00001-of-00001.safetensors", "spiece.model"]
    for name in [*names, "consolidated.safetensors", "onnx/config.json"]:
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text(name)

    digest = Manifest.scan(tmp_path).digest
    assert digest == "sha256:c11152719e8089ce59bdaa4a68ff41047940f4daff47fea8919e1168dae82a4e"


def test_index_names_the_weight_files(base):
    shard = rename_weights(base, "model.safetensors-00001-of-00001.safetensors")
    shutil.copy(shard, base / "patients.safetensors")

    stored = locate("base", pin("base"))
    assert list(stored.glob("*.safetensors")) == [stored / shard.name]

    manifest = Manifest.scan(stored)
    assert Manifest.decode(manifest.encoded, manifest.digest) == manifest


def test_received_weight_file_must_be_in_the_index(base):
    (entry,) = (entry for entry in Manifest.scan(base).entries if entry.name == "model.safetensors")
    (base / entry.name).rename(base / "other.safetensors")
    manifest = Manifest((entry._replace(name="other.safetensors"),))
    with pytest.raises(ConfigError, match="index does not list"):
        CheckpointStore(base.parent / "node").add(manifest, read_folder(base))


def test_damaged_copy_is_replaced_only_by_the_same_files(base):
    digest = pin("base")
    stored = locate("base", digest)
    flip_last_byte(stored / "vocab.txt")
    assert (locate("base", digest) / "vocab.txt").read_text() == "a\nb\n"

    shutil.rmtree(stored)
    flip_last_byte(base / "vocab.txt")
    with pytest.raises(CheckpointMissing, match="digest mismatch"):
        locate("base", digest)


def test_worker_looks_up_no_name(base, monkeypatch):
    digest = pin("base")
    monkeypatch.setenv("HANSA_CHECKPOINTS", str(base.parent / "node"))
    with pytest.raises(CheckpointMissing, match="approved"):
        locate("base", digest)


@pytest.mark.slow
def test_library_finds_only_the_listed_model_in_a_view(base):
    hub = pytest.importorskip("huggingface_hub")
    write_cached(base.parent / "hf", "lab/net", seed=1)
    pin("base")
    view = make_cache_view({"lab/net": pin("lab/net")})
    assert hub.try_to_load_from_cache("lab/net", "model.safetensors", cache_dir=view)
    assert hub.try_to_load_from_cache("base", "model.safetensors", cache_dir=view) is None


@pytest.mark.parametrize(("table", "expected"), [("", {"base": ""}), ("[checkpoints]", {})])
def test_plan_lists_the_tokenizer_by_default(table, expected):
    text = f'{PLAN}[data]\nsource = "text:notes.csv?tokenizer=base"\n{table}'
    assert plans.parse(text, {})[0].checkpoints == expected


def test_resumed_run_keeps_its_digest(base):
    plan, _ = plans.parse(f'{PLAN}[checkpoints]\nbase = ""', {})
    first = pin_checkpoints(plan)
    flip_last_byte(base / "vocab.txt")
    assert pin_checkpoints(plan).digest != first.digest
    assert pin_checkpoints(plan, stored_text=first.to_toml()).digest == first.digest


@pytest.mark.parametrize("checkpoints", [{"base": "main"}, {"hf:base": ""}, {"a\nb": ""}, ["base"]])
def test_invalid_table_is_rejected(checkpoints):
    with pytest.raises(PlanError, match="checkpoints"):
        hs.Plan(hs.FedAvg(rounds=1, cohort=2), hs.learners.Softmax(), checkpoints=checkpoints)


def test_sandbox_finds_a_digest_in_its_view(base, monkeypatch):
    digest = pin("./base")
    view = make_cache_view({"./base": digest})
    monkeypatch.setenv("HF_HUB_CACHE", str(view))
    monkeypatch.setenv("HANSA_CHECKPOINTS", str(base.parent / "hidden"))
    assert locate("./base", digest).is_relative_to(view)
