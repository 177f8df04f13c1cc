"""Masked scores: the guest sees only the sum of the hosts' scores, even if another host colludes with it."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any

import numpy as np

import hansa as hs
from hansa.core.learner import Learner
from hansa.core.message import Message
from hansa.core.party import Party
from hansa.core.protocol import Aggregation, Protocol, Role
from hansa.core.terms import Terms
from hansa.simulation.simulate import try_simulate
from hansa.testing.interception import tampered
from hansa.vertical.engine.masked_scores import GUEST, HOST, HostScores, MaskKey, aggregate_scores, mask_scores

HOSTS = ("bank", "phone", "shop")
SCORES = np.array([0.5, -2.0])


@dataclass(frozen=True)
class Scored(Protocol):
    """A minimal protocol that aggregates scores. Every party has the same scores."""

    uses = frozenset()

    def terms(self) -> Terms:
        return Terms(1, 9.0)

    def roles(self, learner: Learner, aggregation: Aggregation[Any, Any]) -> Mapping[str, Role]:
        async def program(me: Party) -> None:
            await aggregate_scores(me, SCORES, 1, 9.0)

        return {
            "guest": Role(program, GUEST, starts=True, owns_data=True),
            "host": Role(program, HOST, starts=True, multi_party=True, owns_data=True, peers=True),
        }


def run_with_shop_key(shops_key: Callable[[Mapping[str, MaskKey]], MaskKey]) -> hs.Run:
    """Run the protocol with the shop's mask key replaced by a function of the keys sent so far."""
    seen: dict[str, MaskKey] = {}

    def rewrite(sender: str, _: str, message: Message) -> Message:
        if not isinstance(message, MaskKey):
            return message
        seen.setdefault(sender, message)
        return shops_key(seen) if sender == "shop" else message

    table = hs.data.arrays(np.zeros((2, 1), np.float32), None, ids=("ada", "bob"))
    data = {"guest": hs.data.Columns({"guest": table}), "host": hs.data.Columns(dict.fromkeys(HOSTS, table))}
    return try_simulate(hs.Plan(tampered(Scored(), rewrite)), data, record=("guest",))


def test_invalid_mask_key_names_its_host() -> None:
    error = "invalid mask key from 'shop': invalid X25519 public key"
    failures = {
        failure.party: str(failure.error) for failure in run_with_shop_key(lambda _: MaskKey(1, bytes(32))).failures
    }
    assert all(error in failures[host] for host in ("bank", "phone"))


def test_copied_public_key_does_not_unmask_third_host() -> None:
    """The phone adds its pairwise mask with the shop, and subtracts its mask with the bank."""
    run = run_with_shop_key(lambda seen: seen["bank"]).raise_if_failed()
    sent = {sender: message for sender, message in run.view("guest").messages if isinstance(message, HostScores)}
    assert sent.keys() == {*HOSTS}
    assert (sent["phone"].scores.array != mask_scores(SCORES, ())).all()
