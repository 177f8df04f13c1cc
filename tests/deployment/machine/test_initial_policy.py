"""A home whose ``node.toml`` was written before it joined gets the template's policy, and no other home does."""

import stat
import time

import pytest

from hansa.deployment import daemon
from hansa.deployment.hub.bootstrap import create
from hansa.deployment.machine.initial_policy import add_initial_policy
from hansa.deployment.machine.settings import (
    HubSettings,
    NodeSettings,
    load_node,
    parse,
    template_gateway,
    template_node,
)
from hansa.errors import ConfigError
from tests.deployment.federation import enrol

PROXY = 'proxy = "http://proxy.example:3128"  # ours'
OWN_FILES = [
    PROXY,
    f"\ufeff{PROXY}\r\n",
    f"{PROXY}\n[limits]\nthreads = 2\n",
    f"{PROXY}\nlimits.threads = 2\n# the end",
]


def prepare(folder, text):
    file = folder / "clinic" / "node.toml"
    file.parent.mkdir()
    file.write_bytes(text.encode())
    daemon.prepare_node_file(file.parent)
    return file


def join(folder):
    create(folder / "hub", "hearts", "operator", HubSettings(), time.time())
    enrol(folder / "hub", folder / "clinic", "clinic", "node")


@pytest.mark.parametrize("text", OWN_FILES)
def test_file_keeps_its_settings_and_gets_the_templates_policy(tmp_path, text):
    file = prepare(tmp_path, text)
    daemon.prepare_node_file(file.parent)  # as after a join that failed

    settings = load_node(file)
    assert settings.policy == parse(NodeSettings, template_node(), file).policy
    assert settings.proxy == "http://proxy.example:3128" and "# ours" in file.read_text()
    assert stat.S_IMODE(file.stat().st_mode) == 0o600


@pytest.mark.parametrize("text", ["[policy]\n", 'policy.protocols = ["fedavg"]\n', "[[policy.rules]]\nname = 'a'\n"])
def test_owners_policy_is_left_alone(tmp_path, text):
    file = tmp_path / "node.toml"
    file.write_text(text)
    add_initial_policy(file)
    assert file.read_text() == text


def test_invalid_file_is_reported_and_left_alone(tmp_path):
    with pytest.raises(ConfigError, match=r"node\.toml"):
        prepare(tmp_path, "proxy = ")
    assert (tmp_path / "clinic" / "node.toml").read_text() == "proxy = "


def test_home_that_has_joined_is_left_alone(tmp_path):
    join(tmp_path)
    file = tmp_path / "clinic" / "node.toml"
    file.write_text(PROXY)
    daemon.prepare_node_file(file.parent)
    assert file.read_text() == PROXY


@pytest.mark.parametrize("text", [PROXY, f'{PROXY}\n[gateway]\nlisten = "127.0.0.1:7600"\n'])
def test_gateway_gets_its_own_policy_in_place_of_a_nodes(tmp_path, text):
    file = prepare(tmp_path, text)
    join(tmp_path)

    settings = daemon.node.gateway_settings(file.parent)
    assert settings.policy.protocols == parse(NodeSettings, template_gateway(), file).policy.protocols
    assert settings.gateway.listen.port == (7600 if "7600" in text else 7500)
    assert settings.proxy


def test_gateway_keeps_a_policy_that_was_edited(tmp_path):
    file = prepare(tmp_path, PROXY)
    join(tmp_path)
    file.write_text(file.read_text() + "max_rounds = 3\n")

    policy = daemon.node.gateway_settings(file.parent, "127.0.0.1:0").policy
    assert policy.max_rounds == 3 and "fleet" not in policy.protocols
