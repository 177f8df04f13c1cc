"""The demo's federation: a hub, a helper and a gateway, each in a process and a home of its own."""

from __future__ import annotations

import contextlib
import time
from pathlib import Path
from typing import NamedTuple

from hansa.cli.demo.processes import start, wait_for_line
from hansa.deployment import client, daemon
from hansa.deployment.identity import Credentials
from hansa.deployment.machine.gateway_settings import TOKEN_SECRET_FILE
from hansa.deployment.wire import api

HELPER = "university"

_POLICY = """\
[policy]
approval = "automatic"
submitters = ["developer"]
data = ["*"]
protocols = ["fleet"]
learners = ["torch"]
allowed_models = ["sha256:*"]
aggregators = ["*"]
"""
_GATEWAY_SETTINGS = """\
[gateway]
listen = "127.0.0.1:0"
allowed_origins = ["{origin}"]
"""


class Machines(NamedTuple):
    """What the app and its developer need to know of the running federation. The keys are in hex."""

    developer_home: Path
    gateway_url: str
    token_secret_file: Path
    federation_key: str
    helper_key: str


def start_machines(children: contextlib.ExitStack, folder: Path, app_origin: str) -> Machines:
    """Start the machines with their homes in ``folder``, and return when all are connected."""
    hub_home = folder / "hub"
    daemon.found_federation(hub_home, "keyboards", "operator", daemon.hub_settings(hub_home, "127.0.0.1:0"))
    hub = start(children, hub_home, "hub", "--home", str(hub_home))
    hub_address = wait_for_line(hub, "listens at").split()[-1]
    operator = client.credentials_at(hub_home)
    print(f"  hub       {hub_address}")

    helper_home = folder / HELPER
    helper_key = _enrol_node(operator, helper_home, _POLICY)
    helper = start(children, helper_home, "node", "--home", str(helper_home))

    gateway_home = folder / "gateway-1"
    _enrol_node(operator, gateway_home, _GATEWAY_SETTINGS.format(origin=app_origin) + _POLICY)
    gateway = start(children, gateway_home, "gateway", "--home", str(gateway_home))

    developer_home = folder / "developer"
    client.join(developer_home, client.ask(operator, api.Invite("developer", "submitter"), api.Invited).token)

    wait_for_line(helper, "is connected")
    print(f"  helper    the node '{HELPER}', which adds the noise")
    gateway_url = wait_for_line(gateway, "devices connect at").split()[-1]
    print(f"  gateway   {gateway_url}")

    return Machines(
        developer_home=developer_home,
        gateway_url=gateway_url,
        token_secret_file=gateway_home / TOKEN_SECRET_FILE,
        federation_key=Credentials.load(hub_home, time.time()).sealing.public.sign.hex(),
        helper_key=helper_key,
    )


def _enrol_node(operator: Credentials, home: Path, settings: str) -> str:
    """Invite a node that is named like its home, join from there, write its settings, and return its public key."""
    invitation = client.ask(operator, api.Invite(home.name), api.Invited).token
    keys = client.join(home, invitation).certificate.sealing
    assert keys is not None

    (home / daemon.NODE_FILE).write_text(settings, encoding="utf-8")
    return keys.sign.hex()
