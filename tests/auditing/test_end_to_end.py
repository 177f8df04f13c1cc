"""The end-to-end audit passes correct plans, and detects faults before and beside the mechanism."""

from __future__ import annotations

import importlib
import json

import numpy as np
import pytest
from typer.testing import CliRunner

import hansa as hs
from hansa.analytics import Analysis, Histogram, RecordLevelDP
from hansa.auditing import audit_end_to_end
from hansa.cli.privacy_audit.command import privacy_audit
from hansa.core.update import Update
from hansa.errors import ConfigError
from hansa.privacy import PrivacyBudget

PLAN = """
[protocol]
name = "fedavg"
rounds = 1
cohort = 1

[learner]
name = "softmax"
batch_size = 4000
optimizer = { name = "sgd", learning_rate = 1.0 }

[privacy]
unit = "example"
epsilon = 0.5

[data]
source = "npz:full.npz"
partition = "iid"
parties = 1
"""


@pytest.fixture
def files(tmp_path):
    """Write a plan and two files that differ in their first row."""
    rng = np.random.default_rng(0)
    x, y = rng.normal(size=(2003, 20)).astype(np.float32), rng.integers(0, 2, 2003)
    np.savez(tmp_path / "full.npz", x=x, y=y)
    np.savez(tmp_path / "reduced.npz", x=x[1:], y=y[1:])
    (tmp_path / "plan.toml").write_text(PLAN)
    return [str(tmp_path / "plan.toml"), str(tmp_path / "reduced.npz")]


def make_banks(rows, first=1.0):
    rng = np.random.default_rng(0)
    tables = {f"bank-{n}": (rng.normal(size=(101, 2)), rng.normal(size=101)) for n in range(4)}
    tables["bank-0"][0][0, 0] = first
    tables["bank-0"] = tuple(part[:rows] for part in tables["bank-0"])
    return hs.data.from_parties(tables, features=["debt", "age"], test=0.0)


QUERY = hs.Plan(Analysis(query=Histogram(column="debt", edges=(0.5,)), record_level_dp=RecordLevelDP(1.0)))
CENTRAL = hs.Plan(
    hs.FedAvg(rounds=1, cohort=4), hs.learners.Linear(batch_size=10, epochs=10), hs.clip(1.0) | hs.mean("uniform"), privacy=PrivacyBudget(3.0, unit="client")
)  # fmt: skip


@pytest.mark.slow
def test_command_passes_dp_sgd_with_the_default_split(files):
    result = CliRunner().invoke(privacy_audit, ["end-to-end", *files, "--runs", "30", "--json"])
    finding = json.loads(result.stdout)
    assert result.exit_code == 0
    assert finding["epsilon"] <= finding["claimed"] == 0.5 < finding["ceiling"]


def test_command_detects_a_split_by_row_position(files, monkeypatch):
    monkeypatch.setattr("hansa.data.site.preparation.split_for_unit", lambda data, unit, secret: data)
    result = CliRunner().invoke(privacy_audit, ["end-to-end", *files])
    assert result.exit_code == 1
    assert "privacy claim refuted: after preprocessing, 618 examples" in result.output


@pytest.mark.slow
def test_query_with_row_noise_passes():
    finding = audit_end_to_end(QUERY, make_banks(101), make_banks(100), runs=20)
    assert finding.epsilon <= finding.claimed == 1.0


def plant_norm_check(monkeypatch):
    """A party whose sums exceed the clip norm withdraws from a query, although it has noise."""
    exact_sum = importlib.import_module("hansa.aggregation.statistics.exact_sum")
    contribute = exact_sum.ExactSum.contribute

    async def check_and_contribute(self, me, to, vector):
        exact_sum._require_unclipped(vector, self._clip_norm)
        await contribute(self, me, to, vector)

    monkeypatch.setattr(exact_sum.ExactSum, "contribute", check_and_contribute)


def plant_non_finite_update(monkeypatch):
    """A diverged update reaches the clip, so its party withdraws."""

    def keep_delta(update, scalars):
        return Update(update.delta, 1.0, dict.fromkeys(scalars, 0.0))

    monkeypatch.setattr("hansa.core.pipeline.composition.sanitize_update", keep_delta)
    monkeypatch.setattr("hansa.horizontal.engine.client.sanitize_update", keep_delta)


def plant_persistent_forward(monkeypatch):
    """DP-SGD trains the module's own weights, so what a forward pass writes to them stays in the update."""
    dp_sgd = importlib.import_module("hansa.learners.torch.engines.dp_sgd")
    objective = dp_sgd.Objective

    def share_weights(cached, loss, output_shape, weights):
        cached.write(weights)
        return objective(cached, loss, output_shape, cached.flat)

    monkeypatch.setattr(dp_sgd, "Objective", share_weights)


def make_embedding():
    from torch import nn

    return nn.Sequential(nn.Embedding(8, 16, max_norm=1.0), nn.Flatten(), nn.Linear(16, 2))


def write_case(folder, plan, x, y, neighbour):
    """Write a plan over two files, whose rows belong to parties by column ``bank``; return the command's arguments."""
    for name, (features, bank) in {"one": x, "other": neighbour}.items():
        np.savez(folder / f"{name}.npz", x=features, y=y[-len(features) :], bank=bank)
    (folder / "plan.toml").write_text(f'{plan}\n[data]\nsource = "npz:one.npz?party=bank"\ntest = 0.0')
    return ["end-to-end", str(folder / "plan.toml"), str(folder / "other.npz")]


def write_query_case(folder):
    plan = """
    protocol = { name = "analysis", query = { name = "histogram", column = "0", edges = [0.5] } }
    aggregation = [{ name = "clip", clip_norm = 100.0 }, { name = "skellam", noise_multiplier = 5.0 }, { name = "secure_sum" }]
    """
    x, bank = np.ones((281, 1)), np.repeat([*"abcd"], [101, 60, 60, 60])
    return [*write_case(folder, plan, (x, bank), np.arange(281) % 2, (x[1:], bank[1:])), "--runs", "20"]


def write_overflow_case(folder):
    plan = """
    protocol = { name = "fedavg", rounds = 1, cohort = 5 }
    learner = { name = "linear", batch_size = 10, epochs = 10 }
    aggregation = [{ name = "clip", clip_norm = 1.0 }, { name = "mean", weights = "uniform" }]
    privacy = { epsilon = 3.0, unit = "client" }
    """
    rng, bank = np.random.default_rng(0), np.repeat([*"abcde"], 50)
    x, y = rng.normal(size=(250, 3)), rng.normal(size=250)
    other = x.copy()
    other[0, 0] = 99_999.0
    return [*write_case(folder, plan, (x, bank), y, (other, bank)), "--runs", "20"]


def write_max_norm_case(folder):
    pytest.importorskip("torch")
    plan = f"""
    protocol = {{ name = "fedavg", rounds = 1, cohort = 1 }}
    learner = {{ name = "torch", model = "{__name__}:make_embedding", optimizer = {{ name = "sgd", learning_rate = 0.001 }} }}
    privacy = {{ epsilon = 0.25, unit = "example" }}
    """
    tokens, bank = np.arange(6)[:, None] % 2, np.repeat("a", 6)
    other = tokens.copy()
    other[0] = 7
    return [*write_case(folder, plan, (tokens, bank), np.arange(6) % 2, (other, bank)), "--runs", "30"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("write", "plant", "evidence"),
    [
        (write_query_case, plant_norm_check, "without noise"),
        (write_overflow_case, plant_non_finite_update, "without noise"),
        (write_max_norm_case, plant_persistent_forward, "the empirical epsilon"),
    ],
)
def test_command_passes_the_code_and_detects_a_removed_safeguard(tmp_path, monkeypatch, write, plant, evidence):
    """A simulation derives its secrets from the seed, so both outcomes are deterministic."""
    arguments = write(tmp_path)
    result = CliRunner().invoke(privacy_audit, arguments)
    verdict = "passed" if write is write_max_norm_case else "inconclusive"  # 20 runs bound only a tiny epsilon
    assert f"\n{verdict}: " in result.output and result.exit_code == (verdict != "passed"), result.output
    plant(monkeypatch)
    result = CliRunner().invoke(privacy_audit, arguments)
    assert result.exit_code == 1 and evidence in result.output, (result.output, result.exception)


@pytest.mark.slow
def test_overflow_under_central_noise_passes():
    finding = audit_end_to_end(CENTRAL, make_banks(101), make_banks(101, 99_999.0), runs=20)
    assert finding.epsilon <= finding.claimed == pytest.approx(6.7, abs=0.1)


def test_invalid_requests_are_rejected():
    with pytest.raises(ConfigError, match="not neighbours"):
        audit_end_to_end(QUERY, make_banks(101), make_banks(99))
    with pytest.raises(ConfigError, match="no claim to audit"):
        audit_end_to_end(hs.Plan(hs.FedAvg(rounds=1, cohort=4), hs.learners.Linear()), make_banks(101), make_banks(100))
