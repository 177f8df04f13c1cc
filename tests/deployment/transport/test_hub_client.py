"""The hub client: cancellation during gRPC calls, failover and error mapping."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import grpc
import grpc.aio
import pytest

from hansa.core.message import encode
from hansa.deployment.process.address import Route
from hansa.deployment.transport import rpc
from hansa.deployment.transport.hub_client import Caller, calling
from hansa.deployment.wire import api
from hansa.deployment.wire.packets import PROTOCOL
from hansa.errors import IdentityError, LinkError, Unreachable, VersionMismatch
from tests.deployment.federation import drive

EVENT = encode(api.Event(1, 0.0, "r", "note", "", None, "x"))
PART = encode(api.FilePart("plan.toml", b"x", last=True))


class FakeChannel:
    """A channel whose calls yield some frames and block. On cancellation they raise or yield ``end``."""

    def __init__(self, frames: list[bytes], end: BaseException | bytes) -> None:
        self.frames, self.end = frames, end
        self.waits = asyncio.Event()
        self.cancelled = False

    def unary_unary(self, _: str) -> Callable[..., Awaitable[bytes]]:
        return lambda *_, **__: anext(aiter(self))

    def unary_stream(self, _: str) -> Callable[..., FakeChannel]:
        return lambda *_, **__: self

    def cancel(self) -> None:
        self.cancelled = True

    async def __aiter__(self) -> AsyncIterator[bytes]:
        for frame in self.frames:
            yield frame
        try:
            self.waits.set()
            await asyncio.get_running_loop().create_future()
        except asyncio.CancelledError:
            if isinstance(self.end, bytes):
                yield self.end
            else:
                raise self.end from None


def unavailable_error() -> grpc.aio.AioRpcError:
    nothing = grpc.aio.Metadata()
    return grpc.aio.AioRpcError(grpc.StatusCode.UNAVAILABLE, nothing, nothing, details="gone")


def caller(fake: FakeChannel) -> Caller:
    channel: Any = fake
    return Caller(channel, "hub:1")


async def follow_events(hub: Caller, _: Path) -> None:
    async for _event in hub.events("r"):
        pass


async def fetch_files(hub: Caller, folder: Path) -> None:
    await hub.fetch("r", folder)


async def list_runs(hub: Caller, _: Path) -> None:
    await hub.ask(api.ListRuns(), api.RunList)


@pytest.mark.parametrize("swallows", [False, True])
@pytest.mark.parametrize(
    ("calls", "frames", "more"),
    [(follow_events, [EVENT], EVENT), (fetch_files, [PART], PART), (list_runs, [], encode(api.RunList(())))],
)
def test_cancellation_propagates(
    tmp_path: Path,
    calls: Callable[[Caller, Path], Awaitable[None]],
    frames: list[bytes],
    more: bytes,
    swallows: bool,
) -> None:
    """Cancellation propagates even if gRPC turns it into a call error or one more response."""

    async def scenario() -> None:
        channel = FakeChannel(frames, more if swallows else unavailable_error())
        task = asyncio.ensure_future(calls(caller(channel), tmp_path))
        await channel.waits.wait()
        task.cancel()
        await asyncio.wait([task])
        assert task.cancelled(), task
        assert channel.cancelled or calls is list_runs

    drive(scenario())


@pytest.mark.parametrize("calls", [follow_events, fetch_files, list_runs])
def test_unavailable_maps_to_unreachable(tmp_path: Path, calls: Callable[[Caller, Path], Awaitable[None]]) -> None:
    async def scenario() -> None:
        channel = FakeChannel([], unavailable_error())

        async def breaks() -> AsyncIterator[bytes]:
            raise unavailable_error()
            yield b""

        channel.__class__ = type("Broken", (FakeChannel,), {"__aiter__": lambda _: breaks()})
        with pytest.raises(Unreachable, match="gone"):
            await calls(caller(channel), tmp_path)

    drive(scenario())


def test_closing_event_stream_cancels_call() -> None:
    async def scenario() -> None:
        channel = FakeChannel([EVENT, EVENT], unavailable_error())
        async with contextlib.aclosing(caller(channel).events("r")) as events:  # type: ignore[type-var]
            assert (await anext(events)).text == "x"
        assert channel.cancelled

    drive(scenario())


def test_handled_cancellation_does_not_end_stream() -> None:
    """A cancellation that the consumer has handled does not cancel later reads."""

    async def scenario() -> None:
        channel, n_events = FakeChannel([EVENT, EVENT], unavailable_error()), 0
        consuming = asyncio.Event()

        async def consume() -> None:
            nonlocal n_events
            with contextlib.suppress(LinkError):
                async for _ in caller(channel).events("r"):
                    n_events += 1
                    if n_events == 1:
                        with contextlib.suppress(asyncio.CancelledError):
                            consuming.set()
                            await asyncio.get_running_loop().create_future()

        task = asyncio.ensure_future(consume())
        await consuming.wait()
        task.cancel()
        await channel.waits.wait()
        assert n_events == 2
        task.cancel()
        await asyncio.wait([task])
        assert task.cancelled()

    drive(scenario())


def test_fetch_rejects_unexpected_file_name(tmp_path: Path) -> None:
    async def scenario() -> None:
        channel = FakeChannel([encode(api.FilePart("../x", b"x", last=True))], unavailable_error())
        with pytest.raises(IdentityError, match="unexpected file name"):
            await caller(channel).fetch("r", tmp_path)
        assert channel.cancelled

    drive(scenario())
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize("error", [LinkError("the hub is going away"), Unreachable("silent"), VersionMismatch("old")])
def test_fails_over_to_next_hub(error: LinkError, monkeypatch: pytest.MonkeyPatch) -> None:
    tried: list[str] = []

    async def ask(self: Caller, *_: object) -> api.Greeting:
        tried.append(self.address)
        if self.address == "a:1":
            raise error
        return api.Greeting("hearts", "0", PROTOCOL, PROTOCOL, 0.0, "ada", "operator")

    monkeypatch.setattr(Caller, "ask", ask)
    monkeypatch.setattr(rpc, "channel_of", lambda *_: contextlib.nullcontext())
    credentials: Any = SimpleNamespace(
        addresses=("a:1", "b:2"),
        authority_pem=b"none",
        certificate=SimpleNamespace(pem=b"none"),
        member="",
        user=None,
        route=Route(),
        reload_if_due=lambda _: credentials,
    )

    async def scenario() -> str:
        async with calling(credentials) as hub:
            return hub.address

    if isinstance(error, VersionMismatch):  # the next hub would reject this client too
        with pytest.raises(VersionMismatch):
            drive(scenario())
        assert tried == ["a:1"]
    else:
        assert drive(scenario()) == "b:2"
