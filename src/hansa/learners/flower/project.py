"""Import a Flower project: its ``pyproject.toml`` and ``ServerApp`` become a plan and an initial model.

A ``ServerApp`` is code, so its strategy can only be learned by running it. :mod:`~hansa.learners.flower.probe` does
that in a subprocess, and :mod:`~hansa.learners.flower.strategies` translates what it finds into the plan's tables.
"""

from __future__ import annotations

import json
import logging
import os
import subprocess
import sys
import tempfile
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final, final

import msgspec
import numpy as np
from safetensors import SafetensorError
from safetensors.numpy import save_file

from hansa.core.initial_model import LAYOUT_KEY, serialize_layout
from hansa.core.params import Params
from hansa.core.tensor import Array
from hansa.errors import ConfigError
from hansa.learners.flower import probe
from hansa.learners.flower.pyproject import read_pyproject
from hansa.learners.flower.signature import pack_arrays, unpack_arrays
from hansa.learners.flower.strategies import Start, map_strategy
from hansa.plan import Plan, parse, to_toml

MODEL_FILE: Final = "initial.safetensors"
PROGRAM: Final = "flower"
_DEFAULT_PARTIES: Final = 2
"""The number of nodes that the ``ServerApp`` sees if the project declares none."""
_QUOTED_ERROR_LINES: Final = 8
_log = logging.getLogger(__name__)


@final
@dataclass(frozen=True)
class Project:
    """A Flower project, translated.

    Args:
        folder: the project's folder.
        client_app: the name of its ``ClientApp``.
        tables: the plan, without its ``[inputs]``.
        params: the initial model.
        notes: the differences from running the project with Flower.
    """

    folder: Path
    client_app: str
    tables: Mapping[str, Any]
    params: Params
    notes: tuple[str, ...]

    def format_plan(self, model_file: Path) -> str:
        """Return the plan as TOML, with the notes as comments."""
        one_line_notes = [" ".join(note.split()) for note in self.notes]
        comments = "".join(f"# Note: {note}\n" for note in one_line_notes)
        return comments + to_toml({**self.tables, "inputs": {"model": f"file:{model_file.as_posix()}"}})

    def write_model(self, path: Path) -> None:
        """Write the initial model. Its recorded layout keeps the order, dtypes and roles of the app's arrays.

        Raises:
            ConfigError: the file cannot be written.
        """
        arrays = {name: np.asarray(array, order="C") for name, array in unpack_arrays(self.params).items()}
        try:
            save_file(arrays, path, {LAYOUT_KEY: json.dumps(serialize_layout(self.params.layout))})
        except (OSError, SafetensorError) as error:
            raise ConfigError(f"{path} cannot be written: {error}") from None

    def make_plan(self, model_file: Path | None) -> Plan:
        """Write the initial model, log the notes, and return the plan."""
        path = (model_file or self.folder / MODEL_FILE).resolve()
        self.write_model(path)
        for note in self.notes:
            _log.warning("%s", note)

        plan, _ = parse(self.format_plan(path), {}, str(self.folder), self.folder)
        return plan


def import_project(
    folder: Path,
    parties: int | None,
    overrides: Mapping[str, Any],
    *,
    ignore_overrides: bool = False,
    python: str | None = None,
) -> Project:
    """Translate a project; see :meth:`~hansa.learners.Flower.from_project`.

    With ``python``, the interpreter of the app's own environment, the plan runs the app as a program.

    Raises:
        ConfigError: the project is invalid, or its strategy has no equivalent.
    """
    pyproject = read_pyproject(folder, overrides)
    folder = pyproject.folder
    components = {"serverapp": pyproject.server_app, "clientapp": pyproject.client_app}
    run_config = pyproject.run_config

    declared_parties = pyproject.num_supernodes if parties is None else parties
    if declared_parties is not None and (type(declared_parties) is not int or declared_parties < 1):
        raise ConfigError(
            f"the number of parties (num-supernodes) must be a positive integer, not {declared_parties!r}"
        )

    # Run the ServerApp to learn its strategy and its initial model.
    n_parties = declared_parties or _DEFAULT_PARTIES
    node_config = {"partition-id": 0, "num-partitions": n_parties}
    request = {**components, "run_config": run_config, "parties": n_parties, "node_config": node_config}
    start, arrays = _run_probe(folder, request, python or sys.executable)

    notes = []
    if declared_parties is None:
        n_parties = _count_required_parties(start)
        notes.append(
            f"the project sets no num-supernodes, so the plan has the strategy's minimum of {n_parties}; see --parties"
        )

    # Translate what it found into the plan's tables.
    tables = map_strategy(start, n_parties, ignore_overrides)
    notes += _list_array_notes(start, arrays)

    client_app = components["clientapp"]
    plan = {
        "name": pyproject.name,
        "protocol": tables.protocol,
        "learner": _make_learner_table(client_app, run_config, as_program=bool(python)) | tables.learner,
        "aggregation": tables.stages,
        "data": {"source": "site:", "parties": n_parties},
    }
    params = pack_arrays(arrays, declared=start.roles or {}, overrides={})

    return Project(
        folder=folder,
        client_app=client_app,
        tables=plan,
        params=params,
        notes=tuple(dict.fromkeys([*tables.notes, *notes])),
    )


def _make_learner_table(client_app: str, run_config: Mapping[str, Any], as_program: bool) -> dict[str, Any]:
    """Return the settings of ``[learner]`` that come from the project, and not from its strategy."""
    learner: dict[str, Any] = {"name": "flower"}
    if as_program:
        learner["program"] = PROGRAM
    else:
        learner["app"] = client_app
    if run_config:
        learner["run_config"] = run_config
    return learner


def _count_required_parties(start: Start) -> int:
    """Return the largest of the strategy's minimums, such as ``min_train_nodes`` and ``min_available_clients``."""
    minimums: list[int] = [
        value for name, value in start.core.settings.items() if name.endswith(("_nodes", "_clients"))
    ]
    return max(minimums)


def _list_array_notes(start: Start, arrays: Mapping[str, Array]) -> list[str]:
    """Return the notes on arrays that are not trainable weights."""
    notes = []
    if start.roles is None:
        notes.append(
            "no torch module declares running statistics; if the model has any, declare them in [learner] roles"
        )
    if any(array.dtype.kind != "f" for array in arrays.values()):
        notes.append("integer arrays, such as batch counters, stay with each party and are not averaged")
    return notes


def _run_probe(folder: Path, request: Mapping[str, Any], python: str) -> tuple[Start, dict[str, Array]]:
    """Run the ``ServerApp`` until it starts its strategy; return that start and the initial arrays.

    The two processes exchange files in a temporary folder. The probe leaves no result file if the app fails, and an
    empty result if the app ends without starting a strategy.
    """
    with tempfile.TemporaryDirectory(prefix="hansa-") as exchange:
        Path(exchange, "request.json").write_text(json.dumps(request), encoding="utf-8")
        stderr = _run_probe_script(folder, exchange, python)

        result_file = Path(exchange, "result.json")
        if not result_file.exists():
            raise ConfigError(
                f"the ServerApp {request['serverapp']} failed before it started a strategy:\n{_summarize_error(stderr)}"
            )

        result = json.loads(result_file.read_text(encoding="utf-8"))
        if not result:
            raise ConfigError(
                f"the ServerApp {request['serverapp']} starts no strategy. The ClientApp can stay unchanged: write a"
                f' plan with [learner] name = "flower", app = "{request["clientapp"]}" and initial = "module:function",'
                " and a protocol from 'hansa list protocols' or your own (docs/extend.md)"
            )

        with np.load(Path(exchange, "arrays.npz"), allow_pickle=False) as file:
            arrays = {name: file[f"arr_{index}"] for index, name in enumerate(result["names"])}

    return msgspec.convert(result, Start), arrays


def _run_probe_script(folder: Path, exchange: str, python: str) -> str:
    """Run the probe in the project's folder, and return its standard error."""
    environment = {"FLWR_TELEMETRY_ENABLED": "0", **os.environ}

    # Relative paths would break in the project's folder. Path.resolve() would follow a venv's link to its base.
    if os.sep in python:
        python = os.path.abspath(python)
    paths = environment.get("PYTHONPATH")
    if paths:
        environment["PYTHONPATH"] = os.pathsep.join(map(os.path.abspath, paths.split(os.pathsep)))

    try:
        process = subprocess.run(  # noqa: S603 - the user's own interpreter and project
            [python, probe.__file__, exchange],
            cwd=folder,
            env=environment,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            check=False,
        )
    except OSError as error:
        raise ConfigError(f"{python} cannot be run: {error.strerror}") from None
    return process.stderr.decode(errors="replace")


def _summarize_error(stderr: str) -> str:
    """Return the end of the probe's traceback, with advice if a module is missing."""
    summary = "\n".join(stderr.strip().splitlines()[-_QUOTED_ERROR_LINES:])
    if "ModuleNotFoundError" in summary:
        summary += "\nInstall the app's dependencies and flwr 1.21 or later, or name its interpreter with --python"
    return summary
