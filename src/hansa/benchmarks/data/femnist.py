"""LEAF's FEMNIST: handwritten digits and letters, with one client for each writer."""

from __future__ import annotations

import io
import string
import zipfile
from collections import defaultdict
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final

import numpy as np
import numpy.typing as npt

from hansa.benchmarks.data import leaf
from hansa.benchmarks.setting import Split
from hansa.core.examples import Examples
from hansa.core.rng import Key
from hansa.errors import DataError

_CHARACTERS: Final = string.digits + string.ascii_uppercase + string.ascii_lowercase
_SIZE: Final = 28
_ALL_IMAGES: Final = 805_263
_MIN_WRITER_IMAGES: Final = 100


def load_split(folder: Path, reduced: bool) -> Split:
    """Return the writers in LEAF's JSON files, in NIST's two archives, or in a file ``femnist*.npz``.

    The reduced form uses the same data.
    """
    if leaf.has_json(folder):
        writers = leaf.read_json(folder, _convert_json)
    elif (folder / "by_write.zip").exists():
        writers = sample_nist(folder)
    else:
        writers = _read_arrays(min(folder.glob("femnist*.npz")))

    parties = leaf.federate(writers, list(_CHARACTERS), _scale_pixels)
    return Split(parties, tuple(leaf.find_departures(writers, _ALL_IMAGES, "writers")))


def _scale_pixels(examples: Examples) -> Examples:
    return Examples(examples.x / np.float32(255), examples.y)


def _make_examples(pixels: npt.ArrayLike, labels: npt.ArrayLike) -> Examples:
    """Return images of bytes with their labels, or raise ``ValueError`` if they are not FEMNIST's."""
    y = np.asarray(labels, np.int64)
    x = np.asarray(pixels).reshape(len(y), 1, _SIZE, _SIZE)
    if not ((x >= 0) & (x <= 255)).all() or not ((y >= 0) & (y < len(_CHARACTERS))).all():
        raise ValueError("a pixel or a label is out of range")
    return Examples(x.astype(np.uint8), y)


def _convert_json(x: Sequence[Any], y: Sequence[Any]) -> Examples:
    return _make_examples(np.rint(255 * np.array(x, np.float64)), y)


def _read_arrays(path: Path) -> leaf.Clients:
    """Read the names ``writers``, and for each split the bytes ``x_train``, labels ``y_train`` and writer numbers ``w_train``."""
    try:
        with np.load(path, allow_pickle=False) as archive:
            arrays = dict(archive)

        def select(split: str, writer: int) -> Examples:
            rows = arrays[f"w_{split}"] == writer
            return _make_examples(arrays[f"x_{split}"][rows], arrays[f"y_{split}"][rows])

        return {str(name): (select("train", i), select("test", i)) for i, name in enumerate(arrays["writers"])}
    except (OSError, ValueError, KeyError, IndexError, EOFError, zipfile.BadZipFile) as error:
        raise DataError(f"{path} does not hold FEMNIST's arrays by writer ({error!r})") from None


def sample_nist(folder: Path, fraction: float = leaf.SAMPLE_FRACTION) -> leaf.Clients:
    """Draw LEAF's sample from NIST Special Database 19, and split each writer's images at random.

    ``by_write.zip`` files the images by writer, and ``by_class.zip`` files the same images by character under other
    names, so an image gets the label of the identical file.

    Raises:
        DataError: an archive is damaged, or the two do not hold the same images.
    """
    try:
        with (
            zipfile.ZipFile(folder / "by_write.zip") as by_writer,
            zipfile.ZipFile(folder / "by_class.zip") as by_class,
        ):
            # The paths are by_write/PART/WRITER/KIND/IMAGE.png.
            files = defaultdict(list)
            for name in sorted(by_writer.namelist()):
                if name.endswith(".png"):
                    files[name.split("/")[2]].append(name)

            sizes = {writer: len(names) for writer, names in files.items()}
            sample = leaf.sample_clients(sizes, int(fraction * sum(sizes.values())), _MIN_WRITER_IMAGES)

            labels = _Labels(by_class)
            writers = {}
            for writer, count in sample.items():
                entries = [by_writer.getinfo(name) for name in files[writer][:count]]
                images = [by_writer.read(entry) for entry in entries]
                y = [labels.find(entry, image) for entry, image in zip(entries, images, strict=True)]
                writers[writer] = _split_at_random(writer, _make_examples([_shrink(image) for image in images], y))
    except (OSError, ValueError, IndexError, zipfile.BadZipFile) as error:
        raise DataError(f"{folder} does not hold NIST's by_write.zip and by_class.zip intact ({error})") from None

    return writers


class _Labels:
    """The label of each image in ``by_class.zip``, whose paths are ``by_class/HEX CODE/PART/IMAGE.png``."""

    def __init__(self, archive: zipfile.ZipFile) -> None:
        self._archive = archive

        # The archive's directory has a CRC of each file, so only the few files with an image's CRC need to be read.
        self._entries_by_crc: dict[int, list[zipfile.ZipInfo]] = defaultdict(list)
        for entry in archive.infolist():
            if entry.filename.endswith(".png") and entry.filename.split("/")[2].startswith("hsf"):
                self._entries_by_crc[entry.CRC].append(entry)

    def find(self, entry: zipfile.ZipInfo, image: bytes) -> int:
        """Return the label of a file of the other archive, or raise ``ValueError`` if it has none."""
        for candidate in self._entries_by_crc[entry.CRC]:
            if self._archive.read(candidate) == image:
                code = int(candidate.filename.split("/")[1], 16)
                return _CHARACTERS.index(chr(code))

        raise ValueError(f"{entry.filename} has no class")


def _shrink(png: bytes) -> npt.NDArray[np.uint8]:
    from PIL import Image

    image = Image.open(io.BytesIO(png)).convert("L")
    return np.asarray(image.resize((_SIZE, _SIZE), Image.Resampling.LANCZOS))


def _split_at_random(writer: str, examples: Examples) -> tuple[Examples, Examples]:
    order = Key.root(0).child(f"leaf/split/{writer}").permutation(len(examples))
    train_rows, test_rows = np.split(order, [int(leaf.TRAIN_FRACTION * len(examples))])
    return (
        Examples(examples.x[train_rows], examples.y[train_rows]),
        Examples(examples.x[test_rows], examples.y[test_rows]),
    )
