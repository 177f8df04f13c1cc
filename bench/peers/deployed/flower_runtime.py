"""Flower's SuperLink and SuperNodes, with TLS and their default process isolation."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from time import perf_counter
from typing import Final

from bench.deployment.ingress import issue_certificate
from bench.federation import free_ports
from bench.peers import Peer, ensure_environment
from bench.peers.deployed.job import APP, Job, Submit
from bench.peers.deployed.services import HERE, Services, make_peer_variables, open_services

VERSION: Final = "1.42.0"
FLOWER: Final = Peer("flower_deployed", [[f"flwr=={VERSION}"]], "deployed/flower_submit.py", perf_counter)
_VARIABLES: Final = {
    "FLWR_HOME": "flwr",
    "FLWR_DISABLE_RUNTIME_DEPENDENCY_INSTALLATION": "1",
    # The only polling interval with a setting. Its default is 1 s.
    "FLWR_SUPEREXEC_TASK_POLL_INTERVAL": "0.2",
}
_CONNECTION: Final = """\
[superlink]
default = "bench"

[superlink.bench]
address = "127.0.0.1:{port}"
root-certificates = "{ca_file}"
"""


@contextmanager
def start(sites: int) -> Iterator[Submit]:
    """Start a SuperLink, and a SuperNode for each site."""
    python = ensure_environment(FLOWER)
    link_port, *node_ports = free_ports(1 + sites)

    with open_services(make_peer_variables(python) | _VARIABLES) as services:
        ca_file, key_file = issue_certificate(services.folder, "bench", "127.0.0.1")
        tls = ("--ssl-ca-certfile", ca_file, "--ssl-certfile", key_file, "--ssl-keyfile", key_file)
        address = ("--host", "127.0.0.1", "--port", link_port)
        services.start("superlink", "flower-superlink", *address, *tls, "--disable-runtime-dependency-installation")
        services.wait_for_output("superlink", "SuperExec")

        link = ("--superlink", f"127.0.0.1:{link_port}", "--root-certificates", ca_file)
        for site, port in enumerate(node_ports):
            address = ("--host", "127.0.0.1", "--port", port)
            services.start(f"supernode-{site}", "flower-supernode", *link, *address, "--node-config", f"site={site}")
        for site in range(sites):
            services.wait_for_output(f"supernode-{site}", "SuperNode ID")

        config_file = services.folder / "flwr" / "config.toml"
        config_file.parent.mkdir(exist_ok=True)
        config_file.write_text(_CONNECTION.format(port=link_port, ca_file=ca_file), encoding="utf-8")
        yield partial(_submit, services)


def _submit(services: Services, job: Job, folder: Path) -> float:
    services.run("flwr-run", "python", HERE.parent / FLOWER.script, APP, folder, job.sites, job.rounds)
    return float((folder / "seconds").read_text(encoding="ascii"))
