"""Rate limits on denied requests and certificate renewals keep one member from flooding the hub's disk."""

from __future__ import annotations

import contextlib
import time
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from hansa.deployment.audit_log.reader import records
from hansa.deployment.hub import authentication, service
from hansa.deployment.identity import Credentials
from hansa.deployment.identity.csr import make_request
from hansa.deployment.identity.keys import make_tls_key
from hansa.deployment.process.rate_limit import Rates
from hansa.deployment.transport.hub_client import calling
from hansa.deployment.wire import api
from hansa.errors import IdentityError, LinkError, NotAuthorized
from tests.deployment.federation import Federation, drive, federation


def audit_records(fed: Federation, kind: str, **fields: str) -> list[dict[str, Any]]:
    """Return the hub's audit records of this kind that match ``fields``."""
    entries = [dict(record.fields) for record in records(fed.hub.audit.path) if record.kind == kind]
    return [entry for entry in entries if fields.items() <= entry.items()]


def test_token_bucket_is_per_member_and_counts_drops() -> None:
    now = [0.0]
    rates = Rates(2, lambda: now[0], "member")
    assert [rates.take("a") for _ in range(5)] == [0, 0, None, None, None]
    assert rates.take("b") == 0
    now[0] = 30.0
    assert [rates.take("a") for _ in range(2)] == [3, None]
    now[0] = 90.0
    assert [rates.take("a") for _ in range(3)] == [1, 0, None]
    with pytest.raises(LinkError, match="more than 2 renewals in a minute from one member"):
        rates.count("a", "renewals")


@pytest.mark.slow
def test_audit_records_of_denials_are_rate_limited(tmp_path: Path) -> None:
    now, limit = [time.time()], authentication.MAX_AUDITED_DENIALS_PER_MINUTE

    async def scenario() -> None:
        async with (
            federation(tmp_path, start=[], clock=lambda: now[0]) as fed,
            fed.person("ada", "submitter") as ada,
            fed.person("bob", "submitter") as bob,
        ):
            for _ in range(limit):
                with pytest.raises(NotAuthorized):
                    await ada.ask(api.Invite("eve"), api.Invited)
            # All request types share the limit, and the response stays the same.
            for _ in range(10):
                with pytest.raises(NotAuthorized):
                    await ada.ask(api.Invite("eve"), api.Invited)
                with pytest.raises(NotAuthorized):
                    async for _event in ada.events("0" * 16):
                        pass
            assert len(audit_records(fed, "refused", peer="ada")) == limit
            with pytest.raises(NotAuthorized):
                await bob.ask(api.Invite("eve"), api.Invited)
            assert len(audit_records(fed, "refused", peer="bob")) == 1
            now[0] += 60.0
            for _ in range(2):
                with pytest.raises(NotAuthorized):
                    await ada.ask(api.Invite("eve"), api.Invited)
            entries = audit_records(fed, "refused", peer="ada")[limit:]
            assert [record.get("left_out", 0) for record in entries] == [20, 0]

    drive(scenario())


def test_audit_records_of_revoked_member_are_rate_limited(tmp_path: Path) -> None:
    now, limit = [time.time()], authentication.MAX_AUDITED_DENIALS_PER_MINUTE

    async def scenario() -> None:
        async with federation(tmp_path, start=[], clock=lambda: now[0]) as fed, fed.person("ada", "submitter") as ada:
            await fed.caller.ask(api.Revoke("ada"), api.Done)
            before = len(audit_records(fed, "refused"))
            for _ in range(limit + 10):
                with pytest.raises(IdentityError, match="revoked"):
                    await ada.ask(api.ListRuns(), api.RunList)
            assert len(audit_records(fed, "refused")) - before == limit

    drive(scenario())


def test_renewals_are_rate_limited_per_member(tmp_path: Path) -> None:
    now, limit = [time.time()], service.MAX_RENEWALS_PER_MINUTE

    async def scenario() -> None:
        async with federation(tmp_path, start=[], clock=lambda: now[0]) as fed, contextlib.AsyncExitStack() as stack:
            all_credentials = {name: Credentials.load(fed.folder / name, now[0]) for name in ("node-0", "node-1")}
            hubs = {
                name: await stack.enter_async_context(calling(replace(credentials, addresses=(str(fed.address),))))
                for name, credentials in all_credentials.items()
            }

            async def renew(name: str) -> None:
                request = make_request(name, make_tls_key(), all_credentials[name].sealing)
                await hubs[name].ask(api.Renew(request), api.Certified)

            before = len(fed.hub.database.read("SELECT * FROM certificates"))
            for _ in range(limit):
                await renew("node-0")
            for _ in range(5):
                with pytest.raises(LinkError, match=f"more than {limit} renewals in a minute from one member"):
                    await renew("node-0")
            assert len(audit_records(fed, "certified", name="node-0")) == limit
            assert len(fed.hub.database.read("SELECT * FROM certificates")) == before + limit
            assert not audit_records(fed, "refused")
            await renew("node-1")
            now[0] += 60.0
            await renew("node-0")

    drive(scenario())
