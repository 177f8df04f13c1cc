"""The OT setup rejects malformed messages with a clear error instead of failing inside NumPy."""

from __future__ import annotations

from collections.abc import Callable

import numpy as np
import pytest
from msgspec.structs import replace

pytest.importorskip("rbcl", reason="needs the extra 'site'")

from hansa.core.message import Message
from hansa.core.tensor import Array, Tensor
from hansa.crypto.primitives import ristretto255
from hansa.errors import MessageError
from hansa.testing import FakeParty
from hansa.vertical.secureboost.ot_backend import (
    AskedNumbers,
    OTGuest,
    OTHost,
    TransferChoices,
    TransferOffer,
)
from hansa.vertical.secureboost.ot_histograms import FilledBins

POINTS = ristretto255.multiply_base([bytes([1]) * 32] * 128)
ROSTER = {"guest": ["guest"], "host": ["shop"]}


@pytest.mark.parametrize(
    "change",
    [
        lambda points: points[:1],
        lambda points: np.tile(points, (2, 1)),
        lambda points: points.view(np.uint64),
    ],
)
def test_host_rejects_malformed_base_ot_points(change: Callable[[Array], Array]) -> None:
    me = FakeParty("shop", received=[("guest", TransferChoices(0, Tensor(change(POINTS))))], roster=ROSTER)
    codes = np.zeros((1, 8), np.uint8)
    with pytest.raises(MessageError, match="invalid base OT message from 'guest'"):
        me.run(lambda party: OTHost.setup(party, codes, FilledBins.of(codes, 4), None, b"", 1.0))


@pytest.mark.parametrize(
    ("index", "changes", "pattern"),
    [
        (0, {"point": b""}, "0 bytes, where a point has 32"),
        (0, {"point": POINTS[:2].tobytes()}, "64 bytes, where a point has 32"),
        (1, {"values": Tensor(np.zeros((128, 2), np.uint64))}, "invalid OT extension matrix from 'shop'"),
    ],
)
def test_guest_rejects_malformed_ot_messages(index: int, changes: dict[str, object], pattern: str) -> None:
    messages: list[Message] = [
        TransferOffer(0, POINTS[0].tobytes()),
        AskedNumbers(0, Tensor(np.zeros((128, 2), np.uint8))),
    ]
    messages[index], bins = replace(messages[index], **changes), FilledBins(np.ones((1, 4), np.bool_))
    me = FakeParty("guest", received=[("shop", message) for message in messages], roster=ROSTER)
    with pytest.raises(MessageError, match=pattern):
        me.run(lambda party: OTGuest.setup(party, bytes(32), 8, {"shop": bins}, 1.0))
