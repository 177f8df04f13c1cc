"""Certificate renewal is retried after any error; otherwise a failure would go unnoticed until expiry."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from typing import Any

import pytest

from hansa.deployment import daemon
from hansa.deployment.machine.settings import HubSettings
from hansa.deployment.node import node
from hansa.deployment.process.logs import Log
from hansa.deployment.process.metrics import Metrics
from hansa.errors import StoreError
from tests.deployment.adversarial.helpers import capture_logs
from tests.deployment.federation import drive

ERRORS = [RuntimeError("unexpected error"), OSError(28, "No space left"), StoreError("the disk is full")]


class FlakyRenewal:
    """A renewal that fails a given number of times, then succeeds."""

    def __init__(self, error: Exception, times: int) -> None:
        self.error, self.failures_left = error, times
        self.done = asyncio.Event()

    def attempt(self) -> None:
        if self.failures_left:
            self.failures_left -= 1
            raise self.error
        self.done.set()

    async def attempt_async(self) -> None:
        self.attempt()


def assert_failures_logged(lines: list[tuple[str, str, dict[str, Any]]], error: Exception, times: int) -> None:
    """Assert that each failure was logged, with a traceback if it was unexpected."""
    entries = [fields for _, event, fields in lines if event == "certificate not renewed"]
    assert len(entries) == times
    assert all(str(error) in fields["reason" if isinstance(error, StoreError) else "traceback"] for fields in entries)


@pytest.mark.parametrize("error", ERRORS, ids=lambda error: type(error).__name__)
@pytest.mark.parametrize("whose", ["founder", "hub"])
def test_hub_retries_renewal(monkeypatch: pytest.MonkeyPatch, whose: str, error: Exception) -> None:
    monkeypatch.setattr(daemon.hub, "HOUR", 0.001)
    monkeypatch.setattr(daemon.hub, "RETRY_DELAY", 0.001)

    async def scenario() -> None:
        hub_renewal, operator_renewal = (
            FlakyRenewal(error, 2 * (whose == "hub")),
            FlakyRenewal(error, 2 * (whose == "founder")),
        )
        hub: Any = SimpleNamespace(
            credentials=SimpleNamespace(renew_at=lambda: 0.0), clock=lambda: 0.0, log=Log("hub"),
            renew=hub_renewal.attempt, operator_renewal=SimpleNamespace(renew=operator_renewal.attempt),
            settings=HubSettings(),
        )  # fmt: skip
        with capture_logs() as lines:
            renewing = asyncio.ensure_future(daemon.hub._renew_periodically(hub))
            await (operator_renewal if whose == "hub" else hub_renewal).done.wait()
            assert (
                hub_renewal if whose == "hub" else operator_renewal
            ).failures_left == 1  # the failing renewal did not block the other
            await hub_renewal.done.wait()
            await operator_renewal.done.wait()
            renewing.cancel()
        assert_failures_logged(lines, error, 2)

    drive(scenario())


@pytest.mark.parametrize("error", ERRORS, ids=lambda error: type(error).__name__)
def test_node_retries_renewal(monkeypatch: pytest.MonkeyPatch, error: Exception) -> None:
    monkeypatch.setattr(node, "RENEWAL_RETRY_DELAY", 0.001)

    async def scenario() -> None:
        renewal = FlakyRenewal(error, 2)
        certificate = SimpleNamespace(not_after=1.0, has_expired=lambda _: False)
        fake_node: Any = SimpleNamespace(
            metrics=Metrics(), clock=lambda: 0.0, log=Log("node"), renew=renewal.attempt_async,
            credentials=SimpleNamespace(renew_at=lambda: 0.0, renew_due=lambda _: True, certificate=certificate),
        )  # fmt: skip
        with capture_logs() as lines:
            renewing = asyncio.ensure_future(node.Node._renew_periodically(fake_node))
            await renewal.done.wait()
            renewing.cancel()
        assert_failures_logged(lines, error, 2)

    drive(scenario())
