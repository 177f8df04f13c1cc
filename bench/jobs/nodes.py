"""A hub and new nodes. Each owner binds a file, admits the submitters, and approves each run."""

from __future__ import annotations

import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Final

import hansa as hs
from bench.federation import free_ports
from bench.figure import Disagreement
from bench.peers.deployed.hansa_runtime import start_daemon
from bench.peers.deployed.services import Services
from hansa.core.params import Params
from hansa.deployment import client
from hansa.deployment.node import owner_socket
from hansa.deployment.node.owner_messages import Approve, Approved
from hansa.deployment.wire import api, events
from hansa.remote.run import RemoteRun

HANSA: Final = (sys.executable, "-m", "hansa")
_TIMEOUT: Final = 3600.0


def add_latency(services: Services, server_port: int, round_trip: float) -> int:
    """Return a port at which a server is a round trip of so many seconds away."""
    if not round_trip:
        return server_port

    (port,) = free_ports(1)
    services.start("relay", sys.executable, Path(__file__).with_name("relay.py"), port, server_port, round_trip)
    services.wait_for_output("relay", "listening")
    return port


def start_nodes(
    services: Services,
    files: Sequence[Path],
    round_trip: float = 0.0,
    *,
    options: Mapping[str, str] = {},
    admitted: Sequence[str] = (),
) -> None:
    """Start a hub, and for each file a node that is named after it.

    ``options`` has the end of each site's source, and ``admitted`` the policy's switches that each owner turns on.
    """
    # All nodes enrol from one address, of which a hub accepts only ten in a minute.
    (services.folder / "hub").mkdir(mode=0o700)
    (services.folder / "hub" / "hub.toml").write_text("[limits]\nenrolments_per_minute = 1000\n", encoding="utf-8")

    (hub_port,) = free_ports(1)
    start_daemon(services, "hub", "hub", "--federation", "bench", "--listen", f"127.0.0.1:{hub_port}")
    port = add_latency(services, hub_port, round_trip)
    operator = client.credentials_at(services.folder / "hub")

    for file in files:
        site = file.stem
        invitation = client.ask(operator, api.Invite(site), api.Invited)
        services.run("join", *HANSA, "join", invitation.token, "--home", site)

        settings_file = services.folder / site / "node.toml"
        settings = settings_file.read_text(encoding="utf-8")
        settings = settings.replace("\nsubmitters = []", '\nsubmitters = ["*"]')
        settings = settings.replace("\ndata = []", '\ndata = ["rows"]')
        for switch in admitted:
            settings = settings.replace("\n[policy]\n", f"\n[policy]\n{switch} = true\n")
        settings = f'hubs = ["127.0.0.1:{port}"]\n' + settings
        source = f"csv:{file}{options.get(site, '')}"
        settings += f'\n[data.rows]\nsource = "{source}"\n'
        settings_file.write_text(settings, encoding="utf-8")
        start_daemon(services, site, "node")


def train_on_nodes(services: Services, plan_file: Path) -> tuple[Params, float]:
    """Run a horizontal plan, and return the model with its loss on the sites' test rows."""
    result = run_on_nodes(services, plan_file)
    assert result.params is not None
    return result.params, result.metrics["party_loss"]


def run_on_nodes(services: Services, plan_file: Path, roles: Mapping[str, str] | None = None) -> RemoteRun:
    """Submit a plan from the hub's machine, approve it at each node, and return the finished run.

    Raises:
        Disagreement: the run did not complete.
    """

    def approve_if_asked(event: api.Event) -> None:
        answer = event.code
        if isinstance(answer, events.Answered) and answer.verdict == "pending" and not answer.occupied:
            home = services.folder / answer.node
            for pending in owner_socket.list_pending(home).runs:
                owner_socket.ask(home, Approve(pending.run), Approved)

    job = hs.connect(services.folder / "hub").submit(plan_file, "rows", roles=roles, join_timeout=_TIMEOUT)
    status = job.wait(timeout=_TIMEOUT, on_event=approve_if_asked, progress=False)
    if status != "completed":
        raise Disagreement(f"the run {status}: {job.view.cause}")

    return job.fetch()
