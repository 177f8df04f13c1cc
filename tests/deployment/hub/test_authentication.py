"""The hub checks a caller at every call, and not only when its connection opens."""

import time
from types import SimpleNamespace

import pytest

from hansa.deployment.hub.authentication import Authenticator
from hansa.deployment.identity import Credentials
from hansa.deployment.transport import rpc
from hansa.deployment.wire import api
from hansa.errors import IdentityError, NotAuthorized
from tests.deployment.federation import drive, federation

CONNECTIONS = SimpleNamespace(count=lambda context: None)


def make_call(fed, name, metadata=()):
    """Return the gRPC context of a member's call."""
    pem = Credentials.load(fed.folder / name, time.time()).certificate.pem
    return SimpleNamespace(auth_context=lambda: {"x509_pem_cert": [pem]}, invocation_metadata=lambda: metadata)


@pytest.mark.parametrize("event", ["expired", "revoked"])
def test_open_connection_does_not_outlive_its_certificate(tmp_path, event):
    async def scenario():
        async with federation(tmp_path, start=[]) as fed:
            authenticator = Authenticator(fed.hub, CONNECTIONS)
            call = make_call(fed, "node-0")
            certificate = authenticator.authenticate(call)

            with pytest.MonkeyPatch.context() as patch:
                if event == "expired":
                    patch.setattr(fed.hub, "clock", lambda: certificate.not_after + 1)
                else:
                    await fed.caller.ask(api.Revoke("node-0"), api.Done)

                with pytest.raises(IdentityError, match=event):
                    authenticator.authenticate(call)

    drive(scenario())


def test_node_cannot_act_for_another_member(tmp_path):
    async def scenario():
        async with federation(tmp_path, start=[]) as fed:
            authenticator = Authenticator(fed.hub, CONNECTIONS)
            other = authenticator.authenticate(make_call(fed, "node-1"))
            call = make_call(fed, "node-0", [(rpc.MEMBER, other.pem)])

            with pytest.raises(NotAuthorized):
                authenticator.find_actor(authenticator.authenticate(call), call)

    drive(scenario())
