"""Resizing in floating point. The libraries' own goes through bytes, and would leave a 12-bit X-ray 256 grey levels."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

import numpy as np
from PIL import Image

from hansa.core.tensor import Array
from hansa.errors import DataError

WHITE: Final = 255.0
"""Processors expect the range of bytes."""
_MAX_ASPECT_RATIO: Final = 100


def to_planes(image: Array, channels: int) -> Array:
    """Convert (height, width, 1 or 3) in [0, 1] to (channels, height, width) in [0, 255]."""
    # Scaling the shorter side of a thin strip to the network's size could take gigabytes.
    height, width, _ = image.shape
    if max(height, width) > _MAX_ASPECT_RATIO * min(height, width):
        raise DataError(f"one side of the image is more than {_MAX_ASPECT_RATIO} times as long as the other")

    planes = np.moveaxis(image, -1, 0) * np.float32(WHITE)
    if channels == 1 and len(planes) == 3:
        planes = np.average(planes, axis=0, weights=np.array([0.299, 0.587, 0.114], np.float32))  # ITU-R BT.601
    return np.broadcast_to(planes, (channels, height, width))


def resize_planes(planes: Array, height: int, width: int, resample: int) -> Array:
    """Resize each plane with one of Pillow's filters."""
    is_repeated = planes.strides[0] == 0  # a grey image, which needs resizing only once
    distinct = planes[:1] if is_repeated else planes

    resized = [np.asarray(Image.fromarray(plane).resize((width, height), resample)) for plane in distinct]
    clipped = np.stack(resized).clip(0, WHITE)
    return np.broadcast_to(clipped, (len(planes), height, width))


def keep_grey_levels(processor: Any) -> Any:
    """Return a copy of a ``transformers`` processor that chooses its sizes and crops as before, but resizes floats."""
    from transformers.image_processing_backends import PilBackend

    class FloatBackend(PilBackend):  # type: ignore[misc]
        def resize(self, image: Any, size: Any, resample: Any = None, reducing_gap: Any = None, **_: Any) -> Any:
            blank = np.zeros((1, *image.shape[1:]), np.uint8)
            height, width = super().resize(blank, size, Image.Resampling.NEAREST).shape[1:]
            return resize_planes(image, height, width, Image.Resampling.BILINEAR if resample is None else resample)

    if not isinstance(processor, PilBackend):  # torchvision's backend keeps floats by itself
        return processor

    # In this order, a model's own resize method still comes first, and its call of super() reaches the one above.
    float_class = type(type(processor).__name__, (type(processor), FloatBackend), {})
    return float_class(**processor.to_dict())


def find_crop_size(preprocess: Callable[[Array], Array], channels: int) -> tuple[int, int] | None:
    """Return the height and width to which a processor crops; None if it keeps all of every image.

    Processors state their crops in many ways, and some only in their code. So this tests whether the corner of an upright
    and of a wide image reaches the result.
    """
    for shape in ((512, 256), (256, 512)):
        black = np.zeros((channels, *shape), np.float32)
        marked = black.copy()
        marked[:, :4, :4] = WHITE  # nearest-neighbour resizing would skip a single pixel

        result = preprocess(black)
        if np.array_equal(result, preprocess(marked)):
            height, width = result.shape[-2:]
            return height, width
    return None
