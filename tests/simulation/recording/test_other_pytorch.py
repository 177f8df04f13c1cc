"""A run with embeddings resumes under another version of PyTorch, which rounds them differently."""

import shutil
from dataclasses import replace
from unittest import TestCase

import pandas as pd
import pytest

import hansa as hs
from hansa.errors import ResumeError
from hansa.simulation.recording import build
from tests.data.embedded_sites import SITES, install_backbones, make_plan, write_site


@pytest.fixture
def resume(tmp_path, monkeypatch):
    """Simulate two rounds, change the backbone's rounding, and return the function that runs a third."""
    encoder = install_backbones(tmp_path, monkeypatch)
    for name in SITES:
        write_site(name)

    def simulate(rounds, **settings):
        plan = make_plan(source="sites/*.csv", embeddings={"path": "eye", "note": "ear"})
        plan = replace(plan, protocol=replace(plan.protocol, rounds=rounds))
        return hs.simulate(plan, folder="run", progress=False, **settings)

    simulate(2)
    encode = encoder.encode
    monkeypatch.setattr(encoder, "encode", lambda batch: encode(batch) + 1e-5)
    shutil.rmtree("cache")
    return lambda: simulate(3, resume=True)


def test_other_features_are_refused_under_the_same_version(resume):
    with pytest.raises(ResumeError, match="different data"):
        resume()


def test_run_resumes_under_another_version_and_says_what_is_unverified(resume, monkeypatch):
    monkeypatch.setattr(build, "_describe_torch", lambda: "torch 99")
    with TestCase().assertLogs("hansa.simulation.resume") as logs:
        assert resume().history[-1].round == 3
    assert "may round the run's embeddings differently" in logs.output[0]


def test_other_labels_are_refused_under_another_version(resume, monkeypatch):
    monkeypatch.setattr(build, "_describe_torch", lambda: "torch 99")
    table = pd.read_csv("sites/north.csv")
    table.loc[0, "label"] = "light"
    table.to_csv("sites/north.csv", index=False)

    with pytest.raises(ResumeError, match="different data"):
        resume()
