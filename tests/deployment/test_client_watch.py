"""``client.watch`` gives up only after a continuous outage, and oversized names are rejected before they are sent."""

import asyncio
import contextlib

import pytest

from hansa.deployment import client
from hansa.deployment.transport import hub_client
from hansa.deployment.wire import api
from hansa.errors import ConfigError, LinkError, Unreachable


def serve_streams(monkeypatch, seconds, error, count):
    """Let ``count`` event streams break after ``seconds`` of silence, and the next one end in order."""
    remaining = iter(range(count))

    class Hub:
        async def events(self, *_):
            await asyncio.sleep(seconds)
            if next(remaining, None) is not None:
                raise error
            yield api.Event(1, 0.0, "run", "status", "", None, "completed")

    monkeypatch.setattr(hub_client, "calling", lambda _: contextlib.nullcontext(Hub()))
    monkeypatch.setattr(client, "renewing", contextlib.nullcontext)
    monkeypatch.setattr(client, "RECONNECT_TIMEOUT", 0.01)


@pytest.mark.slow
def test_quiet_stream_may_break_again_and_again(monkeypatch):
    serve_streams(monkeypatch, 0.02, Unreachable("Stream removed"), 3)
    monkeypatch.setattr(client, "_STABLE_AFTER", 0.01)
    events = []
    client.watch(None, "run", events.append)
    assert len(events) == 1


def test_hub_that_connects_but_rejects_the_stream_is_an_outage(monkeypatch):
    serve_streams(monkeypatch, 0.0, LinkError("too many streaming responses"), 3)
    monkeypatch.setattr(client, "_STABLE_AFTER", 60.0)
    with pytest.raises(LinkError):
        client.watch(None, "run", print)


@pytest.mark.parametrize(
    ("fields", "message"),
    [
        ({"name": "x" * 100_000}, "the plan's name .* has 100,000 characters; shorten it to at most 200"),
        ({"parties": ("x" * 65,)}, "the node name"),
        ({"roles": {"guest": api.RolePlacement(data="x" * 201)}}, "the dataset name"),
        ({"least": 10**30}, "min_parties"),
    ],
)
def test_oversized_request_is_rejected_by_name(fields, message):
    with pytest.raises(ConfigError, match=message):
        client.submit(None, api.Submit("", **fields), {})
