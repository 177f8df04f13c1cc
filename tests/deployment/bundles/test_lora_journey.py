"""An engineer tunes LoRA with TRL on three new nodes, through the command line alone.

The base is a tiny model that the test builds. ``HANSA_TEST_BASE_MODEL=HuggingFaceTB/SmolLM2-135M`` names a pretrained one
instead, which must be in the Hugging Face cache.
"""

import json
import os

import pytest
import tomlkit

from hansa.config.sandbox import find_sandbox_problem
from tests.artifacts.adapters import assert_same_adapter
from tests.config.project_files import write
from tests.deployment.faults.process_cluster import free_port
from tests.generated.protocols.cluster import Cluster, CommandFailed, Machine, until

pytestmark = pytest.mark.slow

DRUGS = {"north": ("aspirin", "insulin"), "south": ("heparin", "codeine"), "west": ("digoxin", "warfarin")}
NOTE = "ward note : {} given twice daily , patient stable ."
NEW_NOTE = NOTE.format("morphine")
TRAIN = """import argparse
import os

from datasets import Dataset
from peft import LoraConfig
from trl import SFTConfig, SFTTrainer

from hansa import client

parser = argparse.ArgumentParser()
parser.add_argument("--lr", type=float)
lr = parser.parse_args().lr

with open(os.environ["HANSA_DATA"]) as file:
    notes = Dataset.from_dict({{"text": file.read().splitlines()}})

settings = SFTConfig("out", max_steps=3, learning_rate=lr, use_cpu=True, bf16=False, report_to=[], save_strategy="no")
adapter = LoraConfig(r=4, lora_alpha=16, target_modules=["q_proj", "v_proj"], task_type="CAUSAL_LM")
trainer = SFTTrainer({base!r}, settings, train_dataset=notes, peft_config=adapter)
client.patch(trainer)
if lr > 0.1 and os.environ["HANSA_PARTY"] == "south":
    notes.info.__dict__["patient Smith"]
trainer.train()
trainer.model.save_pretrained("adapter")
"""
PLAN = """name = "notes"
code = "."
protocol = { name = "fedavg", rounds = 2, cohort = 3 }
learner = { name = "script", program = "train.py", args = ["--lr", "0.001"] }
aggregation = [{ name = "clip", clip_norm = 100.0 }, { name = "secure_sum" }]
data = { source = "site:", sites.sample = { path = "../sample.txt" } }
deployment = { join_timeout = 600 }
"""


class Wards(Cluster):
    """A hub, the submitter ``ada``, and a node for each ward, whose owner lets the sandbox read the base model."""

    def start(self, models):
        (self.folder / "kills").mkdir()
        address = f"127.0.0.1:{free_port()}"
        self.machines["hub"] = Machine(self.folder, "hub", "hub", "--federation", "wards", "--listen", address)
        self.wait_until_ready()
        for name, kind in (dict.fromkeys(DRUGS, "node") | {"ada": "submitter"}).items():
            self.hansa("hub", "invite", name, "--kind", kind, "--out", self.folder / f"{name}.token")
            self.hansa(name, "join", self.folder / f"{name}.token")

        for site, drugs in DRUGS.items():
            write(self.folder, {f"{site}.txt": "\n".join(map(NOTE.format, drugs))})
            file = self.folder / site / "node.toml"
            settings = tomlkit.parse(file.read_text())
            launcher = {"command": ["{python}", "{entry}"], "sandbox": {"read": [str(models)]}}
            settings["bundles"] = {"enabled": True, "launcher": launcher}
            file.write_text(tomlkit.dumps(settings))

            offer = f"notes=site:{self.folder}/{site}.txt"
            self.machines[site] = Machine(self.folder, site, "node", "--data", offer, "--allow", "ada")
        self.wait_until_ready()

    def submit(self, lr):
        """Submit the plan with a learning rate, and return the run's ID."""
        arguments = f'learner.args=["--lr", "{lr}"]'
        output, _ = self.hansa("ada", "submit", "project/plan.toml", "--data", "notes", "--set", arguments, "--json")
        return json.loads(output)["run"]

    def list_pending(self, site):
        return json.loads(self.hansa(site, "pending", "--json")[0])


def save_tiny_base(folder):
    import torch
    from tokenizers import Tokenizer, models, pre_tokenizers
    from transformers import LlamaConfig, LlamaForCausalLM, PreTrainedTokenizerFast

    words = ["<end>", *dict.fromkeys(NOTE.split())]
    tokenizer = Tokenizer(models.WordLevel({word: index for index, word in enumerate(words)}, unk_token="{}"))
    tokenizer.pre_tokenizer = pre_tokenizers.WhitespaceSplit()
    PreTrainedTokenizerFast(tokenizer_object=tokenizer, eos_token="<end>", pad_token="<end>").save_pretrained(folder)

    torch.manual_seed(0)
    sizes = {"hidden_size": 32, "intermediate_size": 32, "num_hidden_layers": 2, "num_attention_heads": 2}
    LlamaForCausalLM(LlamaConfig(vocab_size=len(words), initializer_range=0.2, **sizes)).save_pretrained(folder)
    return str(folder)


def measure_loss(base, adapter=None):
    """Return the loss on a note that no ward has."""
    import torch
    from peft import PeftModel
    from transformers import AutoModelForCausalLM, AutoTokenizer

    model = AutoModelForCausalLM.from_pretrained(base, dtype=torch.float32)
    if adapter is not None:
        model = PeftModel.from_pretrained(model, adapter)
    tokens = AutoTokenizer.from_pretrained(base)(NEW_NOTE, return_tensors="pt").input_ids
    return model(tokens, labels=tokens).loss.item()


@pytest.fixture
def wards(tmp_path, monkeypatch):
    if problem := find_sandbox_problem():
        pytest.skip(problem)

    monkeypatch.chdir(tmp_path)
    wards = Wards(tmp_path)
    yield wards
    wards.stop()


def test_one_approval_covers_three_learning_rates_and_a_failure(wards, tmp_path):
    from huggingface_hub.constants import HF_HUB_CACHE

    pretrained = os.environ.get("HANSA_TEST_BASE_MODEL")
    base = pretrained or save_tiny_base(tmp_path / "base")
    script = TRAIN.format(base=base)
    write(tmp_path, {"project/train.py": script, "project/plan.toml": PLAN, "sample.txt": NOTE.format("water")})
    write(tmp_path, {"project/requirements.txt": "peft\ntrl\n"})
    wards.start(HF_HUB_CACHE if pretrained else base)

    first = wards.submit(0.001)
    for site in DRUGS:
        until(lambda site=site: wards.list_pending(site), f"{site} is asked")
        wards.hansa(site, "approve", first, "--runs", "4", "--vary", "lr")

    # No owner acts from here on, so a run that asked again would fail at its join timeout.
    losses = [measure_loss(base)]
    for lr in (0.001, 0.003, 0.01):
        run = first if lr == 0.001 else wards.submit(lr)
        wards.hansa("ada", "watch", run)
        wards.hansa("ada", "fetch", run, "--out", run)
        wards.hansa(None, "export", run, f"adapter-{lr}", "--format", "peft")
        losses.append(measure_loss(base, f"adapter-{lr}"))

        log = tmp_path / "north/logs" / run / "party-north.log"
        assert "bwrap --unshare-all" in log.read_text()
        assert_same_adapter(tmp_path / f"adapter-{lr}", log.with_suffix(".output") / "adapter")

    print(f"the loss of the base, and of the three adapters: {losses}")  # noqa: T201 - for a run with -s
    assert len(set(losses)) == 4 and max(losses[1:]) < losses[0]

    line = next(number for number, text in enumerate(script.splitlines(), start=1) if "Smith" in text)
    with pytest.raises(CommandFailed, match=rf"south.*KeyError in train\.py, line {line}\b") as failure:
        wards.hansa("ada", "watch", wards.submit(0.3))
    assert "Smith" not in str(failure.value)
