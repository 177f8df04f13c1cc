"""Change each determinant of a run, and require comparing, extending and unlearning to honour or reject the change.

The oracle is always a fresh run: with more rounds, or without the unlearned parties' examples.
"""

from __future__ import annotations

import sys
from dataclasses import replace
from pathlib import Path

import pytest

import hansa as hs
from hansa.errors import ConfigError, ResumeError
from hansa.simulation.plan_data import load_data
from hansa.simulation.removed_parties import WithoutParty
from hansa.unlearning import unlearn_party
from tests.generated.effects.determinants import DETERMINANTS

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore:the data is encoded as for the earlier model")]


@pytest.fixture(autouse=True)
def work_in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(sys, "dont_write_bytecode", True)  # a module is rewritten within the same second


def read_files(folder):
    return {file.name: file.read_bytes() for file in Path(folder).iterdir() if file.is_file()}


@pytest.mark.parametrize("name", DETERMINANTS)
def test_change_is_another_experiment_and_a_seed_is_not(name):
    build = DETERMINANTS[name].build
    original = build(False, 0).simulate(folder="runs/original")
    repetition = build(False, 1).simulate(seed=1).manifest
    changed = build(True, 0).simulate().manifest

    assert hs.read_run("runs/original").manifest == original.manifest
    assert repetition.experiment() == original.manifest.experiment() != changed.experiment()
    assert "seed" in repetition.differences(original.manifest)


@pytest.mark.parametrize("name", DETERMINANTS)
def test_extending_rejects_the_change_and_equals_a_longer_run_without_it(name):
    determinant = DETERMINANTS[name]
    determinant.build(False, 0).simulate(folder="runs/run")
    files = read_files("runs/run")

    with pytest.raises(ResumeError, match=determinant.named):
        determinant.build(True, 0).simulate(3, folder="runs/run", resume=True)
    assert read_files("runs/run") == files

    extended = determinant.build(False, 0).simulate(3, folder="runs/run", resume=True)
    longer = determinant.build(False, 0).simulate(3)
    assert extended.params.equals(longer.params)
    assert extended.manifest.differences(longer.manifest) == {}


@pytest.mark.parametrize("name", sorted(DETERMINANTS.keys() - {"faults", "attacks"}))
def test_unlearning_rejects_the_change_and_equals_a_fresh_run_without_it(name):
    determinant = DETERMINANTS[name]
    determinant.build(False, 0).simulate(folder="runs/run", keep_checkpoints=1)

    def unlearn(changed):
        arguments = determinant.build(changed, 0)
        inputs = arguments.inputs if name == "run_in_memory" else None
        return unlearn_party(
            Path("runs/run"), "client-0", arguments.data, out=Path("runs/without"), plan=arguments.plan, inputs=inputs
        )

    if name not in ("devices", "run_in_memory"):  # the manifest provides the first, and passing the second replaces it
        with pytest.raises(ConfigError, match=determinant.named):
            unlearn(changed=True)
        assert not Path("runs/without").exists()

    result = unlearn(changed=False)
    arguments = determinant.build(False, 0)
    data = load_data(arguments.plan) if arguments.data is None else arguments.data
    fresh = replace(arguments, data=WithoutParty(data, "client-0")).simulate()

    assert result.run.params.equals(fresh.params)
    assert result.exact == (name != "module_object")
    assert result.run.manifest.differences(fresh.manifest) == {}
    assert result.run.manifest.differences(hs.read_run("runs/run").manifest)["removed"] == (["client-0"], None)
