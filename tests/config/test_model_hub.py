"""A model is pinned from the model hub or its cache only if it is complete, and a refusal gives its remedy."""

import shutil
import socket
import subprocess
import sys
import threading

import pytest
from huggingface_hub import constants

from hansa.config.checkpoints import locate, model_hub, pin
from hansa.errors import ConfigError
from tests.config.mock_model_hub import COMMIT, MockModelHub
from tests.config.tiny_checkpoint import go_offline, rename_weights, write_cached, write_checkpoint

QWEN_SHARD = "model.safetensors-00001-of-00001.safetensors"
GATED = (401, {"X-Error-Code": "GatedRepo"})


def use_endpoint(monkeypatch, url):
    monkeypatch.setenv("HF_ENDPOINT", url)
    monkeypatch.setattr(constants, "ENDPOINT", url)
    monkeypatch.setattr(constants, "HUGGINGFACE_CO_URL_TEMPLATE", url + "/{repo_id}/resolve/{revision}/{filename}")


@pytest.fixture
def hub(tmp_path, monkeypatch):
    go_offline(monkeypatch, tmp_path)
    published = write_checkpoint(tmp_path / "published")
    (published / "chat_template.jinja").write_text("{{ messages }}")

    with MockModelHub(published) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        use_endpoint(monkeypatch, server.url)
        monkeypatch.setenv("NO_PROXY", "127.0.0.1")
        monkeypatch.setenv("no_proxy", "127.0.0.1")
        monkeypatch.setenv("HF_TOKEN", "dummy")
        monkeypatch.setenv("HF_HUB_OFFLINE", "0")
        monkeypatch.setattr(constants, "HF_HUB_OFFLINE", False)
        yield server
        server.shutdown()


@pytest.fixture(params=["offline", "refused", "silent", "broken"])
def lose_hub(request, hub, monkeypatch):
    """Return a function that makes the model hub unavailable."""
    with socket.socket() as port:
        port.bind(("127.0.0.1", 0))

        def lose():
            if request.param == "offline":
                monkeypatch.setattr(constants, "HF_HUB_OFFLINE", True)
            elif request.param == "broken":
                hub.refusals[""] = (500, {})
            else:
                use_endpoint(monkeypatch, f"http://127.0.0.1:{port.getsockname()[1]}")

            if request.param == "silent":
                port.listen()
                monkeypatch.setattr(model_hub, "_TIMEOUT", 0.1)

        yield lose


@pytest.mark.parametrize("shard", [None, "model-00001-of-00001.safetensors", QWEN_SHARD])
def test_only_the_files_of_the_checkpoint_are_downloaded(hub, shard):
    if shard:
        rename_weights(hub.folder, shard)
    (hub.folder / "1_Pooling").mkdir()
    (hub.folder / "1_Pooling" / "config.json").write_text("{}")
    expected = {path.name for path in hub.folder.iterdir() if path.is_file()} | {"1_Pooling/config.json"}

    (hub.folder / "onnx").mkdir()
    for name in ("consolidated.safetensors", "pytorch_model.bin", "modeling.py", "onnx/config.json"):
        (hub.folder / name).write_text("{}")

    assert pin("lab/net") == pin(str(hub.folder))
    assert set(hub.downloads) == expected


def test_cached_model_is_pinned_without_download_or_output(hub, capfd):
    digest = pin("lab/net")
    hub.downloads.clear()
    capfd.readouterr()

    assert pin("lab/net") == digest
    assert not hub.downloads
    assert capfd.readouterr() == ("", "")


@pytest.mark.parametrize("missing", ["chat_template.jinja", QWEN_SHARD])
def test_unfinished_download_is_never_pinned(hub, lose_hub, missing):
    rename_weights(hub.folder, QWEN_SHARD)
    hub.refusals[missing] = (400, {})
    for _ in range(2):
        with pytest.raises(ConfigError, match="status 400"):
            pin("lab/net")

    lose_hub()
    with pytest.raises(ConfigError, match=r"cache lacks some of its files|its files are not cached"):
        pin("lab/net")


def test_partial_cache_of_another_program_is_completed(hub, tmp_path):
    snapshot = write_cached(tmp_path / "hf", "lab/net")
    snapshot.rename(snapshot.with_name(COMMIT))
    (snapshot.parents[1] / "refs" / "main").write_text(COMMIT)

    assert pin("lab/net") == pin(str(hub.folder))
    assert set(hub.downloads) == {"chat_template.jinja"}


def test_complete_download_needs_no_hub(hub, lose_hub):
    rename_weights(hub.folder, QWEN_SHARD)
    digest = pin("lab/net")
    lose_hub()
    assert pin("lab/net") == digest


def test_cache_without_a_list_of_files_needs_no_hub(lose_hub, tmp_path):
    snapshot = write_cached(tmp_path / "hf", "lab/net")
    lose_hub()
    assert pin("lab/net") == pin(str(snapshot))


def test_uncached_model_says_why_the_hub_is_unavailable(lose_hub, request):
    reasons = {"offline": "unset HF_HUB_OFFLINE", "refused": "refused", "silent": "timed out", "broken": "status 500"}
    lose_hub()
    with pytest.raises(ConfigError, match=f"not cached.*{reasons[request.node.callspec.params['lose_hub']]}"):
        pin("lab/net")


@pytest.mark.parametrize(
    ("name", "refusals", "remedy"),
    [
        ("lab/net", {"config.json": GATED}, "is gated, so accept its terms .* or set HF_TOKEN$"),
        ("lab/typo", {}, "check the spelling"),
        ("lab/net@v9", {}, "no such revision"),
        ("lab/net", {"": (401, {"X-Error-Message": "Invalid credentials in Authorization header"})}, "your token"),
        (
            "lab/net",
            {"config.json": (403, {"X-Error-Message": "Enable access to gated repositories"})},
            "Enable access",
        ),
        ("./absent", {}, "no such folder"),
    ],
)
def test_refusal_gives_its_remedy(hub, name, refusals, remedy):
    hub.refusals = refusals
    with pytest.raises(ConfigError, match=remedy):
        pin(name)


def test_name_in_a_model_file_is_downloaded_without_the_token(hub, tmp_path):
    digest = pin("lab/net")
    assert hub.tokens == {"Bearer dummy"}

    shutil.rmtree(tmp_path / "hf")
    shutil.rmtree(tmp_path / "cache")
    hub.tokens.clear()
    assert (locate("lab/net", digest) / "chat_template.jinja").is_file()
    assert hub.tokens == {None}


LOAD = """
import pytest, transformers
from hansa.errors import ConfigError
from hansa.learners.torch.model.hf_checkpoint import Checkpoint

transformers.AutoModel.from_pretrained("lab/net")
transformers.AutoTokenizer.from_pretrained("lab/net")
with pytest.raises(ConfigError, match="is gated, so .* or set HF_TOKEN$"):
    Checkpoint("hf:lab/gated").config()
"""


@pytest.mark.slow
def test_download_of_transformers_is_pinned_offline_and_its_refusal_is_explained(hub, monkeypatch):
    transformers = pytest.importorskip("transformers")
    shutil.rmtree(hub.folder)
    config = transformers.BertConfig(vocab_size=7, hidden_size=8, num_hidden_layers=1, num_attention_heads=1)
    transformers.BertModel(config).save_pretrained(hub.folder, max_shard_size="100KB")
    (hub.folder / "vocab.txt").write_text("[PAD]\n[UNK]\n[CLS]\n[SEP]\n[MASK]\ngood\nbad\n")
    (hub.folder / "README.md").write_text("A model card")

    hub.refusals["/lab/gated/resolve/main/config.json"] = GATED
    hub.refusals["/lab/gated/revision/main"] = GATED
    subprocess.run([sys.executable, "-c", LOAD], check=True, timeout=120)

    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", True)
    assert pin("lab/net") == pin(str(hub.folder))
