"""A user's valid certificate renews itself, unless it is revoked or the hub limits memberships."""

import asyncio
import time
from dataclasses import replace

import pytest

from hansa.deployment import client
from hansa.deployment.audit_log.reader import records
from hansa.deployment.hub import service
from hansa.deployment.identity.certificates import read_undated
from hansa.deployment.identity.coordinator_names import make_coordinator_name
from hansa.deployment.identity.credentials import Credentials
from hansa.deployment.identity.csr import make_request, read_request
from hansa.deployment.identity.keys import SealingKeys, make_tls_key
from hansa.deployment.machine.settings import HubSettings, Lifetimes
from hansa.deployment.transport.hub_client import calling
from hansa.deployment.transport.user_renewal import renewing, replace_key
from hansa.errors import ConfigError, IdentityError, NotAuthorized
from tests.deployment.federation import ANYTHING, TWO, drive, federation
from tests.deployment.hub.runs import FEDAVG

pytestmark = pytest.mark.slow
LIMITED = HubSettings(certificates=Lifetimes(renew_users=False))


@pytest.fixture(autouse=True)
def due_in_the_last_quarter_hour(monkeypatch):
    """No certificate is older than the new CA, so none would be due for a long time."""
    monkeypatch.setattr(Credentials, "renew_at", lambda self: self.certificate.not_after - 900)


def add_member(fed, kind, name="ada", *, seconds_left=600):
    """Enrol a member whose certificate is by default due for renewal."""
    age = 3000
    issued = time.time() - age
    key = make_tls_key()
    sealing = SealingKeys.make()
    authority = fed.hub.authority
    pem = authority.issue_member(read_request(make_request(name, key, sealing)), kind, name, issued, age + seconds_left)
    fed.hub.members.add_certificate(name, kind, read_undated(pem, authority.certificate_pem).serial, pem, issued)
    fed.hub.database.commit()
    addresses = [str(fed.address)]
    return Credentials.save_new(fed.folder / name, authority.certificate_pem, pem, key, sealing, addresses, issued)


def was_renewed(credentials):
    return Credentials.load(credentials.home, time.time()).tls_key_pem != credentials.tls_key_pem


async def ask_for_renewal(credentials):
    async with calling(credentials) as hub:
        await replace_key(credentials, hub)


@pytest.mark.parametrize(
    ("settings", "expected"), [(None, ["operator", "submitter", "observer"]), (LIMITED, ["operator"])]
)
def test_requests_renew_a_due_certificate_once(tmp_path, settings, expected):
    async def scenario():
        async with federation(tmp_path, TWO, hub=settings, start=[]) as fed:
            n_earlier = len(list(records(tmp_path / "hub" / "audit.log")))
            for kind in ("operator", "submitter", "observer", "node"):
                due = add_member(fed, kind, f"due-{kind}")
                fresh = add_member(fed, kind, f"fresh-{kind}", seconds_left=3600)
                for credentials in (due, due, due, fresh):
                    await asyncio.to_thread(client.list_runs, credentials)
                assert was_renewed(due) == (kind in expected)

            audited = list(records(tmp_path / "hub" / "audit.log"))[n_earlier:]
            assert [record.fields.get("name") for record in audited] == [f"due-{kind}" for kind in expected]
            assert fed.hub.metrics.refusals.value("ConfigError") == 3 - len(expected)

    drive(scenario())


def test_revoked_member_and_guest_of_a_console_get_no_certificate(tmp_path):
    async def scenario():
        async with federation(tmp_path, TWO, start=[]) as fed:
            ada = add_member(fed, "submitter")
            console = add_member(fed, "operator", "console")
            with pytest.raises(NotAuthorized, match="on behalf"):
                await ask_for_renewal(replace(console, member=ada.certificate.pem.decode()))

            await fed.hub.revoke("ada", "admin")
            with pytest.raises(IdentityError, match="revoked"):
                await ask_for_renewal(ada)

    drive(scenario())


def test_coordinator_does_not_outlast_a_limited_membership(tmp_path):
    async def scenario():
        async with federation(tmp_path, TWO, hub=LIMITED, start=[]) as fed:
            add_member(fed, "submitter", "ada")
            add_member(fed, "submitter", "bob", seconds_left=-60)
            await ask_for_renewal(add_member(fed, "node", make_coordinator_name("ada")))
            with pytest.raises(ConfigError, match="renew_users"):
                await ask_for_renewal(add_member(fed, "node", make_coordinator_name("bob")))

    drive(scenario())


def test_idle_process_renews_in_the_background(tmp_path):
    async def scenario():
        async with federation(tmp_path, TWO, start=[]) as fed:
            ada = add_member(fed, "observer")
            with renewing(ada):
                await fed.until(lambda: was_renewed(ada))

    drive(scenario())


@pytest.mark.parametrize("is_revoked", [False, True])
def test_watch_outlasts_its_certificate_but_not_a_revocation(tmp_path, is_revoked):
    async def scenario():
        async with federation(tmp_path, TWO, policy=replace(ANYTHING, approval="manual")) as fed:
            run = await fed.submit(FEDAVG)
            ada = add_member(fed, "operator", seconds_left=10)
            events = []
            outages = []
            watch = asyncio.create_task(asyncio.to_thread(client.watch, ada, run, events.append, lost=outages.append))
            await fed.until(lambda: was_renewed(ada))

            if is_revoked:
                await fed.hub.revoke("ada", "admin")
                with pytest.raises(IdentityError, match="revoked"):
                    await watch
                return

            await asyncio.sleep(ada.certificate.not_after + 1 - time.time())
            for node in fed.nodes.values():
                node.offers.approve(run)
            await watch

            assert events == await fed.events(run)
            assert not outages
            assert (await asyncio.to_thread(client.find_run, ada, run)).status == "completed"

    drive(scenario())


@pytest.mark.parametrize("n_sent", [0, 1])
def test_revocation_during_a_write_reaches_the_watch(tmp_path, monkeypatch, n_sent):
    async def scenario():
        async with federation(tmp_path, TWO, policy=replace(ANYTHING, approval="manual")) as fed:
            run = await fed.submit(FEDAVG)
            ada = add_member(fed, "operator", seconds_left=3000)
            event, *_ = await fed.events(run)

            async def stream_and_revoke(*_):
                for _ in range(n_sent):
                    yield event
                revocation = asyncio.create_task(fed.hub.revoke("ada", "admin"))  # it runs once the write waits
                yield event
                await revocation

            monkeypatch.setattr(service, "stream_events", stream_and_revoke)
            async with calling(ada) as hub:
                with pytest.raises(IdentityError, match="revoked"):
                    _ = [event async for event in hub.events(run)]

    drive(scenario())
