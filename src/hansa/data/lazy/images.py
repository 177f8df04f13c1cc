"""Preprocessing and augmentation of the images of a ``folder:`` source."""

from __future__ import annotations

import os
import warnings
from collections.abc import Callable, Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass
from functools import partial
from typing import Any, Final, NamedTuple, TypeAlias, final

import numpy as np
import torch
from PIL import Image
from torch.utils.data import Dataset

from hansa.core.tensor import Array
from hansa.core.threads import call_ahead, has_address_space_limit
from hansa.data.images.decoding import Pixels, decode
from hansa.data.option_values import import_function
from hansa.errors import DataError

Decoder: TypeAlias = Callable[[str, str], Image.Image | Pixels]
"""A function such as :func:`hansa.data.images.decoding.decode`."""

_MIN_CROP_AREA: Final = 0.35
_PLACEHOLDER_SIZE: Final = (256, 256)
"""The size of the black image that replaces one that cannot be decoded."""
_LUMA: Final = np.array([[0.299], [0.587], [0.114]], np.float32)
"""The weights of red, green and blue in a grey level, from ITU-R BT.601, which Pillow uses too."""


def _get_mode(channels: int) -> str:
    """Return PIL's name for 8-bit RGB or greyscale."""
    return "RGB" if channels == 3 else "L"


class Augmentation(NamedTuple):
    """The random choices for one image.

    Args:
        crop: three numbers in [0, 1), for the area, the left edge and the top edge; None for the largest central crop.
        flips: whether the image is mirrored.
    """

    crop: Sequence[float] | None
    flips: bool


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

    def __call__(self, image: Image.Image | Pixels) -> torch.Tensor:
        return torch.from_numpy(self.apply(image, self.draw()))

    def draw(self) -> Augmentation:
        """Draw the augmentation of the next image."""
        crop = torch.rand(3).tolist() if "crop" in self.augment else None
        flips = "flip" in self.augment and bool(torch.rand(()) < 0.5)
        return Augmentation(crop, flips)

    def apply(self, image: Image.Image | Pixels, augmentation: Augmentation) -> Array:
        """Return the model's input, shape (channels, height, width).

        Several threads call this at once. It uses NumPy, because PyTorch would start more threads for each of them.
        """
        # Pillow's float images have a single channel.
        if isinstance(image, np.ndarray):
            layers = [Image.fromarray(channel) for channel in image.transpose(2, 0, 1)]
        else:
            layers = [image]

        height, width = self.size
        box = self._choose_crop(layers[0], augmentation.crop)
        resized = [np.asarray(layer.resize((width, height), Image.Resampling.BILINEAR, box)) for layer in layers]

        pixels = np.dstack(resized).transpose(2, 0, 1)
        if augmentation.flips:
            pixels = pixels[:, :, ::-1]

        x = np.ascontiguousarray(pixels, np.float32)
        if not isinstance(image, np.ndarray):
            x /= 255

        mean = np.array(self.mean, np.float32)[:, None, None]
        std = np.array(self.std, np.float32)[:, None, None]
        return (x - mean) / std

    def _choose_crop(self, image: Image.Image, crop: Sequence[float] | None) -> tuple[float, float, float, float]:
        """Return a box (left, top, right, bottom) with the output's aspect ratio: the largest central one, or a random one."""
        height, width = self.size
        scale = min(image.width / width, image.height / height)
        relative_left = 0.5
        relative_top = 0.5
        if crop is not None:
            draw, relative_left, relative_top = crop
            relative_area = _MIN_CROP_AREA + (1 - _MIN_CROP_AREA) * draw
            scale *= relative_area**0.5

        left = relative_left * max(0, image.width - scale * width)
        top = relative_top * max(0, image.height - scale * height)
        right = min(image.width, left + scale * width)
        bottom = min(image.height, top + scale * height)
        return left, top, right, bottom


@final
@dataclass(frozen=True)
class ImageFolderSpec:
    """The arguments of an :class:`ImageFolder` as plain data. A user's transform is given by its name."""

    files: Mapping[str, Sequence[str]]
    classes: Sequence[str]
    channels: int
    transform: Preprocessing | str
    strict: bool


@final
class ImageFolder(Dataset[Any]):
    """Images that are decoded on access, those of a batch on as many threads as PyTorch may use.

    Args:
        files: the images' paths by class name; the name is empty for images without a label.
        classes: the class names in label order.
        channels: 3 for RGB, or 1 for greyscale.
        transform: turns a decoded image into the model's input.
        strict: whether an image that cannot be decoded is an error, instead of being replaced by a black one.
        decode: reads a file.
        folders: the folders that hold all images of the source, by the name of its option.
        transform_name: the name by which another process imports a user's transform.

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
        decode: Decoder,
        *,
        folders: Mapping[str, str] = {},
        transform_name: str = "",
    ) -> None:
        self.folders = folders
        self._files = files
        self._transform_name = transform_name
        self.classes = list(classes)
        self._channels = channels
        self._transform = transform
        self._strict = strict
        self._decode = decode
        self._paths = [path for paths in files.values() for path in paths]

        label_by_name = {name: index for index, name in enumerate(classes)}
        self.targets: list[int] = []
        for name, paths in files.items():
            if name and paths:
                self.targets += [label_by_name[name]] * len(paths)

    @staticmethod
    def from_spec(spec: ImageFolderSpec) -> ImageFolder:
        """Invert :meth:`to_spec`."""
        transform = import_function("transform", spec.transform) if isinstance(spec.transform, str) else spec.transform
        return ImageFolder(spec.files, spec.classes, spec.channels, transform, spec.strict, decode)

    def to_spec(self) -> ImageFolderSpec:
        """Return what another process needs to read the same examples."""
        transform = self._transform if isinstance(self._transform, Preprocessing) else self._transform_name
        return ImageFolderSpec(self._files, self.classes, self._channels, transform, self._strict)

    def __len__(self) -> int:
        return len(self._paths)

    def __getitem__(self, index: int) -> Any:
        return self.__getitems__([index])[0]

    def __getitems__(self, indices: Sequence[int]) -> list[Any]:
        """Return the samples of a batch, which is how a ``DataLoader`` asks for them.

        The samples must not depend on the number of threads. All random numbers are therefore drawn in the caller's thread
        and in the order of the images, and a user's transform runs there too.
        """
        paths = [self._paths[index] for index in indices]
        augmentations = [self._draw() for _ in paths]
        calls = [partial(self._try_to_load, *pair) for pair in zip(paths, augmentations, strict=True)]

        samples = []
        with closing(call_ahead(calls, threads=_count_threads(paths))) as results:
            for index, augmentation, result in zip(indices, augmentations, results, strict=True):
                image = self._replace(index, result, augmentation) if isinstance(result, DataError) else result
                x = self._convert(image)
                samples.append((x, self.targets[index]) if self.targets else x)

        return samples

    def read(self, path: str) -> Any:
        """Return the model's input for any file, or raise a ``DataError``."""
        return self._convert(self._load(path, self._draw()))

    def _draw(self) -> Augmentation:
        if isinstance(self._transform, Preprocessing):
            return self._transform.draw()
        return Augmentation(crop=None, flips=False)  # a user's transform draws its own

    def _try_to_load(self, path: str, augmentation: Augmentation) -> Image.Image | Array | DataError:
        try:
            return self._load(path, augmentation)
        except DataError as error:
            return error

    def _load(self, path: str, augmentation: Augmentation) -> Image.Image | Array:
        return self._prepare(self._decode(path, _get_mode(self._channels)), augmentation)

    def _replace(self, index: int, error: DataError, augmentation: Augmentation) -> Image.Image | Array:
        """Return a black image in place of one that cannot be decoded, if that is allowed."""
        # The path goes to the log, since an error's message may reach the hub.
        warnings.warn(f"{self._paths[index]} cannot be decoded: {error}", stacklevel=3)
        if self._strict or not os.path.exists(self._paths[index]):
            raise DataError("an image cannot be decoded; the warning in the party's log names it")
        return self._prepare(Image.new(_get_mode(self._channels), _PLACEHOLDER_SIZE), augmentation)

    def _prepare(self, image: Image.Image | Pixels, augmentation: Augmentation) -> Image.Image | Array:
        """Do the part of the work on a decoded image that any thread may do."""
        if isinstance(image, np.ndarray) and image.shape[2] > self._channels:
            image = image @ _LUMA
        if isinstance(self._transform, Preprocessing):
            return self._transform.apply(image, augmentation)
        if not isinstance(image, np.ndarray):
            return image

        # A user's transform expects an ordinary PIL image.
        rounded = (image * 255).round().astype(np.uint8)
        return Image.fromarray(rounded if rounded.shape[2] == 3 else rounded[..., 0]).convert(_get_mode(self._channels))

    def _convert(self, prepared: Any) -> Any:
        """Return the model's input for the result of :meth:`_prepare`."""
        if isinstance(self._transform, Preprocessing):
            return torch.from_numpy(prepared).expand(self._channels, -1, -1).contiguous()
        return self._transform(prepared)


def _count_threads(paths: Sequence[str]) -> int:
    """Return the number of threads for a batch. A node and a simulation set PyTorch's limit to their own."""
    threads = min(torch.get_num_threads(), len(paths))
    return 1 if threads <= 1 or has_address_space_limit() else threads
