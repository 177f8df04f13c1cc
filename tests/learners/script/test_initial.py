"""Where a plan's ``initial`` is built."""

import os
import sys

import pytest

import hansa as hs
from hansa.artifacts import model_file
from hansa.core.examples import LocalData
from hansa.core.rng import Key
from hansa.errors import ConfigError
from hansa.learners import Script
from hansa.simulation.initial_model import save_bundle_model
from hansa.simulation.settings import Simulation
from tests.config.project_files import write

pytestmark = [pytest.mark.slow, pytest.mark.skipif(sys.platform == "win32", reason="scripts need POSIX")]

TRAIN = """
from hansa import client
while task := client.receive():
    client.send({name: array + 1 for name, array in task.tensors.items()}, examples=1)
"""
ONE_ROUND = hs.FedAvg(rounds=1, cohort=1)
SITE = hs.data.local({"a": {"start": "4"}})


def make_plan(folder, model, **settings):
    write(folder / "code", {"train.py": TRAIN, "network.py": model})
    return hs.Plan(ONE_ROUND, Script(program="train.py", initial="network:build", **settings), code=folder / "code")


def test_launcher_builds_the_model_once_with_its_own_libraries_and_nvflare(tmp_path):
    write(tmp_path / "libraries", {"only_in_launcher.py": "import os\nSTART = float(os.environ['START'])"})
    model = f"""
import os, numpy, only_in_launcher
from nvflare.app_common.np.constants import NPConstants
print(os.getpid(), file=open({str(tmp_path / "importers")!r}, "a"))
def build():
    return {{NPConstants.NUMPY_KEY: numpy.full(1, only_in_launcher.START)}}
"""
    environment = {"PYTHONPATH": str(tmp_path / "libraries"), "START": "{start}"}
    programs = {"launcher": {"command": ["{python}", "{entry}"], "environment": environment}}
    run = hs.simulate(make_plan(tmp_path, model, nvflare=True), SITE, programs=programs)

    assert run.params["numpy_key"].tolist() == [5]
    (importer,) = (tmp_path / "importers").read_text().split()
    assert int(importer) != os.getpid()


def test_model_has_the_bytes_that_this_process_would_build(tmp_path):
    model = """
import numpy
def build():
    tensors = {name: numpy.random.normal(size=3).astype("f4") for name in ("body", "body_norm", "head", "mean")}
    return {"net": tensors, "steps": numpy.zeros(1, int)}
"""
    roles = {"net.body*": "frozen", "net.body_n*": "trainable", "net.mean": "statistic"}
    learner = make_plan(tmp_path, model, roles=roles).learner
    namespace = {}
    exec(model, namespace)

    launched = learner.init(Key.root(3), LocalData.empty())
    assert launched.equals(
        Script(program="p", initial=namespace["build"], roles=roles).init(Key.root(3), LocalData.empty())
    )
    assert launched.layout.names == ("net.body_norm", "net.head", "net.mean", "steps")
    assert not launched.equals(learner.init(Key.root(4), LocalData.empty()))


def test_seed_also_determines_a_model_that_imports_pytorch_late(tmp_path):
    model = "def build():\n    import torch\n    return torch.nn.Linear(2, 1)"
    first, second = (make_plan(tmp_path, model).learner.init(Key.root(0), LocalData.empty()) for _ in range(2))
    assert first.equals(second)


def test_seed_determines_the_model_of_a_script_that_seeds_nothing(tmp_path):
    script = """
import random, numpy, torch
from hansa import client
next(client.rounds([torch.rand(1), numpy.random.rand(1), numpy.full(1, random.random())]))
"""
    plan = hs.Plan(ONE_ROUND, Script(program="train.py"), code=write(tmp_path / "code", {"train.py": script}))

    def build(seed):
        save_bundle_model(plan.with_seed(seed), Simulation(), tmp_path / "initial.safetensors")
        return model_file.load_initial_model(tmp_path / "initial.safetensors").params.flat

    first = build(1)
    assert (build(1) == first).all() and (build(2) != first).all()


def test_model_finds_the_files_and_modules_of_the_submitter_who_has_no_data(tmp_path, monkeypatch):
    write(tmp_path, {"checkpoint.txt": "1 2", "modules/beside.py": "FILE = 'checkpoint.txt'"})
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path / "modules")
    plan = make_plan(tmp_path, "import beside, numpy\ndef build():\n    return {'w': numpy.loadtxt(beside.FILE)}")

    needs_data = Simulation(programs={"launcher": ["env", "--chdir={path}", "{python}", "{entry}"]})
    save_bundle_model(plan, needs_data, tmp_path / "initial.safetensors")
    assert model_file.load_initial_model(tmp_path / "initial.safetensors").params.flat.tolist() == [1, 2]


def test_failing_model_stops_the_run_before_it_starts(tmp_path):
    with pytest.raises(ConfigError, match=r"Script\.initial.*KeyError: 'width'"):
        hs.simulate(make_plan(tmp_path, "def build():\n    return {}['width']"), SITE, folder=tmp_path / "run")
    assert not (tmp_path / "run").exists()


def test_installed_script_builds_the_model_that_only_it_can_import(tmp_path):
    model = "import numpy, nvflare.client\ndef build():\n    return {'w': numpy.full(1, 4.0)}"
    write(tmp_path, {"train.py": TRAIN, "network.py": model})
    plan = hs.Plan(ONE_ROUND, Script(program="p", initial="network:build", nvflare=True))
    programs = {"p": {"command": ["python", "train.py"], "folder": tmp_path}}
    assert hs.simulate(plan, SITE, programs=programs).params["w"].tolist() == [5]


FAILURES = {
    "several lines": 'raise RuntimeError("no archive xyzzy:\\nfirst mirror:\\nno route\\n")',
    "long": 'raise RuntimeError("no archive xyzzy" + "\\nanother mirror has failed" * 200 + "\\n\\n")',
    "exit": 'raise SystemExit("no archive xyzzy\\nsee the manual\\n")',
    "output at exit": 'import atexit; atexit.register(print, "bye\\n"); raise OSError("no archive xyzzy")',
}


@pytest.mark.parametrize("command", ["simulate", "submit"])
@pytest.mark.parametrize("initial", [None, "train:build"])
@pytest.mark.parametrize("failure", FAILURES)
def test_failure_in_building_the_model_shows_its_message(failure, initial, command, tmp_path):
    write(tmp_path / "code", {"train.py": FAILURES[failure]})
    plan = hs.Plan(ONE_ROUND, Script(program="train.py", initial=initial), code=tmp_path / "code")

    with pytest.raises(hs.errors.HansaError, match=r"its last output: [^|]*no archive xyzzy") as raised:
        if command == "simulate":
            hs.simulate(plan, SITE)
        else:
            save_bundle_model(plan, Simulation(), tmp_path / "initial.safetensors")
    assert "keeps the whole log" not in str(raised.value)
