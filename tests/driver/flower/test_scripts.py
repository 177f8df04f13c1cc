"""Flower programs that are scripts run unchanged, also with earlier versions of flwr.

Each client moves the model halfway to its own target, so the results are known in closed form.
"""

import importlib.util
import shlex
import sys
from pathlib import Path

import numpy as np
import pytest

import hansa as hs
from hansa.client.flower_versions import OLDEST
from tests.driver.flower.scripts import (
    COMMON,
    hansa,
    read,
    run,
    write_project,
)

pytestmark = pytest.mark.slow


HYDRA = """
import hydra
from hydra.core.hydra_config import HydraConfig
from .common import *

@hydra.main(config_path="conf", config_name="base", version_base=None)
def main(cfg):
    initial = fl.common.ndarrays_to_parameters([np.zeros(1)])
    strategy = hydra.utils.instantiate({"_target_": "flwr.server.strategy.FedAvg"}, initial_parameters=initial)
    history = fl.simulation.start_simulation(
        client_fn=lambda cid: Site(cfg.target), num_clients=cfg.clients, strategy=strategy
    )
    save(history.losses_distributed, HydraConfig.get().runtime.output_dir + "/result.json")

main()
"""

# These versions were written for NumPy 1, an older protobuf, and Python before tomllib.
EARLIER_ENVIRONMENT = """
import sys, tomllib, numpy
numpy.float_ = numpy.float64
sys.modules.update(tomli=tomllib, tomli_w=tomllib, ray=None)
"""


@pytest.fixture
def project(tmp_path):
    if importlib.util.find_spec("flwr") is None:
        pytest.skip("flwr is not installed")
    return write_project(tmp_path / "project")


def find_extra(name):
    """Return a folder that `make slow` has installed beside flwr."""
    folder = Path(importlib.util.find_spec("flwr").origin).parents[1] / "extras" / name
    if not folder.exists():
        pytest.skip(f"{name} is not installed")
    return folder


def use_python(project, extra):
    """Return the options for an interpreter that has one of those folders; none for "current"."""
    if extra == "current":
        return ()

    (project.parent / "site").mkdir()
    (project.parent / "site" / "sitecustomize.py").write_text(EARLIER_ENVIRONMENT)
    paths = shlex.quote(f"{find_extra(extra)}:{project.parent / 'site'}")
    python = project.parent / "python"
    python.write_text(
        f'#!/bin/sh\nPROTOCOL_BUFFERS_PYTHON_IMPLEMENTATION=python PYTHONPATH={paths}:$PYTHONPATH exec {sys.executable} "$@"'
    )
    python.chmod(0o755)
    return "--python", str(python)


def name_oldest(use):
    return "flwr-{}.{}".format(*OLDEST[use])


@pytest.mark.parametrize(
    ("extra", "options"),
    [
        ("current", ()),
        (name_oldest("run a script"), ()),
        (name_oldest("run a script"), ("--secure-aggregation", "--initial")),
    ],
    ids=str,
)
def test_start_simulation_gives_each_client_the_partition_that_the_server_has_drawn(project, extra, options):
    run(project, "main.py", "--clients", "12", *options, *use_python(project, extra))

    seen, expected = read(project)
    assert seen == pytest.approx(expected, abs=1e-5 if options else 1e-12)
    assert len(set((project / "processes.txt").read_text().split())) == 1

    record = hs.read_run(project / "runs/project-1")
    assert record.records[-1].metrics["party_loss"] == seen
    assert record.params.flat == pytest.approx([expected], abs=1e-5)


def test_later_simulations_see_earlier_histories_and_keep_the_servers_files(project):
    run(project, "sweep.py", "--parties", "2")

    seen, expected, writers = np.transpose([read(project, f"result-{repeat}.json") for repeat in range(3)])
    np.testing.assert_allclose(seen, expected)
    assert len(set(writers)) == 1


def test_clients_see_the_variables_that_the_server_changes(project):
    run(project, "steered.py", "--parties", "2")
    assert read(project) == [[1, 4.0], [2, 2.0]]


@pytest.mark.parametrize("extra", ["current", "flwr-1.9"])
def test_run_simulation(project, extra):
    run(project, "apps.py", "--parties", "3", *use_python(project, extra))
    assert read(project) == pytest.approx([0.0, 1.0, 1.5])


@pytest.mark.parametrize("extra", [name_oldest("run an app"), "flwr-1.18"])
def test_app_runs_with_an_earlier_version_in_one_process(project, extra):
    run(project, "--parties", "3", *use_python(project, extra))

    assert read(project) == pytest.approx(1.5)
    assert len(set((project / "processes.txt").read_text().split())) == 1


@pytest.mark.parametrize("extra", ["current", name_oldest("run a script")])
def test_start_server_with_clients_that_keep_their_state_and_run_to_their_end(project, extra):
    run(project, "server.py", "--client", "client.py --id {partition-id}", *use_python(project, extra))

    assert read(project) == pytest.approx([1.5, 6])
    visits, drawn = np.transpose([read(project, f"client-{index}.json") for index in range(3)])
    assert list(visits) == [2, 2, 2]
    assert len(set(drawn)) == 3


def test_hydra_module_gets_its_overrides_and_leaves_one_output_folder(project):
    (project / "study/conf").mkdir(parents=True)
    (project / "study/conf/base.yaml").write_text("target: 1.0\nclients: 2")
    for name, source in {"__init__": "", "common": COMMON, "main": HYDRA}.items():
        (project / f"study/{name}.py").write_text(source)

    output = run(project, "study/main.py", "target=8.0", "clients=3", *use_python(project, "hydra"))

    assert "simulating 3 nodes" in output
    (folder,) = project.glob("outputs/*/*")
    assert read(folder) == [[1, 4.0]]


@pytest.mark.parametrize(
    ("words", "cause"),
    [
        (("main.py", "--clients", "3", "--parties", "2"), "simulates 3 clients, but the run has 2 nodes"),
        (("main.py",), "ValueError: list.index(x): x not in list"),
        (("common.py",), "ended before it called start_simulation"),
        (("server.py",), "--client 'client.py ARGS'"),
        (("server.py", "--client", "client.py", "--parties", "3"), "IndexError"),
        (("server.py", "--parties", "3"), "--client is for the script that calls start_client"),
        (("forks.py",), "in a child process"),
        (("ambiguous.py", "--rounds", "3"), "an option of both"),
        ((".", "lr=0.1"), "only a script takes arguments"),
    ],
    ids=str,
)
def test_script_that_cannot_run_fails_with_the_cause(project, words, cause):
    (project / "ambiguous.py").write_text('import argparse\nargparse.ArgumentParser().add_argument("--rounds")')
    (project / "forks.py").write_text(
        "import flwr, multiprocessing\n"
        "multiprocessing.get_context('fork').Process(target=flwr.server.start_server).start()\n"
        "multiprocessing.Queue().get()"
    )

    code, output = hansa(project, "flower", "run", *words)
    assert code != 0
    assert cause in output


def test_version_that_is_too_old_is_rejected_before_the_run(project):
    _, output = hansa(project, "flower", "run", *use_python(project, "flwr-1.9"))

    assert "flwr 1.9.0 is installed, but Hansa needs 1.11 or later" in output
    assert not (project / "runs").exists()
