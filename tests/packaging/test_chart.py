"""The Helm chart's settings, init containers and commands start a working federation on local paths and ports."""

from __future__ import annotations

import contextlib
import os
import shutil
import socket
import subprocess
import sys
import time
import urllib.error
import urllib.request
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import yaml

from hansa.deployment.machine.settings import HubSettings, NodeSettings, parse, template_gateway
from hansa.fleet.gateway.tokens import issue_token

CHART = Path(__file__).resolve().parents[2] / "packaging" / "helm" / "hansa"
HELM = shutil.which("helm")
pytestmark = pytest.mark.skipif(HELM is None, reason="needs helm; conda-forge has it as kubernetes-helm")


def render(name: str, **values: str) -> subprocess.CompletedProcess[str]:
    flags = [part for key, value in values.items() for part in ("--set", f"{key}={value}")]
    return subprocess.run(
        [str(HELM), "template", name, str(CHART), *flags], capture_output=True, text=True, check=False
    )


def free_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as server:
        return int(server.getsockname()[1])


@contextlib.contextmanager
def pod(folder: Path, ports: dict[str, int], name: str, ordinal: int = 0, **values: str) -> Iterator[Path]:
    """Run a pod's init containers and main process until it is ready, and yield its home directory."""
    (folder / "etc").mkdir(parents=True, exist_ok=True)
    replacements = {
        "/var/lib/hansa": str(folder / "volume"), "/etc/hansa/settings": str(folder / "etc"),
        "/etc/hansa/tokens": str(folder / "etc"),
        "/etc/hansa/invitation": str(folder / "etc"), **{f"0.0.0.0:{port}": f"127.0.0.1:{real}" for port, real in ports.items()},
    }  # fmt: skip

    def localize(text: str) -> str:
        for before, after in replacements.items():
            text = text.replace(before, after)
        return text

    manifests: dict[str, Any] = {
        manifest["kind"]: manifest for manifest in yaml.safe_load_all(render(name, **values).stdout)
    }
    for file, text in manifests["ConfigMap"]["data"].items():
        (folder / "etc" / file).write_text(localize(text))
    spec = manifests["StatefulSet"]["spec"]["template"]["spec"]
    environment = {**os.environ, "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}
    environment["HOSTNAME"] = f"{name}-{ordinal}"
    for step in spec["initContainers"]:
        subprocess.run([localize(part) for part in step["command"]], check=True, env=environment, capture_output=True)
    (main,) = spec["containers"]
    running = subprocess.Popen([sys.executable, "-m", "hansa", *map(localize, main["args"])], stderr=subprocess.DEVNULL)
    try:
        probe = main["readinessProbe"]["httpGet"]
        (probed_port,) = (port["containerPort"] for port in main["ports"] if port["name"] == probe["port"])
        ready, end = f"http://127.0.0.1:{ports[str(probed_port)]}{probe['path']}", time.time() + 30
        while True:
            with contextlib.suppress(OSError), urllib.request.urlopen(ready, timeout=5) as answer:
                assert answer.status == 200
                break
            assert time.time() < end and running.poll() is None, f"{name} is not ready"
            time.sleep(0.05)
        yield folder / "volume" / "home"
    finally:
        running.terminate()
        running.wait(30)


@pytest.mark.slow
def test_chart_starts_hub_and_node(tmp_path: Path) -> None:
    port = free_port()
    hub = {"7400": port, "9464": free_port()}
    with pod(tmp_path / "hub", hub, "hub", address=f"127.0.0.1:{port}") as home:
        (tmp_path / "node" / "etc").mkdir(parents=True)
        invite = [sys.executable, "-m", "hansa", "invite", "north", "--home", str(home), "--out"]
        subprocess.run([*invite, str(tmp_path / "node" / "etc" / "token")], check=True, capture_output=True)
        for _ in range(2):  # the second start has no invitation, as after a restart
            with pod(tmp_path / "node", {"9464": free_port()}, "north", role="node", invitation="north"):
                (tmp_path / "node" / "etc" / "token").unlink(missing_ok=True)


GATEWAYS = {"role": "gateway", "invitation": "gateways", "gateway.tokenSecret": "tokens"}


def check_in(port: int, secret: bytes) -> int:
    """Return the HTTP status of a check-in whose token is signed with ``secret``."""
    request = urllib.request.Request(
        f"http://127.0.0.1:{port}/v1/populations/phones/check-in",
        data=b'{"sdk": "test/1", "eligible_from": {}}',
        headers={"Authorization": f"Bearer {issue_token(secret, 'phones', 'device', 60)}"},
    )
    try:
        with urllib.request.urlopen(request, timeout=5) as answer:
            return int(answer.status)
    except urllib.error.HTTPError as error:
        with error:
            return error.code


@pytest.mark.slow
def test_gateway_replica_joins_with_its_own_invitation_and_uses_the_shared_secret(tmp_path: Path) -> None:
    port = free_port()
    secret = b"s" * 64
    mounted = tmp_path / "gateway" / "etc"
    mounted.mkdir(parents=True)
    (mounted / "secret").write_bytes(secret)

    with pod(tmp_path / "hub", {"7400": port, "9464": free_port()}, "hub", address=f"127.0.0.1:{port}") as home:
        invite = [sys.executable, "-m", "hansa", "invite", "gateway-1", "--home", str(home)]
        subprocess.run([*invite, "--out", str(mounted / "token-1")], check=True, capture_output=True)

        ports = {"7500": free_port(), "9464": free_port()}
        with pod(tmp_path / "gateway", ports, "my-gateway", ordinal=1, **GATEWAYS):
            assert check_in(ports["7500"], secret) == 200
            assert check_in(ports["7500"], b"x" * 64) == 401


def test_ingress_leads_to_gateways_with_the_default_policy() -> None:
    values = {
        "address": "https://devices.example.org",
        "ingress.enabled": "true",
        "gateway.settings.allowed_origins": "{https://app.example.org}",
    }
    rendered = render("gw", **GATEWAYS, **values).stdout
    manifests = {(item["kind"], item["metadata"]["name"]): item for item in yaml.safe_load_all(rendered) if item}

    settings = parse(NodeSettings, manifests["ConfigMap", "gw"]["data"]["node.toml"], Path("node.toml"))
    defaults = parse(NodeSettings, template_gateway(), Path("node.toml"))
    assert (settings.policy, settings.limits) == (defaults.policy, defaults.limits)
    assert settings.gateway.allowed_origins == ("https://app.example.org",)

    (rule,) = manifests["Ingress", "gw"]["spec"]["rules"]
    backend = rule["http"]["paths"][0]["backend"]["service"]
    (port,) = manifests["Service", backend["name"]]["spec"]["ports"]
    assert port == {**backend["port"], "port": settings.gateway.listen.port}
    assert manifests["StatefulSet", "gw"]["spec"]["replicas"] == 2
    assert "set gateway.tokenSecret" in render("gw", role="gateway", invitation="gateways").stderr


def test_manuals_ingress_leads_to_the_tunnel() -> None:
    manual = (CHART.parents[2] / "docs" / "how-to" / "put-a-hub-behind-an-ingress.md").read_text(encoding="utf-8")
    values = manual.partition("```yaml\n")[2].partition("```")[0]
    command = [str(HELM), "template", "hub", str(CHART), "--values", "-"]
    rendered = subprocess.run(command, input=values, capture_output=True, text=True, check=True).stdout
    manifests = {(item["kind"], item["metadata"]["name"]): item for item in yaml.safe_load_all(rendered)}
    settings = parse(HubSettings, manifests["ConfigMap", "hub"]["data"]["hub.toml"], Path("hub.toml"))
    ingress = manifests["Ingress", "hub"]["spec"]
    (rule,) = ingress["rules"]
    (path,) = rule["http"]["paths"]
    assert settings.addresses() == (f"wss://{rule['host']}{path['path']}",)
    assert ingress["tls"] == [{"hosts": [rule["host"]], "secretName": "hansa-tls"}]
    backend = path["backend"]["service"]
    (port,) = manifests["Service", backend["name"]]["spec"]["ports"]
    assert port == {**backend["port"], "port": settings.tunnel.listen.port}
    assert settings.tunnel.trusted_proxies == ("10.244.0.0/16",)
    assert "needs a hub whose address" in render("hub", **{"address": "h:1", "ingress.enabled": "true"}).stderr


@pytest.mark.parametrize("service", ["LoadBalancer", "NodePort"])
def test_public_service_has_only_the_hub_port(service: str) -> None:
    manifests = yaml.safe_load_all(render("hub", address="h:1", service=service).stdout)
    ports = {
        (manifest["metadata"]["name"], manifest["spec"].get("type")): [
            port["port"] for port in manifest["spec"]["ports"]
        ]
        for manifest in manifests
        if manifest["kind"] == "Service"
    }
    assert ports == {("hub", service): [7400], ("hub-health", None): [9464]}


def test_environment_reaches_join_and_node() -> None:
    values = {"role": "node", "invitation": "i", "secret": "s", "env.https_proxy": "http://p:3128", "env.N": "4000000"}
    *_, stateful_set = yaml.safe_load_all(render("north", **values).stdout)
    spec = stateful_set["spec"]["template"]["spec"]
    for container in (*spec["initContainers"], *spec["containers"]):
        assert {item["name"]: item["value"] for item in container["env"]} == {
            "https_proxy": "http://p:3128",
            "N": "4000000",
        }
        assert container["envFrom"] == [{"secretRef": {"name": "s"}}]
    for proxy in ("http://me:geheim@p:3128", "me:geheim@p:3128"):
        rejected = render("north", **values | {"env.https_proxy": proxy})
        assert "env.https_proxy contains a password" in rejected.stderr and "geheim" not in rejected.stderr


def test_password_must_come_from_secret() -> None:
    store = '[store]\nurl = "postgresql://hansa@db/hansa"'
    manifests = list(yaml.safe_load_all(render("hub", address="h:1", secret="database", settings=store).stdout))
    (main,) = manifests[-1]["spec"]["template"]["spec"]["containers"]
    assert main["envFrom"] == [{"secretRef": {"name": "database"}}]
    rejected = render("hub", address="h:1", settings=store.replace("hansa@", "hansa:geheim@"))
    assert rejected.returncode and "put it into a secret as PGPASSWORD" in rejected.stderr
    assert not rejected.stdout and "geheim" not in rejected.stderr


@pytest.mark.parametrize(
    ("values", "lacks"),
    [({}, "/address"), ({"role": "node"}, "/invitation"), ({"role": "edge"}, "/role"), ({"adress": "h:1"}, "adress")],
)
def test_invalid_values_are_rejected(values: dict[str, str], lacks: str) -> None:
    process = render("x", **values)
    assert process.returncode and lacks in process.stderr
