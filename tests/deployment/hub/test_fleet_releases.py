"""The hub's store of releases stays bounded, numbers them in order, and hands out only what is released."""

import asyncio
from types import SimpleNamespace
from unittest.mock import Mock

import msgspec
import numpy as np
import pytest

from hansa.core.party.intake import DeviceScore, FinalModel, ModelOffer, RoundModel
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
    return releases.list_scored_models().models[0].sequence


def test_store_is_bounded_and_numbers_rise(tmp_path):
    def scenario(releases, database):
        runs = ["every-round"] * 3 + [f"run-{index:02}" for index in range(KEPT_RELEASES + 2)]
        sequences = [offer(releases, run, bytes([index])) for index, run in enumerate(runs)]
        assert sequences == sorted(set(sequences))

        offer(releases, "unreleased", b"candidate", is_released=False)
        releases.forget("unreleased")
        releases.forget(runs[-1])
        assert [model.run for model in releases.list_scored_models().models] == runs[::-1][:KEPT_RELEASES]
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


def describe(content, round):
    model = Model("phones", round, Blob.of(content), None, LocalTraining("sgd", (0.1,)))
    return msgspec.json.encode(model), [Tensor(np.frombuffer(content, np.uint8))]


def train(releases, run, accuracies, initial=b"untrained", needs_comparison=True):
    """Offer a run's models, given the accuracy of the model that each round receives, or None if the round is skipped."""
    record = SimpleNamespace(run=run, name="plan")
    content = initial
    releases.take(record, RoundModel(*describe(content, 0), None))
    for round, accuracy in enumerate(accuracies, start=1):
        score = None
        if accuracy is not None:
            score = DeviceScore(round - 1, "accuracy", accuracy, 0.0, 100, 100.0, 0.0)
            content = f"{run} {round}".encode()
        releases.take(record, RoundModel(*describe(content, round), score))

    return releases.take_final(record, FinalModel(*describe(content, len(accuracies)), needs_comparison))


def test_final_model_is_compared_with_the_latest_score_of_the_served_one(tmp_path):
    def scenario(releases, _):
        assert train(releases, "unchanged", [None], needs_comparison=False).is_held

        file_id = releases.release_file("file", ModelOffer(*describe(b"file", 0), True), by="the operator")
        assert train(releases, "strict", [0.2, 0.9]).is_held
        assert not train(releases, "lenient", [0.2, 0.9], needs_comparison=False).is_held
        assert train(releases, "worse", [0.2, 0.7, None], needs_comparison=False).is_held

        # The data has drifted, so the served model has become worse than its stored score.
        assert train(releases, "drifted", [0.6, 0.7, None], initial=b"lenient 2") is None

        releases.release(file_id, by="the operator")
        assert train(releases, "warm", [0.9, 0.7], initial=b"file").is_held
        assert releases.is_held("warm")
        releases.release("warm", by="the operator")
        assert not releases.is_held("warm")

    run_with_releases(tmp_path / "hub.db", scenario)


def test_rounds_are_bounded_and_a_released_round_stays(tmp_path, monkeypatch):
    monkeypatch.setattr("hansa.deployment.hub.fleet_releases.KEPT_ROUND_BYTES", 35_000)

    def scenario(releases, database):
        for round in range(10):
            model = RoundModel(*describe(bytes([round]) * 10_000, round), None)
            releases.take(SimpleNamespace(run="run", name="plan"), model)
            if round == 2:
                releases.release("run", by="the operator", round=1)

        assert len(database.read("SELECT 1 FROM fleet_blobs")) == 5  # the initial model, the release and three rounds
        with pytest.raises(ConfigError, match="rounds 7 to 9"):
            releases.release("run", by="the operator", round=6)

        releases.forget("run")
        assert [(model.round, model.is_current) for model in releases.list_scored_models().models] == [(1, True)]
        assert len(database.read("SELECT 1 FROM fleet_blobs")) == 1

    run_with_releases(tmp_path / "hub.db", scenario)


@pytest.mark.parametrize("needs_comparison", [False, True])
@pytest.mark.parametrize(
    ("accuracies", "is_held"),
    [
        ([0.98, 0.7, 0.48], True),
        ([None, 0.98, 0.48], True),
        ([0.98, 0.48, None], True),
        ([0.98, 0.5, 0.97], False),
        ([0.1, 0.5, 0.4], False),
    ],
)
def test_first_release_is_compared_with_the_initial_model(tmp_path, monkeypatch, accuracies, is_held, needs_comparison):
    monkeypatch.setattr("hansa.deployment.hub.fleet_releases.KEPT_ROUND_BYTES", 1)  # as for a large model

    def scenario(releases, _):
        warning = train(releases, "first", accuracies, needs_comparison=needs_comparison)
        assert bool(releases.list_served("phones").models) != is_held
        if is_held:
            assert "initial model had device_accuracy 0.98" in warning.reason
        else:
            assert warning is None

    run_with_releases(tmp_path / "hub.db", scenario)


def test_first_release_without_a_comparison_is_served_with_a_warning(tmp_path):
    def scenario(releases, _):
        warning = train(releases, "first", [0.5])
        assert not warning.is_held and "only the initial model" in warning.reason
        assert releases.list_served("phones").models

    run_with_releases(tmp_path / "hub.db", scenario)
