"""The folder: source on the files that real image folders hold."""

import numpy as np
import pytest
import torch
from PIL import Image
from torch import nn

import hansa as hs
from hansa.deployment.worker.data import binding, loading
from hansa.deployment.worker.review import measuring
from hansa.errors import DataError
from tests.data.lazy.image_folders import write_images


def test_pixels_of_every_mode_are_upright_and_scaled(tmp_path):
    (tmp_path / "a").mkdir()
    exif = Image.Exif()
    exif[0x0112] = 6  # to be turned clockwise, so that the left column becomes the top row
    Image.fromarray(np.array([[255, 0], [255, 0]], np.uint8)).save(tmp_path / "a" / "0.png", exif=exif)
    Image.fromarray(np.full((2, 2), 13107, np.uint16)).save(tmp_path / "a" / "1.PNG")
    Image.new("RGBA", (8, 4), (255, 0, 0, 255)).convert("P").save(tmp_path / "a" / "2.gif")
    Image.new("CMYK", (8, 4), (0, 0, 0, 0)).save(tmp_path / "a" / "3.jpg")
    rotated, deep, palette, cmyk = (x for x, _ in hs.data.load(f"folder:{tmp_path}?size=2").train.open())
    assert rotated.tolist() == [[[1, 1], [0, 0]]] * 3 and palette[:, 0, 0].tolist() == [1, 0, 0]
    assert torch.allclose(deep, torch.tensor(0.2)) and cmyk.min() > 0.98
    x, _ = hs.data.load(f"folder:{tmp_path}", size=(2, 3), channels=1, mean=0.1, std=0.5).train.open()[1]
    torch.testing.assert_close(x, torch.full((1, 2, 3), 0.2))


@pytest.mark.slow
def test_hidden_and_corrupt_files_are_skipped(tmp_path):
    source = write_images(tmp_path, a=2, b=1, **{".ipynb_checkpoints": 1})
    whole = (tmp_path / "a" / "0.png").read_bytes()
    for name, content in {"._0.png": b"x", "Thumbs.db": b"x", "empty.jpg": b"", "cut.png": whole[:200]}.items():
        (tmp_path / "a" / name).write_bytes(content)
    with pytest.warns(UserWarning, match="skipping 2 unreadable images"):
        data = hs.data.load(source)
    assert (data.classes, data.train.open().targets) == (("a", "b"), [0, 0, 1])
    with pytest.raises(DataError, match=r"cut\.png is not a readable image"):
        hs.data.load(source, corrupt="refuse")


def test_only_training_images_are_augmented(tmp_path):
    data = hs.data.load(write_images(tmp_path, a=10), size=8, augment="crop,flip")
    shard = hs.data.from_parties({"north": data}).shard(0)
    train, test = shard.train.open(), shard.test.open()
    assert not torch.equal(train[0][0], train[0][0]) and torch.equal(test[0][0], test[0][0])
    assert sorted(train.indices + test.indices) == list(range(10))


def test_train_and_val_subfolders_are_the_split_but_train_may_be_a_class(tmp_path):
    write_images(tmp_path / "split" / "Train", a=3, b=2)
    write_images(tmp_path / "split" / "val", b=1)
    data = hs.data.load(f"folder:{tmp_path}/split", transform=lambda image: torch.tensor(image.size))
    assert (len(data.train), data.test.open().targets, data.test.open()[0][0].tolist()) == (5, [1], [16, 12])
    assert hs.data.load(write_images(tmp_path / "vehicles", car=1, train=1)).classes == ("car", "train")


def test_parties_agree_on_classes(tmp_path):
    north, south = write_images(tmp_path / "north", a=2, c=2), write_images(tmp_path / "south", b=2, c=2)
    data = hs.data.from_parties({"north": hs.data.load(north), "south": hs.data.load(south)}, test=0)
    assert [data.shard(party).train.open().targets for party in (0, 1)] == [[0, 0, 2, 2], [1, 1, 2, 2]]

    def measure(source, codebook=None):
        table = binding.resolve_paths(binding.Binding(f"folder:{source}"), tmp_path).plain(codebook)
        return measuring.measure_serialized(table).shape

    with pytest.raises(DataError, match=r"label\.categories"):
        measure("north").require_same(measure("south"))
    codebook = {"label": {"categories": ["c", "b", "a"]}}
    assert measure("north", codebook) == measure("south", codebook)
    with pytest.raises(DataError, match="declare every possible value"):
        measuring.measure(binding.Binding(north), declared_only=True)


def test_binding_takes_its_shard_of_a_partition(tmp_path):
    source = write_images(tmp_path, a=12, b=12)
    how = hs.data.Dirichlet(0.5)
    shard = loading.load(binding.Binding(source, partition=how, parties=3, party=1, classes=("a", "b")), many=True)
    simulated = hs.data.load(source).partition(how, parties=3).shard(1)
    assert shard.train.open().indices == simulated.train.open().indices


def make_model():
    return nn.Sequential(nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(3, 2))


def train(model, batches):
    optimizer = torch.optim.SGD(model.parameters(), 1.0)
    for x, y in batches:
        optimizer.zero_grad()
        nn.functional.cross_entropy(model(x), y).backward()
        optimizer.step()


@pytest.mark.slow
@pytest.mark.parametrize(
    "parties",
    [
        'source = "folder:north"\npartition = "iid"\nparties = 2',
        'source = "folder:"\nsites = { a.path = "north", b.path = "south" }',
    ],
)
def test_a_plan_trains_on_folders_beside_it(tmp_path, parties):
    write_images(tmp_path / "north", a=10, b=10)
    write_images(tmp_path / "south", b=5)
    (tmp_path / "plan.toml").write_text(f"""
        protocol = {{ name = "fedavg", rounds = 3, cohort = 2 }}
        learner = {{ name = "torch_loop", model = "{__name__}:make_model", train = "{__name__}:train" }}
        [data]
        {parties}
        options = {{ size = 8, normalize = "imagenet", augment = ["flip"] }}
    """)
    run = hs.simulate(tmp_path / "plan.toml", baselines=True, folder=tmp_path / "run")
    assert run.metrics["test_accuracy"] == run.baselines["central"]["accuracy"] == 1
