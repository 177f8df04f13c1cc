"""Decoding, preprocessing and augmentation of the images of a ``folder:`` source."""

from __future__ import annotations

import os
import warnings
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final, final

import numpy as np
import torch
from PIL import Image, ImageOps
from torch.utils.data import Dataset

from hansa.errors import DataError

_TRAILERS: Final = {"JPEG": b"\xff\xd9", "PNG": b"IEND"}
"""The marker near the end of a complete file, which a truncated one lacks."""
_TRAILER_BYTES: Final = 64
_MIN_CROP_AREA: Final = 0.35
_PLACEHOLDER_SIZE: Final = (256, 256)
"""The size of the black image that replaces one that cannot be decoded."""
_DECODE_ERRORS: Final = (OSError, ValueError, SyntaxError, EOFError, Image.DecompressionBombError)


def is_readable(path: str) -> bool:
    """Check a file's header and trailer. Only a JPEG or PNG without its trailer is decoded."""
    try:
        with open(path, "rb") as file, Image.open(file) as image:
            trailer = _TRAILERS.get(image.format or "")
            if trailer:
                file.seek(max(0, os.fstat(file.fileno()).st_size - _TRAILER_BYTES))
                if trailer not in file.read():
                    image.load()
    except _DECODE_ERRORS:
        return False
    return True


def decode(path: str, channels: int) -> Image.Image:
    """Return an upright 8-bit RGB or greyscale image."""
    with Image.open(path) as stored:
        image = ImageOps.exif_transpose(stored)

    if image.mode.startswith("I") or image.mode == "F":  # PIL's conversion would clip these at 255
        to_8_bits = 255 if image.mode == "F" else 1 / 257  # from floats in [0, 1], or from 16-bit integers
        pixels = np.asarray(image, np.float32) * to_8_bits
        image = Image.fromarray(pixels.round().clip(0, 255).astype(np.uint8))
    elif image.mode == "P":
        image = image.convert("RGBA")

    return image.convert(_get_mode(channels))


def _get_mode(channels: int) -> str:
    """Return PIL's name for 8-bit RGB or greyscale."""
    return "RGB" if channels == 3 else "L"


@final
@dataclass(frozen=True)
class Preprocessing:
    """Crop, resize, flip and normalize an image. Augmentation draws from PyTorch's global generator.

    Args:
        size: height and width.
        mean, std: per channel, or one for all.
        augment: any of "crop" and "flip".
    """

    size: tuple[int, int]
    mean: tuple[float, ...]
    std: tuple[float, ...]
    augment: tuple[str, ...] = ()

    def __call__(self, image: Image.Image) -> torch.Tensor:
        height, width = self.size
        resized = image.resize((width, height), Image.Resampling.BILINEAR, self._choose_crop(image))
        pixels = np.atleast_3d(np.array(resized))
        x = torch.from_numpy(pixels).permute(2, 0, 1).contiguous() / 255
        if "flip" in self.augment and torch.rand(()) < 0.5:
            x = x.flip(2)

        mean = torch.tensor(self.mean)[:, None, None]
        std = torch.tensor(self.std)[:, None, None]
        return (x - mean) / std

    def _choose_crop(self, image: Image.Image) -> tuple[float, float, float, float]:
        """Return a box (left, top, right, bottom) with the output's aspect ratio: the largest central one, or a random one."""
        height, width = self.size
        scale = min(image.width / width, image.height / height)
        relative_left = 0.5
        relative_top = 0.5
        if "crop" in self.augment:
            draw, relative_left, relative_top = torch.rand(3).tolist()
            relative_area = _MIN_CROP_AREA + (1 - _MIN_CROP_AREA) * draw
            scale *= relative_area**0.5

        left = relative_left * max(0, image.width - scale * width)
        top = relative_top * max(0, image.height - scale * height)
        right = min(image.width, left + scale * width)
        bottom = min(image.height, top + scale * height)
        return left, top, right, bottom


@final
class ImageFolder(Dataset[Any]):
    """Images that are decoded on access.

    Args:
        files: the images' paths by class name; the name is empty for images without a label.
        classes: the class names in label order.
        channels: 3 for RGB, or 1 for greyscale.
        transform: turns a decoded image into the model's input.
        strict: whether an image that cannot be decoded is an error, instead of being replaced by a black one.

    Attributes:
        classes: the class names in label order.
        targets: each image's label; empty if the images have none.
    """

    def __init__(
        self,
        files: Mapping[str, Sequence[str]],
        classes: Sequence[str],
        channels: int,
        transform: Callable[[Image.Image], Any],
        strict: bool,
    ) -> None:
        self.classes = list(classes)
        self._channels = channels
        self._transform = transform
        self._strict = strict
        self._paths = [path for paths in files.values() for path in paths]

        label_by_name = {name: index for index, name in enumerate(classes)}
        self.targets: list[int] = []
        for name, paths in files.items():
            if name and paths:
                self.targets += [label_by_name[name]] * len(paths)

    def __len__(self) -> int:
        return len(self._paths)

    def __getitem__(self, index: int) -> Any:
        try:
            image = decode(self._paths[index], self._channels)
        except _DECODE_ERRORS as error:
            # The path goes to the log, since an error's message may reach the hub.
            warnings.warn(f"{self._paths[index]} cannot be decoded: {error}", stacklevel=2)
            if self._strict or isinstance(error, FileNotFoundError):
                raise DataError("an image cannot be decoded; the warning in the party's log names it") from None
            image = Image.new(_get_mode(self._channels), _PLACEHOLDER_SIZE)

        x = self._transform(image)
        return (x, self.targets[index]) if self.targets else x
