"""LoRA and a text source read the pinned files, whatever becomes of their folder."""

import shutil

import pytest

import hansa as hs
from hansa.deployment.worker.data.binding import PLAN, UNAPPROVED, Binding
from hansa.deployment.worker.setup import measure_binding
from hansa.plan.plan import pin_checkpoints
from tests.config.tiny_checkpoint import go_offline

pytestmark = pytest.mark.slow

TEXT = """
protocol = { name = "fedavg", rounds = 1, cohort = 2 }
learner = { name = "torch", model = { name = "lora", base = "hf:./tiny", classes = 2 } }
data = { source = "text:notes.csv?tokenizer=./tiny", parties = 2, partition = { name = "iid" } }
"""


@pytest.fixture
def plan(tmp_path, monkeypatch):
    transformers = pytest.importorskip("transformers")
    go_offline(monkeypatch, tmp_path)
    config = transformers.BertConfig(vocab_size=7, hidden_size=8, num_hidden_layers=1, num_attention_heads=1)
    transformers.BertModel(config).save_pretrained(tmp_path / "tiny")
    (tmp_path / "tiny" / "vocab.txt").write_text("[PAD]\n[UNK]\n[CLS]\n[SEP]\n[MASK]\ngood\nbad\n")
    (tmp_path / "notes.csv").write_text("text,label\n" + "good,y\nbad,n\n" * 20)
    (tmp_path / "plan.toml").write_text(TEXT)

    pinned = pin_checkpoints(hs.Plan.load(tmp_path / "plan.toml"))
    shutil.rmtree(tmp_path / "tiny")
    return pinned


def test_simulation_and_export_need_only_the_store(plan, tmp_path):
    run = hs.simulate(plan, workers=1)
    run.save_pretrained(tmp_path / "adapter")
    assert '"./tiny"' in (tmp_path / "adapter" / "adapter_config.json").read_text()


def test_only_the_review_after_approval_needs_the_files(plan, tmp_path, monkeypatch):
    monkeypatch.setenv("HANSA_CHECKPOINTS", str(tmp_path / "node"))
    entries = {**Binding(f"text:{tmp_path / 'notes.csv'}").plain({}), PLAN: [plan.to_toml(), []]}
    assert measure_binding({**entries, UNAPPROVED: True}).train_rows > 0
    assert "is missing or damaged" in str(measure_binding(entries))
