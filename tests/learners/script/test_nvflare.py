"""Scripts that import ``nvflare`` run unchanged under the launcher option of that name."""

import re
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest

import hansa as hs
from hansa.client import nvflare_helpers as helpers
from hansa.client.nvflare_imports import MODULES
from hansa.simulation.simulate import try_simulate
from tests.learners.script.scripts import SCRIPT

pytestmark = [pytest.mark.slow, pytest.mark.skipif(sys.platform == "win32", reason="scripts need POSIX")]

DOCS = Path(__file__).parents[3] / "docs"
GUIDE = (DOCS / "train" / "migrate.md").read_text(encoding="utf-8")
REFERENCE = (DOCS / "reference" / "scripts.md").read_text(encoding="utf-8")


def simulate(script, folder, **program):
    (folder / "client.py").write_text(script)
    learner = hs.learners.Script(program="p", initial=lambda: {"numpy_key": np.zeros(2)})
    command = [sys.executable, "client.py", "--epochs", "2"]
    programs = {"p": {"command": command, "folder": folder, "retries": 0, "nvflare": True, **program}}
    data = hs.data.local({"site-1": {}, "site-2": {}})
    return try_simulate(hs.Plan(hs.FedAvg(rounds=3, cohort=2), learner, hs.mean()), data, programs=programs)


def test_option_of_a_program_hides_an_installed_nvflare(tmp_path):
    installed = tmp_path / "packages" / "nvflare"
    installed.mkdir(parents=True)
    (installed / "__init__.py").write_text("raise SystemExit('the installed package')")
    environment = {"PYTHONPATH": f"{installed.parent}:{Path(hs.__file__).parents[1]}"}

    run = simulate(SCRIPT, tmp_path, environment=environment).raise_if_failed()
    assert run.params["numpy_key"] == pytest.approx([10, 10])
    received = [entry.metrics["received_level"] for entry in run.history if "received_level" in entry.metrics]
    assert received[:3] == pytest.approx([0, 10 / 3, 20 / 3])

    assert "the installed package" in simulate(SCRIPT, tmp_path, environment=environment, nvflare=False).summary()


def test_guide_runs_a_job_as_a_bundle(tmp_path):
    (tmp_path / "plan.toml").write_text(re.search(r'```toml title="job/plan.toml"\n(.*?)```', GUIDE, re.DOTALL)[1])
    (tmp_path / "client.py").write_text(SCRIPT)
    (tmp_path / "model.py").write_text("import numpy\ndef Net():\n    return {'numpy_key': numpy.zeros(2)}\n")

    command = [sys.executable, "-m", "hansa", "simulate", "plan.toml"]
    process = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=300, check=False)
    assert re.search(r"received_level +6\.6667", process.stdout), process.stdout + process.stderr


def test_listed_modules_import_and_others_name_a_remedy(tmp_path):
    assert [name for name in MODULES if f"`{name.removeprefix('nvflare.')}`" not in REFERENCE] == []

    script = "".join(f"import {name}\n" for name in (*MODULES, "nvflare.app_opt.pt.scaffold"))
    assert "protocol scaffold" in " ".join(simulate(script, tmp_path).summary().split())


def test_proximal_loss_has_the_gradient_of_fedprox():
    torch = pytest.importorskip("torch")
    local = torch.nn.Linear(2, 1)
    origin = torch.nn.Linear(2, 1)

    helpers.PTFedProxLoss(mu=0.3)(local, origin).backward()
    torch.testing.assert_close(local.weight.grad, 0.3 * (local.weight - origin.weight))


def test_helpers_for_data_and_imports(tmp_path):
    (tmp_path / "rows.csv").write_text("0,1.5\n1,2.5\n0,3.5\n1,4.5\n")
    x, y, count = helpers.load_data_for_range(tmp_path / "rows.csv", 1, 3)
    assert (x.tolist(), y.tolist(), count) == ([[2.5], [3.5]], [1, 0], 2)

    assert helpers.optional_import(module="re", name="sub") == (re.sub, True)
    missing, is_found = helpers.optional_import(module="no_such_module")
    assert not is_found
    with pytest.raises(ImportError, match="no_such_module"):
        missing.SVC()
