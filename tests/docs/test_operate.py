"""The deployment guide's commands, replayed on one machine, print the documented output."""

from __future__ import annotations

import re
from pathlib import Path
from typing import get_type_hints

import pytest

pytest.importorskip("grpc", reason="needs the extra 'net'")
pytest.importorskip("sklearn", reason="needs the extra 'sklearn'")

from docs.operate import PAGE, SETTINGS, parts, replay, start_machines
from hansa.deployment.identity.certificates import HUB_TLS_NAME, tls_name
from hansa.deployment.machine.settings import HubSettings, NodeSettings, template_hub, template_node
from hansa.deployment.node import owner_socket
from hansa.deployment.process.address import Address

TEXT = PAGE.read_text(encoding="utf-8")
CONSOLES = re.findall(r"^```console\n(.*?)^```$", TEXT, re.MULTILINE | re.DOTALL)
VOLATILE = (
    (r"\d{4}-\d\d-\d\d \d\d:\d\d:\d\d", "DATE"),
    (r"hansa1-[\w.-]+", "TOKEN"),
    (r"\b[0-9a-f]{64}\b", "HASH"),
    (r"\b(?:[0-9a-f]{4} ){7}[0-9a-f]{4}\b", "KEYS"),
    (r"\b[0-9a-f]{16}\b|(?<=(?:watch|fetch|prove|octor) )[0-9a-f]{6}\b", "RUN"),
    (r"\d+\.\d+ s\b", "SECONDS"),
    (r"\d+\.\d+ [kMGT]B are free", "SIZE are free"),
    (r"(Python|grpcio|cryptography) [\d.]+", r"\1 VERSION"),
    (r"\b\d+\.\d{4}\b", "NUMBER"),
    (r"hospital-[ab]", "HOSPITAL"),  # the first rejection ends the run, possibly before the other node has decided
    (r"\b\d+(?= records,|:HASH)", "COUNT"),
    (r" +", " "),
)


def normalize(line: str) -> str:
    """Replace the parts of a line that change between runs."""
    for pattern, name in VOLATILE:
        line = re.sub(pattern, name, line)
    return line


def commands(text: str) -> list[tuple[str, str, list[str]]]:
    """Return every command with its output lines, sorted because two machines' replies may interleave."""
    entries = [
        part
        for block in re.findall(r"^```console\n(.*?)^```$", text, re.MULTILINE | re.DOTALL)
        for part in parts(block)
    ]
    return [
        (machine, re.sub(r"\b[0-9a-f]{6}\b", "RUN", command), sorted(map(normalize, output)))
        for machine, command, output in entries
    ]


@pytest.mark.slow
def test_commands_print_documented_output(tmp_path: Path) -> None:
    with start_machines(tmp_path) as machines:
        replayed = replay(TEXT, machines)
    assert commands(replayed) == commands(TEXT), (
        "if the change is intended, run `python docs/operate.py` and review the diff"
    )


def test_documented_commands_exist() -> None:
    from hansa.cli.app import PANELS

    known = {name for panel in PANELS.values() for name in panel}
    named = {command.split()[1] for block in CONSOLES for _, command, _ in parts(block) if command != "^C"}
    pages = (PAGE, *map(PAGE.with_name, ("policy.md", "audit.md", "running.md", "troubleshooting.md")))
    prose = {name for page in pages for name in re.findall(r"`hansa ([a-z]+)", page.read_text(encoding="utf-8"))}
    assert {"hub", "invite", "join", "node", "submit", "watch", "approve", "revoke"} <= named
    assert named | prose <= known, named | prose


def test_page_has_no_placeholders_or_local_paths() -> None:
    assert all("-" not in output for block in CONSOLES for _, _, output in parts(block))
    assert "/tmp" not in TEXT and not any("127.0.0.1:7" in block for block in CONSOLES)


def test_settings_page_matches_templates() -> None:
    text = SETTINGS.read_text(encoding="utf-8")
    assert template_hub() in text and template_node() in text, "run `python docs/operate.py`"


def test_network_page_lists_all_ports_and_names() -> None:
    ports = PAGE.with_name("network.md").read_text(encoding="utf-8")
    for fact in (f"TCP {HubSettings().listen.port}", HUB_TLS_NAME, tls_name("NAME"), owner_socket.SOCKET):
        assert fact in ports, fact
    listening = {
        name
        for kind in (HubSettings, NodeSettings)
        for name, hint in get_type_hints(kind).items()
        if hint in (Address, Address | None)
    }
    assert listening - {"address"} == {"listen", "health"}, "another port: describe it"


def test_every_policy_setting_and_member_kind_is_documented() -> None:
    from typing import get_args

    from hansa.config.settings import settings
    from hansa.deployment.identity.names import MemberKind
    from hansa.deployment.machine.policy import Policy

    policy = PAGE.with_name("policy.md").read_text(encoding="utf-8")
    for name in (setting.name for setting in settings(Policy)):
        assert f"`{name}`" in policy, name
    for kind in get_args(MemberKind):
        assert f"| `{kind}` |" in TEXT
