"""``hansa flower run``: run a whole Flower project or script, in a simulation or on a federation."""

from __future__ import annotations

import contextlib
import functools
import os
import shlex
import shutil
import sys
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Annotated, Any, Final

import typer

from hansa.cli.groups import Command
from hansa.cli.home import Home, hint
from hansa.cli.output import Json, show, write
from hansa.cli.plan_file import Overrides
from hansa.client.flower_script.calls import CLIENTS, SIMULATIONS
from hansa.client.flower_versions import Use
from hansa.config.programs import PYTHON_VARIABLE
from hansa.config.toml import to_toml
from hansa.errors import ConfigError
from hansa.learners.flower.project import PROGRAM
from hansa.learners.flower.pyproject import Pyproject, parse_run_config, read_pyproject
from hansa.learners.flower.server_process import FirstCall, observe_script, require_flwr

PLAN_FILE: Final = "hansa-plan.toml"
_HEADER: Final = "# Written by 'hansa flower run', which replaces this file each time. To change it, use a copy.\n"
_DEFAULT_PARTIES: Final = 4
_ROUND_KEYS: Final = ("num-server-rounds", "num-rounds", "num_server_rounds", "num_rounds", "rounds")
"""The keys under which apps usually configure their number of rounds."""
_DEFAULT_MAX_ROUNDS: Final = 1000
_SIMULATED_SCRIPT_ROUNDS: Final = 1_000_000
"""A script may start any number of simulations, and no owner needs a limit on them."""
_EXCHANGES_PER_ROUND: Final = 6
"""SecAgg+ has four stages. With an evaluation and one more exchange, that covers the round of an ordinary app."""
_COMMON_OPTIONS: Final = ("--client", "--data", "--epsilon", "--home", "--parties", "--rounds", "--server", "--set")
"""The options of this command that a script may have too."""

group = typer.Typer(name="flower", no_args_is_help=True, add_completion=False, rich_markup_mode=None)


@group.callback()
def describe() -> None:
    """Run a whole Flower project, with its server code."""


@group.command("run", cls=Command, context_settings={"ignore_unknown_options": True})
def run(
    folder: Annotated[
        Path, typer.Argument(metavar="PROJECT|SCRIPT", help="The folder of its pyproject.toml, or a Python file.")
    ] = Path(),
    args: Annotated[
        list[str] | None,
        typer.Argument(metavar="[ARGS]...", help="The script's arguments. All that follow -- are the script's."),
    ] = None,
    *,
    run_config: Annotated[
        list[str] | None,
        typer.Option("--run-config", "-c", metavar="PAIRS", help="Override the run config, as for flwr run."),
    ] = None,
    client: Annotated[
        str | None,
        typer.Option(metavar="'SCRIPT ARGS'", help="The nodes' script, if the server's script calls start_server."),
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
        bool, typer.Option("--secure-aggregation", help="Let the server see only the mean of the replies.")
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
        str | None, typer.Option(metavar="NAME", help="With --submit, a node to run the server in your place.")
    ] = None,
    overrides: Overrides = None,
    home: Home = None,
    json: Json = False,
) -> None:
    """Run an unchanged Flower app, or a script that calls start_simulation, run_simulation or start_server.

    It runs in its project folder, where this command also writes the plan hansa-plan.toml and the folder runs. For a script
    that is the current folder.
    """
    if submit and node_config:
        raise ConfigError("--node-config is for a simulation; a node's owner sets the options of its site: source")
    if not submit and (data or server):
        raise ConfigError("--data and --server need --submit")

    is_script = folder.suffix == ".py" and not folder.is_dir()
    if is_script:
        project = _read_script(folder, client, run_config)
    elif args or client or str(folder).startswith("-"):
        word = folder if str(folder).startswith("-") else (args or ["--client"])[0]
        raise ConfigError(f"{word} is not an option for a project, and only a script takes arguments; see --help")
    else:
        project = read_pyproject(folder, parse_run_config(run_config or ()))

    if server is None:
        python = _choose_interpreter(python, "run a script" if is_script else "run an app")

    home = None if home is None else home.absolute()
    if not json and not project.folder.samefile(Path.cwd()):
        show(f"working in {project.folder}; the paths below are relative to that folder")

    with contextlib.chdir(project.folder):
        find_first_call = functools.cache(
            lambda: _observe_script(python or sys.executable, project.server_app, args or [], client)
        )
        if rounds is None and is_script and not submit and epsilon is None:
            rounds = _SIMULATED_SCRIPT_ROUNDS
        elif rounds is None:
            configured = find_first_call().rounds if is_script and server is None else _read_rounds(project.run_config)
            rounds = _limit_rounds(configured, is_private=epsilon is not None)

        tables = _describe_app(project, secure_aggregation, epsilon, rounds)
        if is_script:
            tables["protocol"]["args"] = args or []
            tables["learner"]["args"] = shlex.split(client)[1:] if client else args or []

        if not submit:
            count_nodes = (lambda: find_first_call().parties) if is_script else (lambda: project.num_supernodes)
            tables["data"] = _describe_nodes(count_nodes, parties, node_config or [])
            if python or is_script:
                # A client script keeps its state in its process, and a node's own config may set up its modules.
                shares_process = not client and len(node_config or ()) <= 1
                _run_clients_with(python or "{python}", tables, shares_process)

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


def _read_script(script: Path, client: str | None, run_config: list[str] | None) -> Pyproject:
    """Return the project whose components are scripts. Its folder is the current one, if that holds the script."""
    remedy = "put the script's own arguments after --"
    if run_config:
        raise ConfigError(f"--run-config (-c) is for an app, and a script has none; {remedy}")

    files = [script, Path(*shlex.split(client)[:1]) if client else script]
    folder = Path.cwd() if script.resolve().is_relative_to(Path.cwd().resolve()) else script.parent
    for file in files:
        if not (file.suffix == ".py" and file.is_file() and file.resolve().is_relative_to(folder.resolve())):
            raise ConfigError(f"{file} is not a Python file in {folder}")

    # Otherwise the script would silently run without an option that this command has too.
    source = script.read_text(encoding="utf-8", errors="replace")
    for option in (word.partition("=")[0] for word in sys.argv if "--" not in sys.argv):
        if option in _COMMON_OPTIONS and (f'"{option}"' in source or f"'{option}'" in source):
            raise ConfigError(
                f"{option} is an option of both this command and {script}; {remedy}, and the others before it"
            )

    server_script, client_script = (file.resolve().relative_to(folder.resolve()).as_posix() for file in files)
    return Pyproject(folder, folder.resolve().name, server_script, client_script, {}, None)


def _observe_script(python: str, script: str, args: list[str], client: str | None) -> FirstCall:
    """Return a script's first call of Flower, after checking that ``--client`` fits it."""
    hint(f"running {script} until it starts Flower, to count its clients and rounds")
    call = observe_script(python, script, args)
    if call.name in CLIENTS:
        raise ConfigError(f"{script} is a client; run the server's script, and add --client {script}")
    if call.name in SIMULATIONS and client:
        raise ConfigError(f"{script} calls {call.name}, which names the clients; remove --client")
    if call.name not in SIMULATIONS and not client:
        raise ConfigError(f"{script} calls start_server; name the nodes' script, as in --client 'client.py ARGS'")
    return call


def _choose_interpreter(python: str | None, use: Use) -> str | None:
    """Make ``python`` the server's interpreter and return its path, or None for Hansa's own. Check its flwr."""
    if python is not None:
        found = shutil.which(python)
        if found is None:
            raise ConfigError(f"--python: {python} is not an executable file")
        python = os.environ[PYTHON_VARIABLE] = os.path.abspath(found)

    require_flwr(python, use)
    return python


def _describe_app(project: Pyproject, secure: bool, epsilon: float | None, rounds: int) -> dict[str, Any]:
    """Return the tables of the plan that are the same in a simulation and on a federation."""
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


def _read_rounds(run_config: Mapping[str, Any]) -> int:
    """Return the number of rounds in an app's run config; 0 if it has none."""
    return next((run_config[key] for key in _ROUND_KEYS if type(run_config.get(key)) is int), 0)


def _limit_rounds(configured: int, is_private: bool) -> int:
    """Return the plan's limit on rounds. It is generous, except under DP, where each allowed round adds noise."""
    if not is_private:
        return max(_DEFAULT_MAX_ROUNDS, _EXCHANGES_PER_ROUND * configured)
    if not configured:
        raise ConfigError("--epsilon needs the app's number of training rounds, to calibrate the noise; add --rounds N")
    return configured


def _describe_nodes(
    count_nodes: Callable[[], int | None], parties: str | None, node_configs: list[str]
) -> dict[str, Any]:
    """Return the ``[data]`` table of the simulated nodes. ``count_nodes`` returns the program's own number of them."""
    if parties is not None and not (parties.isdecimal() and int(parties) > 0):
        raise ConfigError(f"--parties must be a positive number in a simulation, not {parties!r}")

    configs = [parse_run_config([text], option="--node-config") for text in node_configs]
    if parties is not None:
        count = int(parties)
    elif len(configs) > 1:
        count = len(configs)
    else:
        count = count_nodes() or _DEFAULT_PARTIES
        hint(f"simulating {count} nodes; --parties sets their number")
    hint("the nodes train one after the other, each with the whole machine, so client resources have no effect")

    if not configs:
        return {"source": "site:", "parties": count}
    if len(configs) == 1:
        configs *= count
    if len(configs) != count:
        raise ConfigError(
            f"--node-config is given {len(configs)} times for {count} nodes; give it once, or once for each"
        )
    return {"source": "site:", "sites": {f"client-{index}": config for index, config in enumerate(configs)}}


def _run_clients_with(python: str, tables: dict[str, Any], shares_process: bool) -> None:
    """Change a plan so that the simulated nodes run their clients with this interpreter."""
    app = tables["learner"].pop("app")
    tables["learner"] |= {"program": PROGRAM, "shares_process": shares_process}
    tables["simulation"] = {"programs": {PROGRAM: {"command": [python, "-m", "hansa.client.flower", app]}}}


def _write_plan(tables: Mapping[str, Any]) -> Path:
    path = Path(PLAN_FILE)
    if path.exists() and not path.read_bytes().startswith(_HEADER.rstrip().encode()):
        raise ConfigError(f"{path.absolute()} was not written by this command, which would replace it; rename it")

    write(path, _HEADER + to_toml(tables))
    return path
