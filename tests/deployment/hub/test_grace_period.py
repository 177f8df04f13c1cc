"""A member whose certificate has expired may renew it within the hub's grace period, and may do nothing else."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from hansa.deployment import client
from hansa.deployment.audit_log.reader import records
from hansa.deployment.hub.grace_period import MAX_ANCHORS
from hansa.deployment.identity.authority import Authority
from hansa.deployment.identity.certificates import read_undated
from hansa.deployment.identity.credentials import Credentials
from hansa.deployment.identity.csr import make_request, read_request
from hansa.deployment.identity.key_proof import make_anchor, make_proof
from hansa.deployment.identity.keys import SealingKeys, make_tls_key, public_der, tls_key_from_pem
from hansa.deployment.identity.names import MemberKind
from hansa.deployment.machine.settings import HubSettings, Lifetimes
from hansa.deployment.process.address import Address
from hansa.deployment.transport import rpc
from hansa.deployment.transport.hub_client import Caller
from hansa.deployment.transport.late_renewal import renew_expired
from hansa.deployment.transport.settings import Tunnel
from hansa.deployment.wire import api
from hansa.errors import IdentityError, Unreachable
from tests.deployment.faults.process_cluster import free_port
from tests.deployment.federation import PLAN, TWO, Federation, drive, federation

HOUR = 3600.0
PLAN_FOR_TWO = PLAN.format(name="fedavg").replace("cohort = 4", "cohort = 2")


def expire(fed: Federation, name: str, kind: MemberKind = "node") -> Credentials:
    """Give a member a newest certificate that expired an hour ago, and return its credentials."""
    home = fed.folder / name
    issued = time.time() - 1.5 * HOUR  # the CA's own validity begins only two hours ago
    previous = Credentials.load(home, time.time()) if home.exists() else None
    key = make_tls_key()
    sealing = SealingKeys.make() if previous is None else previous.sealing

    authority = fed.hub.authority
    pem = authority.issue_member(read_request(make_request(name, key, sealing)), kind, name, issued, HOUR / 2)
    fed.hub.members.add_certificate(name, kind, read_undated(pem, authority.certificate_pem).serial, pem, issued)
    fed.hub.database.commit()
    fed.hub.grace_period.refresh()

    addresses = (str(fed.address),)
    if previous is None:
        return Credentials.save_new(home, authority.certificate_pem, pem, key, sealing, addresses, issued)
    return replace(previous.replace_certificate(pem, key, issued), addresses=addresses)


@contextlib.asynccontextmanager
async def call_with_proof(expired: Credentials, name: str = "") -> AsyncIterator[Caller]:
    """Yield a client that has connected with a proof of its expired certificate's key."""
    proof = make_proof(tls_key_from_pem(expired.tls_key_pem), name or expired.identity.name)
    (address,) = expired.addresses
    async with rpc.channel(address, expired.authority_pem, proof, expired.tls_key_pem) as channel:
        yield Caller(channel, address)


def read_audit(home: Path, kind: str) -> list[dict[str, Any]]:
    return [dict(record.fields) for record in records(home / "audit.log") if record.kind == kind]


@pytest.mark.slow
def test_node_returns_takes_part_and_leaves_its_old_key_useless(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with federation(tmp_path, TWO, start=["node-1"]) as fed:
            expired = expire(fed, "node-0")
            node = await fed.start_node("node-0")
            await fed.run(PLAN_FOR_TWO)

            assert node.credentials.certificate.tls != expired.certificate.tls
            with pytest.raises(IdentityError, match="not that of the newest certificate"):
                await renew_expired(expired, time.time)

        (record,) = read_audit(tmp_path / "hub", "readmitted")
        assert (record["name"], record["address"]) == ("node-0", "ipv4:127.0.0.1")
        assert "expired" in read_audit(tmp_path / "node-0", "renewed")[0]

    drive(scenario())


@pytest.mark.slow
def test_node_waits_for_a_hub_whose_own_certificate_has_expired_too(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with federation(tmp_path, TWO, start=[]) as fed:
            expired = expire(fed, "node-0")
            credentials = fed.hub.credentials
            await fed.stop_hub()

            key = make_tls_key()
            issued = time.time() - 1.5 * HOUR
            authority = Authority.open(tmp_path / "hub" / "authority")
            pem = authority.issue_hub(key.public_key(), credentials.sealing.public, issued, HOUR / 2)
            credentials.replace_certificate(pem, key, issued)

            with pytest.raises(Unreachable):
                await renew_expired(expired, time.time)
            await fed.start_node("node-0", connect=False)
            await fed.start_hub()
            await fed.until(lambda: fed.hub.connected("node-0"), "the node has returned")

    drive(scenario())


@pytest.mark.slow
def test_renewal_passes_the_tunnel_and_can_be_repeated_after_a_lost_answer(tmp_path: Path) -> None:
    async def scenario() -> None:
        listen = Address("127.0.0.1", free_port())
        async with federation(tmp_path, TWO, hub=HubSettings(tunnel=Tunnel(listen)), start=[]) as fed:
            expired = replace(expire(fed, "node-0"), addresses=("127.0.0.1:1", f"ws://{listen}"))
            await renew_expired(expired, time.time)
            renewed = await renew_expired(expired, time.time)
            assert fed.hub.verified(renewed.certificate.pem).identity.name == "node-0"

    drive(scenario())


def test_proof_opens_only_the_renewal_of_its_own_certificate(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with federation(tmp_path, TWO, start=[]) as fed:
            expired = expire(fed, "node-0")
            async with call_with_proof(expired) as hub:
                for request in (api.Greet("test", 3), api.ListRuns(), api.Attest(bytes(32))):
                    with pytest.raises(IdentityError, match="must be renewed first"):
                        await hub.ask(request, api.Done)

                # The streaming methods share one way to authenticate.
                with pytest.raises(IdentityError, match="not issued by the CA"):
                    await hub.fetch("0" * 16, tmp_path)

                # The TLS key alone is not enough.
                with pytest.raises(IdentityError, match="cannot change the sealing keys"):
                    await hub.ask(api.Renew(make_request("node-0", make_tls_key(), SealingKeys.make())), api.Certified)

            async with call_with_proof(expired, "node-1") as hub:
                with pytest.raises(IdentityError, match="not that of the newest certificate"):
                    await hub.ask(api.Renew(make_request("node-1", make_tls_key(), expired.sealing)), api.Certified)

            await fed.caller.ask(api.Revoke("node-0"), api.Done)
            with pytest.raises(IdentityError, match="was revoked"):
                await renew_expired(expired, time.time)

        assert not read_audit(tmp_path / "hub", "readmitted")

    drive(scenario())


@pytest.mark.slow
@pytest.mark.parametrize("seconds", [0.0, HOUR / 2])
def test_node_ends_with_the_remedy_after_the_grace_period(tmp_path: Path, seconds: float) -> None:
    async def scenario() -> None:
        settings = HubSettings(certificates=Lifetimes(node_grace_period=seconds))
        async with federation(tmp_path, TWO, hub=settings, start=[]) as fed:
            expire(fed, "node-0")
            assert not fed.hub.grace_period.anchors
            await fed.start_node("node-0", connect=False)
            await fed.until(lambda: "node-0" in fed.ended, "node-0 ends")
            assert "node_grace_period" in str(fed.ended["node-0"])
            assert "new invitation" in str(fed.ended["node-0"])

    drive(scenario())


def test_grace_period_ends_although_the_anchor_remains(tmp_path: Path) -> None:
    async def scenario() -> None:
        offset = 0.0
        async with federation(tmp_path, TWO, start=[], clock=lambda: time.time() + offset) as fed:
            expired = expire(fed, "node-0")
            offset = 91 * 24 * HOUR
            with pytest.raises(IdentityError, match="could be renewed until"):
                await renew_expired(expired, time.time)

    drive(scenario())


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["operator", "submitter"])
def test_user_returns_only_if_the_hub_allows_it(tmp_path: Path, kind: MemberKind) -> None:
    async def scenario() -> None:
        async with federation(tmp_path, TWO, start=[]) as fed:
            expired = expire(fed, "ada", kind)
            with pytest.raises(IdentityError, match="user_grace_period"):
                await asyncio.to_thread(client.credentials_at, expired.home)

            await fed.stop_hub()
            await fed.start_hub(replace(fed.hub_settings, certificates=Lifetimes(user_grace_period=2 * HOUR)))
            renewed = await asyncio.to_thread(client.credentials_at, expired.home)
            assert await asyncio.to_thread(client.list_runs, renewed) == ([], 0)

    drive(scenario())


@pytest.mark.slow
def test_handshake_holds_the_most_anchors(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with federation(tmp_path, TWO, start=[]) as fed:
            expired = expire(fed, "node-0")
            keys = [public_der(make_tls_key().public_key()) for _ in range(MAX_ANCHORS - 1)]
            fed.hub.grace_period.anchors += b"".join(map(make_anchor, keys))
            await renew_expired(expired, time.time)
            await fed.start_node("node-1")

    drive(scenario())
