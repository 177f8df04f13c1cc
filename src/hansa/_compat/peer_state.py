"""The stored state of a decentralized peer of an earlier release."""

from __future__ import annotations

import msgspec

from hansa.core.message import Message
from hansa.core.params import Params
from hansa.core.tensor import Tensor
from hansa.decentralized.buffered_scores import BufferedScores
from hansa.decentralized.d_psgd import PeerModel
from hansa.migrations.frames import PEER_MODEL


class AheadV1(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A neighbour's model that arrived before its round."""

    sender: str
    round: int
    model: Tensor


class PeerStateV1(Message, frozen=True):
    """The state of a D-PSGD peer after a round."""

    tag = "hansa.peer-state/1"
    discloses = "nothing: it stays with the peer"

    round: int
    params: Params
    ahead: list[AheadV1] = []
    silent: list[str] = []
    scores: dict[str, BufferedScores] = {}


PEER_MODEL.provide(PeerModel)
