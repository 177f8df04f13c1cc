"""Import a Flower project: its ``pyproject.toml`` and ``ServerApp`` become a plan and an initial model.

A ``ServerApp`` is code, so its strategy can only be learned by running it. :mod:`~hansa.learners.flower.server_process`
does that, and :mod:`~hansa.learners.flower.strategies` translates what it finds into the plan's tables.
"""

from __future__ import annotations

import json
import logging
import sys
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final, final

import numpy as np
from safetensors import SafetensorError
from safetensors.numpy import save_file

from hansa.config import validation
from hansa.core.initial_model import LAYOUT_KEY, serialize_layout
from hansa.core.params import Params
from hansa.core.tensor import Array
from hansa.errors import ConfigError
from hansa.learners.flower.observation import Start
from hansa.learners.flower.pyproject import read_pyproject
from hansa.learners.flower.server_code import list_program_notes
from hansa.learners.flower.server_process import observe_server_app
from hansa.learners.flower.signature import pack_arrays, unpack_arrays
from hansa.learners.flower.strategies import map_strategy
from hansa.plan import Plan, parse, to_toml

MODEL_FILE: Final = "initial.safetensors"
PROGRAM: Final = "flower"
DEFAULT_TIMEOUT: Final = 300.0
"""The seconds within which a ``ServerApp`` must start its strategy."""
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
        knows_parties: whether the caller or the project has stated the number of parties.
    """

    folder: Path
    client_app: str
    tables: Mapping[str, Any]
    params: Params
    notes: tuple[str, ...]
    knows_parties: bool = False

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
        plan.for_parties()  # this checks the parts that depend on the number of parties
        return plan


def import_project(
    folder: Path,
    parties: int | None,
    overrides: Mapping[str, Any],
    *,
    ignore_overrides: bool = False,
    python: str | None = None,
    timeout: float = DEFAULT_TIMEOUT,
) -> Project:
    """Translate a project; see :meth:`~hansa.learners.Flower.from_project`.

    With ``python``, the interpreter of the app's own environment, the plan runs the app as a program.

    Raises:
        ConfigError: the project is invalid, or its strategy has no equivalent.
    """
    pyproject = read_pyproject(folder, overrides)
    validation.positive("the timeout", timeout)
    if parties is None:
        parties = pyproject.num_supernodes
    else:
        validation.count("the number of parties", parties)

    observation, arrays = observe_server_app(pyproject, parties, python or sys.executable, timeout)
    start = observation.start

    tables = map_strategy(start, parties, ignore_overrides, min_parties=observation.nodes)
    notes = list_program_notes(observation) + _list_array_notes(start, arrays)
    if parties is None:
        notes.append(
            f"the project sets no num-supernodes, so a simulation has the app's minimum of {tables.parties} parties; see --parties"
        )

    learner = _make_learner_table(pyproject.client_app, pyproject.run_config, as_program=bool(python))
    if observation.config_keys:
        learner["converted_run_config"] = {key: pyproject.run_config[key] for key in observation.config_keys}

    # Flower treats a frozen layer like any other, and clients may unfreeze it. Only noise must stay away from it.
    roles = start.roles or {}
    has_noise = any(stage["name"] == "gaussian" for stage in tables.stages)
    if has_noise and "frozen" in roles.values():
        notes.append("frozen layers get no noise and never change; if clients unfreeze any, set [learner] roles")
    elif tables.protocol["name"] != "fedavg" or not tables.is_plain_mean:  # a plain mean treats all roles alike
        roles = {name: role for name, role in roles.items() if role != "frozen"}
    params = pack_arrays(arrays, declared=roles, overrides={})

    plan = {
        "name": pyproject.name,
        "protocol": tables.protocol,
        "learner": learner | tables.learner,
        "aggregation": tables.stages,
        "data": {"source": "site:", "parties": tables.parties},
    }
    return Project(
        folder=pyproject.folder,
        client_app=pyproject.client_app,
        tables=plan,
        params=params,
        notes=tuple(dict.fromkeys([*tables.notes, *notes])),
        knows_parties=parties is not None,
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
