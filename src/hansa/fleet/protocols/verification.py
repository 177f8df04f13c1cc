"""The verification of each report's norm between a gateway and the helper, by :mod:`~hansa.crypto.zk.pine`.

The gateway is PINE's leader. It sends its prepare share with a report's sealed seed, and the helper's verdict is the answer.

The server draws one verification key for each round. Devices must not know it, or they could forge a proof. And all gateways
must use the same one: a device may send its report to two of them, and prepare shares under two keys would show the helper
linear functions of the report.
"""

from __future__ import annotations

from collections.abc import Callable
from hashlib import sha256
from typing import Final, final

import numpy as np

from hansa.core.party import Party
from hansa.core.tensor import Array
from hansa.crypto.zk.field32 import reduce, subtract
from hansa.crypto.zk.pine import PUBLIC_SHARE_BYTES, Pine, expand_helper_vector
from hansa.device.report import get_pine
from hansa.device.task import Task
from hansa.fleet.protocols.messages import DEVICE, Arrivals, ProvenArrival, ProvenArrivals

_MAX_REPORTS: Final = 12
_MAX_ELEMENTS: Final = 1_200_000
"""A message's reports are verified in a fraction of a second, and their prepare shares are journalled before they are sent."""


@final
class SimulatedPine(Pine):
    """PINE without its proofs, which would take longer than a simulated device's training.

    The vector's shares and the upload's length are the real ones. The public share of a valid vector is a hash of the leader's
    share, so a report is rejected exactly if its vector is too long, or the report was changed on its way.
    """

    def shard(self, vector: Array, nonce: bytes, random: bytes) -> tuple[bytes, bytes]:
        masked = subtract(reduce(vector.astype(np.int64)), expand_helper_vector(random, self.dimension))
        leader_share = masked.astype("<u4").tobytes().ljust(self.leader_share_bytes, b"\0")
        is_valid = np.square(vector, dtype=np.float64).sum() <= self.norm_bound**2
        return leader_share, _hash(leader_share if is_valid else b"")

    def prepare_leader(self, key: bytes, nonce: bytes, public_share: bytes, leader_share: bytes) -> bytes:
        return _hash(leader_share)

    def decide(self, key: bytes, nonce: bytes, public_share: bytes, helper_share: bytes, prepare_share: bytes) -> bool:
        return prepare_share == public_share


def _hash(leader_share: bytes) -> bytes:
    return sha256(leader_share).digest().ljust(PUBLIC_SHARE_BYTES, b"\0")


def choose_pine(me: Party, task: Task) -> Pine | None:
    """Return the proof system of a task, or its stand-in if the devices are simulated; None if the task has no proofs."""
    return get_pine(task, SimulatedPine if DEVICE in me.roster else Pine)


def count_reports_per_message(pine: Pine) -> int:
    """Return the number of reports that a gateway verifies at a time."""
    return min(max(_MAX_ELEMENTS // pine.dimension, 1), _MAX_REPORTS)


def prepare_reports(pine: Pine, key: bytes, read: Callable[[int, bytes], bytes], arrivals: Arrivals) -> ProvenArrivals:
    """Return the arrivals with the gateway's prepare shares. ``read`` returns what follows a report's seed."""
    reports = []
    for arrival in arrivals.reports:
        shares = read(arrivals.round, arrival.report_id)
        public_share = shares[-PUBLIC_SHARE_BYTES:]
        prepare_share = pine.prepare_leader(key, arrival.report_id, public_share, shares[:-PUBLIC_SHARE_BYTES])
        reports.append(
            ProvenArrival(arrival.report_id, arrival.sealed_seed, arrival.token_tag, public_share, prepare_share)
        )
    return ProvenArrivals(arrivals.round, reports, key)
