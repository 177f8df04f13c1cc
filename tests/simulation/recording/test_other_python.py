"""A run resumes under another version of Python, whose bytecode differs."""

import json
import linecache
import runpy
from pathlib import Path

import pytest

import hansa as hs
from hansa.errors import ResumeError
from hansa.simulation import resume
from hansa.simulation.recording import code
from hansa.testing import LeastSquares, regression

pytestmark = pytest.mark.slow

SOURCE = """
import numpy as np
import torch
import hansa as hs

def build():
    return torch.nn.Linear(2, 2, bias=True)

def generate(party):
    return np.full((6, 2), party / 2000, np.float32), np.arange(6) % 2

def load(split, path):
    return torch.utils.data.TensorDataset(torch.ones(6, 2), torch.arange(6) % 2)

generated = hs.data.from_function(generate, parties=2000, central_test=generate(0))
loaded = hs.data.local({"a": {"path": "rows"}, "b": {"path": "rows"}}, loader=load)
"""


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("project.py").write_text(SOURCE)
    Path("rows").write_text("old")


def make_run(data, rounds):
    linecache.clearcache()
    names = runpy.run_path(str(Path("project.py").resolve()), run_name="__main__")
    protocol = hs.FedAvg(rounds=rounds, cohort=2, evaluation=hs.Evaluation(parties=2))
    return hs.Plan(protocol, hs.learners.Torch(model=names["build"], loss="cross_entropy")), names[data]


def switch_python(monkeypatch, *, has_portable_digests=True):
    describe = code._describe_instructions
    monkeypatch.setattr(code, "_describe_instructions", lambda block: f"other {describe(block)}")
    for file in Path().rglob("manifest.json"):
        manifest = json.loads(file.read_text()) | {"python": "3.0"}
        if not has_portable_digests:
            del manifest["portable"], manifest["data"][""]["portable"]
        file.write_text(json.dumps(manifest))


@pytest.mark.parametrize("has_portable_digests", [True, False])
@pytest.mark.parametrize("data", ["generated", "loaded"])
def test_run_resumes_and_names_what_is_not_verified(data, has_portable_digests, monkeypatch):
    hs.simulate(*make_run(data, 1), folder="run")
    switch_python(monkeypatch, has_portable_digests=has_portable_digests)
    logged = []
    monkeypatch.setattr(resume._log, "warning", lambda text, *values: logged.append(text % values))

    resumed = hs.simulate(*make_run(data, 2), folder="run", resume=True)

    assert resumed.params.flat.tolist() == hs.simulate(*make_run(data, 2)).params.flat.tolist()
    assert "code.learner.model" in logged[0] and "data.digest" in logged[0]


@pytest.mark.parametrize(
    ("data", "file", "old", "new", "section"),
    [
        ("loaded", "project.py", "bias=True", "bias=False", "code"),
        ("loaded", "project.py", "torch.ones", "torch.zeros", "data"),
        ("loaded", "rows", "old", "new", "data"),
        ("generated", "project.py", "party / 2000", "party / 1000", "data"),
    ],
)
def test_change_is_still_noticed(data, file, old, new, section, monkeypatch):
    hs.simulate(*make_run(data, 1), folder="run")
    switch_python(monkeypatch)
    Path(file).write_text(Path(file).read_text().replace(old, new))

    with pytest.raises(ResumeError, match=f"different {section}"):
        hs.simulate(*make_run(data, 2), folder="run", resume=True)


def test_grid_reuses_its_runs(monkeypatch):
    plan, data = make_run("loaded", 1)
    hs.grid(plan, {"protocol.rounds": [1, 2]}, data=data, seeds=1, folder="grid")
    switch_python(monkeypatch)

    with pytest.warns(UserWarning, match="began with Python"):
        hs.grid(plan, {"protocol.rounds": [1, 2]}, data=data, seeds=1, folder="grid")

    assert len(list(Path("grid").rglob("manifest.json"))) == 2


STAGE_SOURCE = """
from dataclasses import dataclass
from hansa.aggregation import ClientStage
from hansa.core.update import Update

@dataclass(frozen=True)
class Identity(ClientStage[Update, Update]):
    ordering_hint = "any place suits it"

    def on_client(self, value, context, state):
        return value, state
"""


def test_stage_in_the_first_manifest_format_is_compared_by_its_source():
    def simulate(source, rounds, **options):
        Path("stage.py").write_text(source)
        linecache.clearcache()
        stage = runpy.run_path(str(Path("stage.py").resolve()), run_name="__main__")["Identity"]()
        plan = hs.Plan(hs.FedAvg(rounds=rounds, cohort=2), LeastSquares(), stage | hs.mean())
        return hs.simulate(plan, regression((6, 9)), **options)

    simulate(STAGE_SOURCE, 1, folder="run")
    file = Path("run/manifest.json")
    first_format = {"format": "hansa.run-manifest/1", "predates_0_8": False, "code": {"aggregation[0]": "other"}}
    file.write_text(json.dumps(json.loads(file.read_text()) | first_format))

    with pytest.raises(ResumeError, match="different code"):
        simulate(STAGE_SOURCE.replace("value, state", "value, {}"), 2, folder="run", resume=True)

    resumed = simulate(STAGE_SOURCE, 2, folder="run", resume=True)
    assert resumed.params.flat.tolist() == simulate(STAGE_SOURCE, 2).params.flat.tolist()
