"""A rehearsal names what new nodes would substitute, and estimates the duration of each scheme."""

import subprocess
import sys
from dataclasses import dataclass
from typing import Literal

import numpy as np
import pandas as pd
import pytest

import hansa as hs
from hansa.errors import ConfigError
from hansa.simulation.estimates import list_estimates


@dataclass(frozen=True)
class TimedMean(type(hs.mean())):
    scheme: Literal["slow", "fast", "unsuitable"] = "slow"

    def __post_init__(self):
        if self.scheme == "unsuitable":
            raise ConfigError("scheme")

    def estimate_seconds(self, workload):
        values = workload.rounds * workload.clients * workload.parameters
        return values * {"slow": 1.0, "fast": 0.1}[self.scheme]


def test_stage_is_asked_for_each_scheme_that_suits_it():
    data = hs.data.arrays(np.eye(8), np.arange(8) % 2).partition(hs.data.IID(), parties=4)
    plan = hs.Plan(hs.FedAvg(rounds=2, cohort=3), hs.learners.Softmax(), TimedMean())

    first, second = list_estimates(plan, {"client": data}, parameters=10, published_only=False)

    assert 'scheme = "slow" takes about 60.0 s' in first
    assert second == 'estimate: 6.0 s with "fast"'
    assert list_estimates(plan, {"client": data}, parameters=0, published_only=False) == []


@pytest.mark.slow
def test_simulation_and_explanation_name_the_substitute_and_each_duration(tmp_path):
    table = pd.DataFrame(np.random.default_rng(0).normal(size=(100, 2)), columns=["a", "b"])
    table = table.assign(id=range(100), y=(table.a > 0).astype(int))
    table[["id", "a", "y"]].to_csv(tmp_path / "bank.csv", index=False)
    table[["id", "b"]].to_csv(tmp_path / "shop.csv", index=False)
    (tmp_path / "plan.toml").write_text(
        'protocol = { name = "secureboost", trees = { rounds = 1 } }\n'
        'data.roles = { guest = "csv:bank.csv?ids=id&target=y", host = "csv:shop.csv?ids=id" }\n'
    )

    def explain():
        command = [sys.executable, "-m", "hansa", "explain", "plan.toml", "-q"]
        return subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=True).stdout

    for output in ("\n".join(hs.simulate(hs.Plan.load(tmp_path / "plan.toml")).rehearsal), explain()):
        verdict, note, chosen, others = output.splitlines()[-4:]
        assert "admit" in verdict
        assert 'align.method = "ecdh"' in note and 'scheme = "textbook-paillier"' in note
        assert '"textbook-paillier" takes' in chosen
        assert all(f'"{scheme}"' in others for scheme in ("okamoto-uchiyama", "paillier", "oblivious_transfer"))
        assert "published_constructions_only = false" in others

    (tmp_path / "shop.csv").unlink()
    assert "no estimate" in explain()
