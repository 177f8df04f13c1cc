"""The core does the README's job in a copy of the source without the five optional parts, and names a part that it lacks."""

import contextlib
import importlib
import os
import re
import shutil
import subprocess
import sys
import time
from pathlib import Path

import numpy as np
import pytest
import requests
from safetensors.numpy import load_file

import hansa
from hansa._parts import PARTS
from hansa.core.services import Service

pytestmark = pytest.mark.slow

SOURCE = Path(hansa.__file__).parents[1]
TIMEOUT = 180
SITES = ("east", "north", "south")
ML, ANALYTICS, VERTICAL, RESEARCH, FLEETS = (f"part '{part.name}'" for part in PARTS)

DATA = '[data]\nsource = "csv:sites/*.csv"\n'
QUERY = 'protocol = { name = "analysis", query = { name = "statistics", columns = ["a"] } }\n'
FEDAVG = 'protocol = { name = "fedavg", rounds = 1 }\n'
SOFTMAX = 'learner = { name = "softmax" }\n'


class Installation:
    """Runs Python in the job's folder, with one copy of Hansa's source."""

    def __init__(self, source, folder):
        self.folder = folder
        path = os.pathsep.join([str(source), os.environ.get("PYTHONPATH", "")])
        self._options = {"cwd": folder, "env": {**os.environ, "PYTHONPATH": path}, "stderr": subprocess.STDOUT}

    def python(self, *arguments, succeeds=True):
        command = [sys.executable, *arguments]
        result = subprocess.run(
            command, stdout=subprocess.PIPE, text=True, timeout=TIMEOUT, check=False, **self._options
        )
        assert (result.returncode == 0) == succeeds, result.stdout
        return result.stdout

    def hansa(self, line, succeeds=True):
        output = self.python("-m", "hansa", *line.split(), succeeds=succeeds)
        assert "Traceback" not in output, output
        return output

    @contextlib.contextmanager
    def serve(self, name, line, until):
        """Keep a command running, and yield the first text of its output that matches the pattern ``until``."""
        log = self.folder / f"{name}.log"
        command = [sys.executable, "-m", "hansa", *line.split()]
        with log.open("w") as output, subprocess.Popen(command, stdout=output, **self._options) as process:
            try:
                deadline = time.monotonic() + TIMEOUT
                while not (match := re.search(until, log.read_text())):
                    assert process.poll() is None and time.monotonic() < deadline, log.read_text()
                    time.sleep(0.1)
                yield match[0]
            finally:
                process.terminate()


@pytest.fixture(scope="module")
def complete(tmp_path_factory):
    folder = tmp_path_factory.mktemp("job")
    (folder / "sites").mkdir()
    rng = np.random.default_rng(0)
    for site in SITES:
        x = rng.normal(size=(200, 2))
        rows = np.column_stack([x, x.sum(axis=1) > rng.normal(size=200)])
        np.savetxt(folder / "sites" / f"{site}.csv", rows, fmt="%.3f,%.3f,%d", header="a,b,y", comments="")
    return Installation(SOURCE, folder)


@pytest.fixture(scope="module")
def core(complete, tmp_path_factory):
    source = tmp_path_factory.mktemp("core")
    shutil.copytree(SOURCE / "hansa", source / "hansa")
    for part in PARTS:
        for module in part.modules:
            path = source.joinpath(*module.split("."))
            if path.is_dir():
                shutil.rmtree(path)
            else:
                path.with_suffix(".py").unlink()
    return Installation(source, complete.folder)


@contextlib.contextmanager
def start_federation(hub, nodes, homes):
    """Start a hub and new nodes from these installations, and yield the submitter's home."""
    (homes / "hub").mkdir(mode=0o700)
    (homes / "hub" / "hub.toml").write_text('listen = "127.0.0.1:0"\n')

    def invite(name, kind):
        file = homes / f"{name}.invitation"
        hub.hansa(f"invite {name} --kind {kind} --out {file} --home {homes}/hub")
        return file

    with contextlib.ExitStack() as stack:
        stack.enter_context(
            hub.serve("hub", f"hub --home {homes}/hub --federation trial --operator grace", "listens at")
        )
        for site, node in zip(SITES, nodes, strict=True):
            line = f"node --home {homes / site} --join {invite(site, 'node')} --data rows=sites/{site}.csv --allow ada"
            stack.enter_context(node.serve(site, line, "is connected"))
        hub.hansa(f"join {invite('ada', 'submitter')} --home {homes}/ada")
        yield homes / "ada"


def approve(node, home, run):
    deadline = time.monotonic() + TIMEOUT
    while run not in node.hansa(f"pending --json --home {home}"):
        assert time.monotonic() < deadline
    node.hansa(f"approve {run} --home {home}")


def test_core_alone_trains_the_same_model_in_simulation_and_on_nodes(complete, core, tmp_path):
    assert "simulate" in core.hansa("--help")
    assert "boosting" in core.hansa("list protocols")
    core.hansa("init --data sites/*.csv --target y")
    core.hansa("explain plan.toml")
    complete.hansa("simulate plan.toml --out runs/complete")
    core.hansa("simulate plan.toml --out runs/simulated")

    with start_federation(core, [core] * 3, tmp_path) as ada:
        submitted = core.hansa(f"submit plan.toml --data rows --json --home {ada}")
        run = re.search(r'"run": ?"(.+?)"', submitted)[1]
        for site in SITES:
            approve(core, tmp_path / site, run)
        core.hansa(f"watch {run} --home {ada}")
        core.hansa(f"fetch {run} --out runs/deployed --home {ada}")
        for member in ("hub", "north"):
            core.hansa(f"doctor --home {tmp_path / member}")

    runs = core.folder / "runs"
    model = load_file(runs / "complete" / "model.safetensors")
    predictions = complete.hansa("predict runs/complete sites/north.csv")
    for name in ("simulated", "deployed"):
        np.testing.assert_equal(load_file(runs / name / "model.safetensors"), model)
        assert core.hansa(f"predict runs/{name} sites/north.csv") == predictions
        assert "AUC" in (runs / name / "report.html").read_text()

    core.hansa("report runs/deployed")
    with (
        core.serve("console", "console runs --listen 127.0.0.1:0", r"http://\S+") as url,
        requests.Session() as browser,
    ):
        browser.trust_env = False
        origin, _, secret = url.partition("/login#")
        browser.post(f"{origin}/login", data=secret, headers={"Origin": origin}, timeout=TIMEOUT).raise_for_status()
        assert "deployed" in browser.get(origin, timeout=TIMEOUT).text
        assert "AUC" in browser.get(f"{origin}/runs/deployed", timeout=TIMEOUT).text


def test_submitter_learns_which_node_lacks_a_part(complete, core, tmp_path):
    (core.folder / "query.toml").write_text('aggregation = [{ name = "secure_sum" }]\n' + QUERY)

    with start_federation(complete, [complete, core, complete], tmp_path) as ada:
        output = complete.hansa(f"submit query.toml --data rows --fetch --home {ada}", succeeds=False)

    assert "north refused" in output
    assert ANALYTICS in output


@pytest.mark.parametrize(
    ("settings", "part"),
    [
        (FEDAVG + 'learner = { name = "torch", model = "torch.nn:Identity" }\n', ML),
        (QUERY, ANALYTICS),
        ('protocol = { name = "psi" }\n', VERTICAL),
        (FEDAVG + SOFTMAX + 'attack = [{ name = "sign_flip" }]\n', RESEARCH),
        (SOFTMAX + 'protocol = { name = "fedavg", rounds = 1, attribution = { method = "cosine" } }\n', RESEARCH),
        (SOFTMAX + 'protocol = { name = "fleet" }\n', FLEETS),
    ],
    ids=["learner", "query", "vertical", "attack", "attribution", "fleet"],
)
def test_plan_names_its_missing_part(core, settings, part):
    (core.folder / "needy.toml").write_text(f'target = "y"\n{settings}{DATA}')
    assert part in core.hansa("simulate needy.toml", succeeds=False)


@pytest.mark.parametrize(
    ("line", "part"), [("flower", ML), ("demo vertical", VERTICAL), ("tune", RESEARCH), ("fleet", FLEETS)]
)
def test_command_names_its_missing_part(core, line, part):
    assert part in core.hansa(line, succeeds=False)


@pytest.mark.parametrize(
    ("statement", "part"),
    [
        ("from hansa.learners import Torch", ML),
        ("from hansa import analytics", ANALYTICS),
        ("import hansa.vertical.psi", VERTICAL),
        ("from hansa import grid", RESEARCH),
        ("from hansa import device", FLEETS),
    ],
)
def test_import_names_its_missing_part(core, statement, part):
    assert part in core.python("-c", statement, succeeds=False).splitlines()[-1]


def test_every_module_of_the_core_imports_without_the_parts(core):
    """The import contract sees neither lazy exports nor the patches of former names."""
    program = """
import importlib, pkgutil, hansa
for module in pkgutil.walk_packages(hansa.__path__, "hansa."):
    if not module.name.endswith("__main__"):
        try:
            importlib.import_module(module.name)
        except hansa.errors.MissingPart as error:
            print(module.name, error)
        except (ModuleNotFoundError, hansa.errors.MissingExtra):
            pass  # an optional library, or a module of another platform
"""
    output = core.python("-c", program)
    assert "optional part" not in output, output


def test_every_service_is_provided_by_a_part_or_an_adapter():
    services = set()
    for file in (SOURCE / "hansa").rglob("*.py"):
        if "hansa.core.services import" in file.read_text(encoding="utf-8"):
            module = importlib.import_module(".".join(file.relative_to(SOURCE).with_suffix("").parts))
            services.update(value for value in vars(module).values() if isinstance(value, Service))

    assert services
    prefixes = tuple(f"{module}." for part in PARTS for module in part.modules)
    for service in services:
        assert f"{service.provider}.".startswith((*prefixes, "hansa.migrations."))
        assert service.load() is not None
