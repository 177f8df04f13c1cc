"""No protocol relies on unsaved state: restarting its programs at every save leaves all messages unchanged."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, fields
from typing import Any

import pytest

import hansa as hs
from hansa.config import registry
from hansa.core.message import Message
from hansa.core.party import Party
from hansa.core.protocol import OBSERVER, Progress, Protocol, Role
from hansa.core.terms import Terms
from hansa.simulation import FaultPlan
from hansa.testing import laws
from tests.generated import small_driver
from tests.required_settings import is_required
from tests.simulation.cases import FLEET, federation

SETTINGS = {
    "rounds": 3, "cohort": 4, "concurrency": 5, "buffer": 2, "mu": 0.1, "server_learning_rate": 0.1, "codec": hs.quantize(8), "pace": 0.5,
    "population": "phones",
    "edges": {"east": tuple(f"client-{i}" for i in range(6)), "west": tuple(f"client-{i}" for i in range(6, 12))},
}  # fmt: skip
"""A value for each setting that a registered protocol requires."""

LAYERED = hs.learners.MLP((4,), optimizer=hs.SGD(0.3), batch_size=5)
ADAPTED = hs.learners.Torch(model="tests.horizontal.lora_model:Adapted", batch_size=5)
LEARNERS: Mapping[str, Any] = {
    "fedper": LAYERED,
    "pfedme": hs.learners.Softmax(optimizer=hs.SGD(0.05), batch_size=5),
    "fedrep": LAYERED,
    "fedbabu": LAYERED,
    "lg_fedavg": LAYERED,
    "moon": LAYERED,
    "fedbn": hs.learners.Torch(model="torch.nn:LazyBatchNorm1d", batch_size=5, drop_last=True),
    "fedex_lora": ADAPTED,
    "flora": ADAPTED,
    "hetlora": ADAPTED,
}
"""Learners for the protocols that need layers or a lower learning rate."""


def build_minimal_protocol(name: str) -> Protocol:
    if name == "driver":
        return hs.Driven(main=small_driver.REFERENCE, rounds=3, quorum=0.5)

    kind = registry.find("protocols", name)
    required = [field.name for field in fields(kind) if is_required(field)]
    assert not set(required) - set(SETTINGS), f"{name}: give its settings a value in SETTINGS"
    turns = {"turns": ("weight", "bias")} if name == "rolora" else {}  # its default is for adapters
    quick = {"local_steps": 3, "inner_steps": 2} if name == "pfedme" else {}
    scale = {"scale": 1.5} if any(field.name == "scale" for field in fields(kind)) else {}
    public = {"generated": 9} if any(field.name == "generated" for field in fields(kind)) else {}
    quorum = {"quorum": 0.5} if name in ("cross_site", "fleet") else {}  # this run drops messages
    protocol: Protocol = kind(
        **{setting: SETTINGS[setting] for setting in required}, **turns, **quick, **scale, **public, **quorum
    )
    return protocol


@pytest.mark.slow
@pytest.mark.parametrize(
    "name",
    sorted(
        name
        for name, target in registry.names("protocols").items()
        if not target.startswith(("hansa.vertical", "hansa.analytics", "hansa.horizontal.gbdt.server"))
        and name != "fleet_statistics"  # it has one round, and no learner
        and name != "flower"  # it needs a whole app, and saves its state as a driver does
    ),
)
def test_restart_at_every_save_sends_same_messages(name: str) -> None:
    plan = hs.Plan(
        build_minimal_protocol(name), LEARNERS.get(name, hs.learners.Softmax(optimizer=hs.SGD(0.3), batch_size=5))
    )
    run = laws.survives_state_loss(plan, federation(), devices=FLEET, faults=FaultPlan(drop=0.05, delay=(0.0, 9.0)))
    assert len(run.history) >= min(3, plan.protocol.terms().rounds or 3)


class Round(Message, frozen=True):
    tag = "test.round/1"
    discloses = "a number"

    number: int


@dataclass(frozen=True)
class Forgetful(Protocol):
    """A protocol whose server reports a counter that it never saves."""

    def terms(self) -> Terms:
        return Terms(3, None)

    def roles(self, learner: Any, aggregation: Any) -> Mapping[str, Role]:
        async def server(me: Party) -> None:
            seen, before = 0.0, me.saved.number if isinstance(me.saved, Round) else 0
            for number in range(before + 1, 4):
                seen += 1
                await me.send(OBSERVER, Progress(number, {"seen": seen}))
                await me.save(Round(number))

        async def client(me: Party) -> None: ...

        return {
            "server": Role(server, {}, starts=True, saves=Round),
            "client": Role(client, {}, multi_party=True, owns_data=True),
        }


def test_unsaved_state_is_detected() -> None:
    plan = hs.Plan(Forgetful(), hs.learners.Softmax())
    plain, forgetful = (hs.simulate(plan, federation(), digest=True, amnesia=amnesia) for amnesia in (False, True))
    assert (plain.metrics, forgetful.metrics) == ({"seen": 3.0}, {"seen": 1.0})
    assert plain.log.digest() != forgetful.log.digest()
