"""Frozen backbones, as a plan's embeddings and as the base of ``Pretrained``."""

import json
from pathlib import Path

import numpy as np
import pytest
import torch

import hansa as hs
from hansa.config.checkpoints import pin
from hansa.core.backbone import BackboneRef
from hansa.data.embedding.features import embed
from hansa.learners import Pretrained
from tests.gpu.device import ROUNDING, assert_same_on_both
from tests.gpu.networks import with_batch_norm
from tests.gpu.runs import simulate, summarize


@pytest.fixture
def tiny_backbones():
    pytest.importorskip("transformers")
    from tests.data.embedding import tiny_backbones

    return tiny_backbones


def assert_embeds_alike(folder, cells):
    """Compare the features of the CPU with those of the device that the default selects."""
    backbone = BackboneRef(str(folder), pin(str(folder)))

    def compute(device):
        settings = {"device": "cpu"} if device == "cpu" else {}
        return embed(backbone, cells, cache=None, independent_rows=True, whole=True, **settings).features

    assert_same_on_both(compute, tolerance=1e-4 * ROUNDING)


@pytest.mark.parametrize("family", ["dinov2", "resnet"])
def test_image_backbone(family, tiny_backbones, tmp_path):
    tiny_backbones.save_image_model(tmp_path, family)
    assert_embeds_alike(tmp_path, tiny_backbones.write_images(tmp_path / "images", 2))


def test_text_backbone(tiny_backbones, tmp_path):
    tiny_backbones.save_text_model(tmp_path)
    assert_embeds_alike(tmp_path, ["good food", "very bad " * 20])


def test_pretrained_resnet_of_timm(tiny_backbones, tmp_path):
    from huggingface_hub import try_to_load_from_cache

    file = try_to_load_from_cache("timm/resnet18.a1_in1k", "model.safetensors")
    if not isinstance(file, str):
        pytest.skip("make install downloads the model")
    assert_embeds_alike(Path(file).parent, tiny_backbones.write_images(tmp_path, 2))


@pytest.mark.real_gpu
@pytest.mark.parametrize("architecture", ["resnet18", "test_vit"])
def test_backbone_of_timm(architecture, tiny_backbones, tmp_path):
    """Hansa builds a plain ResNet by itself, and leaves other architectures to timm."""
    timm = pytest.importorskip("timm")
    from safetensors.torch import save_file

    torch.manual_seed(0)
    model = timm.create_model(architecture)
    save_file(model.state_dict(), tmp_path / "model.safetensors")
    config = {"architecture": architecture, "num_features": model.num_features, "pretrained_cfg": model.pretrained_cfg}
    (tmp_path / "config.json").write_text(json.dumps(config))

    assert_embeds_alike(tmp_path, tiny_backbones.write_images(tmp_path / "images", 2))


def test_head_on_a_module():
    def compute(device):
        learner = Pretrained(base=with_batch_norm, device=device)
        return summarize(simulate(hs.FedAvg(rounds=2, cohort=2), learner))

    assert_same_on_both(compute)


@pytest.mark.real_gpu
def test_head_on_a_transformer(tiny_backbones, tmp_path):
    tiny_backbones.save_text_model(tmp_path)
    tokens = np.random.default_rng(0).integers(5, 10, (24, 6))

    def compute(device):
        data = hs.data.arrays(tokens, tokens[:, 0] % 2).partition(hs.data.IID(), parties=2)
        learner = Pretrained(base=f"hf:{tmp_path}", device=device)
        return summarize(simulate(hs.FedAvg(rounds=2, cohort=2), learner, data))

    assert_same_on_both(compute)
