"""A node that joins on a machine with a GPU offers it."""

import time

import pytest

from hansa.deployment import daemon
from hansa.deployment.hub.bootstrap import create
from hansa.deployment.machine import gpu_offer, hardware
from hansa.deployment.machine.settings import HubSettings, load_node, template_gateway, template_node
from tests.deployment.federation import enrol
from tests.deployment.machine import mock_gpus


@pytest.fixture
def file(tmp_path, monkeypatch):
    """The ``node.toml`` of a node that has just joined."""
    monkeypatch.setattr(hardware, "TIMEOUT", 600.0)
    create(tmp_path / "hub", "hearts", "operator", HubSettings(), time.time())
    enrol(tmp_path / "hub", tmp_path / "clinic", "clinic", "node")
    return daemon.write_node_file(tmp_path / "clinic")


@pytest.fixture
def driver(tmp_path, monkeypatch):
    mock_gpus.install_driver(tmp_path / "driver", monkeypatch)
    mock_gpus.hide_torch(tmp_path / "python", monkeypatch)


@pytest.mark.parametrize(
    "text",
    [
        template_node(),
        "",
        'log_format = "json" # no line break',
        "[limits]\r\nthreads = 1\r\n[policy]\r\n",
        "limits.threads = 1\n[policy]\n",
        "limits = { threads = 1 }\n",
    ],
    ids=["template", "empty", "key", "table", "dotted", "inline"],
)
def test_new_node_offers_its_gpus_and_says_so(driver, file, text):
    file.write_text(text)
    policy = load_node(file).policy

    offer, report = gpu_offer.offer_gpus(file)
    assert "offers its GPU" in offer and report.startswith("a worker gets 2 GPUs (Mock)")
    assert load_node(file).limits.gpus == ("all",) and load_node(file).policy == policy


def test_line_that_is_appended_still_belongs_to_the_policy(driver, file):
    gpu_offer.offer_gpus(file)
    file.write_text(file.read_text() + "min_rows = 77\n")
    assert load_node(file).policy.min_rows == 77


@pytest.mark.parametrize("setting", ["[]", "[1]"])
def test_owners_choice_is_left_alone(driver, file, setting):
    file.write_text(f"[limits]\ngpus = {setting}\n")
    assert gpu_offer.offer_gpus(file) == []
    assert file.read_text() == f"[limits]\ngpus = {setting}\n"


@pytest.mark.parametrize("has_amd_driver", [False, True])
def test_machine_without_a_working_gpu_offers_none(driver, file, monkeypatch, has_amd_driver):
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "7")
    monkeypatch.setattr(gpu_offer, "has_amd_driver", lambda: has_amd_driver)
    assert gpu_offer.offer_gpus(file) == []
    assert file.read_text() == template_node()


@pytest.mark.slow
def test_gpu_of_another_vendor_is_offered_if_pytorch_can_use_it(file, tmp_path, monkeypatch):
    mock_gpus.install_accelerator(tmp_path / "python", monkeypatch)
    monkeypatch.setattr(gpu_offer, "has_amd_driver", lambda: True)
    assert "1 GPU (second)" in gpu_offer.offer_gpus(file)[1]


@pytest.mark.slow
def test_owner_learns_at_once_that_pytorch_cannot_use_the_card(driver, file, monkeypatch):
    monkeypatch.delenv("PYTHONPATH")
    _, report = gpu_offer.offer_gpus(file)
    assert report.startswith("warning: ") and "unusable (PyTorch" in report


@pytest.mark.parametrize("own_text", ["", 'log_format = "json"\n'])
def test_home_that_becomes_a_gateway_gets_a_gateways_limits(driver, tmp_path, own_text):
    home = tmp_path / "gateway"
    if own_text:
        home.mkdir()
        (home / "node.toml").write_text(own_text)
    daemon.prepare_node_file(home)
    create(tmp_path / "hub", "hearts", "operator", HubSettings(), time.time())
    enrol(tmp_path / "hub", home, "gateway", "node")
    assert gpu_offer.offer_gpus(daemon.write_node_file(home))

    (tmp_path / "expected.toml").write_text(template_gateway())
    assert daemon.gateway_settings(home).limits == load_node(tmp_path / "expected.toml").limits
