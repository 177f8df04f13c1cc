"""Each kind of backbone computes on the device that "auto" selects. test_encoders.py runs these on a second device."""

from pathlib import Path

import numpy as np
import pytest
import torch
from huggingface_hub import try_to_load_from_cache

from hansa.config.checkpoints import pin
from hansa.core.backbone import BackboneRef
from hansa.data.embedding.features import embed
from hansa.learners.torch.backbones import loading
from tests.data.embedding.tiny_backbones import save_image_model, save_text_model, write_images
from tests.learners.second_device import DEVICE


@pytest.mark.parametrize("family", ["dinov2", "resnet", "text", "timm"])
def test_features_equal_those_of_the_cpu(tmp_path, monkeypatch, family):
    folder = tmp_path
    cells = write_images(tmp_path / "images", 2)
    if family == "text":
        save_text_model(folder)
        cells = ["good food", "very bad " * 20]
    elif family == "timm":
        file = try_to_load_from_cache("timm/resnet18.a1_in1k", "model.safetensors")
        if not isinstance(file, str):
            pytest.skip("make install downloads the model")
        folder = Path(file).parent
    else:
        save_image_model(folder, family)

    ref = BackboneRef(str(folder), pin(str(folder)))
    expected = embed(ref, cells, cache=None, independent_rows=True, whole=True, device="cpu").features

    monkeypatch.setattr(loading, "resolve_device", lambda _, name: torch.device({"auto": DEVICE}[name]))
    devices = set()
    with torch.nn.modules.module.register_module_forward_pre_hook(
        lambda module, _: devices.update(parameter.device.type for parameter in module.parameters())
    ):
        features = embed(ref, cells, cache=None, independent_rows=True, whole=True).features

    assert devices == {DEVICE}
    np.testing.assert_allclose(features, expected, atol=1e-4)
