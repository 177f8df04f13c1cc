"""Sites with images and notes, and backbones that need no PyTorch: random projections of pixels and of letter counts."""

import json
from pathlib import Path

import numpy as np
import pandas as pd
from PIL import Image
from safetensors.numpy import save_file

import hansa as hs
from hansa.config.checkpoints import pin
from hansa.data.embedding import features
from hansa.data.embedding.encoder import Prepared

WIDTH = 12
SITES = ("north", "south", "west")
SECRET = "zq9xk7"
"""A part of every file name, subfolder and note."""
PRIVACY = 'privacy = { epsilon = 8, unit = "example" }'


class Projection:
    def __init__(self):
        self.seen = 0
        self.crops = False

    def prepare(self, cell):
        self.seen += 1
        if isinstance(cell, str):
            return Prepared(np.bincount([ord(letter) % 16 for letter in cell], minlength=16).astype(np.float32))
        pixels = cell.ravel() - 0.5
        if self.crops:
            pixels[:4] = 0
        return Prepared(pixels, is_truncated=self.crops)

    def get_batch_size(self, shape):
        return 1

    def encode(self, batch):
        weights = np.random.default_rng(0).normal(size=(16, WIDTH))
        weights[:, 0] = 0  # a dead unit
        return (batch @ weights).astype(np.float32)


def install_backbones(folder, monkeypatch):
    """Work in a folder with the checkpoints ``eye``, ``other-eye`` and ``ear``, and return their encoder."""
    monkeypatch.chdir(folder)
    monkeypatch.setenv("HANSA_CACHE", str(folder / "cache"))
    monkeypatch.setenv("HF_HUB_OFFLINE", "1")
    for name, config in {"eye": {"image_size": 4}, "other-eye": {"image_size": 5}, "ear": {"vocab_size": 16}}.items():
        Path(name).mkdir()
        Path(name, "config.json").write_text(json.dumps({"hidden_size": WIDTH, **config}))
        save_file({"weight": np.zeros(1)}, f"{name}/model.safetensors")

    encoder = Projection()
    monkeypatch.setattr(features, "_load", lambda *_: (encoder, WIDTH))
    return encoder


def write_site(name, people=40, images_each=1, root="sites"):
    """Write a class folder, and beside it a table with the same rows, which is returned."""
    rng = np.random.default_rng(list(name.encode()))
    rows = []
    for person in range(people):
        label, grey, word = ("dark", 70, "gloomy") if person < people / 2 else ("light", 180, "bright")
        for index in range(images_each):
            separator = "/" if images_each > 1 else "-"
            path = Path(root, name, label, f"{SECRET}-{person:03}{separator}{index}.png")
            path.parent.mkdir(parents=True, exist_ok=True)
            Image.fromarray(rng.integers(grey - 60, grey + 60, (4, 4)).astype(np.uint8)).save(path)
            note = f"{word} {word} {SECRET} {rng.integers(10**6)}"
            rows.append((path.relative_to(root).as_posix(), rng.integers(20, 90), note, label))

    table = pd.DataFrame(rows, columns=["path", "age", "note", "label"])
    table.to_csv(Path(root, f"{name}.csv"), index=False)
    return table


def make_plan(*settings, source="sites/*", embeddings=None, learner="softmax", protocol="fedavg"):
    embeddings = embeddings or {"path": "eye"}
    lines = [
        'name = "scans"',
        'target = "label"',
        f'protocol = {{ name = "{protocol}", rounds = 4 }}',
        f'learner.name = "{learner}"',
        'aggregation = [{ name = "secure_sum" }]',
        f'data.source = "{source}"',
        *(f'embeddings.{column} = "hf:{name}"' for column, name in embeddings.items()),
        *(f'checkpoints.{name} = "{pin(name)}"' for name in set(embeddings.values())),
        *settings,
    ]
    return hs.plan.parse("\n".join(lines), {})[0]


def list_leaks(folder):
    """Return the files below a folder that quote a path or a note."""
    return [path for path in Path(folder).rglob("*") if path.is_file() and SECRET.encode() in path.read_bytes()]
