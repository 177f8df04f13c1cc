"""Replay reuses a program's journaled values, and asks for its signatures again."""

from __future__ import annotations

import asyncio
from hashlib import sha256
from pathlib import Path

import numpy as np
import pytest

from hansa.core.message import Message, decode
from hansa.core.party import Party
from hansa.core.tensor import Array, Tensor
from hansa.deployment.identity.keys import SealingKeys
from hansa.deployment.identity.signed_statements import sign_statement, verify_statement
from hansa.deployment.wire.worker_messages import Ended, Kept, Sent, Setup, Sign, Stepped, Unusable
from hansa.errors import IdentityError
from tests.deployment.worker.party_harness import Ask, Harness, Part, Program, State

LARGE, SMALL = 1 << 14, 4


class InexactDevice:
    """A nondeterministic device, whose rounding differs on every call."""

    def __init__(self) -> None:
        self.calls = 0

    def train(self, size: int) -> Array:
        self.calls += 1
        return np.full(size, 1.0 + 1e-9 * self.calls)


def program_on(device: InexactDevice, size: int) -> Program:
    """Send what was computed, wait for an answer, and send it again."""

    async def program(me: Party) -> None:
        value = await me.compute(device.train, size)
        await me.send("you", Part(1, Tensor(value)))
        await me.recv(Ask, within=1.0)
        value += 1.0  # the program owns the value, and may modify it
        await me.send("you", Part(2, Tensor(value)))

    return program


def sent(harness: Harness) -> dict[int, Array]:
    values = {}
    for report in harness.reports_of(Sent):
        frame = report.body.inline or harness.spool.path(report.body.blob).read_bytes()
        part = decode(frame, Part)
        assert part.values is not None
        values[part.number] = part.values.array
    return values


@pytest.mark.parametrize("size", [SMALL, LARGE])
def test_nondeterministic_compute_does_not_break_replay(size: int, tmp_path: Path) -> None:
    baseline = Harness(tmp_path / "whole", program_on(InexactDevice(), size))
    baseline.give(Ask())
    asyncio.run(baseline.until(Ended))
    for max_reports in range(1, len(baseline.reports)):
        device = InexactDevice()
        first = Harness(tmp_path / str(max_reports), program_on(device, size), max_reports=max_reports)
        first.give(Ask())
        asyncio.run(first.until(Ended))
        recovered = Harness(tmp_path / str(max_reports), program_on(device, size), journal=first.journal)
        asyncio.run(recovered.until(Ended))
        assert not recovered.reports_of(Unusable)
        journaled = bool(first.reports_of(Kept)) or any(
            report.step.value is not None for report in first.reports_of(Stepped)
        )
        both = sent(first) | sent(recovered)
        if journaled:
            assert device.calls == 1
            np.testing.assert_array_equal(both[1] + 1.0, both[2])
        else:
            np.testing.assert_allclose(both[1] + 1.0, both[2], rtol=1e-8)


def test_unserializable_value_is_recomputed(tmp_path: Path) -> None:
    calls: list[int] = []

    def compute_state() -> State:
        calls.append(1)
        return State(7)

    async def program(me: Party) -> None:
        state, pair = await me.compute(compute_state), await me.compute(lambda: (1, "two"))
        assert state == State(7) and pair == (1, "two")
        await me.recv(Ask, within=1.0)

    first = Harness(tmp_path, program, max_reports=4)
    asyncio.run(first.until(Ended))
    recovered = Harness(tmp_path, program, journal=first.journal)
    recovered.give(Ask())
    asyncio.run(recovered.until(Ended))
    assert len(calls) == 2 and not recovered.reports_of(Unusable)


def test_value_sent_immediately_is_not_journaled(tmp_path: Path) -> None:
    async def program(me: Party) -> None:
        value = await me.compute(InexactDevice().train, LARGE)
        await me.send("you", Part(1, Tensor(value)))

    harness = Harness(tmp_path, program)
    asyncio.run(harness.until(Ended))
    assert harness.kinds == "ready began computed sent ended"


def test_value_is_journaled_as_computed_even_if_the_program_modifies_it(tmp_path: Path) -> None:
    async def program(me: Party) -> None:
        value = await me.compute(np.ones, LARGE)
        value += 1.0
        await me.recv(Ask, within=1.0)
        await me.send("you", Part(1, Tensor(value)))

    first = Harness(tmp_path, program)
    asyncio.run(first.until(Kept))
    recovered = Harness(tmp_path, program, journal=first.journal)
    recovered.give(Ask())
    asyncio.run(recovered.until(Ended))
    assert (sent(recovered)[1] == 2.0).all()


KEYS = SealingKeys.make()


def test_signature_is_the_same_after_recovery_and_verifies(tmp_path: Path) -> None:
    seen: list[bytes] = []

    async def program(me: Party) -> None:
        signature = await me.sign("roster", b"data")
        seen.append(signature)
        await me.recv(Ask, within=1.0)
        me.verify("me", "roster", b"data", signature)
        for party, label, data in (("me", "roster", b"date"), ("me", "rosters", b"data"), ("you", "roster", b"data")):
            with pytest.raises(IdentityError):
                me.verify(party, label, data, signature)
        with pytest.raises(IdentityError, match=r"Role\.verifies_signatures_of"):
            me.verify("them", "roster", b"data", signature)

    keys = {"me": KEYS.public.sign, "you": SealingKeys.make().public.sign}
    setup = Setup("run", "me", "role", "", {"role": ("me", "you"), "other": ("them",)}, {}, str(tmp_path), 1 << 16, keys=keys)  # fmt: skip

    async def run_with_signer(harness: Harness, kind: type[Message]) -> None:
        async def owner() -> None:
            while not harness.reports_of(Sign):  # noqa: ASYNC110 - the party has no event to wait for
                await asyncio.sleep(0)
            (request,) = harness.reports_of(Sign)
            harness.party.signed(sign_statement(KEYS, "run", "me", request.label, request.digest))

        async with asyncio.timeout(5.0):
            await asyncio.gather(harness.until(kind), owner())

    first = Harness(tmp_path, program, first=setup, max_reports=4)
    first.give(Ask())
    asyncio.run(run_with_signer(first, Stepped))
    recovered = Harness(tmp_path, program, first=setup, journal=first.journal)
    asyncio.run(run_with_signer(recovered, Ended))
    assert not recovered.reports_of(Unusable) and len(seen) == 2 and len(set(seen)) == 1


@pytest.mark.parametrize(("run", "party"), [("other", "me"), ("run", "you"), ("ru", "nme")])
def test_signature_is_bound_to_run_and_party(run: str, party: str) -> None:
    signature = sign_statement(KEYS, run, party, "roster", sha256(b"data").digest())
    with pytest.raises(IdentityError):
        verify_statement(KEYS.public.sign, "run", "me", "roster", b"data", signature)
    verify_statement(KEYS.public.sign, run, party, "roster", b"data", signature)


@pytest.mark.parametrize("changed", [False, True])
@pytest.mark.parametrize("size", [SMALL, LARGE])
def test_replay_detects_a_changed_message(size: int, changed: bool, tmp_path: Path) -> None:
    values = np.ones(size)

    async def program(me: Party) -> None:
        await me.send("you", Part(1, Tensor(values.copy())))
        await me.recv(Ask, within=1.0)

    first = Harness(tmp_path, program)
    asyncio.run(first.until(Sent))
    if changed:
        values[size // 2] = np.nextafter(1.0, 2.0)
    recovered = Harness(tmp_path, program, journal=first.journal)
    recovered.give(Ask())
    asyncio.run(recovered.until(Unusable if changed else Ended))
    assert recovered.kinds == ("unusable" if changed else "ready took ended")
