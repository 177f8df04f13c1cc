"""Model part files round-trip, are plain safetensors, and reject tampering."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path

import numpy as np
import pytest
from msgspec.structs import replace
from safetensors import safe_open
from safetensors.numpy import load_file, save_file

from hansa.artifacts import part_file, party_states
from hansa.artifacts.saved_run import read_run
from hansa.core.message import Message, encode
from hansa.core.tensor import Array, Tensor
from hansa.errors import ConfigError
from hansa.vertical.engine.aligned_rows import Alignment
from hansa.vertical.engine.checkpoint import Resumable
from hansa.vertical.engine.training_schema import TrainedOn
from hansa.vertical.linear.model import RegressionPart
from hansa.vertical.split_learning.protocol import NetworkPart
from tests.artifacts.model_parts import make_parts

KINDS = (Alignment, NetworkPart)


def test_parts_round_trip_and_load_with_safetensors(tmp_path: Path) -> None:
    parts, unfinished = make_parts(1), replace(make_parts(1)["shop"], digests=[])
    party_states.write(tmp_path, {**parts, "late": unfinished})
    loaded = party_states.read(tmp_path, KINDS).states
    assert {name: encode(part) for name, part in loaded.items()} == {
        name: encode(part) for name, part in {**parts, "late": unfinished}.items()
    }
    assert sorted(path.name for path in tmp_path.iterdir()) == [
        "part-guest.safetensors",
        "part-shop.safetensors",
        "states.bin",
    ]
    assert load_file(part_file.path(tmp_path, "shop"))["bottom.w"].tolist()[0][0] == 1.0
    with safe_open(part_file.path(tmp_path, "shop"), "np") as file:
        assert file.metadata()["hansa.whole"] == parts["guest"].whole.hex()
    # Without the blinding factor, a party cannot confirm a guess of another party's part.
    guessed = replace(parts["shop"], blind=bytes(32))
    assert guessed.digest("shop") not in parts["guest"].digests


def test_non_finite_floats_round_trip(tmp_path: Path) -> None:
    ones, alignment = Tensor(np.ones(1)), make_parts(1)["shop"].alignment
    trained_on = TrainedOn(["shop"], [b""])
    part = RegressionPart("linear", 1, ones, ones, ones, (np.inf, np.nan), [], [], alignment, trained_on)
    part = replace(part, digests=[part.digest("shop")])
    part_file.write(tmp_path, "shop", part)
    _, loaded = part_file.read(part_file.path(tmp_path, "shop"), [RegressionPart])
    assert encode(loaded) == encode(part)


def tamper(path: Path, metadata: Mapping[str, str], tensors: Mapping[str, Array]) -> None:
    """Overwrite metadata entries and tensors in a part file."""
    with safe_open(path, "np") as file:
        original = file.metadata()
    save_file({**load_file(path), **tensors}, path, {**original, **metadata})


def test_tampered_or_foreign_part_is_rejected(tmp_path: Path) -> None:
    folder, other = tmp_path / "one", tmp_path / "other"
    for run_folder, seed in ((folder, 1), (other, 2)):
        run_folder.mkdir()
        party_states.write(run_folder, make_parts(seed))
    shop, guest = (part_file.path(folder, name) for name in ("shop", "guest"))
    intact, other_run = shop.read_bytes(), part_file.path(other, "shop").read_bytes()
    with safe_open(shop, "np") as file:
        text = file.metadata()["hansa.part"]

    def assert_rejected(reason: str, kinds: tuple[type[Message], ...] = KINDS) -> None:
        with pytest.raises(ConfigError, match=reason) as caught:
            party_states.read(folder, kinds)
        assert "\n" not in str(caught.value)
        shop.write_bytes(intact)

    for damaged in (intact[:-1], intact[:100], b"", b"\xff" * 200):
        shop.write_bytes(damaged)
        assert_rejected(r"part-shop.safetensors is damaged or is not a part of this run's model \(.*; restore")
    tamper(shop, {}, {"center": np.zeros(2)})
    assert_rejected("part-shop.safetensors was modified: .*'shop'.*; restore")
    tamper(shop, {}, {"bottom.w": np.zeros((1, 2), np.float32)})
    assert_rejected("part-shop.safetensors is damaged")
    tamper(shop, {"hansa.part": text.replace('"epoch":3', '"epoch":4')}, {})
    assert_rejected("was modified")
    tamper(shop, {"hansa.whole": make_parts(2)["shop"].whole.hex()}, {})
    assert_rejected("was modified: its model digest does not match")
    tamper(shop, {"hansa.party": "guest"}, {})
    assert_rejected("was modified: .*'guest'")
    shop.write_bytes(guest.read_bytes())
    assert_rejected("part-shop.safetensors is the part of 'guest'; rename it to part-guest.safetensors")
    shop.write_bytes(other_run)
    assert_rejected("holds parts of two models: 'guest' and 'shop' were not trained together")
    assert_rejected("not a part of this run's model", (Alignment,))
    assert party_states.read(folder, KINDS).states.keys() == {"guest", "shop"}


def test_part_without_newer_fields_is_readable(tmp_path: Path) -> None:
    class Earlier(Resumable, frozen=True):
        tag = "hansa.test-kept/1"
        discloses = "nothing"
        weights: Tensor

    class Later(Resumable, frozen=True):
        tag = "hansa.test-kept/1"
        discloses = "nothing"
        weights: Tensor
        names: list[str] = []
        labels: Tensor | None = None

    part = Earlier(weights=Tensor(np.arange(3)), blind=bytes([1]) * 32)
    part_file.write(tmp_path, "shop", replace(part, digests=[part.digest("shop")]))
    _, loaded = part_file.read(part_file.path(tmp_path, "shop"), (Later,))
    assert isinstance(loaded, Later) and loaded.weights.array.tolist() == [0, 1, 2]


def test_split_model_error_points_to_joint_prediction(tmp_path: Path) -> None:
    folder = tmp_path / "credit-1"
    folder.mkdir()
    (folder / "status.json").write_text("{}")
    party_states.write(folder, make_parts(1))
    with pytest.raises(ConfigError, match=r'split into 2 parts, .* joint_prediction .* model = "run:credit-1"'):
        _ = read_run(folder).params
