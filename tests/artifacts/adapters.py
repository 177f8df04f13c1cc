"""Compares two folders that hold a LoRA adapter."""

import json

import numpy as np
from safetensors.numpy import load_file


def assert_same_adapter(exported, saved):
    tensors, expected = (load_file(folder / "adapter_model.safetensors") for folder in (exported, saved))
    np.testing.assert_equal(tensors, expected)
    assert any(tensor.any() for name, tensor in tensors.items() if "lora_B" in name)

    config, expected = (json.loads((folder / "adapter_config.json").read_text()) for folder in (exported, saved))
    assert config == expected | {"target_modules": sorted(expected["target_modules"]), "inference_mode": True}
