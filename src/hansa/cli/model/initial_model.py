"""``hansa model init``: a plan's untrained model as a file, for a server that must not build the model."""

from __future__ import annotations

from pathlib import Path

from hansa.cli.needs import require_for_plan
from hansa.cli.output import emit, show
from hansa.errors import ConfigError
from hansa.plan import load
from hansa.simulation.initial_model import save_initial_model
from hansa.simulation.settings import TABLES, build_settings


def write_initial_model(plan_file: Path, file: Path, json: bool) -> None:
    """Initialize the plan's model and write it to ``file``.

    Raises:
        ConfigError: the plan trains no model, its learner needs examples that it does not name, or writing fails.
    """
    require_for_plan(plan_file)
    plan, tables = load(plan_file, TABLES)
    if not file.parent.is_dir() or file.is_dir():
        raise ConfigError(f"{file} cannot be written; name a file in an existing folder")

    params = save_initial_model(plan, plan_file, file, settings=build_settings(tables))
    if json:
        emit({"file": str(file), "parameters": params.size})
    else:
        show(f'wrote {file} with {params.size:,} parameters; set [inputs] model = "file:{file}"')
