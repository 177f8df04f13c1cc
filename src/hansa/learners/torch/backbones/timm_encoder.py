"""Encoders for the checkpoints of ``timm``.

timm needs torchvision, which must match the build of PyTorch. Its plain ResNets are the same networks as those of
``transformers`` under other names, so they load without either.
"""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, Final, TypeAlias, final

import numpy as np
import torch
import transformers
from PIL import Image
from safetensors.torch import load_file

from hansa.core.tensor import Array
from hansa.data.embedding.encoder import Prepared
from hansa.errors import ConfigError, MissingExtra
from hansa.learners.torch.backbones.resizing import WHITE, resize_planes, to_planes
from hansa.learners.torch.backbones.transformers_encoders import IMAGES_PER_BATCH
from hansa.learners.torch.model.device import disable_tf32

Forward: TypeAlias = Callable[[torch.Tensor], torch.Tensor]

_PLAIN_RESNETS: Final = {
    "resnet18": ("basic", [2, 2, 2, 2]),
    "resnet34": ("basic", [3, 4, 6, 3]),
    "resnet50": ("bottleneck", [3, 4, 6, 3]),
    "resnet101": ("bottleneck", [3, 4, 23, 3]),
    "resnet152": ("bottleneck", [3, 8, 36, 3]),
}
"""The kind of block, and the number of blocks in each stage."""
_STAGE_WIDTHS: Final = {"basic": [64, 128, 256, 512], "bottleneck": [256, 512, 1024, 2048]}
_BLOCK_LAYERS: Final = {
    "conv1": "layer.0.convolution",
    "bn1": "layer.0.normalization",
    "conv2": "layer.1.convolution",
    "bn2": "layer.1.normalization",
    "conv3": "layer.2.convolution",
    "bn3": "layer.2.normalization",
    "downsample.0": "shortcut.convolution",
    "downsample.1": "shortcut.normalization",
}
_STEM_LAYERS: Final = {"conv1": "embedder.embedder.convolution", "bn1": "embedder.embedder.normalization"}


@final
class TimmEncoder:
    """Gives the input of a timm model's classifier, for images that are prepared as its ``pretrained_cfg`` says.

    With ``whole``, an image is not cropped, but resized to the network's input, whatever its aspect ratio.
    """

    def __init__(
        self, name: str, folder: Path, config: Mapping[str, Any], device: torch.device, *, whole: bool = False
    ) -> None:
        settings = config["pretrained_cfg"]
        self._channels, self._height, self._width = settings["input_size"]
        self._crop_fraction = settings.get("crop_pct") or 0.875
        self._crop_mode = settings.get("crop_mode", "center")
        self._resample = Image.Resampling[settings.get("interpolation", "bicubic").upper()]
        self._mean = WHITE * np.array(settings["mean"], np.float32).reshape(-1, 1, 1)
        self._std = WHITE * np.array(settings["std"], np.float32).reshape(-1, 1, 1)
        self._device = device
        self._whole = whole

        weights = load_file(folder / "model.safetensors")
        is_unmodified = not config.get("model_args") and config.get("global_pool", "avg") == "avg"
        if config["architecture"] in _PLAIN_RESNETS and is_unmodified:
            self._forward = _load_resnet(config["architecture"], weights, device)
        else:
            self._forward = _load_with_timm(name, config, weights, device)

    def prepare(self, cell: Array) -> Prepared:
        """Resize, normalize and crop an image."""
        planes = to_planes(cell, self._channels)
        height, width = self._choose_size(*planes.shape[1:])
        planes = (resize_planes(planes, height, width, self._resample) - self._mean) / self._std

        # The mode "border" leaves a margin, which gets the mean colour.
        extra_rows = max(self._height - height, 0)
        extra_columns = max(self._width - width, 0)
        if extra_rows or extra_columns:
            planes = np.pad(planes, [(extra // 2, extra - extra // 2) for extra in (0, extra_rows, extra_columns)])

        top = round((planes.shape[1] - self._height) / 2)
        left = round((planes.shape[2] - self._width) / 2)
        cropped = planes[:, top : top + self._height, left : left + self._width].copy()
        return Prepared(cropped, is_truncated=height > self._height or width > self._width)

    def get_batch_size(self, shape: tuple[int, ...]) -> int:
        """Return the number of images in a batch."""
        return IMAGES_PER_BATCH

    def encode(self, batch: Array) -> Array:
        """Return the features of prepared images."""
        with torch.inference_mode(), disable_tf32():
            return self._forward(torch.from_numpy(batch).to(self._device)).cpu().numpy()

    def _choose_size(self, height: int, width: int) -> tuple[int, int]:
        """Return an image's size before the crop."""
        if self._whole:
            return self._height, self._width

        frame_height = math.floor(self._height / self._crop_fraction)
        frame_width = math.floor(self._width / self._crop_fraction)
        if self._crop_mode == "squash":
            return frame_height, frame_width

        if self._crop_mode == "border":
            ratio = max(height / frame_height, width / frame_width)
        elif frame_height != frame_width:
            ratio = min(height / frame_height, width / frame_width)
        else:  # only here does timm round down
            shorter = min(height, width)
            return frame_height * height // shorter, frame_width * width // shorter
        return max(round(height / ratio), 1), max(round(width / ratio), 1)


def _load_resnet(architecture: str, weights: Mapping[str, torch.Tensor], device: torch.device) -> Forward:
    block, depths = _PLAIN_RESNETS[architecture]
    config = transformers.ResNetConfig(
        num_channels=weights["conv1.weight"].shape[1],
        layer_type=block,
        depths=depths,
        hidden_sizes=_STAGE_WIDTHS[block],
    )
    with torch.device("meta"):
        model: Any = transformers.ResNetModel(config)

    renamed = {_rename(name): tensor for name, tensor in weights.items() if not name.startswith("fc.")}
    model.load_state_dict(renamed, assign=True)
    model.to(device, torch.float32, memory_format=torch.channels_last).eval()  # the faster layout for convolutions
    return lambda pixels: model(pixels).pooler_output.flatten(1)


def _rename(name: str) -> str:
    """Return the name in ``transformers`` of a tensor of timm's ResNet."""
    layer, _, tensor = name.rpartition(".")
    match = re.fullmatch(r"layer(\d)\.(\d+)\.(.+)", layer)
    if match is None:
        return f"{_STEM_LAYERS[layer]}.{tensor}"

    stage, block, part = match.groups()
    return f"encoder.stages.{int(stage) - 1}.layers.{block}.{_BLOCK_LAYERS[part]}.{tensor}"


def _load_with_timm(
    name: str, config: Mapping[str, Any], weights: Mapping[str, torch.Tensor], device: torch.device
) -> Forward:
    try:
        import timm
    except ModuleNotFoundError as error:
        raise MissingExtra(f"the backbone {name!r}", "timm") from error

    # create_model also takes addresses and the paths of pickled weights, and a checkpoint must not name those.
    architecture = config["architecture"]
    arguments = dict(config.get("model_args") or {})
    if architecture not in timm.list_models():
        raise ConfigError(f"the backbone {name!r} has the architecture {architecture!r}, which this timm does not know")
    if any(re.search("pretrained|checkpoint|cache", argument) for argument in arguments):
        raise ConfigError(f"the backbone {name!r} refers to other weights in its model_args, which is not allowed")

    for setting in ("num_classes", "global_pool"):
        if setting in config:
            arguments.setdefault(setting, config[setting])
    input_size = tuple(config["pretrained_cfg"]["input_size"])
    model = timm.create_model(architecture, pretrained_cfg_overlay={"input_size": input_size}, **arguments)
    model.load_state_dict(weights)
    model.to(device).eval()

    def forward(pixels: torch.Tensor) -> torch.Tensor:
        hidden = model.forward_features(pixels)
        features = model.forward_head(hidden, pre_logits=True)

        # Where the head has a hidden layer, as in MobileNet, num_features may be the width before that layer.
        if config.get("num_features", features.shape[1]) != features.shape[1]:
            return hidden.flatten(2).mean(2)
        return features

    return forward
