"""The GPUs that a node gives its workers."""

import os

import pytest

from hansa.core.platforms import GPU_GRANTED
from hansa.deployment.machine import gpus
from hansa.deployment.machine.settings import load_node
from hansa.deployment.worker.process import select_environment


@pytest.mark.parametrize(
    ("setting", "inherited", "visible", "warns"),
    [
        ("[]", None, "", True),
        ("[]", "2", "", True),
        ("[0, 2]", None, "0,2", False),
        ('["all"]', None, None, False),
        ('["all"]', "2,3", "2,3", False),
        ("[3]", "2,3", "3", False),
        ("[1]", "GPU-a,GPU-b", "GPU-b", False),
        ("[5]", "2,3", "5", True),
        ('["MIG-1f", "GPU-2e"]', None, "MIG-1f,GPU-2e", False),
    ],
)
def test_selection(setting, inherited, visible, warns, tmp_path, monkeypatch):
    monkeypatch.setattr(gpus, "has_nvidia_driver", lambda: True)
    monkeypatch.delenv("CUDA_VISIBLE_DEVICES", raising=False)
    if inherited is not None:
        monkeypatch.setenv("CUDA_VISIBLE_DEVICES", inherited)
    (tmp_path / "node.toml").write_text(f"[limits]\ngpus = {setting}\n")
    selection = gpus.select_gpus(load_node(tmp_path / "node.toml").limits.gpus)
    assert (selection.environment.get("CUDA_VISIBLE_DEVICES"), bool(selection.warning)) == (visible, warns)


def build_environment(setting, inherited, monkeypatch, has_driver=True):
    """Return the variables of a worker whose node has only those of ``inherited``."""
    monkeypatch.setattr(gpus, "has_nvidia_driver", lambda: has_driver)
    monkeypatch.setattr(gpus, "has_amd_driver", lambda: False)
    monkeypatch.setattr(os, "environ", inherited)
    return select_environment(inherited) | gpus.select_gpus(setting).environment


@pytest.mark.parametrize(
    ("inherited", "order"), [({}, "PCI_BUS_ID"), ({"CUDA_DEVICE_ORDER": "FASTEST_FIRST"}, "FASTEST_FIRST")]
)
def test_numbers_are_those_of_nvidia_smi_unless_the_owner_chose_an_order(inherited, order, monkeypatch):
    assert build_environment([1], inherited, monkeypatch)["CUDA_DEVICE_ORDER"] == order


@pytest.mark.parametrize(("setting", "visible"), [([], "-1"), (["all"], "2,3"), ([3], "3"), ([0], "2")])
def test_variable_of_hip_cannot_override_the_grant(setting, visible, monkeypatch):
    inherited = {"HIP_VISIBLE_DEVICES": "2,3", "ROCR_VISIBLE_DEVICES": "4,5,6,7"}
    environment = build_environment(setting, inherited, monkeypatch)
    assert (environment["HIP_VISIBLE_DEVICES"], environment["ROCR_VISIBLE_DEVICES"]) == (visible, "4,5,6,7")


@pytest.mark.parametrize(
    ("setting", "inherited", "has_driver", "is_granted"),
    [
        (["all"], {}, True, True),
        ([0], {}, False, True),
        (["all"], {}, False, False),
        (["all"], {"CUDA_VISIBLE_DEVICES": "-1"}, True, False),
        ([], {GPU_GRANTED: "1"}, True, False),
    ],
)
def test_workers_learn_whether_they_have_a_gpu(setting, inherited, has_driver, is_granted, monkeypatch):
    assert (GPU_GRANTED in build_environment(setting, inherited, monkeypatch, has_driver)) == is_granted
