"""Properties shared by all secure aggregation protocols."""

from __future__ import annotations

import re
from types import ModuleType
from typing import Any

import numpy as np
import pytest

import hansa as hs
from hansa.aggregation.secure import rlwe_sum, secagg, two_server
from hansa.crypto.primitives.key_agreement import public_key
from hansa.horizontal import Fixed
from hansa.testing import laws
from tests.aggregation.secure_sums import DATA, ROUNDING_ATOL, plan, train_model


@pytest.mark.slow(except_for=["a copy-two servers"])
@pytest.mark.parametrize(
    ("module", "secure_sum", "weights"),
    [
        (secagg, hs.secure_sum(), "examples"),
        (rlwe_sum, hs.encrypted_sum(scheme="rlwe"), "uniform"),
        (two_server, hs.two_server_sum(), "uniform"),
    ],
    ids=["secure", "encrypted", "two servers"],
)
@pytest.mark.parametrize(
    ("key", "reason"),
    [
        (bytes(32), "invalid X25519 public key"),  # low-order point: every shared secret is zero
        (bytes([9] * 31), "invalid X25519 public key"),
        (None, "duplicate public key"),
    ],
    ids=["low order", "short", "a copy"],
)
def test_client_with_unusable_key_is_identified_and_excluded(
    module: ModuleType, secure_sum: Any, weights: str, key: bytes | None, reason: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise every other client would fail on this key, and the server could not tell who caused it."""
    keys: list[bytes] = []

    def bad_third_key(secret: bytes) -> bytes:
        keys.append(public_key(secret))
        return (key or keys[0]) if len(keys) == 3 else keys[-1]

    monkeypatch.setattr(module, "public_key", bad_third_key)
    run = hs.simulate(plan(hs.clip(1.0) | secure_sum, rounds=1), DATA)
    match = re.fullmatch(f"(client-[1-4]): {reason}(; clipping: [^;]*; raise clip_norm[^;]*)?", run.history[-1].note)
    assert match, run.history[-1].note
    others = tuple(name for name in DATA.names if name != match[1])
    expected = train_model(hs.clip(1.0) | hs.mean(weights), rounds=1, sampling=Fixed(others))
    np.testing.assert_allclose(laws.outcome(run, "server"), expected, rtol=0, atol=ROUNDING_ATOL)
