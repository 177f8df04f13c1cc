"""No Ray instance that Hansa, its tests or its benchmarks start tries to reach another host.

Each program runs under strace in a network namespace that has only the loopback interface, so a regression shows as a
failed attempt and nothing leaves the machine.
"""

from __future__ import annotations

import ipaddress
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

pytest.importorskip("ray")

pytestmark = pytest.mark.slow

ROOT = Path(__file__).resolve().parents[3]
DNS_PORT = 53
# With 127.0.0.1 as its only address, the C library resolves no IPv4 address, and some attempts would not be made.
SET_UP_LOOPBACK = 'ip link set lo up && ip address add 127.0.0.2/8 dev lo && exec "$@"'
IN_NAMESPACE = ["unshare", "--map-root-user", "--net", "sh", "-c", SET_UP_LOOPBACK, "sh"]
STRACE = ["strace", "--follow-forks", "--seccomp-bpf", "--trace=connect,sendto,sendmsg,sendmmsg", "--string-limit=0"]
DESTINATION = re.compile(r'sin6?_port=htons\((?P<port>\d+)\)[^"}]*"(?P<host>[^"]+)"')

SIMULATE = """
import hansa as hs
from hansa.learners import Softmax
from tests.simulation.cases import federation

def simulate(on):
    plan = hs.Plan(hs.FedAvg(rounds=1, cohort=4), Softmax())
    hs.simulate(plan, federation(), backend=on).raise_if_failed()
"""
PROGRAMS = {
    "local": SIMULATE + "simulate('ray')",
    "cluster": SIMULATE
    + """
from bench.simulation.ray_cluster import start_cluster

with start_cluster() as cluster:
    simulate(f"ray:{cluster.address}")
""",
    # Ray starts as it does in Flower's simulation. Its queries would come within moments of the dashboard process's start.
    "peer": """
import subprocess, sys
from bench.peers import make_peer_environment

program = '''
import ray
ray.init(address="local", num_cpus=1, include_dashboard=False, runtime_env={"env_vars": {"A": "b"}})
ray.get(ray.remote(lambda: None).remote())
'''
with make_peer_environment() as variables:
    subprocess.run([sys.executable, "-c", program], env=variables, check=True)
""",
}


def trace_destinations(program: str, folder: Path) -> set[tuple[str, int]]:
    """Run a Python program without a network, and return each host and port that it or a child process addressed."""
    if not all(shutil.which(tool) for tool in ("unshare", "ip", "strace")):
        pytest.skip("needs unshare, ip and strace")
    if subprocess.run([*IN_NAMESPACE, *STRACE, "true"], capture_output=True, check=False).returncode:
        pytest.skip("network namespaces or tracing are not permitted here")

    # A proxy on this machine would hide the real destination.
    variables = {name: value for name, value in os.environ.items() if not name.lower().endswith("_proxy")}
    variables["HOME"] = str(folder)

    trace = folder / "trace"
    command = [*IN_NAMESPACE, *STRACE, f"--output={trace}", sys.executable, "-c", program]
    process = subprocess.run(command, cwd=ROOT, env=variables, capture_output=True, text=True, timeout=600, check=False)
    assert process.returncode == 0, process.stderr

    return {(match["host"], int(match["port"])) for match in DESTINATION.finditer(trace.read_text())}


def select_external(destinations: set[tuple[str, int]]) -> set[tuple[str, int]]:
    """Return the destinations on other hosts, and those of DNS queries, which a local resolver would forward."""
    external = set()
    for host, port in destinations:
        is_loopback = ipaddress.ip_address(host.removeprefix("::ffff:")).is_loopback
        if port == DNS_PORT or not is_loopback:
            external.add((host, port))
    return external


@pytest.mark.parametrize("name", PROGRAMS)
def test_ray_addresses_only_loopback(name: str, tmp_path: Path) -> None:
    destinations = trace_destinations(PROGRAMS[name], tmp_path)

    assert destinations, "the trace missed even the connections between Ray's processes"
    assert select_external(destinations) == set()


def test_attempt_to_reach_another_host_is_detected(tmp_path: Path) -> None:
    # The address is reserved for documentation, and the namespace has no route to it.
    program = "import socket; assert socket.socket().connect_ex(('192.0.2.1', 80))"

    assert select_external(trace_destinations(program, tmp_path)) == {("192.0.2.1", 80)}
