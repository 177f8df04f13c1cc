"""What the core needs of a loaded backbone, and what a checkpoint's settings say about it without PyTorch."""

from __future__ import annotations

import json
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, Final, Literal, NamedTuple, Protocol, TypeAlias

from hansa.core.services import Service
from hansa.core.tensor import Array
from hansa.errors import ConfigError

Kind: TypeAlias = Literal["image", "text"]

_WIDTH_SETTINGS: Final = (
    "num_features",
    "neck_hidden_sizes",
    "hidden_sizes",
    "hidden_size",
    "dim",
    "d_model",
    "n_embd",
)
"""The names that architectures give to the width of their last layer, or to a list that ends in it, by precedence."""


class Prepared(NamedTuple):
    """The input of a network for one row, and whether it lacks the edges of an image or the end of a long text."""

    values: Array
    is_truncated: bool = False


class Encoder(Protocol):
    """A frozen network with its preprocessing."""

    def prepare(self, cell: Any) -> Prepared:
        """Return the input for one image or text, or raise a ``DataError``."""

    def get_batch_size(self, shape: tuple[int, ...]) -> int:
        """Return the number of inputs of this shape in a batch."""

    def encode(self, batch: Array) -> Array:
        """Return the features of stacked inputs: float32, of shape (rows, width)."""


LOAD_ENCODER: Final[Service[Callable[[str, Path, str, bool], Encoder]]] = Service(
    "hansa.learners.torch.backbones.loading"
)
"""Loads a checkpoint, given its name, its folder, a device, and whether it is to read all of an image or a text."""


def read_settings(path: Path) -> dict[str, Any]:
    """Return a checkpoint's JSON file, or an empty table if it has no such file."""
    if not path.is_file():
        return {}

    try:
        settings = json.loads(path.read_bytes())
    except ValueError:
        settings = None
    if not isinstance(settings, dict):
        raise ConfigError(f"the checkpoint's {path.name} is not a JSON object")
    return settings


def detect_kind(name: str, folder: Path) -> Kind:
    """Return what a checkpoint reads. One with two towers, such as CLIP, reads images."""
    config = read_settings(folder / "config.json")
    if _has_any(config, ("pretrained_cfg", "vision_config", "num_channels", "image_size")):
        return "image"

    # Speech models have a vocabulary too.
    if "vocab_size" in config and not (folder / "preprocessor_config.json").exists():
        return "text"
    raise ConfigError(f"the backbone {name!r} is neither an image encoder nor a text encoder of transformers or timm")


def read_width(folder: Path) -> int | None:
    """Return the number of features, or None if the checkpoint's settings do not state it."""
    config = read_settings(folder / "config.json")
    tower = config.get("vision_config") or config
    for setting in _WIDTH_SETTINGS:
        width = tower.get(setting)
        if isinstance(width, list) and width:
            width = width[-1]
        if isinstance(width, int):
            return width
    return None


def _has_any(config: dict[str, Any], settings: Sequence[str]) -> bool:
    return any(setting in config for setting in settings)
