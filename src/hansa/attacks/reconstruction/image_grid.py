"""Render a grid of images as a PNG file, to show originals above their reconstructions."""

from __future__ import annotations

import io
import math
from collections.abc import Sequence
from typing import Final

import numpy as np

from hansa.core.tensor import Array

_MIN_HEIGHT: Final = 64
"""The minimum image height in pixels; smaller images are upscaled by an integer factor."""
_GAP: Final = 6
_WHITE: Final = 255


def render_grid(rows: Sequence[Sequence[Array]]) -> bytes:
    """Return a PNG file with the images in a grid, scaled so that the overall minimum is black and the maximum white.

    >>> render_grid([[np.eye(8), np.zeros((8, 8))]])[:4]
    b'\\x89PNG'

    Args:
        rows: rows of images of one shape: (height, width), (1, height, width), or (3, height, width) for RGB.
    """
    from PIL import Image

    # The axes are (rows, columns, height, width, channels).
    values = np.array([[_to_channels_last(image) for image in row] for row in rows], np.float64)
    low = values.min()
    span = (values.max() - low) or 1.0
    pixels = np.round((values - low) / span * _WHITE).astype(np.uint8)

    factor = math.ceil(_MIN_HEIGHT / pixels.shape[2])
    grid = _tile(pixels.repeat(factor, axis=2).repeat(factor, axis=3))
    if grid.shape[-1] != 3:  # greyscale
        grid = grid[..., 0]

    file = io.BytesIO()
    Image.fromarray(grid).save(file, "PNG", optimize=True)
    return file.getvalue()


def _tile(images: Array) -> Array:
    """Join a grid of images into one, with a white gap around each."""
    framed = np.pad(images, ((0, 0), (0, 0), (_GAP, 0), (_GAP, 0), (0, 0)), constant_values=_WHITE)
    n_rows, n_columns, height, width, channels = framed.shape
    grid = framed.transpose(0, 2, 1, 3, 4).reshape(n_rows * height, n_columns * width, channels)
    return np.pad(grid, ((0, _GAP), (0, _GAP), (0, 0)), constant_values=_WHITE)


def _to_channels_last(image: Array) -> Array:
    """Convert an image to shape (height, width, channels)."""
    return image[..., None] if image.ndim == 2 else np.moveaxis(image, 0, -1)
