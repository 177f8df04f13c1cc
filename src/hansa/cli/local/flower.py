"""``hansa flower run``: run a whole Flower project, in a simulation or on a federation."""

from __future__ import annotations

import contextlib
import importlib.util
import os
import shutil
from collections.abc import Mapping
from pathlib import Path
from typing import Annotated, Any, Final

import typer

from hansa.cli.home import Home, hint
from hansa.cli.output import Json, show, write
from hansa.cli.plan_file import Overrides
from hansa.config.programs import PYTHON_VARIABLE
from hansa.config.toml import to_toml
from hansa.errors import ConfigError
from hansa.learners.flower.project import PROGRAM
from hansa.learners.flower.pyproject import Pyproject, parse_run_config, read_pyproject

PLAN_FILE: Final = "hansa-plan.toml"
_HEADER: Final = "# Written by 'hansa flower run', which replaces this file each time. To change it, use a copy.\n"
_DEFAULT_PARTIES: Final = 4
_ROUND_KEYS: Final = ("num-server-rounds", "num-rounds", "num_server_rounds", "num_rounds", "rounds")
"""The keys under which apps usually configure their number of rounds."""
_DEFAULT_MAX_ROUNDS: Final = 1000
_EXCHANGES_PER_ROUND: Final = 6
"""SecAgg+ has four stages. With an evaluation and one more exchange, that covers the round of an ordinary app."""

group = typer.Typer(name="flower", no_args_is_help=True, add_completion=False, rich_markup_mode=None)


@group.callback()
def describe() -> None:
    """Run a whole Flower project, with its server code."""


@group.command("run")
def run(
    folder: Annotated[Path, typer.Argument(metavar="PROJECT", help="The folder of its pyproject.toml.")] = Path(),
    *,
    run_config: Annotated[
        list[str] | None,
        typer.Option("--run-config", "-c", metavar="PAIRS", help="Override the run config, as for flwr run."),
    ] = None,
    parties: Annotated[
        str | None,
        typer.Option(metavar="N|NAMES", help="The number of simulated nodes; with --submit, the nodes to invite."),
    ] = None,
    node_config: Annotated[
        list[str] | None,
        typer.Option(metavar="PAIRS", help="A simulated node's config. Give it once for all nodes, or once for each."),
    ] = None,
    secure_aggregation: Annotated[
        bool, typer.Option("--secure-aggregation", help="Let the ServerApp see only the mean of the replies.")
    ] = False,
    epsilon: Annotated[
        float | None, typer.Option(metavar="E", help="Add secure aggregation and client-level DP with this budget.")
    ] = None,
    rounds: Annotated[
        int | None, typer.Option(metavar="N", help="The most rounds that nodes answer; by default from the run config.")
    ] = None,
    python: Annotated[
        str | None, typer.Option("--python", metavar="PATH", help="The interpreter of the app's own environment.")
    ] = None,
    submit: Annotated[bool, typer.Option("--submit", help="Run on your federation, and not in a simulation.")] = False,
    data: Annotated[
        str | None, typer.Option(metavar="NAME", help="With --submit, the dataset name that the nodes bind.")
    ] = None,
    server: Annotated[
        str | None, typer.Option(metavar="NAME", help="With --submit, a node to run the ServerApp in your place.")
    ] = None,
    overrides: Overrides = None,
    home: Home = None,
    json: Json = False,
) -> None:
    """Run an unchanged Flower app, both its ServerApp and its ClientApp.

    The app runs in its project folder, where this command also writes the plan hansa-plan.toml and the folder runs.
    """
    if submit and node_config:
        raise ConfigError("--node-config is for a simulation; a node's owner sets the options of its site: source")
    if not submit and (data or server):
        raise ConfigError("--data and --server need --submit")

    project = read_pyproject(folder, parse_run_config(run_config or ()))
    if server is None:
        python = _choose_interpreter(python)

    tables = _describe_app(project, secure_aggregation, epsilon, rounds)
    if not submit:
        tables["data"] = _describe_nodes(project, parties, node_config or [])
        if python:
            _run_clients_with(python, tables)

    home = None if home is None else home.absolute()
    if not json and not project.folder.samefile(Path.cwd()):
        show(f"working in {project.folder}; the paths below are relative to that folder")

    with contextlib.chdir(project.folder):
        plan_file = _write_plan(tables)
        if submit:
            from hansa.cli.federation.submit import submit as submit_plan

            submit_plan(
                plan_file,
                data,
                parties,
                server=server,
                overrides=overrides,
                home=home,
                json=json,
                code=Path(),
                fetch=True,
            )
        else:
            from hansa.cli.local.simulate import simulate

            simulate(plan_file, overrides=overrides, json=json)


def _choose_interpreter(python: str | None) -> str | None:
    """Make ``python`` the ServerApp's interpreter and return its path; or check that Hansa's own has flwr."""
    if python is None:
        if importlib.util.find_spec("flwr") is None:
            raise ConfigError("Hansa's environment has no flwr; name the app's own with --python PATH/bin/python")
        return None

    found = shutil.which(python)
    if found is None:
        raise ConfigError(f"--python: {python} is not an executable file")

    os.environ[PYTHON_VARIABLE] = os.path.abspath(found)
    return os.environ[PYTHON_VARIABLE]


def _describe_app(project: Pyproject, secure: bool, epsilon: float | None, rounds: int | None) -> dict[str, Any]:
    """Return the tables of the plan that are the same in a simulation and on a federation."""
    if rounds is None:
        rounds = _find_rounds(project.run_config, is_private=epsilon is not None)

    protocol = {"name": "flower", "app": project.server_app, "rounds": rounds}
    learner: dict[str, Any] = {"name": "flower", "app": project.client_app, "run_config": dict(project.run_config)}
    tables: dict[str, Any] = {"name": project.name, "protocol": protocol, "learner": learner}

    if secure or epsilon is not None:
        protocol["visibility"] = "sums" if epsilon is None else "noised"
        learner["round_keys"] = []  # the ServerApp writes the whole config
    if secure:
        learner["skip_secagg_mod"] = True
    if epsilon is not None:
        tables["privacy"] = {"epsilon": epsilon}
        learner["buffers"] = "local"  # no clipping bounds running statistics
    return tables


def _find_rounds(run_config: Mapping[str, Any], is_private: bool) -> int:
    """Return the plan's limit on rounds. It is generous, except under DP, where each allowed round adds noise."""
    configured = next((run_config[key] for key in _ROUND_KEYS if type(run_config.get(key)) is int), 0)
    if not is_private:
        return max(_DEFAULT_MAX_ROUNDS, _EXCHANGES_PER_ROUND * int(configured))
    if not configured:
        raise ConfigError("--epsilon needs the app's number of training rounds, to calibrate the noise; add --rounds N")
    return int(configured)


def _describe_nodes(project: Pyproject, parties: str | None, node_configs: list[str]) -> dict[str, Any]:
    """Return the ``[data]`` table of the simulated nodes."""
    if parties is not None and not (parties.isdecimal() and int(parties) > 0):
        raise ConfigError(f"--parties must be a positive number in a simulation, not {parties!r}")

    configs = [parse_run_config([text], option="--node-config") for text in node_configs]
    if parties is not None:
        count = int(parties)
    elif len(configs) > 1:
        count = len(configs)
    else:
        count = project.num_supernodes or _DEFAULT_PARTIES
        hint(f"simulating {count} nodes; --parties sets their number")

    if not configs:
        return {"source": "site:", "parties": count}
    if len(configs) == 1:
        configs *= count
    if len(configs) != count:
        raise ConfigError(
            f"--node-config is given {len(configs)} times for {count} nodes; give it once, or once for each"
        )
    return {"source": "site:", "sites": {f"client-{index}": config for index, config in enumerate(configs)}}


def _run_clients_with(python: str, tables: dict[str, Any]) -> None:
    """Change a plan so that each simulated node runs its ClientApp in a process of this interpreter."""
    app = tables["learner"].pop("app")
    tables["learner"]["program"] = PROGRAM
    tables["simulation"] = {"programs": {PROGRAM: {"command": [python, "-m", "hansa.client.flower", app]}}}


def _write_plan(tables: Mapping[str, Any]) -> Path:
    path = Path(PLAN_FILE)
    if path.exists() and not path.read_bytes().startswith(_HEADER.rstrip().encode()):
        raise ConfigError(f"{path.absolute()} was not written by this command, which would replace it; rename it")

    write(path, _HEADER + to_toml(tables))
    return path
