"""Small forms of the two image programs. The real ResNet-18 takes minutes, so a tiny random one stands in."""

import numpy as np
import pytest

pytestmark = pytest.mark.slow


def write_coloured_cifar(folder):
    """Write CIFAR-10's binary files, in which all images of a class have one colour."""
    colours = np.random.default_rng(0).integers(0, 256, (10, 3))
    labels = np.arange(2000) % 10
    records = np.column_stack([labels, np.repeat(colours[labels], 32 * 32, axis=1)]).astype(np.uint8)

    folder.mkdir()
    records.tofile(folder / "data_batch_1.bin")
    records.tofile(folder / "test_batch.bin")


def test_sites_learn_colours_with_a_tiny_resnet(run_example, tmp_path, monkeypatch):
    torch = pytest.importorskip("torch")
    transformers = pytest.importorskip("transformers")
    config = transformers.ResNetConfig(embedding_size=4, hidden_sizes=[32], depths=[1], layer_type="basic")
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(0)
        base = transformers.ResNetForImageClassification(config)

    # A random network's features are much smaller than the pretrained ones, for which the learning rate was chosen.
    torch.nn.init.constant_(base.resnet.embedder.embedder.normalization.weight, 20.0)
    base.save_pretrained(tmp_path / "base")
    monkeypatch.setenv("BASE_MODEL", str(tmp_path / "base"))
    write_coloured_cifar(tmp_path / "cifar")

    example = run_example("images", tmp_path / "cifar")

    assert example.read_row("Federated")[0] > 0.5  # chance is 0.1
    assert (example.folder / "result.svg").exists()


@pytest.mark.essential
@pytest.mark.older_torch
def test_segmentation_lowers_the_test_loss(tmp_path):
    from examples.images import segmentation

    hospitals = segmentation.write_hospitals(tmp_path, volumes=1)
    early = segmentation.federate(hospitals, rounds=1)
    late = segmentation.federate(hospitals, rounds=6)

    assert late.metrics["party_loss"] < early.metrics["party_loss"] - 0.02
    assert all(np.isfinite(scores["dice"]) for scores in late.history[-1].parties.values())
