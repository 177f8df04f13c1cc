"""The hub's store of releases stays bounded, numbers them in order, and hands out only what is released."""

import asyncio
from types import SimpleNamespace
from unittest.mock import Mock

import msgspec
import numpy as np
import pytest

from hansa.core.party.intake import ModelOffer
from hansa.core.tensor import Tensor
from hansa.deployment.hub.fleet_releases import KEPT_RELEASES, FleetReleases
from hansa.deployment.store import Database
from hansa.deployment.transport.rpc import PART
from hansa.device.task import Blob, LocalTraining, Model
from hansa.errors import ConfigError


def run_with_releases(path, scenario, now=1000.0):
    async def run():
        database = Database(path)
        try:
            return scenario(FleetReleases(database, Mock(), Mock(), lambda: now), database)
        finally:
            database.close()

    return asyncio.run(run())


def offer(releases, run, content, is_released=True):
    model = Model("phones", 1, Blob.of(content), None, LocalTraining("sgd", (0.1,)))
    message = ModelOffer(msgspec.json.encode(model), [Tensor(np.frombuffer(content, np.uint8))], is_released)
    releases.take(SimpleNamespace(run=run, name="plan"), message)
    return releases.list_models().models[0].sequence


def test_store_is_bounded_and_numbers_rise(tmp_path):
    def scenario(releases, database):
        runs = ["every-round"] * 3 + [f"run-{index:02}" for index in range(KEPT_RELEASES + 2)]
        sequences = [offer(releases, run, bytes([index])) for index, run in enumerate(runs)]
        assert sequences == sorted(set(sequences))

        offer(releases, "unreleased", b"candidate", is_released=False)
        releases.forget("unreleased")
        releases.forget(runs[-1])
        assert [model.run for model in releases.list_models().models] == runs[::-1][:KEPT_RELEASES]
        assert len(database.read("SELECT 1 FROM fleet_blobs")) == KEPT_RELEASES

        with pytest.raises(ConfigError):
            releases.release("run-", by="an ambiguous prefix")
        return sequences[-1]

    highest = run_with_releases(tmp_path / "hub.db", scenario)
    restored = run_with_releases(tmp_path / "backup.db", lambda releases, _: offer(releases, "run", b"x"), now=1001.0)
    assert restored > highest


def test_large_file_comes_in_parts_once_it_is_released(tmp_path):
    content = np.random.default_rng(0).bytes(2 * PART + 4)
    digest = Blob.of(content).sha256

    def scenario(releases, _):
        offer(releases, "run", content, is_released=False)
        with pytest.raises(ConfigError):
            releases.read_blob(digest, 0)

        releases.release("run", by="the operator")
        parts = [releases.read_blob(digest, part) for part in range(3)]
        assert [part.last for part in parts] == [False, False, True]
        assert b"".join(part.data for part in parts) == content

    run_with_releases(tmp_path / "hub.db", scenario)
