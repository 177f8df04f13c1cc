"""ClippedGossip and nearest-neighbour averaging keep learning next to a Byzantine neighbour."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest

from hansa import Plan, simulate
from hansa.core.message import Message
from hansa.core.tensor import Tensor
from hansa.decentralized import Complete, DecentralizedSGD, PeerModel
from hansa.errors import ConfigError
from hansa.testing import LeastSquares, laws, regression
from hansa.testing.interception import tampered

PEERS = [f"peer-{i}" for i in range(7)]
DATA = regression((9, 12, 9, 8, 11, 9, 10), names=PEERS)
OPTIMUM = np.linalg.lstsq(np.concatenate([x for x, _ in DATA.arrays]), np.concatenate([y for _, y in DATA.arrays]))[0]


def gossip(**settings: Any) -> DecentralizedSGD:
    return DecentralizedSGD(rounds=20, topology=Complete(), **settings)


def error(protocol: Any) -> float:
    """Return the largest distance of an honest peer's model from the optimum."""
    run = simulate(Plan(protocol, LeastSquares()), DATA)
    return max(float(np.linalg.norm(laws.outcome(run, name) - OPTIMUM)) for name in PEERS[:-1])


def send_outlier(sender: str, to: str, message: Message) -> Message:
    """Make the last peer Byzantine: it sends the same outlying model in every round."""
    if sender != PEERS[-1] or not isinstance(message, PeerModel):
        return message
    return PeerModel(message.round, Tensor(np.full_like(message.model.array, 1e12)))


@pytest.mark.parametrize("defence", [{"byzantine": 1}, {"clip_radius": 0.4}])
def test_defence_tolerates_one_byzantine_peer(defence: dict[str, Any]) -> None:
    assert error(tampered(gossip(**defence), send_outlier)) < 1.2


def test_byzantine_peer_succeeds_without_defence() -> None:
    assert error(tampered(gossip(), send_outlier)) > 1e9


@pytest.mark.slow
def test_inactive_clipping_radius_changes_nothing() -> None:
    run, other = (simulate(Plan(gossip(**settings), LeastSquares()), DATA) for settings in ({}, {"clip_radius": 1e6}))
    np.testing.assert_allclose(laws.outcome(run, PEERS[0]), laws.outcome(other, PEERS[0]), atol=1e-9)


@pytest.mark.parametrize(
    ("settings", "pattern"),
    [
        ({"clip_radius": 0.0}, "clip_radius"),
        ({"byzantine": -1}, "byzantine"),
        ({"clip_radius": 1.0, "byzantine": 1}, "two defences"),
    ],
)
def test_invalid_defence_settings_are_rejected(settings: dict[str, Any], pattern: str) -> None:
    with pytest.raises(ConfigError, match=pattern):
        gossip(**settings)
