"""A bundled model trains on images and texts at the nodes as it does in a simulation."""

import json
from dataclasses import replace

import numpy as np
import pytest
from PIL import Image

import hansa as hs
from hansa.deployment.worker.data.binding import Binding
from tests.config.project_files import write
from tests.deployment.bundles.projects import CONFINED_IF_POSSIBLE, FEDAVG, finish, review, start, submit
from tests.deployment.federation import DATA, drive

pytestmark = pytest.mark.slow

MODELS = """
from torch import nn

def folder():
    return nn.Sequential(nn.Flatten(), nn.Dropout(0.2), nn.Linear(48, 2))

class text(nn.Module):
    def __init__(self):
        super().__init__()
        self.embedding = nn.Embedding(4, 2)

    def forward(self, input_ids, attention_mask):
        return (self.embedding(input_ids) * attention_mask[..., None]).sum(dim=1)
"""


def write_images(folder, rng):
    for index in range(40):
        file = folder / "ab"[index % 2] / f"{index}.png"
        file.parent.mkdir(parents=True, exist_ok=True)
        Image.fromarray(rng.integers(0, 256, (9, 9), np.uint8)).save(file)
    return f"folder:{folder}?size=4&augment=crop,flip"


def write_texts(folder, rng):
    from tokenizers import Tokenizer, models, pre_tokenizers
    from transformers import PreTrainedTokenizerFast

    tokenizer = Tokenizer(models.WordLevel({"a": 0, "b": 1, "c": 2, "pad": 3}, "pad"))
    tokenizer.pre_tokenizer = pre_tokenizers.Whitespace()
    PreTrainedTokenizerFast(tokenizer_object=tokenizer, pad_token="pad").save_pretrained(folder / "words")

    records = [{"text": " ".join(rng.choice(list("abc"), 1 + row % 5)), "label": "xy"[row % 2]} for row in range(40)]
    write(folder, {"notes.jsonl": "\n".join(map(json.dumps, records))})
    return f"text:{folder}/notes.jsonl?tokenizer={folder}/words&task=classification"


@pytest.mark.parametrize("write_data", [write_images, write_texts])
def test_nodes_train_the_model_of_the_simulation(tmp_path, write_data):
    source = write_data(tmp_path / "data", np.random.default_rng(0))
    scheme, _, _ = source.partition(":")
    plan = f"""{FEDAVG}learner = {{ name = "torch", model = "network:{scheme}", batch_size = 4 }}
    data = {{ source = "{source}", test = 0.0, sites = {{ node-0 = {{}}, node-1 = {{}} }} }}"""
    project = write(tmp_path / "project", {"network.py": MODELS, "plan.toml": plan})

    async def scenario():
        async with start(tmp_path, CONFINED_IF_POSSIBLE) as fed:
            for node in fed.nodes.values():
                policy = replace(
                    node.settings.policy, allowed_models=("hf:*", "sha256:*")
                )  # the plan pins its tokenizer
                node.settings = replace(node.settings, data={DATA: Binding(source, test=0.0)}, policy=policy)
            run = await submit(fed, project)
            await review(fed, run)
            return await finish(fed, run)

    simulated = hs.simulate(project / "plan.toml").params
    np.testing.assert_allclose(drive(scenario(), patience=600.0).flat, simulated.flat, atol=1e-6)


@pytest.mark.parametrize("write_data", [write_images, write_texts])
def test_held_out_examples_survive_packing(tmp_path, write_data):
    from hansa.data.lazy.portable import pack_data, unpack_data

    source = write_data(tmp_path, np.random.default_rng(0))
    held_out = hs.data.load(source).partition(hs.data.IID(), parties=2).shard(1).test
    unpacked = unpack_data(pack_data(held_out).encoded)

    assert len(unpacked) == 4
    assert repr(list(unpacked.open())) == repr(list(held_out.open()))
