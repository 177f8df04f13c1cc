"""A node whose policy requires attestation connects only to an attested hub, and joins only attested plans."""

from __future__ import annotations

import asyncio
import sys
from dataclasses import replace
from pathlib import Path

import msgspec
import pytest

from hansa.crypto.attestation import bound_data
from hansa.deployment.guard import hub_attestation
from hansa.deployment.guard.hub_attestation import AttestedHub
from hansa.deployment.guard.policy.attestation import RequiredEvidence, evidence_from
from hansa.deployment.machine.settings import Attestation, HubSettings
from hansa.deployment.machine.test_issuer import answer
from hansa.deployment.wire import api
from hansa.errors import ConfigError, HansaError, IdentityError, NotAuthorized, TrustError, Unreachable
from tests.deployment.adversarial.helpers import FEDAVG_PLAN
from tests.deployment.federation import ANYTHING, TWO, Federation, drive, federation

MEASUREMENT = "ab" * 48
SINGLE_CLIENT_PLAN = FEDAVG_PLAN.replace("cohort = 2", "cohort = 1")


def hub_with_evidence(folder: Path) -> tuple[HubSettings, RequiredEvidence]:
    """Return the settings of a hub that runs the test issuer as a subprocess, and a requirement that accepts it."""
    key = folder / "issuer.key"
    issuer = answer((str(key), MEASUREMENT))
    program = (sys.executable, "-m", "hansa.deployment.machine.test_issuer", str(key), MEASUREMENT)
    return HubSettings(attestation=Attestation(program)), RequiredEvidence("test-issuer", (MEASUREMENT,), issuer=issuer)


async def connect_error(fed: Federation, required: RequiredEvidence) -> HansaError | None:
    """Return the error that prevents node-0 from connecting, or None."""
    credentials = replace(fed.nodes["node-0"].credentials, addresses=(str(fed.address),))
    try:
        async with AttestedHub(required, fed.clock).connection(credentials, str(fed.address)):
            return None
    except HansaError as error:
        return error


def test_rejects_replayed_evidence_wrong_key_and_unlisted_measurement(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The hub has no TEE, and relays evidence obtained from an honest machine."""
    settings, required = hub_with_evidence(tmp_path)
    program = settings.attestation.program
    challenges: list[bytes] = []
    modes: list[str] = []

    async def relay(_: object, data: bytes) -> api.Evidence:
        challenges.append(data)
        report_data = {"honest": data, "replayed": challenges[0], "other key": bound_data(bytes(32), b"key")}[modes[-1]]
        return msgspec.json.decode(answer((*program[3:], report_data.hex())), type=api.Evidence)

    monkeypatch.setattr("hansa.deployment.hub.service.evidence_from", relay)

    async def scenario() -> None:
        async with federation(tmp_path / "homes", hub=settings, start=["node-0"]) as fed:
            modes.append("honest")
            assert await connect_error(fed, required) is None
            for mode in ("replayed", "other key"):
                modes.append(mode)
                assert isinstance(await connect_error(fed, required), TrustError), mode
            modes.append("honest")
            unlisted = replace(required, measurements=("cd" * 48,))
            assert "does not list the measurement" in str(await connect_error(fed, unlisted))

            before = len(challenges)
            for name, policy in (("node-1", unlisted), ("node-2", required)):
                node_settings = fed.settings(name, replace(ANYTHING, require_attestation=policy))
                await fed.start_node(name, node_settings, connect=policy is required)
            await fed.until(lambda: len(challenges) > before + 2, "node-1 dials again")
            assert fed.hub.connected("node-2") and not fed.hub.connected("node-1")

    drive(scenario())


def test_channel_is_pinned_to_attested_key(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Relay attack: the evidence matches the certificate that the node saw, but the hub lacks that certificate's key."""
    settings, required = hub_with_evidence(tmp_path)

    async def scenario() -> None:
        async with federation(tmp_path / "homes", hub=settings, start=["node-0"]) as fed:
            attested = fed.nodes["node-0"].credentials.certificate  # any other certificate issued by the CA

            async def fetch_attested(*_: object, **__: object) -> object:
                return attested

            monkeypatch.setattr(hub_attestation, "shown_certificate", fetch_attested)
            monkeypatch.setattr(
                "hansa.deployment.hub.service.bound_data", lambda nonce, *_: bound_data(nonce, attested.tls)
            )
            assert isinstance(await connect_error(fed, required), Unreachable)

            async def fail_handshake(*_: object, **__: object) -> object:
                raise IdentityError("another party intercepts the connection")

            monkeypatch.setattr(hub_attestation, "shown_certificate", fail_handshake)
            assert isinstance(await connect_error(fed, required), Unreachable), (
                "an IdentityError would stop the node permanently"
            )

    drive(scenario())


def test_rejects_evidence_for_another_plan(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The hub relays to an attested machine that holds a different plan under the same run ID."""
    settings, required = hub_with_evidence(tmp_path)

    async def relay(_: object, data: bytes) -> api.Evidence:
        return msgspec.json.decode(answer((*settings.attestation.program[3:], data.hex())), type=api.Evidence)

    monkeypatch.setattr("hansa.deployment.hub.service.evidence_from", relay)

    async def scenario() -> None:
        policy = replace(ANYTHING, require_attestation=required)
        async with federation(tmp_path / "homes", TWO, hub=settings, policy=policy, start=["node-1"]) as fed:
            with monkeypatch.context() as changed:
                changed.setattr(
                    "hansa.deployment.hub.service.bound_data",
                    lambda nonce, key, plan: bound_data(nonce, key, plan and "ab" * 32),
                )
                view = await fed.end(await fed.submit(SINGLE_CLIENT_PLAN, parties=("node-1",), least=1))
            assert (view.status, view.party) == ("failed", "node-1") and "connection or plan" in view.cause

            node = fed.nodes["node-1"]
            run = await fed.submit(SINGLE_CLIENT_PLAN, parties=("node-1",), least=1)
            await fed.until(lambda: node.runs.state(run) in ("accepted", "started", "ended"), "it takes part")
            with pytest.raises(NotAuthorized):
                await node.attested_hub.verify_plan("00000000000000ff", "ab" * 32)

    drive(scenario())


def test_certificate_renewal_requires_attestation(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    settings, required = hub_with_evidence(tmp_path)
    key, measurements = settings.attestation.program[3], [MEASUREMENT]

    async def attest(_: object, data: bytes) -> api.Evidence:
        return msgspec.json.decode(answer((key, measurements[-1], data.hex())), type=api.Evidence)

    monkeypatch.setattr("hansa.deployment.hub.service.evidence_from", attest)

    async def scenario() -> None:
        policy = replace(ANYTHING, require_attestation=required)
        async with federation(tmp_path / "homes", TWO, hub=settings, policy=policy, start=["node-0"]) as fed:
            node = fed.nodes["node-0"]
            serial = node.credentials.certificate.serial
            measurements.append("cd" * 48)
            with pytest.raises(TrustError, match="does not list the measurement"):
                await node.renew()
            measurements.append(MEASUREMENT)
            await node.renew()
            assert node.credentials.certificate.serial != serial

    drive(scenario())


def test_hub_explains_missing_evidence() -> None:
    for program, reason in (
        ((), "no attestation evidence"),
        (("/no/such/program",), "cannot be started"),
        (("echo",), "no valid evidence"),
    ):
        with pytest.raises(ConfigError, match=reason):
            asyncio.run(evidence_from(program, bytes(64)))
