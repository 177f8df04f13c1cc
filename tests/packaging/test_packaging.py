"""The image, compose file and systemd units run with least privilege. These checks need no external tools."""

from __future__ import annotations

import configparser
import re
import tomllib
from pathlib import Path
from typing import Any

import pytest
import yaml

from tests.packaging.dockerfile import PACKAGING, ROOT, arguments_of, instructions, last_stage

UNITS = {"hub": "hansa-hub.service", "node": "hansa-node.service", "gateway": "hansa-gateway.service"}


def compose() -> dict[str, Any]:
    content = yaml.safe_load((PACKAGING / "compose.yaml").read_text(encoding="utf-8"))
    assert isinstance(content, dict)
    return content


def services() -> dict[str, dict[str, Any]]:
    result: dict[str, dict[str, Any]] = compose()["services"]
    return result


def all_services() -> dict[str, dict[str, Any]]:
    """Return the services of the compose file and of the fleet's addition to it."""
    fleet = yaml.safe_load((PACKAGING / "compose.fleet.yaml").read_text(encoding="utf-8"))
    return {**services(), **fleet["services"]}


def unit(name: str) -> configparser.SectionProxy:
    parser = configparser.RawConfigParser(strict=False)
    parser.optionxform = str  # type: ignore[assignment,method-assign]
    parser.read_string((PACKAGING / UNITS[name]).read_text(encoding="utf-8"))
    return parser["Service"]


def test_image_has_two_stages_on_pinned_slim_bases() -> None:
    bases = [rest.split()[0] for name, rest in instructions() if name == "FROM"]
    assert len(bases) == 2
    for base in bases:
        assert re.fullmatch(r"python:3\.14-slim-[a-z]+", base), base


def test_image_installs_pinned_versions() -> None:
    installs = [rest for name, rest in instructions() if name == "RUN" and "pip install" in rest]
    assert len(installs) == 1
    assert "--constraint constraints.txt" in installs[0]
    assert "[site,sklearn${EXTRAS:+,$EXTRAS}]" in installs[0]


def test_image_runs_as_numeric_non_root_user() -> None:
    users = arguments_of("USER")
    assert users
    assert re.fullmatch(r"[1-9]\d{3,}:[1-9]\d{3,}", users[-1]), (
        "a number, so that an orchestrator can see that it is not root"
    )
    names = [name for name, _ in last_stage()]
    assert names.index("USER") < names.index("ENTRYPOINT")


def test_entrypoint_receives_signals() -> None:
    assert arguments_of("ENTRYPOINT") == ['["hansa"]']
    assert arguments_of("STOPSIGNAL") == ["SIGTERM"]
    assert len(arguments_of("HEALTHCHECK")) == 1
    assert "/healthz" in arguments_of("HEALTHCHECK")[0]


def test_image_contains_no_secrets() -> None:
    text = (PACKAGING / "Dockerfile").read_text(encoding="utf-8")
    assert not re.search(r"(?i)(token|password|secret|api_?key|\.pem|\.key)", text)
    assert [rest for name, rest in instructions() if name in {"ADD", "ARG"}] == ['EXTRAS=""']
    for name, rest in instructions():
        if name == "COPY":
            assert rest.split()[0] != ".", "the whole folder may hold keys"
    ignored = (PACKAGING / "Dockerfile.dockerignore").read_text(encoding="utf-8").splitlines()
    lines = [line for line in ignored if line and not line.startswith("#")]
    assert lines[0] == "*"


def test_dockerignore_allows_exactly_the_copied_files() -> None:
    allowed = [line[1:] for line in (PACKAGING / "Dockerfile.dockerignore").read_text().splitlines() if line[:1] == "!"]
    copied = [
        source
        for name, rest in instructions()
        if name == "COPY" and not rest.startswith("--from")
        for source in rest.split()[:-1]
    ]
    assert sorted(allowed) == sorted(copied)
    assert all((ROOT / source).exists() for source in copied)


def test_compose_has_hub_two_nodes_and_console() -> None:
    commands = {name: " ".join(service["command"]) for name, service in services().items()}
    console = commands.pop("console")
    assert sorted(commands.values()) == [f"{role} --home /var/lib/hansa" for role in ("hub", "node", "node")]
    assert [name for name, service in services().items() if "ports" in service] == ["hub", "console"]
    files = re.findall(r"--(?:certificate|key)=/run/secrets/(\S+)", console)
    assert files == services()["console"]["secrets"] == list(compose()["secrets"]), "the console must serve TLS"


@pytest.mark.parametrize("name", sorted(all_services()))
def test_container_is_unprivileged(name: str) -> None:
    service = all_services()[name]
    assert service["read_only"] is True
    assert service["cap_drop"] == ["ALL"]
    assert service["security_opt"] == ["no-new-privileges:true"]
    assert service["restart"] == "unless-stopped"
    assert re.fullmatch(r"[1-9]\d*:[1-9]\d*", service["user"])
    for key in ("privileged", "cap_add", "devices", "network_mode", "pid", "ipc", "userns_mode", "env_file"):
        assert key not in service
    assert not re.search(r":latest$|^[^:]+$", service["image"])
    assert "docker.sock" not in str(service)


@pytest.mark.parametrize("name", sorted(services()))
def test_container_has_own_home_volume_and_read_only_data(name: str) -> None:
    home, *others = services()[name]["volumes"]
    assert home == f"{name}:/var/lib/hansa"
    assert name in compose()["volumes"]
    assert all(other.endswith(":ro") for other in others)


def test_nginx_reaches_every_gateway_and_each_has_its_own_home() -> None:
    gateways = {name: service for name, service in all_services().items() if "gateway" in service.get("command", ())}
    upstreams = re.findall(
        r"server (\S+):(\d+) resolve;", (PACKAGING / "gateways.nginx.conf").read_text(encoding="utf-8")
    )

    assert len(upstreams) == 2
    assert upstreams == [(name, service["command"][-1].rpartition(":")[2]) for name, service in gateways.items()]
    assert all(service["volumes"] == [f"{name}:/var/lib/hansa"] for name, service in gateways.items())


HARDENING = {
    "User": "hansa",
    "DynamicUser": None,
    "RemoveIPC": "yes",
    "StateDirectory": "hansa",
    "StateDirectoryMode": "0700",
    "UMask": "0077",
    "NoNewPrivileges": "yes",
    "CapabilityBoundingSet": "",
    "AmbientCapabilities": "",
    "ProtectSystem": "strict",
    "ProtectHome": "yes",
    "ProtectKernelTunables": "yes",
    "ProtectKernelModules": "yes",
    "ProtectControlGroups": "yes",
    "PrivateTmp": "yes",
    "PrivateDevices": "yes",
    "RestrictNamespaces": "yes",
    "RestrictSUIDSGID": "yes",
    "LockPersonality": "yes",
    "LimitCORE": "0",
    "KillMode": "mixed",
    "KillSignal": "SIGTERM",
    "Restart": "on-failure",
}
FOR_THE_SANDBOX = {
    "ProtectKernelTunables": None,
    "RestrictSUIDSGID": None,
    "RestrictNamespaces": "user mnt pid net ipc uts cgroup",
    "RestrictAddressFamilies": "AF_INET AF_INET6 AF_UNIX AF_NETLINK",
}
FOR_GPUS = {"PrivateDevices": None, "DevicePolicy": "closed"}


@pytest.mark.parametrize("role", sorted(UNITS))
def test_systemd_unit_is_hardened(role: str) -> None:
    service = unit(role)
    expected = {**HARDENING, "RestrictAddressFamilies": "AF_INET AF_INET6 AF_UNIX"}
    if role == "node":
        expected |= FOR_THE_SANDBOX | FOR_GPUS

    assert {key: service.get(key) for key in expected} == expected
    assert service.parser["Unit"]["StartLimitIntervalSec"] == "0", "it must outlast a full disk"


@pytest.mark.parametrize("role", sorted(UNITS))
def test_systemd_unit_uses_state_directory_as_home(role: str) -> None:
    assert unit(role)["ExecStart"].split()[1:] == [role, "--home", "/var/lib/hansa"]
    assert unit(role)["StateDirectory"] == "hansa"


@pytest.mark.parametrize("role", sorted(UNITS))
def test_stop_timeout_matches_between_unit_and_container(role: str) -> None:
    assert int(unit(role)["TimeoutStopSec"]) >= 30
    assert {service["stop_grace_period"] for service in services().values()} == {f"{unit(role)['TimeoutStopSec']}s"}


def test_memory_drop_in_makes_the_delegated_cgroup_writable() -> None:
    lines = (PACKAGING / "memory.conf").read_text(encoding="utf-8").splitlines()
    assert {"[Service]", "Delegate=memory", "ProtectControlGroups=no"} <= {*lines}


def shared_files() -> dict[str, str]:
    """Return where the wheel installs each file that is not part of the package, by its path in the repository."""
    project = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))
    files: dict[str, str] = project["tool"]["hatch"]["build"]["targets"]["wheel"]["shared-data"]
    return files


def test_wheel_installs_the_units_and_the_files_that_the_manual_names() -> None:
    pages = "\n".join(page.read_text(encoding="utf-8") for page in (ROOT / "docs").rglob("*.md"))
    named = set(re.findall(r"share/hansa/[\w/.-]+\.\w+", pages))
    units = {f"share/hansa/{name}" for name in UNITS.values()}

    assert named
    assert named | units <= set(shared_files().values())


def test_image_build_receives_the_files_of_the_wheel() -> None:
    copies = [rest.split() for name, rest in instructions() if name == "COPY"]
    destinations = {Path(folder, Path(source).name) for *sources, folder in copies for source in sources}

    assert {Path(source) for source in shared_files()} <= destinations
