"""A model file's digest reveals a flipped bit, and does not stand in the way of other programs."""

import numpy as np
import pytest
from safetensors import safe_open
from safetensors.numpy import load_file, save_file

from hansa.artifacts import model_digest, model_file
from hansa.errors import ConfigError

TENSORS = {"weight": np.arange(6, dtype=np.float32).reshape(2, 3)}


@pytest.fixture
def path(tmp_path):
    path = tmp_path / "model.safetensors"
    model_file.save(path, TENSORS, {"format": "pt"})
    return path


def test_every_flipped_bit_from_the_digest_on_is_found(path):
    model_digest.verify(path)

    intact = path.read_bytes()
    digest_offset = intact.index(b'"hansa.sha256":"') + len(b'"hansa.sha256":"')
    for offset in range(digest_offset, len(intact)):
        damaged = bytearray(intact)
        damaged[offset] ^= 1
        path.write_bytes(damaged)
        with pytest.raises(ConfigError, match=r"model\.safetensors is damaged"):
            model_digest.verify(path)


def test_another_program_may_change_the_file_and_keep_its_metadata(path):
    with safe_open(path, framework="np") as file:
        metadata = file.metadata()
    save_file({"weight": load_file(path)["weight"] + 1}, path, metadata)

    model_digest.verify(path)
    np.testing.assert_array_equal(model_file.load_tensors(path)["weight"], TENSORS["weight"] + 1)


def test_file_without_a_digest_has_the_bytes_that_safetensors_writes(tmp_path):
    model_file.save(tmp_path / "ours", TENSORS, {"format": "pt"}, with_digest=False)
    save_file(TENSORS, tmp_path / "theirs", {"format": "pt"})
    assert (tmp_path / "ours").read_bytes() == (tmp_path / "theirs").read_bytes()
