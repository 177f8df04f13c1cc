"""A release of a library that drops a private name costs only what needs it, or gives an error with a remedy."""

import runpy
import sys
from types import SimpleNamespace

import numpy as np
import pytest

import hansa as hs
from hansa.core.examples import Examples
from hansa.core.learner import LocalWork
from hansa.core.rng import Key
from hansa.errors import ConfigError
from hansa.simulation.workers.local_ray import loopback_only, make_head_check


def test_sklearn_without_its_optimizers_loses_only_invscaling(monkeypatch):
    networks = pytest.importorskip("sklearn.neural_network")
    monkeypatch.setitem(sys.modules, "sklearn.neural_network._stochastic_optimizers", None)
    data = Examples(np.eye(2), np.array([0, 1]))

    def fit(schedule):
        learner = hs.learners.Sklearn(estimator=networks.MLPClassifier((2,), solver="sgd", learning_rate=schedule))
        return learner.fit(learner.init(Key.root(0), data), data, LocalWork(round=2), Key.root(1))

    assert fit("constant").delta.array.any()
    with pytest.raises(ConfigError, match="invscaling"):
        fit("invscaling")


def test_rbcl_without_its_loader_still_multiplies(monkeypatch):
    group = pytest.importorskip("hansa.crypto.primitives.ristretto255")
    monkeypatch.setitem(sys.modules, "rbcl._sodium", None)
    plain = runpy.run_path(group.__file__)

    scalars = [group.derive_scalar(bytes(32))]
    assert not plain["HAS_X25519"]
    np.testing.assert_array_equal(plain["multiply_base"](scalars), group.multiply_base(scalars))


def test_ray_that_cannot_be_confined_does_not_start(monkeypatch):
    for name in ("ray", "ray._private", "ray._raylet"):
        monkeypatch.setitem(sys.modules, name, None)

    assert make_head_check("127.0.0.1:1", 1.0)() is None
    with pytest.raises(ConfigError, match="version of Ray"), loopback_only():
        pass


def test_trainer_that_would_load_its_checkpoint_is_rejected():
    private_api = pytest.importorskip("hansa.client.torch.hf_private_api")
    with pytest.raises(RuntimeError, match=r"_load_rng_state.*version of transformers"):
        private_api.bypass_checkpoint(SimpleNamespace(_load_from_checkpoint=None), print)


@pytest.mark.parametrize("path", [None, "last.ckpt"])
def test_lightning_without_its_connector_finds_an_assigned_checkpoint(path):
    rounds = pytest.importorskip("hansa.client.torch.lightning_round")
    assert rounds.has_assigned_checkpoint(SimpleNamespace(ckpt_path=path)) == (path is not None)
