"""A hub behind nginx, and members behind a proxy that inspects TLS."""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import sys
import time
from collections.abc import AsyncIterator
from dataclasses import dataclass, replace
from pathlib import Path

import numpy as np
import pytest

from bench.deployment.ingress import NGINX, nginx
from hansa.deployment.identity.credentials import Credentials
from hansa.deployment.identity.invitation import read_invitation
from hansa.deployment.machine.settings import HubLimits, HubSettings
from hansa.deployment.process.address import Address, Route, parse_hub_address
from hansa.deployment.transport import hub_client
from hansa.deployment.transport.settings import Tunnel
from hansa.deployment.wire import api
from hansa.errors import HansaError, LinkError
from tests.deployment.adversarial.helpers import assert_no_traceback, capture_logs
from tests.deployment.faults.process_cluster import free_port
from tests.deployment.federation import PLAN, Federation, drive, federation
from tests.deployment.transport.intermediaries import (
    SOURCE,
    ConnectProxy,
    extract_payload,
    list_record_types,
    make_server_context,
    no_proxy_variables,  # noqa: F401
)

pytestmark = pytest.mark.skipif(NGINX is None or sys.platform != "linux", reason="needs nginx, and 127.0.0.0/8")

SECURE_PLAN = (
    PLAN.format(name="fedavg")
    + '[[aggregation]]\nname = "clip"\nclip_norm = 10.0\n[[aggregation]]\nname = "secure_sum"\n'
)


@dataclass
class Site:
    """A federation behind nginx, with the two routes to it."""

    fed: Federation
    url: str
    proxy: ConnectProxy
    inspected: Route
    direct: Route

    def member(self, route: Route, url: str = "", home: str = "hub/operator") -> Credentials:
        credentials = Credentials.load(self.fed.folder / home, time.time())
        return replace(credentials, addresses=(url or self.url,), route=route)

    async def connect_nodes(self) -> None:
        for name in self.fed.names:
            node = await self.fed.start_node(name, connect=False)
            node.credentials = self.member(self.inspected, home=name)  # before its task has started
        await self.fed.until(lambda: self.fed.hub.nodes() == len(self.fed.names), "all nodes connect")


@contextlib.asynccontextmanager
async def site(
    folder: Path, edits: dict[str, str] | None = None, keepalive: float = 10.0, enrolments: int = 10
) -> AsyncIterator[Site]:
    port, tunnel = free_port(), Tunnel(Address("127.0.0.1", free_port()), keepalive=keepalive)
    url = f"wss://localhost:{port}/hansa"
    settings = HubSettings(
        address=parse_hub_address(url), tunnel=tunnel, limits=HubLimits(enrolments_per_minute=enrolments)
    )
    proxy_ca, context = make_server_context(folder, "inspection", "localhost")
    with nginx(folder, port, tunnel.listen.port, edits) as ingress_ca, capture_logs() as lines:
        async with (
            ConnectProxy(inspection=context, source=SOURCE).running() as proxy,
            federation(folder, hub=settings, start=[]) as fed,
        ):
            yield Site(fed, url, proxy, Route(proxy.url, ca_file=str(proxy_ca)), Route(ca_file=str(ingress_ca)))
        assert_no_traceback(lines)


def flip_last_bit(chunk: bytes) -> bytes:
    return chunk[:-1] + bytes((chunk[-1] ^ 1,))


async def greet(member: Credentials) -> None:
    async with hub_client.calling(member):
        pass


@pytest.mark.slow
def test_errors_tell_ingress_faults_apart(tmp_path: Path) -> None:
    faulty = f"""
        location /stopped {{ proxy_pass http://127.0.0.1:{free_port()}; }}
        location /page {{ return 200 "welcome"; }}
        location /login {{ return 302 /sso; }}
        location / {{ return 404; }}
        location /hansa {{"""

    async def scenario() -> None:
        edits = {"location /hansa {": faulty, "proxy_set_header Upgrade $http_upgrade;": ""}
        async with site(tmp_path, edits) as here:
            base = here.url.removesuffix("/hansa")
            for url, route, expected in (
                (here.url, here.direct, "426 Upgrade Required: the ingress does not upgrade"),
                (f"{base}/page", here.direct, "200 OK: the ingress does not upgrade"),
                (f"{base}/login", here.direct, "302 Found: redirects are not followed"),
                (f"{base}/other", here.direct, "404 Not Found: the ingress has no route"),
                (
                    f"{base}/stopped",
                    here.inspected,
                    "through the proxy .* 502 Bad Gateway: the ingress cannot reach the hub",
                ),
                (here.url, replace(here.inspected, ca_file=""), "through the proxy .* untrusted CA .* SSL_CERT_FILE"),
                (here.url.replace("localhost", "127.0.0.1"), here.direct, "invalid certificate: IP address mismatch"),
                (here.url, Route(ca_file=str(tmp_path / "none.pem")), "none.pem cannot be loaded"),
                (base.removeprefix("wss://"), Route(), "ingress terminates it.* wss://"),
            ):
                with pytest.raises(HansaError, match=expected):
                    await greet(here.member(route, url))

    drive(scenario())


def test_rate_limits_and_logs_see_each_clients_address(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario() -> None:
        async with site(tmp_path, enrolments=1) as here:

            async def join(name: str, route: Route) -> None:
                monkeypatch.setenv("https_proxy", route.proxy)
                monkeypatch.setenv("SSL_CERT_FILE", route.ca_file)
                token = (await here.fed.caller.ask(api.Invite(name), api.Invited)).token
                await hub_client.join(tmp_path / name, read_invitation(token), time.time())

            await join("north", here.inspected)
            await join("south", here.direct)
            with capture_logs() as lines, pytest.raises(LinkError, match="more than 1 enrolments"):
                await join("east", here.inspected)
            assert [fields["address"] for _, event, fields in lines if event == "refused"] == [f"ipv4:{SOURCE}"]

    drive(scenario())


@pytest.mark.parametrize("direction", ["up", "down"])
def test_modified_record_fails_the_call(tmp_path: Path, direction: str) -> None:
    async def scenario() -> None:
        async with site(tmp_path) as here, hub_client.calling(here.member(here.inspected)) as hub:
            # Shorter chunks hold only HTTP/2 control frames.
            here.proxy.modify = lambda way, chunk: (
                flip_last_bit(chunk) if way == direction and len(chunk) > 80 else chunk
            )
            with pytest.raises(LinkError):
                await hub.ask(api.Revoke("node-0"), api.Done)
            serial = here.member(here.direct, home="node-0").certificate.serial
            assert here.fed.hub.members.is_valid(serial) == (direction == "up"), "only an intact request takes effect"

    drive(scenario())


@pytest.mark.slow
def test_run_survives_cuts_and_tampering_and_proxy_sees_only_ciphertext(tmp_path: Path) -> None:
    plan = SECURE_PLAN.replace("rounds = 3", "rounds = 5")

    async def scenario() -> None:
        async with site(tmp_path) as here:
            fed, proxy, chunks = here.fed, here.proxy, 0
            await here.connect_nodes()
            undisturbed = await fed.run(plan)
            assert len(proxy.transcripts) == 2 * len(fed.names)
            for direction, transcript in proxy.transcripts:
                assert transcript.startswith(b"GET /hansa " if direction == "up" else b"HTTP/1.1 101 ")
                payload = extract_payload(transcript)
                # A hello, an optional change_cipher_spec, and then only encrypted records.
                hello, *records = list_record_types(payload)
                assert hello == 22 and set(records) - {20} == {23} and len(payload) > 10_000
                for secret in (b"node-", b"trial", b"secure_sum", b"hansa.Hub", b"softmax"):
                    assert secret not in payload

            def disturb(_: str, chunk: bytes) -> bytes:
                nonlocal chunks
                chunks += 1
                if chunks in (60, 150):
                    asyncio.get_running_loop().call_soon(proxy.cut)
                return flip_last_bit(chunk) if chunks in (15, 40, 100, 121) else chunk

            proxy.modify = disturb
            disturbed = await fed.run(plan)
            assert chunks > 150 and len(proxy.targets) >= 3 * len(fed.names)
            np.testing.assert_allclose(disturbed.flat, undisturbed.flat, atol=1e-6)

    drive(scenario())


@pytest.mark.slow
@pytest.mark.parametrize(("keepalive", "survives"), [(0.2, True), (600.0, False)])
def test_pings_outlast_idle_timeout(tmp_path: Path, keepalive: float, survives: bool) -> None:
    async def scenario() -> None:
        async with site(tmp_path, {"proxy_read_timeout 60s": "proxy_read_timeout 2s"}, keepalive) as here:
            async with hub_client.calling(here.member(here.inspected)) as hub:
                await asyncio.sleep(4)
                await hub.ask(api.ListRuns(), api.RunList)
            assert (len(here.proxy.targets) == 1) == survives

    drive(scenario())


@pytest.mark.slow
def test_node_fails_over_between_urls_and_outlasts_a_hub_restart(tmp_path: Path) -> None:
    standby = f"location /standby {{ proxy_pass http://127.0.0.1:{free_port()}; }} location /hansa {{"

    async def scenario() -> None:
        async with site(tmp_path, {"location /hansa {": standby}) as here:
            fed, node = here.fed, await here.fed.start_node("node-0", connect=False)
            addresses = (here.url.replace("/hansa", "/standby"), here.url)
            node.credentials = replace(here.member(here.inspected, home="node-0"), addresses=addresses)
            await node.connected.wait()
            await fed.stop_hub()
            await fed.until(lambda: not node.connected.is_set(), "the node notices")
            await fed.start_hub()
            await node.connected.wait()
            assert node.dialled == here.url

    drive(scenario())


NODE_TOML = """
{network}
[data.iris]
source = "npz:{data}"
[policy]
approval = "automatic"
submitters = ["ada"]
data = ["iris"]
protocols = ["fedavg"]
learners = ["softmax"]
aggregators = ["hub"]
"""


@pytest.mark.slow
def test_commands_from_join_to_fetch(tmp_path: Path) -> None:
    """Real processes, with a public name that only the inspecting proxy resolves."""
    port, tunnel_port = free_port(), free_port()
    url = f"wss://hansa.example.org:{port}/hansa"
    proxy_ca, context = make_server_context(tmp_path, "inspection", "hansa.example.org")
    x = np.random.default_rng(0).normal(size=(60, 4)).astype(np.float32)
    np.savez(tmp_path / "data.npz", x=x, y=(x[:, 0] > 0).astype(np.int64))
    (tmp_path / "plan.toml").write_text(SECURE_PLAN.replace("cohort = 4", "cohort = 3"))
    names = ("north", "south", "east")

    async def start(*words: str, env: dict[str, str]) -> asyncio.subprocess.Process:
        return await asyncio.create_subprocess_exec(
            sys.executable, "-m", "hansa", *words, cwd=tmp_path, env=os.environ | env,
            stdin=asyncio.subprocess.DEVNULL, stdout=asyncio.subprocess.PIPE,
        )  # fmt: skip

    async def hansa(*words: str, env: dict[str, str]) -> str:
        process = await start(*words, env=env)
        output = (await process.communicate())[0].decode()
        assert process.returncode == 0, output
        return output

    @contextlib.asynccontextmanager
    async def daemon(*words: str) -> AsyncIterator[str]:
        process = await start(*words, env={})
        try:
            yield (await process.stdout.readline()).decode()
        finally:
            process.terminate()
            await process.communicate()

    async def scenario() -> None:
        async with (
            ConnectProxy("ada:s3cret", inspection=context).running() as proxy,
            contextlib.AsyncExitStack() as stack,
        ):
            env = {"HTTPS_PROXY": f"http://ada:s3cret@{proxy.address}", "SSL_CERT_FILE": str(proxy_ca)}
            addresses = ("--listen", "127.0.0.1:0", "--address", url, "--tunnel", f"127.0.0.1:{tunnel_port}")
            await stack.enter_async_context(
                daemon("hub", "--json", "--home", "hub", "--federation", "trial", *addresses)
            )
            assert f"{url} leads to this federation's hub" in " ".join(
                (await hansa("doctor", "--home", "hub", env=env)).split()
            )
            for name, kind in (*((name, "node") for name in names), ("ada", "submitter")):
                await hansa("invite", name, "--kind", kind, "--out", f"{name}.token", "--home", "hub", env=env)
                await hansa("join", f"{name}.token", "--home", name, env=env)
            for name in names:
                network = f'proxy = "{env["HTTPS_PROXY"]}"\nca_file = "../{proxy_ca.name}"'
                (tmp_path / name / "node.toml").write_text(
                    NODE_TOML.format(network=network, data=tmp_path / "data.npz")
                )
                assert url in await stack.enter_async_context(daemon("node", "--home", name))
            run = json.loads(await hansa("submit", "plan.toml", "--data", "iris", "--json", "--home", "ada", env=env))[
                "run"
            ]
            await hansa("watch", run, "--home", "ada", env=env)
            await hansa("fetch", run, "--out", "result", "--home", "ada", env=env)
            assert json.loads((tmp_path / "result" / "status.json").read_text())["status"] == "completed"
            assert (tmp_path / "result" / "model.safetensors").exists()
            assert set(proxy.targets) == {f"hansa.example.org:{port}"}

    with nginx(tmp_path, port, tunnel_port):
        drive(scenario(), 600)
