"""The Helm chart's manifests fit each other, and give a pod valid settings. ``test_start.py`` starts them."""

from __future__ import annotations

import json
import os
import subprocess
from dataclasses import fields
from pathlib import Path
from unittest import mock

import pytest
import yaml

from hansa.deployment.machine.gateway_settings import GatewaySettings
from hansa.deployment.machine.settings import (
    HubSettings,
    NodeSettings,
    parse,
    template_gateway,
    template_hub,
    template_node,
)
from tests.packaging.pods import CHART, GATEWAYS, HELM, read_pod, render

pytestmark = pytest.mark.skipif(HELM is None, reason="needs helm; conda-forge has it as kubernetes-helm")


def read_settings(rendered: str):
    """Return the settings that the pod's main container gets."""
    spec, files = read_pod(rendered)
    ((name, text),) = files.items()
    variables = {item["name"]: item["value"] for item in spec["containers"][0]["env"]}
    with mock.patch.dict(os.environ, variables):
        return parse(HubSettings if name == "hub.toml" else NodeSettings, text, Path(variables["HANSA_HOME"], name))


def test_node_gets_a_gpu_and_shared_memory() -> None:
    values = {"role": "node", "invitation": "i", "runtimeClass": "nvidia", r"resources.limits.nvidia\.com/gpu": "1"}
    spec, _ = read_pod(render("node", **values).stdout)
    (container,) = spec["containers"]
    assert spec["runtimeClassName"] == "nvidia"
    assert container["resources"]["limits"] == {"memory": "4Gi", "nvidia.com/gpu": 1}
    assert {"name": "shm", "mountPath": "/dev/shm"} in container["volumeMounts"]
    assert {"name": "shm", "emptyDir": {"medium": "Memory", "sizeLimit": "2Gi"}} in spec["volumes"]


@pytest.mark.parametrize(
    ("resource", "text", "gpus"),
    [
        (r"nvidia\.com/gpu", template_node(), ("all",)),
        (r"amd\.com/gpu", "[limits]\nthreads = 2\n# gpus = []\n", ("all",)),
        (r"nvidia\.com/gpu", "[limits]\ngpus = [1]\n", (1,)),
        (r"nvidia\.com/gpu", "limits.gpus = []\n", ()),
        ("cpu", "", ()),
    ],
    ids=["new", "comment", "listed", "none", "cpu"],
)
def test_node_offers_the_gpus_of_its_pod_unless_its_settings_say_otherwise(resource, text, gpus) -> None:
    values = {"role": "node", "invitation": "i", f"resources.limits.{resource}": "2"}
    assert read_settings(render("node", text, **values).stdout).limits.gpus == gpus


def test_pod_can_run_in_a_pool_with_gpus() -> None:
    values = {"nodeSelector.pool": "a100", "tolerations[0].key": "nvidia.com/gpu", "tolerations[0].operator": "Exists"}
    spec, _ = read_pod(render("node", role="node", invitation="i", **values).stdout)
    assert spec["nodeSelector"] == {"pool": "a100"}
    assert spec["tolerations"] == [{"key": "nvidia.com/gpu", "operator": "Exists"}]


@pytest.mark.parametrize(
    ("values", "text"),
    [
        ({"address": "wss://hub.example.org/hansa"}, template_hub()),
        ({"address": "h:1"}, 'console = "https://hub.example.org"'),  # valid only with the chart's metrics_listen
        ({"role": "node", "invitation": "i"}, template_node()),
        ({"role": "node", "invitation": "i"}, '  # Zürich\t\\ {{ x }}\r\nmetrics_listen = "127.0.0.1:1"\r\n\r\n'),
        (GATEWAYS, template_gateway()),
    ],
    ids=["hub", "console", "node", "untidy", "gateway"],
)
def test_settings_file_is_mounted_unchanged(values: dict[str, str], text: str) -> None:
    rendered = render("x", settings=text, **values).stdout

    assert list(read_pod(rendered)[1].values()) == [text]
    assert str(read_settings(rendered).metrics_listen) == "0.0.0.0:9464"


def test_schema_lists_the_gateways_settings_because_a_misspelled_variable_would_be_ignored() -> None:
    schema = json.loads((CHART / "values.schema.json").read_text(encoding="utf-8"))
    listed = schema["properties"]["gateway"]["properties"]["settings"]["propertyNames"]["enum"]

    assert {*listed, "listen", "token_secret_file"} == {setting.name for setting in fields(GatewaySettings)}


def test_ingress_leads_to_gateways() -> None:
    values = {
        "address": "https://devices.example.org",
        "ingress.enabled": "true",
        "gateway.settings.allowed_origins": "{https://app.example.org}",
    }
    rendered = render("gw", **GATEWAYS, **values).stdout
    manifests = {(item["kind"], item["metadata"]["name"]): item for item in yaml.safe_load_all(rendered) if item}

    settings = read_settings(rendered)
    assert settings.gateway.allowed_origins == ("https://app.example.org",)

    (rule,) = manifests["Ingress", "gw"]["spec"]["rules"]
    backend = rule["http"]["paths"][0]["backend"]["service"]
    (port,) = manifests["Service", backend["name"]]["spec"]["ports"]
    assert port == {**backend["port"], "port": settings.gateway.listen.port}
    assert manifests["StatefulSet", "gw"]["spec"]["replicas"] == 2
    assert "set gateway.tokenSecret" in render("gw", role="gateway", invitation="gateways").stderr


def test_manuals_ingress_leads_to_the_tunnel() -> None:
    manual = (CHART.parents[2] / "docs" / "deploy" / "network.md").read_text(encoding="utf-8")
    values = manual.partition("```yaml\n")[2].partition("```")[0]
    command = [str(HELM), "template", "hub", str(CHART), "--values", "-"]
    rendered = subprocess.run(command, input=values, capture_output=True, text=True, check=True).stdout
    manifests = {(item["kind"], item["metadata"]["name"]): item for item in yaml.safe_load_all(rendered)}
    settings = read_settings(rendered)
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
        variables = {item["name"]: item["value"] for item in container["env"]}
        assert (variables["https_proxy"], variables["N"]) == ("http://p:3128", "4000000")
        assert container["envFrom"] == [{"secretRef": {"name": "s"}}]
    for proxy in ("http://me:geheim@p:3128", "me:geheim@p:3128"):
        rejected = render("north", **values | {"env.https_proxy": proxy})
        assert "env.https_proxy contains a password" in rejected.stderr and "geheim" not in rejected.stderr


def test_password_must_come_from_secret() -> None:
    store = '[store]\nurl = "postgresql://hansa@db/hansa"'
    manifests = list(yaml.safe_load_all(render("hub", address="h:1", secret="database", settings=store).stdout))
    (main,) = manifests[-1]["spec"]["template"]["spec"]["containers"]
    assert main["envFrom"] == [{"secretRef": {"name": "database"}}]
    rejected = render("hub", address="h:1", settings=store.replace("hansa@", "hansa:geheim#1@"))
    assert rejected.returncode and "put it into a secret as PGPASSWORD" in rejected.stderr
    assert not rejected.stdout and "geheim" not in rejected.stderr


@pytest.mark.parametrize(
    ("values", "lacks"),
    [({}, "/address"), ({"role": "node"}, "/invitation"), ({"role": "edge"}, "/role"), ({"adress": "h:1"}, "adress")],
)
def test_invalid_values_are_rejected(values: dict[str, str], lacks: str) -> None:
    process = render("x", **values)
    assert process.returncode and lacks in process.stderr
