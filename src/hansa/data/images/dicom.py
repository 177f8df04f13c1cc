"""Reads a two-dimensional DICOM image as a viewer shows it, following DICOM PS3.3, section C.11.

pydicom is imported on first use, so that a site without DICOM files does not need it.
"""

from __future__ import annotations

import io
import os
import zlib
from contextlib import suppress
from typing import TYPE_CHECKING, Any, BinaryIO, Final

import numpy as np
import numpy.typing as npt

from hansa.data.images.limits import BOMB, VOLUME, InaccessibleImageError, require_safe_size
from hansa.errors import DataError, MissingExtra

if TYPE_CHECKING:
    from pydicom import Dataset

Array = npt.NDArray[Any]
_PIXEL_ELEMENTS: Final = ("PixelData", "FloatPixelData", "DoubleFloatPixelData")
_FIRST_TAGS: Final = tuple(bytes([group, 0, element, 0]) for group in (2, 8) for element in (0, 1, 5, 8, 0x12, 0x16))
"""The tags with which a file begins if it lacks the preamble, as those of old archives do."""
_UNDEFINED_LENGTH: Final = 0xFFFFFFFF
_MAX_INFLATED_BYTES: Final = 128 * 2**20
_CHUNK_BYTES: Final = 4096


def is_dicom(file: BinaryIO) -> bool:
    """Recognize DICOM by its first bytes, since scanners and archives often write files without a suffix."""
    start = file.read(132)
    file.seek(0)
    return start[128:] == b"DICM" or start.startswith(_FIRST_TAGS)


def read_patient(file: BinaryIO) -> str:
    """Check a file's header, and return its patient ID or an empty string."""
    return str(_read_header(file).get("PatientID") or "").strip()


def read_pixels(file: BinaryIO) -> npt.NDArray[np.float32]:
    """Return grey levels or RGB colours in [0, 1]."""
    dataset = _read_header(file)

    from pydicom.pixels import apply_color_lut, pixel_array

    if dataset.file_meta.TransferSyntaxUID.is_compressed:
        _check_compressed_size(dataset)
    try:
        stored = pixel_array(dataset, index=0)
    except RuntimeError:  # an installed codec may support only some bit depths
        raise DataError(f"the pixels are damaged, or {_describe_missing_codec(dataset)}") from None

    shown: Array
    if dataset.PhotometricInterpretation == "PALETTE COLOR":
        colours = apply_color_lut(stored, dataset)[..., :3]
        shown = colours / (255 if colours.max() <= 255 else 65535)
    elif dataset.SamplesPerPixel == 3:
        shown = stored / (2**dataset.BitsStored - 1)
    else:
        shown = _map_grey_levels(stored, dataset)

    if dataset.PhotometricInterpretation == "MONOCHROME1":
        shown = 1 - shown
    return np.asarray(np.nan_to_num(shown).clip(0, 1), np.float32)


def _read_header(file: BinaryIO) -> Dataset:
    """Return a dataset whose pixels are read on access, or raise ``DataError`` if they could not be decoded."""
    try:
        import pydicom
    except ImportError:
        raise MissingExtra("reading DICOM", "backbones") from None

    is_deflated = _check_deflation(file)
    dataset = pydicom.dcmread(file, defer_size=None if is_deflated else _CHUNK_BYTES, force=True)
    if "TransferSyntaxUID" not in dataset.file_meta:
        dataset.file_meta.TransferSyntaxUID = pydicom.uid.ImplicitVRLittleEndian

    keyword = next((name for name in _PIXEL_ELEMENTS if name in dataset), None)
    if keyword is None:
        raise DataError("the DICOM file has no pixels; it is truncated, or holds something else, such as a report")
    if int(dataset.get("NumberOfFrames") or 1) > 1:
        raise DataError(VOLUME)

    file_bytes = os.fstat(file.fileno()).st_size
    require_safe_size(dataset.Rows * dataset.Columns, file_bytes)

    element: Any = dataset.get_item(keyword, keep_deferred=True)
    if not is_deflated and element.length != _UNDEFINED_LENGTH and element.value_tell + element.length > file_bytes:
        raise DataError("the DICOM file is truncated")

    with suppress(NotImplementedError):
        if pydicom.pixels.get_decoder(dataset.file_meta.TransferSyntaxUID).is_available:
            return dataset
    raise InaccessibleImageError(_describe_missing_codec(dataset))


def _describe_missing_codec(dataset: Dataset) -> str:
    syntax = dataset.file_meta.TransferSyntaxUID
    if not syntax.keyword:
        return "the DICOM file has a vendor's own compression; export it uncompressed"
    return (
        f"no installed codec reads this DICOM compression ({syntax.name}); install the package 'pylibjpeg[all]', or"
        " export the file uncompressed"
    )


def _check_deflation(file: BinaryIO) -> bool:
    """Return whether the whole dataset is deflated, and bound its size, because pydicom inflates it without a limit."""
    from pydicom import filereader, uid

    filereader.read_preamble(file, force=True)
    meta = filereader.read_dataset(
        file, is_implicit_VR=False, is_little_endian=True, stop_when=lambda tag, *_: tag.group not in (0, 2)
    )
    is_deflated = bool(meta.get("TransferSyntaxUID") == uid.DeflatedExplicitVRLittleEndian)

    if is_deflated:
        inflater = zlib.decompressobj(-zlib.MAX_WBITS)
        size = 0
        while not inflater.eof and (chunk := file.read(_CHUNK_BYTES)):
            size += len(inflater.decompress(chunk))
            if size > _MAX_INFLATED_BYTES:
                raise DataError(BOMB)

    file.seek(0)
    return is_deflated


def _check_compressed_size(dataset: Dataset) -> None:
    """Bound the size of an embedded JPEG image, since a codec follows that image's header and not the dataset's."""
    from PIL import Image, UnidentifiedImageError
    from pydicom.encaps import get_frame

    frame = get_frame(dataset.PixelData, 0, number_of_frames=1)
    with suppress(UnidentifiedImageError), Image.open(io.BytesIO(frame), formats=("JPEG", "JPEG2000")) as image:
        require_safe_size(image.width * image.height, len(frame))


def _map_grey_levels(stored: Array, dataset: Dataset) -> Array:
    """Rescale the values, and then apply the first VOI LUT, or else the first window, or else the image's own range."""
    from pydicom.pixels import apply_modality_lut

    values = stored
    modality = _find_settings(dataset, "PixelValueTransformationSequence")
    has_rescale = modality.get("RescaleSlope") and modality.get("RescaleIntercept") is not None
    if has_rescale or modality.get("ModalityLUTSequence"):
        values = apply_modality_lut(stored, modality)
    values = values.astype(np.float64, copy=False)

    voi = _find_settings(dataset, "FrameVOILUTSequence")
    if voi.get("VOILUTSequence"):
        return _apply_table(values, voi.VOILUTSequence[0], dataset.file_meta.TransferSyntaxUID.is_little_endian)

    centre = _get_first_number(voi, "WindowCenter")
    width = _get_first_number(voi, "WindowWidth")
    if centre is not None and width is not None and width > 0:
        return _apply_window(values, centre, width, str(voi.get("VOILUTFunction") or "LINEAR").upper())

    # The padding around a CT scan's circle lies far below air, and would take up much of the range.
    measured = values[np.isfinite(values) & (stored != dataset.get("PixelPaddingValue", np.nan))]
    if not measured.size or not np.ptp(measured):
        return np.zeros_like(values)
    return np.asarray((values - measured.min()) / np.ptp(measured))


def _find_settings(dataset: Dataset, sequence: str) -> Any:
    """Return the functional group in which an enhanced image keeps some settings, or else the dataset itself."""
    for keyword in ("PerFrameFunctionalGroupsSequence", "SharedFunctionalGroupsSequence"):
        for group in dataset.get(keyword) or ():
            if group.get(sequence):
                return group.get(sequence)[0]
    return dataset


def _get_first_number(dataset: Dataset, keyword: str) -> float | None:
    value = dataset.get(keyword)
    return None if value in (None, "") else float(np.ravel(value)[0])


def _apply_table(values: Array, item: Dataset, is_little_endian: bool) -> Array:
    """Apply a VOI LUT. pydicom's function overflows its indices if a table of 8 bits has more than 256 entries."""
    entries, first_value, bits = item.LUTDescriptor
    table = item.LUTData
    if isinstance(table, bytes):
        word = "<u2" if is_little_endian else ">u2"
        table = np.frombuffer(table, "u1" if len(table) == (entries or 2**16) else word)

    indices = (values - first_value).clip(0, len(table) - 1).astype(np.intp)
    return np.asarray(np.asarray(table)[indices] / (2**bits - 1))


def _apply_window(values: Array, centre: float, width: float, function: str) -> Array:
    """Map a window to [0, 1]. pydicom's function maps it to the range of stored integers, which a float image lacks."""
    if function == "SIGMOID":
        return np.asarray(0.5 + 0.5 * np.tanh(2 * (values - centre) / width))
    if function == "LINEAR_EXACT" or width < 1:
        return (values - centre) / width + 0.5
    if width == 1:
        return (values > centre - 0.5).astype(np.float64)
    return (values - (centre - 0.5)) / (width - 1) + 0.5
