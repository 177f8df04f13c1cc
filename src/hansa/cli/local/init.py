"""``hansa init``: commented plans and small projects to start from."""

from __future__ import annotations

import re
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from hansa.cli.home import Home, home_of, same_home
from hansa.cli.output import Json, emit, show, write
from hansa.errors import ConfigError

if TYPE_CHECKING:
    from hansa.starter.draft import Draft

PROJECTS = Path(__file__).with_name("templates")
"""Each folder in it is a template. Its files end in ``.tmpl``, so that no tool takes a script for a module of Hansa."""
_PLAN_NAME = "plan.toml"

TEMPLATE = """\
# A plan: the run configuration that all parties agree on. Run it with: hansa simulate {name}
name = "digits"
seed = 7                          # seeds all public randomness, so runs are reproducible

[protocol]
name = "fedavg"                   # hansa list protocols; its settings: hansa list fedavg
rounds = 40
cohort = 10                       # clients sampled per round
deadline = 600.0                  # round timeout in seconds; late updates are dropped
quorum = 0.5                      # minimum fraction of the cohort that must report
evaluation = {{ every = 1, parties = 100 }}
# sampling = {{ name = "poisson" }}    # hansa list samplings
# stop = {{ metric = "test_accuracy", target = 0.97, patience = 20 }}

[learner]
name = "mlp"                      # hansa list learners
hidden = [64]
batch_size = 10
epochs = 2                        # local epochs per round
optimizer = {{ name = "sgd", learning_rate = 0.2 }}
# name = "torch"                  # to train your own PyTorch model, replace name and hidden with:
# model = "my_module:MyNet"       # the class MyNet in my_module.py, next to this file

[[aggregation]]                   # pipeline stages, applied in order: hansa list stages
name = "clip"
clip_norm = 10.0

[[aggregation]]
name = "mean"

[data]
source = "sklearn:digits"         # hansa list sources; or a CSV next to this file: "csv:patients.csv?target=diagnosis"
parties = 20                      # omit parties and partition for one party per file: "csv:hospitals/*.csv?target=diagnosis"
partition = {{ name = "dirichlet", alpha = 0.3 }}   # hansa list partitioners
test = 0.2                        # fraction of each party's rows held out for testing

[simulation]
workers = 1                       # worker processes (0: one per core); does not affect results
baselines = true                  # also train each party alone, to see who gains on its own test rows
# faults = {{ drop = 0.05, delay = [0.0, 2.0] }}
"""

PRIVATE_TEMPLATE = """\
# A plan with client-level differential privacy. Run it with: hansa simulate {name}
name = "private-digits"
seed = 7                          # seeds public randomness; DP noise is secret, and fresh in every deployed run
published_constructions_only = true  # avoids Hansa's own, unreviewed constructions; they would need a little less noise

[protocol]
name = "fedavg"                   # hansa list protocols; its settings: hansa list fedavg
rounds = 10                       # more rounds need more noise per round
cohort = 40                       # clients per round; a larger cohort means less noise on the mean
quorum = 0.9                      # minimum fraction of the cohort; the noise is calibrated to it

[learner]
name = "softmax"                  # hansa list learners; small models tolerate more noise
batch_size = 10
epochs = 2                        # local epochs per round
optimizer = {{ name = "sgd", learning_rate = 0.5 }}

[privacy]                         # adds clipping, secure aggregation and calibrated noise: hansa explain {name}
epsilon = 3.0                     # privacy budget of the whole run, which stops before exceeding it
delta = 1e-5                      # should be well below 1 / number of parties
unit = "client"                   # client-level DP: protects a party with all of its examples
# population = 1000               # total number of parties, if each round samples only some

[data]
source = "sklearn:digits"         # hansa list sources; or a CSV next to this file: "csv:patients.csv?target=diagnosis"
parties = 40                      # omit parties and partition for one party per file: "csv:hospitals/*.csv?target=diagnosis"
partition = {{ name = "iid" }}      # hansa list partitioners
test = 0.2                        # fraction of each party's rows held out for testing
"""


def list_templates() -> list[str]:
    """Return the names of the project templates."""
    return sorted(plan.parent.name for plan in PROJECTS.glob(f"*/{_PLAN_NAME}.tmpl"))


def init(
    file: Annotated[
        Path,
        typer.Argument(metavar="PLAN", help="The plan file to create. With --data or --template, it may be a folder."),
    ] = Path(_PLAN_NAME),
    private: Annotated[bool, typer.Option("--private", help="Write a plan with differential privacy.")] = False,
    json: Json = False,
    *,
    template: Annotated[
        str | None,
        typer.Option("--template", metavar="NAME", help=f"Write a plan with its code: {', '.join(list_templates())}."),
    ] = None,
    data: Annotated[
        list[str] | None,
        typer.Option(
            "--data",
            metavar="TABLES",
            help="The sites' tables, such as 'sites/*.csv', one of them, or a published dataset.",
        ),
    ] = None,
    target: Annotated[str, typer.Option("--target", metavar="COLUMN", help="The column to predict.")] = "",
    home: Home = None,
    expanded: Annotated[
        list[Path] | None, typer.Argument(metavar="[TABLE]...", help="Further tables for --data.")
    ] = None,
) -> None:
    """Create a starter plan, for your own tables or an example.

    With --data, the plan trains boosted trees at all sites, behind a secure sum. It holds no value of any row.
    """
    tables = data or []
    if data or target or expanded:
        file, tables = _separate_arguments([file, *(expanded or [])], tables)
    if template is not None and (private or tables):
        raise ConfigError(
            f"{'--private' if private else '--data'} and --template each choose a plan; pass only one of them"
        )
    if (tables or template is not None) and file.suffix != ".toml":
        file = file / _PLAN_NAME

    draft = _draft_plan(tables, target, file.parent, home) if tables else None
    if draft is not None:
        files = {file: draft.to_toml(private=private)}
    elif template is not None:
        files = _read_project(template, file)
    else:
        files = {file: (PRIVATE_TEMPLATE if private else TEMPLATE).format(name=file)}

    # All files are checked first, so that a conflict leaves no half-written project.
    for path in files:
        if path.exists():
            raise ConfigError(f"{path} already exists; choose another {'folder' if template else 'file name'}")

    if tables or template is not None:
        _create_folder(file.parent)
    for path, text in files.items():
        write(path, text)

    names = [str(path) for path in files]
    if json:
        chosen = {} if draft is None else {"target": draft.target.name, "preparation": draft.preparation}
        emit({"plan": str(file), "files": names, **chosen})
    elif draft is None:
        show(f"wrote {', '.join(names)}; next: hansa explain {file}, hansa simulate {file}")
    else:
        show("\n".join(draft.summarize()))
        show(
            f"Wrote {file}: boosted trees behind a secure sum, {'with' if private else 'without'} differential privacy"
        )
        step = (
            f"hansa simulate {file}"
            if draft.data
            else f"hansa submit {file} --data {tables[0]} --fetch{same_home(home)}"
        )
        if private:
            step = f"fill in the public categories and ranges that [codebook] lists, then {step}"
        show(f"Next: {step}")


def _separate_arguments(arguments: list[Path], tables: list[str]) -> tuple[Path, list[str]]:
    """Return the plan's path and all tables. A shell expands ``--data sites/*.csv`` into an option and further arguments."""
    plans = [path for path in arguments if path.suffix == ".toml" or not (path.suffix or path.is_file())]
    tables = [*tables, *(str(path) for path in arguments if path not in plans)]
    if len(plans) > 1 or not tables:
        raise ConfigError(
            "name one plan and the sites' tables, as in: hansa init plan.toml --data 'sites/*.csv' --target COLUMN"
        )
    return plans[0] if plans else Path(_PLAN_NAME), tables


def _draft_plan(tables: list[str], target: str, folder: Path, home: Path | None) -> Draft:
    """Draft a plan from files, or from the catalogue if ``tables`` is a name that no file has."""
    from hansa.starter.draft import draft_from_catalogue, draft_from_tables

    name = tables[0]
    is_local = Path(name).is_file() or (home is None and Path(name).exists())
    if is_local or not re.fullmatch(r"[\w-]+", name):
        return draft_from_tables(tables, target, folder)

    home_dir = home_of(home, "hansa init --data NAME")
    from hansa.deployment import client

    return draft_from_catalogue(client.list_nodes(client.credentials_at(home_dir)), name, target)


def _read_project(template: str, plan: Path) -> dict[Path, str]:
    """Return the text of each file of a template, by the path that it gets beside ``plan``."""
    if template not in list_templates():
        raise ConfigError(f"--template must be one of {', '.join(list_templates())}, not {template!r}")

    files = {}
    for source in sorted((PROJECTS / template).glob("*.tmpl")):
        target = plan if source.stem == _PLAN_NAME else plan.with_name(source.stem)
        files[target] = source.read_text(encoding="utf-8")
    return files


def _create_folder(folder: Path) -> None:
    try:
        folder.mkdir(parents=True, exist_ok=True)
    except OSError as error:
        raise ConfigError(f"cannot create the folder {folder}: {error.strerror}; choose another") from None
