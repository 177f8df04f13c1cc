"""An owner's request is routed to the matching run, and the reply to the caller."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from typing import Any

import pytest

from hansa.core.message import encode
from hansa.core.protocol import OWNER, Withdraw
from hansa.deployment.node.owner_requests import OwnerRequests
from hansa.deployment.wire.worker_messages import Body
from hansa.errors import ConfigError, HansaError
from hansa.vertical import PredictionRequest

TAG = PredictionRequest.tag


class FakeSupervisor:
    """A supervisor that records the requests delivered to it."""

    def __init__(self) -> None:
        self.delivered: list[tuple[str, str, str, Body]] = []
        self.on_answer: Any = None

    def deliver(self, run: str, sender: str, receiver: str, body: Body) -> bool:
        self.delivered.append((run, sender, receiver, body))
        return True


def frame(number: int) -> bytes:
    return encode(PredictionRequest(number, [["ada"]]))


def test_replies_are_matched_to_requests() -> None:
    async def scenario() -> None:
        supervisor: Any = FakeSupervisor()
        spec = SimpleNamespace(hosts={"guest": "bank", "host": "shop"})
        active: Any = {
            "ab1": SimpleNamespace(spec=spec, discloses={TAG: ""}),
            "ac2": SimpleNamespace(spec=spec, discloses={}),
        }
        mailbox: Any = SimpleNamespace(frame=lambda body: body.inline)
        requests = OwnerRequests(
            "bank", active, supervisor, mailbox, SimpleNamespace(offer=lambda run: SimpleNamespace(name="risk"))
        )

        def answer(run: str, number: int) -> None:
            reply = encode(Withdraw(number, run))
            supervisor.on_answer(run, Body("", len(reply), reply))

        first, second, third = (asyncio.ensure_future(requests.ask("ab", TAG, frame(number))) for number in (1, 2, 3))
        await asyncio.sleep(0)
        assert [request[:3] for request in supervisor.delivered] == [("ab1", OWNER, "guest")] * 3
        answer("ac2", 1)  # of another run
        answer("ab1", 2)
        answer("ab1", 9)  # no pending request has this number
        assert await second == encode(Withdraw(2, "ab1")) and not first.done()
        for run, tag, sent, message in (
            ("", TAG, frame(5), "0 active runs"),
            ("a", TAG, frame(5), "2 active runs"),
            ("ac", TAG, frame(5), "does not accept this request"),
            ("ab", TAG, frame(1), "unique request number"),
            ("ab", TAG, frame(5) + bytes(1 << 16), "at most 65,536 bytes"),
            ("ab", TAG, b"no frame", "frame"),
        ):
            with pytest.raises(HansaError, match=message):
                await requests.ask(run, tag, sent)
        requests.forget("ab1")
        for waiting in (first, third):
            with pytest.raises(ConfigError, match="ended before it answered"):
                await waiting
        assert len(supervisor.delivered) == 3 and not requests._pending

    asyncio.run(scenario())
