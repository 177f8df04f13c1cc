"""CIFAR-10, split as in pfl-research's IID benchmark or with NVIDIA FLARE's Dirichlet label skew."""

from __future__ import annotations

import io
import lzma
import tarfile
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import numpy as np
import numpy.typing as npt

from hansa.benchmarks.setting import Split
from hansa.core.examples import Examples, Shard
from hansa.core.rng import Key
from hansa.data import from_function
from hansa.errors import DataError

Images = npt.NDArray[np.uint8]
Indices = npt.NDArray[np.int64]

_CLASSES: Final = ("airplane", "automobile", "bird", "cat", "deer", "dog", "frog", "horse", "ship", "truck")
_TRAIN_IMAGES: Final = 50_000
_TEST_IMAGES: Final = 10_000
_RECORD_BYTES: Final = 1 + 3 * 32 * 32

# The moments of the training images by channel, with which both settings standardize.
_MEAN: Final = np.array([125.3, 123.0, 113.9], np.float32)
_DEVIATION: Final = np.array([63.0, 62.1, 66.7], np.float32)

_IMAGES_PER_USER: Final = 50
_SITES: Final = 8
_ALPHA: Final = 0.1
_MIN_SITE_IMAGES: Final = 10

_REDUCED_TRAIN_IMAGES: Final = 8_000
_REDUCED_TEST_IMAGES: Final = 2_000


@dataclass(frozen=True)
class Cifar10:
    """The images of shape (n, 32, 32, 3), their labels, and whether they went through JPEG compression."""

    x: Images
    y: Indices
    test_x: Images
    test_y: Indices
    is_lossy: bool


def load_iid_split(folder: Path, reduced: bool) -> Split:
    """Return pfl-research's split: 1,000 users with 50 random images each."""
    images = read_cifar10(folder)
    users = len(images.y) // _IMAGES_PER_USER
    if not users:
        raise DataError(f"{folder} has {len(images.y)} training images, but one user needs {_IMAGES_PER_USER}")

    order = Key.root(0).child("users").permutation(len(images.y))
    return _build_split(images, np.split(order[: users * _IMAGES_PER_USER], users), reduced)


def load_dirichlet_split(folder: Path, reduced: bool) -> Split:
    """Return NVIDIA FLARE's split: 8 sites with Dirichlet(0.1) label skew."""
    images = read_cifar10(folder)
    labels = images.y[:_REDUCED_TRAIN_IMAGES] if reduced else images.y
    return _build_split(images, split_by_dirichlet(labels), reduced)


def split_by_dirichlet(labels: Indices) -> list[Indices]:
    """Return each site's rows under the balanced Dirichlet split of Wang et al. (FedMA, ICLR 2020).

    Each class in turn is divided in proportions from Dir(alpha) among the sites that hold less than an equal share of
    all rows. The whole split is drawn again until every site has 10 rows. The draws come from NumPy's legacy generator
    with the seed 0, in NVIDIA FLARE's order, so that the sites hold the same images as there.

    Raises:
        DataError: there are too few rows for the split.
    """
    if len(labels) < 2 * _SITES * _MIN_SITE_IMAGES:
        raise DataError(f"{len(labels)} training images are too few for {_SITES} sites with label skew")

    rng = np.random.RandomState(0)  # noqa: TID251 (the published split is defined by this generator)
    for _ in range(1000):
        sites: list[Indices] = [np.empty(0, np.int64)] * _SITES
        for label in range(len(_CLASSES)):
            rows = np.flatnonzero(labels == label)
            rng.shuffle(rows)

            has_room = np.array([len(site) < len(labels) / _SITES for site in sites])
            shares = rng.dirichlet([_ALPHA] * _SITES) * has_room
            boundaries = (np.cumsum(shares / shares.sum()) * len(rows)).astype(int)[:-1]
            sites = [np.concatenate(pair) for pair in zip(sites, np.split(rows, boundaries), strict=True)]

        if min(map(len, sites)) >= _MIN_SITE_IMAGES:
            return sites

    raise DataError(f"the training images have too few classes for {_SITES} sites with label skew")


def _build_split(images: Cifar10, rows_by_client: Sequence[Indices], reduced: bool) -> Split:
    test_count = min(len(images.test_y), _REDUCED_TEST_IMAGES) if reduced else len(images.test_y)
    sizes = [len(rows) for rows in rows_by_client]

    departures = []
    if images.is_lossy:
        departures.append("the images are JPEG copies instead of the original pixels")
    if sum(sizes) != _TRAIN_IMAGES:
        departures.append(f"{sum(sizes):,} training images instead of {_TRAIN_IMAGES:,}")
    if test_count != _TEST_IMAGES:
        departures.append(f"{test_count:,} test images instead of {_TEST_IMAGES:,}")

    # The images stay bytes until a client trains, because they take four times the memory as floats.
    def make_shard(index: int) -> Shard:
        rows = rows_by_client[index]
        x = _standardize(images.x[rows])
        y = images.y[rows]
        return Shard(train=Examples(x, y), test=Examples(x[:0], y[:0]))

    central_test = (_standardize(images.test_x[:test_count]), images.test_y[:test_count])
    parties = from_function(make_shard, parties=len(sizes), sizes=sizes, central_test=central_test, classes=_CLASSES)
    return Split(parties, tuple(departures))


def _standardize(images: Images) -> npt.NDArray[np.float32]:
    standardized: npt.NDArray[np.float32] = (images - _MEAN) / _DEVIATION
    return standardized


def read_cifar10(folder: Path) -> Cifar10:
    """Read the binary batches in ``folder``, or else JPEG files named ``train/CLASS/*.jpg`` and ``test/CLASS/*.jpg``.

    The JPEG files may be packed as ``cifar10_jpeg.tar.xz``. They are shuffled into a fixed order.

    Raises:
        DataError: a file is damaged.
    """
    batches = sorted(folder.glob("data_batch_*.bin"))
    if batches:
        return Cifar10(*_read_batches(batches), *_read_batches([folder / "test_batch.bin"]), is_lossy=False)

    try:
        files = dict(_list_jpeg_files(folder))
        return Cifar10(*_decode_jpeg_files(files, "train"), *_decode_jpeg_files(files, "test"), is_lossy=True)
    except (OSError, ValueError, EOFError, tarfile.TarError, lzma.LZMAError) as error:
        raise DataError(
            f"{folder} does not hold CIFAR-10's classes as JPEG images of 32 x 32 pixels ({error})"
        ) from None


def _read_batches(paths: Sequence[Path]) -> tuple[Images, Indices]:
    """Read records of a label byte and the image's red, green and blue planes."""
    batches = []
    for path in paths:
        contents = np.fromfile(path, np.uint8)
        labels = contents[::_RECORD_BYTES]
        if not len(contents) or len(contents) % _RECORD_BYTES or labels.max() >= len(_CLASSES):
            raise DataError(f"{path} is not a batch of CIFAR-10's binary version; it may be truncated")
        batches.append(contents.reshape(-1, _RECORD_BYTES))

    records = np.concatenate(batches)
    images = records[:, 1:].reshape(-1, 3, 32, 32).transpose(0, 2, 3, 1)
    return np.ascontiguousarray(images), records[:, 0].astype(np.int64)


def _list_jpeg_files(folder: Path) -> Iterator[tuple[tuple[str, ...], bytes]]:
    """Yield each file's split, class and name, with its contents."""
    archive = folder / "cifar10_jpeg.tar.xz"
    if not archive.exists():
        for path in folder.glob("*/*/*.jpg"):
            yield path.parts[-3:], path.read_bytes()
        return

    with tarfile.open(archive, "r|xz") as tar:
        for member in tar:
            if member.isfile() and member.name.endswith(".jpg") and (file := tar.extractfile(member)) is not None:
                yield tuple(member.name.split("/")[-3:]), file.read()


def _decode_jpeg_files(files: dict[tuple[str, ...], bytes], split: str) -> tuple[Images, Indices]:
    from PIL import Image

    keys = sorted(key for key in files if key[0] == split)
    shuffled = [keys[index] for index in Key.root(0).permutation(len(keys))]

    images = np.stack([np.asarray(Image.open(io.BytesIO(files[key])).convert("RGB")) for key in shuffled])
    labels = np.array([_CLASSES.index(key[1]) for key in shuffled], np.int64)
    return images.reshape(len(labels), 32, 32, 3), labels
