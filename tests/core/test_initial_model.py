"""Warm start from a model file: every tensor is loaded, or the error names the first mismatch."""

from __future__ import annotations

import json
import os
import pickle
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from safetensors.numpy import save_file

import hansa
from hansa import FedAvg, Plan
from hansa import plan as plans
from hansa.artifacts import model_file
from hansa.decentralized.d_psgd import DecentralizedSGD, PeerModel
from hansa.distillation import FedMD
from hansa.errors import ConfigError, PlanError
from hansa.horizontal.engine.evaluation import Evaluation
from hansa.learners import SGD, Softmax
from hansa.vertical import PSI
from tests.deployment.federation import iris

LEARNER = Softmax(batch_size=8, optimizer=SGD(0.05))
PLAN = Plan(FedAvg(rounds=1, cohort=4, evaluation=Evaluation(parties=0)), LEARNER)
MODEL: dict[str, Any] = {
    "bias": np.ones(3, np.float32),
    "weight": np.arange(1, 13, dtype=np.float32).reshape(3, 4) / 10,
}
TOML = """
[protocol]
name = "fedavg"
rounds = 1
cohort = 4
[learner]
name = "softmax"
[inputs]
model = "file:{}"
"""


def write_model(path: Path, **changes: Any) -> Path:
    """Write a safetensors file as another program would, with the tensors in a different order than the model's."""
    save_file({name: np.asarray(value) for name, value in {**MODEL, **changes}.items() if value is not None}, path)
    return path


def test_warm_start_from_file_or_run_folder(tmp_path: Path) -> None:
    frozen = Plan(PLAN.protocol, Softmax(batch_size=8, optimizer=SGD(1e-30)))
    file = write_model(tmp_path / "start.safetensors")
    run = hansa.simulate(frozen, iris(), inputs={"model": file}, folder=tmp_path / "first")
    assert run.params is not None
    for name, value in MODEL.items():
        np.testing.assert_array_equal(run.params[name], value)
    folder = tmp_path / "first" / "model.safetensors"
    second = hansa.simulate(frozen, iris(), inputs={"model": str(folder)})
    assert run.params.equals(second.params)
    layers = hansa.simulate(frozen, iris(), inputs={"layers": write_model(file, bias=None)})
    assert layers.params is not None and np.abs(layers.params["bias"]).max() < 1e-20
    np.testing.assert_array_equal(layers.params["weight"], MODEL["weight"])


def test_baselines_use_same_initial_model(tmp_path: Path) -> None:
    frozen = Plan(PLAN.protocol, Softmax(batch_size=8, optimizer=SGD(1e-30)))
    run = hansa.simulate(frozen, iris(), inputs={"model": write_model(tmp_path / "start")}, baselines=True)
    for result in run.baselines.values():
        assert result["loss"] == pytest.approx(run.metrics["test_loss"], rel=1e-6)


def test_bfloat16_is_read_exactly(tmp_path: Path) -> None:
    """Large pretrained models are often stored in bfloat16, which NumPy lacks."""
    exact = {name: np.round(value) for name, value in MODEL.items()}
    words = b"".join((value.view(np.uint32) >> 16).astype("<u2").tobytes() for value in exact.values())
    metadata = {
        "bias": {"dtype": "BF16", "shape": [3], "data_offsets": [0, 6]},
        "weight": {"dtype": "BF16", "shape": [3, 4], "data_offsets": [6, 30]},
    }
    header = json.dumps(metadata).encode()
    (tmp_path / "half").write_bytes(len(header).to_bytes(8, "little") + header + words)
    result = model_file.load_initial_model(tmp_path / "half").params
    for name, value in exact.items():
        np.testing.assert_array_equal(result[name], value)


def test_every_peer_starts_from_initial_model(tmp_path: Path) -> None:
    plan = Plan(DecentralizedSGD(rounds=1), Softmax(batch_size=8, optimizer=SGD(1e-30)))
    inputs = {"model": write_model(tmp_path / "start.safetensors")}
    run = hansa.simulate(plan, iris(), inputs=inputs, record=("node-0",))
    sent = [message.model.array for _, message in run.view("node-0").messages if isinstance(message, PeerModel)]
    assert len(sent) == 2 and all(set(MODEL["weight"].ravel()) <= set(model) for model in sent)


def test_plan_references_file_by_digest(tmp_path: Path) -> None:
    """Parties see only the digest; a remote plan can neither read nor hash a local file."""
    write_model(tmp_path / "start.safetensors")
    (tmp_path / "plan.toml").write_text(TOML.format("start.safetensors"))
    plan = Plan.load(tmp_path / "plan.toml")
    assert plan.inputs["model"].startswith("sha256:")
    received, _ = plans.parse(plan.to_toml(), {})
    assert received.digest == plan.digest and not received.files
    assert hansa.simulate(plan, iris()).plan.digest == plan.for_parties(4).digest
    with pytest.raises(ConfigError, match="no path is known for the file"):
        hansa.simulate(received, iris())
    write_model(tmp_path / "start.safetensors", bias=np.zeros(3, np.float32))
    with pytest.raises(ConfigError, match="does not match the digest in the plan"):
        hansa.simulate(plan, iris())
    for where in (f"file:{tmp_path / 'start.safetensors'}", "sha256:" + "A" * 64, "run:" + plan.inputs["model"]):
        with pytest.raises(PlanError, match="is not a valid input"):
            plans.parse(TOML.format("x").replace("file:x", where), {})


@pytest.mark.parametrize(
    ("changes", "error_text"),
    [
        ({"weight": np.zeros((4, 3), np.float32)}, r"'weight' has the shape \(4, 3\) there and \(3, 4\) here"),
        ({"weight": None, "module.weight": MODEL["weight"]}, "has no 'weight'; its first tensor is 'bias'"),
        ({"extra": np.zeros(2, np.float32)}, "this plan's model has no 'extra'"),
        ({"bias": np.array([1, np.nan, 1], np.float32)}, "'bias' has values in the file that are no finite numbers"),
    ],
)
def test_mismatched_model_is_rejected_before_run(changes: dict[str, Any], error_text: str, tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=error_text):
        hansa.simulate(PLAN, iris(), inputs={"model": write_model(tmp_path / "a", **changes)}, folder=tmp_path / "run")
    assert not (tmp_path / "run").exists()


def test_invalid_safetensors_file_is_rejected(tmp_path: Path) -> None:
    full = write_model(tmp_path / "whole").read_bytes()
    for content in (pickle.dumps(MODEL), full[:-1], full[:20], b"", b"\xff" * 100):
        (tmp_path / "bad").write_bytes(content)
        with pytest.raises(ConfigError, match="not a valid safetensors file"):
            hansa.simulate(PLAN, iris(), inputs={"model": tmp_path / "bad"})
    save_file(MODEL, tmp_path / "bad", {"hansa.layout": "[]"})
    with pytest.raises(ConfigError, match=r"^\[inputs\] the file has tensors that do not match its recorded layout$"):
        model_file.load_initial_model(tmp_path / "bad", "the file")  # a hub must not reveal its paths
    os.mkfifo(tmp_path / "pipe")
    for path in (tmp_path, tmp_path / "pipe", Path("/dev/zero"), tmp_path / "nothing"):
        with pytest.raises(ConfigError, match="is not a regular file"):
            hansa.simulate(PLAN, iris(), inputs={"model": path})


def test_model_file_is_rejected_for_other_inputs() -> None:
    digest = "sha256:" + "0" * 64
    with pytest.raises(PlanError, match="must be named model or layers"):
        Plan(PLAN.protocol, LEARNER, inputs={"history": digest})
    with pytest.raises(PlanError, match="no party in this protocol starts from a model"):
        Plan(PSI(), inputs={"model": digest})
    with pytest.raises(PlanError, match="no party in this protocol starts from a model"):
        Plan(FedMD(rounds=1), LEARNER, inputs={"model": digest})
