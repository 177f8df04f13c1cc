"""Backbones against the libraries' own way of running a checkpoint."""

import json
import sys
from itertools import islice
from pathlib import Path

import numpy as np
import pytest

pytest.importorskip("transformers")
import torch
import torch.nn.functional as F
from huggingface_hub import try_to_load_from_cache
from PIL import Image
from safetensors.torch import load_file, save_file

from hansa.config.checkpoints import pin
from hansa.core.backbone import BackboneRef
from hansa.data.embedding.cache import FeatureCache
from hansa.data.embedding.features import EMPTY, describe_backbone, embed
from hansa.errors import ConfigError, MissingExtra
from hansa.learners.torch.backbones.transformers_encoders import ImageEncoder
from tests.data.embedding.tiny_backbones import WORDS, save_image_model, save_text_model, write_images

pytestmark = pytest.mark.slow


def run(folder, cells, cache=None, independent_rows=False, whole=False):
    ref = BackboneRef(str(folder), pin(str(folder)))
    embedded = embed(ref, cells, cache=cache, independent_rows=independent_rows, whole=whole)
    assert embedded.features.shape == (len(cells), describe_backbone(ref).width)
    return embedded


@pytest.mark.parametrize("whole", [False, True])
@pytest.mark.parametrize("family", ["dinov2", "vit", "clip", "resnet"])
def test_images_match_the_checkpoints_own_processor(tmp_path, family, whole):
    model, processor = save_image_model(tmp_path, family)
    paths = write_images(tmp_path / "images", 6)

    images = [Image.open(path) for path in paths]
    if whole:
        resized = np.stack([image.resize((16, 16), processor.resample) for image in images])
        normalized = (resized / 255 - processor.image_mean) / processor.image_std
        inputs = {"pixel_values": torch.tensor(normalized).float().permute(0, 3, 1, 2)}
    else:
        inputs = processor(images, return_tensors="pt")

    with torch.no_grad():
        if family == "vit":
            expected = model.vit(**inputs).last_hidden_state[:, 0]
        else:
            expected = (model.vision_model if family == "clip" else model)(**inputs).pooler_output.flatten(1)

    # The library rounds to bytes twice while it resizes, so the error is judged by how much the images differ.
    embedded = run(tmp_path, paths, whole=whole)
    error = np.abs(embedded.features - expected.numpy()).mean()
    assert error < 0.05 * expected.std(0).mean()
    assert embedded.truncated == (0 if whole or family == "vit" else len(paths))


@pytest.mark.parametrize("family", ["dinov2", "vit", "resnet"])
def test_resizing_keeps_grey_levels_that_one_byte_would_merge(tmp_path, family):
    save_image_model(tmp_path, family)
    encoder = ImageEncoder(family, tmp_path, torch.device("cpu"))
    ramp = np.linspace(100.1 / 255, 100.4 / 255, 900, dtype=np.float32).reshape(30, 30, 1)
    assert len(np.unique(encoder.prepare(ramp).values[0])) > 200


@pytest.mark.parametrize("uses_class_token", [False, True])
def test_texts_match_single_unpadded_texts_and_truncation_is_counted(tmp_path, uses_class_token):
    model, tokenizer = save_text_model(tmp_path)
    (tmp_path / "1_Pooling").mkdir()
    (tmp_path / "1_Pooling/config.json").write_text(json.dumps({"pooling_mode_cls_token": uses_class_token}))
    texts = ["good food", "bad [PAD] food", "not " * 18, "very " * 19, "very " * 19, "bad " * 100_000]

    embedded = run(tmp_path, [*texts, " ", None, "good \ud800"])

    for text, features in zip(texts, embedded.features, strict=False):
        hidden = model(**tokenizer(text, truncation=True, max_length=20, return_tensors="pt"))[0][0].detach()
        np.testing.assert_allclose(features, hidden[0] if uses_class_token else hidden.mean(0), atol=1e-5)
    assert embedded.truncated == 3
    assert embedded.reasons == {6: EMPTY, 7: EMPTY}


def test_a_long_text_is_the_mean_of_its_windows(tmp_path):
    model, tokenizer = save_text_model(tmp_path)
    words = np.random.default_rng(0).choice(WORDS, 600).tolist()

    # A window holds 18 words beside its two special tokens.
    window_lengths = {18: [18], 19: [10, 9], 50: [17, 17, 16], 576: [18] * 32, 600: [18] * 32}
    embedded = run(tmp_path, [" ".join(words[:length]) for length in window_lengths], whole=True)

    for lengths, features in zip(window_lengths.values(), embedded.features, strict=True):
        remaining = iter(words)
        windows = [" ".join(islice(remaining, length)) for length in lengths]
        means = [model(**tokenizer(window, return_tensors="pt"))[0][0].detach().mean(0) for window in windows]
        np.testing.assert_allclose(features, torch.stack(means).mean(0), atol=1e-5)
    assert embedded.truncated == 1


@pytest.mark.parametrize("kind", ["image", "text"])
@pytest.mark.parametrize(("independent_rows", "tolerance"), [(False, 1e-6), (True, 0)])
@pytest.mark.parametrize("whole", [False, True])
def test_features_do_not_depend_on_the_other_rows(tmp_path, kind, independent_rows, tolerance, whole):
    if kind == "image":
        save_image_model(tmp_path, "resnet")
        cells = write_images(tmp_path / "images", 11)
    else:
        save_text_model(tmp_path)
        cells = [" ".join(np.resize(WORDS, length)) for length in range(1, 45, 4)]

    together = run(tmp_path, cells, independent_rows=independent_rows, whole=whole).features
    alone = [run(tmp_path, [cell], independent_rows=independent_rows, whole=whole).features[0] for cell in cells]
    assert np.abs(together - alone).max() <= tolerance


def test_backbone_sees_only_new_images(tmp_path, monkeypatch):
    save_image_model(tmp_path)
    paths = write_images(tmp_path / "images", 33)
    cache = FeatureCache(str(tmp_path / "cache"), "", 10**6)
    first = run(tmp_path, paths[:30], cache).features

    seen = []
    prepare = ImageEncoder.prepare
    monkeypatch.setattr(ImageEncoder, "prepare", lambda self, image: seen.append(image) or prepare(self, image))

    paths[0] = paths[0].rename(tmp_path / "moved.png")
    assert np.array_equal(run(tmp_path, paths[:30], cache).features, first)
    assert len(seen) == 0

    assert np.array_equal(run(tmp_path, paths, cache).features[:30], first)
    assert len(seen) == 3

    Image.new("L", (20, 20), 7).save(paths[1])
    assert not np.array_equal(run(tmp_path, paths, cache).features[1], first[1])
    assert len(seen) == 4

    assert run(tmp_path, paths, cache, whole=True).computed == 33

    save_image_model(tmp_path, "vit")
    assert run(tmp_path, paths, cache).computed == 33


def test_unusable_images_get_reasons(tmp_path):
    save_image_model(tmp_path)
    good, cut, strip = write_images(tmp_path / "images", 3)
    cut.write_bytes(cut.read_bytes()[:100])
    Image.new("L", (5000, 1)).save(strip)

    embedded = run(tmp_path, [good, cut, strip, tmp_path / "absent.png", tmp_path, "a\0b", "x" * 5000, None])

    assert list(embedded.reasons) == [1, 2, 3, 4, 5, 6, 7]
    assert np.isfinite(embedded.features[0]).all() and np.isnan(embedded.features[1:]).all()


def test_incomplete_checkpoints_and_remote_code_are_refused(tmp_path):
    save_text_model(tmp_path)
    for name in ("tokenizer.json", "vocab.txt"):
        (tmp_path / name).unlink(missing_ok=True)
    with pytest.raises(ConfigError, match="tokenizer"):
        run(tmp_path, ["good"])

    weights = load_file(tmp_path / "model.safetensors")
    kept = {name: tensor.clone() for name, tensor in weights.items() if "query" not in name}
    save_file(kept, tmp_path / "model.safetensors")
    with pytest.raises(ConfigError, match="lacks some of its weights"):
        run(tmp_path, ["good"])

    classes = {"AutoConfig": "own.Config", "AutoModel": "own.Model"}
    (tmp_path / "config.json").write_text(json.dumps({"model_type": "own", "vocab_size": 9, "auto_map": classes}))
    with pytest.raises(ConfigError, match="code"):
        run(tmp_path, ["good"])


def test_other_timm_architectures_name_their_extra(tmp_path, monkeypatch):
    monkeypatch.setitem(sys.modules, "timm", None)
    settings = {"input_size": [3, 8, 8], "mean": [0.5], "std": [0.5]}
    (tmp_path / "config.json").write_text(json.dumps({"architecture": "convnext_atto", "pretrained_cfg": settings}))
    save_file({"weight": torch.ones(1)}, tmp_path / "model.safetensors")
    with pytest.raises(MissingExtra, match=r"install.*timm"):
        run(tmp_path, [])


@pytest.mark.parametrize("whole", [False, True])
def test_timm_resnet_matches_a_textbook_resnet(tmp_path, whole):
    file = try_to_load_from_cache("timm/resnet18.a1_in1k", "model.safetensors")
    if not isinstance(file, str):
        pytest.skip("make install downloads the model")
    weights = load_file(file)

    def convolve(x, convolution, norm, stride):
        kernel = weights[f"{convolution}.weight"]
        statistics = [weights[f"{norm}.{name}"] for name in ("running_mean", "running_var", "weight", "bias")]
        return F.batch_norm(F.conv2d(x, kernel, stride=stride, padding=kernel.shape[-1] // 2), *statistics)

    # The checkpoint crops 224 of 235 pixels, so an image of this height is not resized.
    pixels = np.random.default_rng(0).integers(0, 256, (235, 300, 3), np.uint8)
    Image.fromarray(pixels).save(tmp_path / "image.png")
    seen = pixels[6:230, 38:262]
    if whole:
        planes = [
            Image.fromarray(plane).resize((224, 224), Image.Resampling.BICUBIC)
            for plane in np.float32(pixels).transpose(2, 0, 1)
        ]
        seen = np.stack(planes, -1).clip(0, 255)
    normalized = (seen / 255 - [0.485, 0.456, 0.406]) / [0.229, 0.224, 0.225]

    x = torch.tensor(normalized).float().permute(2, 0, 1)[None]
    x = F.max_pool2d(convolve(x, "conv1", "bn1", 2).relu(), 3, 2, 1)
    for block in [f"layer{stage}.{index}" for stage in (1, 2, 3, 4) for index in (0, 1)]:
        stride = 2 if f"{block}.downsample.0.weight" in weights else 1
        shortcut = convolve(x, f"{block}.downsample.0", f"{block}.downsample.1", 2) if stride == 2 else x
        x = convolve(x, f"{block}.conv1", f"{block}.bn1", stride).relu()
        x = (convolve(x, f"{block}.conv2", f"{block}.bn2", 1) + shortcut).relu()

    features = run(Path(file).parent, [tmp_path / "image.png"], whole=whole).features
    np.testing.assert_allclose(features, x.mean((2, 3)), atol=1e-4)
