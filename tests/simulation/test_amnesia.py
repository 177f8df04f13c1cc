"""No protocol relies on unsaved state: restarting its programs at every save leaves all messages unchanged."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace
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
from tests.simulation.cases import FLEET, federation
from tests.simulation.minimal_protocols import LEARNERS, build_minimal_protocol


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
    # Some messages are lost, so no round may need every party.
    protocol = build_minimal_protocol(name)
    protocol = replace(protocol, **{key: 0.5 for key in ("quorum", "edge_quorum") if hasattr(protocol, key)})

    learner = LEARNERS.get(name, hs.learners.Softmax(optimizer=hs.SGD(0.3), batch_size=5))
    plan = hs.Plan(protocol, learner, hs.mean())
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
