"""The handwriting example on FEMNIST's writers. The whole run takes minutes, so this one has fewer rounds."""

from dataclasses import replace

import pytest

import hansa as hs
from examples.handwriting.run import HERE, load_writers

pytestmark = pytest.mark.slow


def test_personalization_improves_the_global_model(real_data):
    writers = load_writers(real_data("femnist-writers"))
    plan = hs.Plan.load(HERE / "plan.toml")
    plan = replace(plan, protocol=replace(plan.protocol, rounds=10))

    run = hs.simulate(plan, writers, baselines=True, baseline_parties=20)

    accuracy = run.gains["accuracy"]
    assert accuracy.models == ["local", "federated", "personalized", "pooled"]
    assert 0.3 < accuracy.mean("federated") < accuracy.mean("personalized")
