"""Decodes an image file without losing grey levels.

A pixel's value depends on its own file alone, so that all sites and every later prediction read an image alike, and so
that under DP one image changes no other. No error names a file or quotes its content, so that errors can be counted.
"""

from __future__ import annotations

import math
import os
import re
import sys
import warnings
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, BinaryIO, Final, TypeAlias

import numpy as np
import numpy.typing as npt
from PIL import Image, ImageFile, ImageOps, TiffImagePlugin

from hansa.core.platforms import FileInUseError, open_shared
from hansa.data.images import dicom
from hansa.data.images.limits import BOMB, VOLUME, InaccessibleImageError, require_safe_size
from hansa.errors import DataError, MissingExtra

Pixels: TypeAlias = npt.NDArray[np.float32]
"""Values in [0, 1], of shape (height, width, 1 or 3)."""

_TRAILERS: Final = {"JPEG": b"\xff\xd9", "PNG": b"IEND"}
"""The marker near the end of a complete file, which a truncated one lacks."""
_TRAILER_BYTES: Final = 64
_BIT_DEPTHS: Final = (8, 10, 12, 14, 16)
_CONTRAST_SAMPLE: Final = 10_000
_LOW_CONTRAST: Final = (
    "a 16-bit, float or DICOM image uses under a tenth of its range, as one hot pixel or an offset can cause, so a model"
    " sees little contrast; export such images with the window in which you would view them"
)
_DEEP_COLOUR: Final = re.compile(r"(RGB[AX]?|LA);16[BLN]")
"""Pillow's raw modes with several channels of 16 bits, of which it keeps only the high bytes."""


def read_image(path: str | Path) -> Pixels:
    """Return an upright image as floats in [0, 1], of shape (height, width, 1 or 3).

    Raises:
        DataError: the file is missing, damaged, too large or not two-dimensional, or its codec is not installed.
    """
    image = decode(path)
    if isinstance(image, np.ndarray):
        return image

    pixels = np.atleast_3d(np.array(image, np.float32))
    pixels /= 255
    return pixels


def decode(path: str | Path, mode: str = "") -> Image.Image | Pixels:
    """Like :func:`read_image`, but an 8-bit image stays a PIL image, which is faster to resize.

    Args:
        path: the file.
        mode: "L" or "RGB", to which an 8-bit image is converted; by default the nearer one.
    """
    image = _decode(path, mode)
    if isinstance(image, np.ndarray) and _has_low_contrast(image):
        warnings.warn(_LOW_CONTRAST, stacklevel=1)
    return image


def _has_low_contrast(pixels: Pixels) -> bool:
    """Return whether an image is not blank, and all but its extreme pixels lie within a tenth of the range."""
    step = math.ceil(math.sqrt(pixels.size / _CONTRAST_SAMPLE))
    low, high = np.quantile(pixels[::step, ::step], [0.001, 0.999])
    return bool(0 < high - low < 0.1)


def _decode(path: str | Path, mode: str) -> Image.Image | Pixels:
    with open_file(path) as file:
        if dicom.is_dicom(file):
            return np.atleast_3d(dicom.read_pixels(file))

        image = _open_image(file)
        if image.mode.startswith("I") or image.mode == "F":
            return _read_deep_grey(image)
        if _DEEP_COLOUR.fullmatch(_get_raw_mode(image)):
            return _scale(_read_deep_colour(file, _get_raw_mode(image)))

        ImageOps.exif_transpose(image, in_place=True)
        nearest_mode = "L" if image.mode in ("1", "L", "LA") else "RGB"
        return _resolve_transparency(image).convert(mode or nearest_mode)


def inspect_image(path: str | Path) -> str:
    """Check a file without decoding it, where the format allows that, and return its patient ID or an empty string.

    Raises:
        DataError: as for :func:`read_image`.
    """
    with open_file(path) as file, warnings.catch_warnings(action="ignore"):
        if dicom.is_dicom(file):
            return dicom.read_patient(file)

        require_trailer(_open_image(file), file)
        return ""


def require_trailer(image: Image.Image, file: BinaryIO) -> None:
    """Decode a JPEG or PNG file that does not end with its trailer, which raises an error if it is truncated."""
    trailer = _TRAILERS.get(image.format or "")
    if trailer:
        file.seek(max(0, os.fstat(file.fileno()).st_size - _TRAILER_BYTES))
        if trailer not in file.read():
            image.load()


@contextmanager
def open_file(path: str | Path) -> Iterator[BinaryIO]:
    """Open a file, and turn any failure to decode it into a ``DataError`` with a fixed message."""
    if not os.path.isfile(path):  # opening a named pipe would block
        raise DataError("the file does not exist, or is not a regular file")

    # Given a path instead, Pillow would map an uncompressed TIFF file into memory, and scramble it if it is rotated.
    try:
        with open_shared(path) as file:
            yield file
    except DataError:
        raise
    except MissingExtra as error:
        raise InaccessibleImageError(str(error)) from None
    except FileInUseError as error:
        raise DataError(str(error.strerror)) from None
    except PermissionError:
        raise InaccessibleImageError("the file's permissions do not allow reading it") from None
    except Image.DecompressionBombError, Image.DecompressionBombWarning, MemoryError:
        raise DataError(BOMB) from None
    except Exception:  # the parsers raise errors of nearly every class for damaged files
        raise DataError("the file is damaged, or is not an image of a supported format") from None


def _open_image(file: BinaryIO) -> ImageFile.ImageFile:
    """Read and check the header of a file in one of Pillow's formats."""
    image = Image.open(file)
    file_bytes = os.fstat(file.fileno()).st_size
    require_safe_size(image.width * image.height, file_bytes)

    if isinstance(image, TiffImagePlugin.TiffImageFile):
        tile_pixels = image.tag_v2.get(TiffImagePlugin.TILEWIDTH, 0) * image.tag_v2.get(TiffImagePlugin.TILELENGTH, 0)
        require_safe_size(tile_pixels, file_bytes)

        # A second page of another size is a thumbnail, or a level of a pyramid.
        if image.is_animated and _measure_second_page(file) == image.size:
            raise DataError(VOLUME)
    return image


def _measure_second_page(file: BinaryIO) -> tuple[int, int] | None:
    with suppress(EOFError, OSError, SyntaxError, TypeError, ValueError):
        pages = Image.open(file)
        pages.seek(1)
        return pages.size
    return None


def _resolve_transparency(image: Image.Image) -> Image.Image:
    """Return an image whose alpha channel can be dropped. A drawing in one colour needs a background for that."""
    if image.mode == "P":
        image = image.convert("RGBA")
    if image.mode not in ("LA", "RGBA"):
        return image

    extrema: Any = image.getextrema()
    *colours_vary, alpha_varies = (low != high for low, high in extrema)
    if any(colours_vary) or not alpha_varies:
        return image

    is_dark = np.asarray(image.convert("L"))[0, 0] < 128
    background = Image.new("RGBA", image.size, "white" if is_dark else "black")
    return Image.alpha_composite(background, image.convert("RGBA"))


def _read_deep_grey(image: ImageFile.ImageFile) -> Pixels:
    # Pillow inverts a TIFF file in which zero is white only up to 8 bits.
    is_inverted = (
        isinstance(image, TiffImagePlugin.TiffImageFile)
        and image.tag_v2.get(TiffImagePlugin.PHOTOMETRIC_INTERPRETATION) == 0
    )
    ImageOps.exif_transpose(image, in_place=True)
    pixels = _scale(np.asarray(image))
    return 1 - pixels if is_inverted else pixels


def _get_raw_mode(image: ImageFile.ImageFile) -> str:
    """Return Pillow's name for the layout of the stored pixels of a PNG or TIFF file; empty for other formats."""
    if image.format not in ("PNG", "TIFF"):
        return ""
    arguments = image.tile[0].args
    return str(arguments[0] if isinstance(arguments, tuple) else arguments)


def _read_deep_colour(file: BinaryIO, raw_mode: str) -> npt.NDArray[Any]:
    """Return 16-bit channels without alpha. Pillow yields the low bytes if it is told the opposite byte order."""
    if raw_mode == "LA;16B":
        pixel_bytes = _unpack(file, "RGBA")
        return np.asarray(pixel_bytes[..., 0] * 256 + pixel_bytes[..., 1])

    is_big_endian = raw_mode.endswith("B") or (raw_mode.endswith("N") and sys.byteorder == "big")
    high = _unpack(file, raw_mode)
    low = _unpack(file, raw_mode[:-1] + ("L" if is_big_endian else "B"))
    return (high * 256 + low)[..., :3]


def _unpack(file: BinaryIO, raw_mode: str) -> npt.NDArray[np.uint16]:
    image = Image.open(file)
    for index, tile in enumerate(image.tile):
        arguments = (raw_mode, *tile.args[1:]) if isinstance(tile.args, tuple) else raw_mode
        image.tile[index] = tile._replace(args=arguments)

    ImageOps.exif_transpose(image, in_place=True)
    return np.asarray(image, np.uint16)


def _scale(stored: npt.NDArray[Any]) -> Pixels:
    """Map stored values to [0, 1]. NaN becomes black."""
    black, white = _find_range(stored)
    pixels = np.atleast_3d(stored.astype(np.float32))
    pixels -= black
    pixels /= white - black
    return np.nan_to_num(pixels, copy=False).clip(0, 1)


def _find_range(stored: npt.NDArray[Any]) -> tuple[float, float]:
    """Return the values of black and white. A 16-bit file rarely says how many of its bits the device used."""
    is_finite = np.isfinite(stored)
    low = float(stored.min(initial=0, where=is_finite))
    high = float(stored.max(initial=1, where=is_finite))
    if stored.dtype.kind == "f" or low < 0 or high > 65535:
        return low, high

    # Editors widen 8 bits to 16 by repeating the byte, so such a file has the full range even if it is dark.
    if not (stored % 257).any():
        return 0, 65535

    depth = next(bits for bits in _BIT_DEPTHS if high < 2**bits)
    return 0, 2**depth - 1
