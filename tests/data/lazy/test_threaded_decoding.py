"""The images of a batch are decoded on several threads, and are those that one thread reads one by one."""

import threading

import numpy as np
import pytest
import torch
from PIL import Image
from torch import nn

from hansa.core.examples import LocalData
from hansa.core.threads import limit_threads
from hansa.data.images.decoding import decode
from hansa.data.lazy.images import ImageFolder, Preprocessing
from hansa.data.lazy.views import Selection
from hansa.errors import DataError
from hansa.learners.torch.loop.batches import open_batches

AUGMENTED = Preprocessing((8, 8), (0.4,), (0.3,), ("crop", "flip"))


def add_noise(image):
    assert threading.current_thread() is threading.main_thread()
    return torch.tensor(np.array(image.resize((8, 8)))) + torch.rand(())


@pytest.fixture
def paths(tmp_path):
    rng = np.random.default_rng(0)
    files = [str(tmp_path / f"{index}.png") for index in range(12)]
    for index, path in enumerate(files):
        pixels = (
            rng.integers(0, 256, (20, 30, 3), np.uint8) if index % 3 else rng.integers(0, 60000, (25, 20), np.uint16)
        )
        Image.fromarray(pixels).save(path)
    return files


def read_epoch(dataset, threads):
    with limit_threads(threads), torch.random.fork_rng(devices=[]):
        batches, _ = open_batches(nn.Identity(), LocalData(lambda: dataset), batch_size=5, shuffle=False)
        iterator = iter(batches)  # a loader draws a seed of its own
        torch.manual_seed(0)
        return torch.cat([x for x, _ in iterator])


@pytest.mark.parametrize("transform", [AUGMENTED, add_noise])
@pytest.mark.parametrize("threads", [1, 3])
def test_batches_equal_single_reads(paths, transform, threads):
    decoders = set()

    def watch(path, mode):
        decoders.add(threading.current_thread())
        return decode(path, mode)

    dataset = Selection(ImageFolder({"a": paths}, ["a"], 3, transform, True, watch), list(range(11, -1, -1)))
    images = read_epoch(dataset, threads)
    assert (threading.current_thread() in decoders) == (threads == 1)

    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(0)
        assert torch.equal(images, torch.stack([dataset[index][0] for index in range(12)]))


def test_damaged_image_is_replaced_or_rejected_and_no_thread_remains(paths):
    with open(paths[6], "wb") as file:
        file.write(b"no image")
    before = set(threading.enumerate())

    lenient, strict = (ImageFolder({"a": paths}, ["a"], 3, AUGMENTED, is_strict, decode) for is_strict in (False, True))
    with pytest.warns(UserWarning, match="6.png cannot be decoded"):
        assert torch.equal(read_epoch(lenient, 3), read_epoch(lenient, 1))
    with pytest.warns(UserWarning, match="6.png"), pytest.raises(DataError, match="an image cannot be decoded"):
        read_epoch(strict, 3)

    assert set(threading.enumerate()) <= before
