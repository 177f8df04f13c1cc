"""A checkpoint that no ML library is needed to write."""

import json

import numpy as np
from huggingface_hub import constants
from safetensors.numpy import load_file, save_file


def write_checkpoint(folder, seed=0, size=100):
    folder.mkdir(parents=True)
    save_file({"weight": np.random.default_rng(seed).random(size)}, folder / "model.safetensors")
    (folder / "config.json").write_text('{"model_type": "bert"}')
    (folder / "vocab.txt").write_text("a\nb\n")
    return folder


def rename_weights(folder, name):
    index = {"metadata": {}, "weight_map": dict.fromkeys(load_file(folder / "model.safetensors"), name)}
    (folder / "model.safetensors.index.json").write_text(json.dumps(index))
    return (folder / "model.safetensors").rename(folder / name)


def write_cached(hf_home, repository, **settings):
    model = hf_home / "hub" / f"models--{repository.replace('/', '--')}"
    (model / "refs").mkdir(parents=True)
    (model / "refs" / "main").write_text("c" * 40)
    return write_checkpoint(model / "snapshots" / ("c" * 40), **settings)


def go_offline(monkeypatch, folder):
    monkeypatch.setenv("HF_HUB_OFFLINE", "1")
    monkeypatch.delenv("HF_HUB_CACHE", raising=False)
    for variable, name in (("HF_HOME", "hf"), ("HANSA_CACHE", "cache"), ("HANSA_HOME", "home")):
        monkeypatch.setenv(variable, str(folder / name))

    # The library has read these variables when it was imported.
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", True)
    monkeypatch.setattr(constants, "HF_HUB_CACHE", str(folder / "hf" / "hub"))


def flip_last_byte(path):
    content = path.read_bytes()
    path.write_bytes(content[:-1] + bytes([content[-1] ^ 1]))
