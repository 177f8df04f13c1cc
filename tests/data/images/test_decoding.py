"""Decoded pixels, compared with the stored values and with pydicom's own processing."""

import io
import struct
import sys
from contextlib import suppress
from functools import partial

import numpy as np
import pydicom
import pytest
from numpy.testing import assert_allclose
from PIL import Image
from pydicom import uid
from pydicom.encaps import encapsulate
from pydicom.pixels import apply_color_lut, apply_modality_lut, apply_voi_lut

from hansa.data.images import dicom
from hansa.data.images.decoding import inspect_image, read_image
from hansa.errors import DataError
from tests.data.images.image_files import make_item, write_deep_png, write_deep_tiff, write_dicom

RAMP = np.arange(4096, dtype=np.uint16).reshape(32, 128)
TIFF_WRITERS = [partial(write_deep_tiff, order=order, deflates=flag) for order in "<>" for flag in (False, True)]
DEEP_FORMS = [(write_deep_png, channels) for channels in (1, 2, 3, 4)]
DEEP_FORMS += [(write, channels) for write in TIFF_WRITERS for channels in (1, 3)]


@pytest.fixture
def path(tmp_path):
    return tmp_path / "image"


@pytest.mark.parametrize("fault", ["hot pixel", "offset"])
def test_a_deep_image_with_little_contrast_gets_a_warning(path, fault):
    stored = RAMP[..., None].copy()
    if fault == "offset":
        stored += 32768
    else:
        stored[0, 0] = 65535

    write_deep_png(path, stored)
    with pytest.warns(UserWarning, match="under a tenth of its range"):
        read_image(path)


@pytest.mark.parametrize(("write", "channels"), DEEP_FORMS)
def test_every_level_of_a_deep_image_survives(path, write, channels):
    for bits in (8, 10, 12, 14, 16):
        stored = np.random.default_rng(bits).integers(0, 2**bits, (6, 9, channels))
        write(path, stored)
        pixels = read_image(path)
        assert pixels.dtype == np.float32
        assert_allclose(pixels * (2**bits - 1), stored[..., : 1 if channels < 3 else 3], atol=0.01)


def test_a_deep_tiff_in_which_zero_is_white_is_inverted(path):
    write_deep_tiff(path, RAMP[..., None], white_is_zero=True)
    assert_allclose(read_image(path)[..., 0], 1 - RAMP / 4095, atol=1e-6)


@pytest.mark.parametrize(
    ("stored", "expected"),
    [
        (np.float32([0.1, 0.5]), [0.1, 0.5]),
        (np.float32([100, 400, np.nan, np.inf]), [0.25, 1, 0, 1]),
        (np.int32([-1000, 0, 3000]), [0, 0.25, 1]),
        (np.uint16([0, 0]), [0, 0]),
        (np.uint16([0, 51 * 257]), [0, 0.2]),
        (np.uint8([0, 51]), [0, 0.2]),
    ],
)
def test_the_range_of_other_values(path, stored, expected):
    Image.fromarray(stored[None]).save(path, "TIFF")
    assert_allclose(read_image(path).ravel(), expected, atol=1e-6)


@pytest.mark.parametrize("file_format", ["PNG", "TIFF"])
@pytest.mark.parametrize("stored", [RAMP, (RAMP // 16).astype(np.uint8)])
def test_an_image_is_rotated_once(path, file_format, stored):
    exif = Image.Exif()
    exif[0x0112] = 6
    Image.fromarray(stored).save(path, file_format, exif=exif)
    assert_allclose(read_image(path)[..., 0], np.rot90(stored, -1) / stored.max(), atol=1e-6)


@pytest.mark.parametrize(("greys", "expected"), [((0, 0), [1, 0]), ((255, 255), [0, 1]), ((51, 255), [0.2, 1])])
def test_alpha_is_dropped_unless_it_holds_the_drawing(path, greys, expected):
    Image.fromarray(np.uint8([[[greys[0], 0], [greys[1], 255]]])).save(path, "PNG")
    assert_allclose(read_image(path).ravel(), expected, atol=1e-6)


def make_table(entries, first, bits):
    item = make_item()
    item.add_new("LUTDescriptor", "US", [entries, first, bits])
    item.add_new("LUTData", "OW", (np.linspace(0, 1, entries) ** 2 * (2**bits - 1)).astype("<u2").tobytes())
    return [item]


WINDOW = {"WindowCenter": [1000, 5], "WindowWidth": [200, 10]}
GREY_SETTINGS = [
    {},
    WINDOW,
    WINDOW | {"RescaleSlope": 2, "RescaleIntercept": -1024},
    WINDOW | {"VOILUTFunction": "SIGMOID"},
    WINDOW | {"VOILUTFunction": "LINEAR_EXACT"},
    WINDOW | {"VOILUTSequence": make_table(1000, 200, 12)},
    WINDOW | {"ModalityLUTSequence": make_table(2000, 0, 16)},
    {"WindowCenter": 100, "WindowWidth": 1},
    {"RescaleSlope": -1, "RescaleIntercept": 0},
]


@pytest.mark.parametrize("colours", ["MONOCHROME1", "MONOCHROME2"])
@pytest.mark.parametrize("stored", [RAMP, RAMP.astype(np.int16) - 2048])
@pytest.mark.parametrize("settings", GREY_SETTINGS)
def test_dicom_grey_levels_equal_pydicoms(path, colours, stored, settings):
    write_dicom(path, stored, colours, **settings)
    dataset = pydicom.dcmread(path)
    shown = apply_voi_lut(apply_modality_lut(dataset.pixel_array, dataset), dataset)

    # The ramp passes both ends of every window, so its extremes are black and white.
    expected = (shown - shown.min()) / np.ptp(shown)
    assert_allclose(read_image(path)[..., 0], 1 - expected if colours == "MONOCHROME1" else expected, atol=1e-6)


def test_a_window_that_the_image_does_not_fill_is_not_stretched(path):
    window = {"WindowCenter": 2000, "WindowWidth": 9000}
    expected = apply_voi_lut(RAMP, write_dicom(path, RAMP, **window)) / 4095
    assert_allclose(read_image(path)[..., 0], expected, atol=1e-6)

    write_dicom(path, RAMP, SharedFunctionalGroupsSequence=[make_item(FrameVOILUTSequence=[make_item(**window)])])
    assert_allclose(read_image(path)[..., 0], expected, atol=1e-6)


def test_a_long_voi_lut_of_8_bits(path):
    write_dicom(path, RAMP, VOILUTSequence=make_table(4096, 0, 8))
    assert_allclose(read_image(path)[..., 0], (RAMP / 4095) ** 2, atol=1 / 255)


@pytest.mark.parametrize("syntax", [uid.ImplicitVRLittleEndian, uid.DeflatedExplicitVRLittleEndian, uid.RLELossless])
def test_transfer_syntaxes_with_empty_settings(path, syntax):
    empty = dict.fromkeys(["WindowCenter", "WindowWidth", "RescaleSlope", "RescaleIntercept"])
    write_dicom(path, RAMP, syntax=syntax, PatientID="p7", **empty)
    assert inspect_image(path) == "p7"
    assert_allclose(read_image(path)[..., 0], RAMP / 4095, atol=1e-6)


def test_dicom_without_a_preamble(path):
    dataset = write_dicom(path, RAMP)
    del dataset.file_meta
    dataset.save_as(path, implicit_vr=True, little_endian=True)
    assert b"DICM" not in path.read_bytes()
    assert_allclose(read_image(path)[..., 0], RAMP / 4095, atol=1e-6)


def test_dicom_colours_equal_pydicoms(path):
    stored = np.random.default_rng(0).integers(0, 256, (4, 6, 3), np.uint8)
    dataset = write_dicom(path, stored, "YBR_FULL")
    assert_allclose(read_image(path), dataset.pixel_array / 255, atol=1e-6)

    palette = {}
    for colour, step in {"Red": 257, "Green": 100, "Blue": 7}.items():
        palette[f"{colour}PaletteColorLookupTableDescriptor"] = [256, 0, 16]
        palette[f"{colour}PaletteColorLookupTableData"] = (np.arange(256, dtype="<u2") * step).tobytes()
    dataset = write_dicom(path, stored[..., 0], "PALETTE COLOR", **palette)
    assert_allclose(read_image(path), apply_color_lut(stored[..., 0], dataset) / 65535, atol=1e-6)


def write_stack(path):
    Image.fromarray(RAMP).save(path, "TIFF", save_all=True, append_images=[Image.fromarray(RAMP)])


def write_truncated(path):
    write_dicom(path, RAMP)
    path.write_bytes(path.read_bytes()[:-10])


@pytest.mark.parametrize(
    ("write", "message"),
    [
        (partial(write_deep_png, pixels=RAMP[..., None], stated_side=9000), "decompression bomb"),
        (partial(write_deep_tiff, pixels=RAMP[..., None], stated_side=60000), "decompression bomb"),
        (partial(write_dicom, Rows=60000, Columns=60000), "decompression bomb"),
        (partial(write_dicom, pixels=np.stack([RAMP, RAMP])), "several frames"),
        (write_stack, "several frames"),
        (write_truncated, "truncated"),
        (partial(write_dicom, syntax=uid.MPEG2MPML, PixelData=encapsulate([b"xx"])), "no installed codec.*MPEG2"),
    ],
)
def test_rejections_from_the_header(path, write, message, monkeypatch):
    monkeypatch.setattr(Image, "MAX_IMAGE_PIXELS", None)
    write(path)
    for read in (inspect_image, read_image):
        with pytest.raises(DataError, match=message):
            read(path)


def test_bombs_behind_a_small_dicom_header(path, monkeypatch):
    monkeypatch.setattr(dicom, "_MAX_INFLATED_BYTES", 10**5)
    write_dicom(path, syntax=uid.DeflatedExplicitVRLittleEndian, EncapsulatedDocument=bytes(10**6))
    with pytest.raises(DataError, match="decompression bomb"):
        inspect_image(path)

    jpeg = io.BytesIO()
    Image.new("L", (4, 4)).save(jpeg, "JPEG")
    frame = jpeg.getvalue().replace(struct.pack(">BHH", 8, 4, 4), struct.pack(">BHH", 8, 9000, 9000))
    write_dicom(path, np.zeros((4, 4), np.uint8), syntax=uid.JPEGBaseline8Bit, PixelData=encapsulate([frame]))
    with pytest.raises(DataError, match="decompression bomb"):
        read_image(path)


def test_without_pydicom_the_message_names_the_extra(path, monkeypatch):
    write_dicom(path)
    monkeypatch.setitem(sys.modules, "pydicom", None)
    with pytest.raises(DataError, match="backbones"):
        read_image(path)


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("write", [write_deep_png, write_deep_tiff, partial(write_dicom, colours="RGB")])
def test_a_damaged_file_gives_valid_pixels_or_a_data_error(path, write):
    write(path, RAMP[0, :48].reshape(4, 4, 3))
    whole = path.read_bytes()
    for index in range(len(whole)):
        for flipped_bits in (2, 255):
            path.write_bytes(whole[:index] + bytes([whole[index] ^ flipped_bits]) + whole[index + 1 :])
            with suppress(DataError):
                pixels = read_image(path)
                assert pixels.shape[2:] in ((1,), (3,))
                assert 0 <= pixels.min() <= pixels.max() <= 1
