"""The options with which ``hansa predict`` and ``hansa export`` choose a model and its preprocessor."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from hansa.artifacts.model_artifact import ModelArtifact, read_model
from hansa.artifacts.saved_run import SavedRun, read_run
from hansa.cli.home import hint, home_of
from hansa.config.toml import tables_of
from hansa.errors import ConfigError, nearest

if TYPE_CHECKING:
    from hansa.data import FederatedData

Party = Annotated[
    str, typer.Option(metavar="NAME", help="Use this site's personalized model and its feature scaling, if any.")
]
Data = Annotated[
    str, typer.Option(metavar="NAME", help="For a fetched run: use the preprocessing of this dataset of your node.")
]
Best = Annotated[bool, typer.Option("--best", help="Use the model of the best round instead of the last.")]
TrustCode = Annotated[
    bool,
    typer.Option("--trust-code", help="Allow importing the run's code bundle, or the code that a model file names."),
]


def choose_model(
    command: str, run: Path, *, party: str, data: str, best: bool, home: Path | None, trust_code: bool
) -> ModelArtifact:
    """Return the model that the options name, from a run folder or a model file, and print its notice."""
    if run.is_file():
        if party or data or best:
            raise ConfigError(f"--party, --data and --best need a run folder, but {run} is a file")
        artifact = read_model(run, trust_code=trust_code)
    else:
        saved = read_run(run, trust_code=trust_code)
        artifact = saved.artifact(party=party, best=best)
        if data:
            dataset, node_party = _load_node_dataset(home_of(home, f"{command} --data"), data, saved)
            artifact = artifact.with_data(dataset, node_party)

    if artifact.notice:
        hint(f"hansa: {artifact.notice}")

    return artifact


def _load_node_dataset(home: Path, name: str, run: SavedRun) -> tuple[FederatedData, str]:
    """Return a node's named dataset, encoded as a run reads it, and its party if the source has several."""
    from hansa.deployment.identity.credentials import Credentials, has_identity
    from hansa.deployment.machine.settings import load_node
    from hansa.deployment.worker.data.binding import PARTY, make_signature_entries
    from hansa.deployment.worker.data.loading import population
    from hansa.deployment.worker.setup import add_plan_entries
    from hansa.migrations.home.node_data import read_as_in_run
    from hansa.plan.preparation import has_site_keys

    datasets = load_node(home / "node.toml").data
    if name not in datasets:
        raise ConfigError(f"{home / 'node.toml'} has no dataset {name!r}; {nearest(name, datasets)}")

    codebook = tables_of(run.plan).get("codebook", {})

    # The table may have been exported again since the run, so it is encoded with the signature that the node recorded.
    run_id = str(run.table("settings").get("run", ""))
    entries: dict[str, Any] = make_signature_entries(home, run_id, inputs={}) if run_id.isalnum() else {}

    # A site's own scaling comes from its training rows, which may depend on its name.
    plan = run.parse_plan()
    if has_site_keys(plan) and has_identity(home):
        entries = {**entries, PARTY: ("", Credentials.load(home, 0.0, even_expired=True).identity.name)}
    return read_as_in_run(add_plan_entries(datasets[name].plain(codebook) | entries, plan), population)
