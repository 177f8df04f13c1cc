"""A run folder's manifest: of earlier releases, damaged, and of a run that was resumed in spite of a change."""

import tarfile
from dataclasses import replace
from pathlib import Path

import pytest

import hansa as hs
from hansa.errors import ConfigError, ResumeError
from hansa.testing import regression
from hansa.unlearning import unlearn_party

RELEASES = Path(__file__).parents[1] / "releases"
PLAN = hs.Plan(hs.FedAvg(rounds=1, cohort=3), hs.learners.Linear())
LONGER = replace(PLAN, protocol=replace(PLAN.protocol, rounds=2))
DATA = regression((6, 6, 6))
OTHER_DATA = regression((6, 6, 6), seed=1)


@pytest.mark.slow
@pytest.mark.parametrize("commit", ["d7f8cfc", "386ca667", "8f520e83"])
def test_folders_of_a_release_say_what_they_cannot_verify(commit, tmp_path, monkeypatch):
    with tarfile.open(RELEASES / commit / "stored.tar.xz") as archive:
        archive.extractall(tmp_path, [file for file in archive if not file.name.startswith("homes")], filter="data")
    monkeypatch.chdir(tmp_path)

    for status in Path("runs").glob("*/status.json"):
        manifest = hs.read_run(status.parent).manifest
        assert {"data", "code"} <= manifest.unverified.keys()
        assert "protocol.name" in manifest.experiment()


def test_unlearning_without_a_manifest_starts_from_scratch_and_says_so(tmp_path):
    plan = hs.Plan(hs.FedAvg(rounds=2, cohort=2, sampling=hs.horizontal.Fixed(("client-0", "client-1"))), PLAN.learner)
    hs.simulate(plan, DATA, folder=tmp_path / "run", keep_checkpoints=1)
    (tmp_path / "run" / "manifest.json").unlink()

    with pytest.raises(ConfigError, match="3 parties, not 4"):
        unlearn_party(tmp_path / "run", "client-2", regression((6, 6, 6, 6)), out=tmp_path / "out")
    result = unlearn_party(tmp_path / "run", "client-2", DATA, out=tmp_path / "out")
    assert result.since == 0 and "not verified (removed)" in str(result)


def test_accepted_change_makes_another_experiment(tmp_path):
    hs.simulate(PLAN, DATA, folder=tmp_path / "run")
    with pytest.raises(ResumeError, match=r'resume_despite = \["data"\]'):
        hs.simulate(LONGER, OTHER_DATA, folder=tmp_path / "run", resume=True, resume_despite=("code",))

    resumed = hs.simulate(LONGER, OTHER_DATA, folder=tmp_path / "run", resume=True, resume_despite=("data",))
    assert resumed.manifest.experiment() != hs.simulate(LONGER, OTHER_DATA).manifest.experiment()
    assert hs.simulate(LONGER, OTHER_DATA, folder=tmp_path / "run", resume=True).manifest == resumed.manifest
    with pytest.raises(ConfigError, match="resume_despite"):
        hs.Simulation(resume_despite=("seed",))


def test_initial_model_need_not_be_passed_again(tmp_path):
    start = hs.simulate(PLAN, DATA)
    hs.simulate(PLAN, DATA, inputs={"model": start}, folder=tmp_path / "run")
    resumed = hs.simulate(LONGER, DATA, folder=tmp_path / "run", resume=True)
    longer = hs.simulate(LONGER, DATA, inputs={"model": start})
    assert resumed.params.equals(longer.params) and resumed.manifest.differences(longer.manifest) == {}


@pytest.mark.parametrize("content", ["", "[", '{"plan": 1}', '{"format": "hansa.run-manifest/99"}'])
def test_damaged_manifest_is_named(content, tmp_path):
    hs.simulate(PLAN, DATA, folder=tmp_path / "run")
    (tmp_path / "run" / "manifest.json").write_text(content)
    with pytest.raises(ResumeError, match=r"manifest\.json"):
        hs.simulate(LONGER, DATA, folder=tmp_path / "run", resume=True)
    assert hs.read_run(tmp_path / "run").params.size
