"""A plan's ``[deployment]`` table."""

from __future__ import annotations

import pickle
from pathlib import Path

import numpy as np
import pytest
from safetensors.numpy import save_file

from hansa.deployment.placement import Deployment
from hansa.errors import ConfigError
from hansa.plan import Plan, parse
from tests.cli.submission import load_submission

VALID_PLAN = """
name = "hearts"
[protocol]
name = "fedavg"
rounds = 3
cohort = 2
[learner]
name = "softmax"
"""


def write_plan(folder: Path, more: str = "") -> Path:
    path = folder / "plan.toml"
    path.write_text(VALID_PLAN + more, encoding="utf-8")
    return path


def test_deployment_table_is_parsed(tmp_path: Path) -> None:
    path = write_plan(
        tmp_path, '[deployment]\nserver = "lund"\nparties = ["lund", "kiel"]\nmin_parties = 2\njoin_timeout = 5\n'
    )
    _, name, deployment, files = load_submission(path, [])
    assert not files
    assert name == "hearts" and deployment == Deployment(
        parties=("lund", "kiel"), min_parties=2, server="lund", join_timeout=5.0
    )


def test_input_model_is_content_addressed(tmp_path: Path) -> None:
    start = tmp_path / "start.safetensors"
    save_file({"bias": np.zeros(2, np.float32)}, start)
    path = write_plan(tmp_path, '[inputs]\nmodel = "file:start.safetensors"\n[deployment]\nserver = "hub"\n')
    text, _, _, files = load_submission(path, [])
    assert files == {"model": start} and str(tmp_path) not in text
    assert parse(text, {})[0].digest == Plan.load(path).digest
    start.write_bytes(pickle.dumps({}))
    with pytest.raises(ConfigError, match=r"start\.safetensors is not a valid safetensors file"):
        load_submission(path, [])


def test_default_deployment(tmp_path: Path) -> None:
    assert load_submission(write_plan(tmp_path), [])[2] == Deployment()


def test_deployment_table_does_not_affect_digest(tmp_path: Path) -> None:
    bare = Plan.load(write_plan(tmp_path)).digest
    assert Plan.load(write_plan(tmp_path, '[deployment]\nserver = "lund"\n')).digest == bare


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ('severs = "lund"', "did you mean 'server'"),
        ('parties = "lund"', "deployment.parties"),
        ("min_parties = -1", "min_parties must be positive"),
        ("min_parties = 1.5", "deployment.min_parties"),
        ("join_timeout = -2.0", "join_timeout must be a positive number"),
        ("join_timeout = inf", "join_timeout must be a positive number"),
        ('server = ["hub"]', "deployment.server"),
    ],
)
def test_invalid_deployment_table_is_rejected(tmp_path: Path, line: str, message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        load_submission(write_plan(tmp_path, f"[deployment]\n{line}\n"), [])
