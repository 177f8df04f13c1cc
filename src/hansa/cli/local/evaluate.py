"""``hansa evaluate``: the quality of a finished model on a local table, or at the sites."""

from __future__ import annotations

from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Annotated

import msgspec
import typer

from hansa.artifacts.assessment_text import describe_assessment
from hansa.cli.home import Home, hint, home_of
from hansa.cli.local.file_evaluation import evaluate_file
from hansa.cli.model_choice import Best, TrustCode
from hansa.cli.needs import model_needs
from hansa.cli.output import Json, Quiet, emit, show
from hansa.config.extras import require, source_needs
from hansa.core.initial_model import digest_weights
from hansa.errors import ConfigError, HansaError
from hansa.horizontal.model_evaluation import Rows
from hansa.remote.evaluation_plan import FinishedModel, attach_model, make_plan, read_finished_model


def evaluate(
    run: Annotated[
        Path, typer.Argument(metavar="RUN", help="A run folder, a model file, or the ID or name of a federation's run.")
    ],
    table: Annotated[
        Path | None, typer.Argument(metavar="TABLE", help="A local table with the model's columns and its target.")
    ] = None,
    *,
    data: Annotated[
        str, typer.Option(metavar="NAME", help="Evaluate at the sites, on the dataset that they offer under this name.")
    ] = "",
    parties: Annotated[
        str | None, typer.Option(metavar="NAMES", help="The sites to invite, separated by commas. Default: all.")
    ] = None,
    rows: Annotated[
        Rows, typer.Option(help="Which rows count. With auto, a site that trained the model uses its held-out rows.")
    ] = "auto",
    target: Annotated[
        str, typer.Option(metavar="COLUMN", help="The column with the labels, if the run's plan does not name it.")
    ] = "",
    best: Best = False,
    trust_code: TrustCode = False,
    home: Home = None,
    json: Json = False,
    quiet: Quiet = False,
) -> None:
    """Score a finished model on a table, or at the sites.

    Nothing is trained. With --data, each owner approves once, and the command fetches the run with its report.
    """
    if (table is None) == (not data):
        raise ConfigError("hansa evaluate needs either a local TABLE, or --data NAME to evaluate at the sites")
    if parties is not None and not data:
        raise ConfigError("--parties names sites, so it needs --data in place of a TABLE")

    with TemporaryDirectory(prefix="hansa-") as scratch:
        path = run if run.exists() else _fetch(str(run), Path(scratch), home)
        require("hansa evaluate", [*model_needs(path), *(source_needs(table.name) if table else ())])
        model = read_finished_model(path, best=best, trust_code=trust_code)
        if model.artifact.notice:
            hint(f"hansa: {model.artifact.notice}")

        if table is None:
            _evaluate_at_sites(
                model, Path(scratch), data=data, parties=parties, rows=rows, target=target, home=home, json=json
            )
            return
        assessment = evaluate_file(model, table, rows=rows, target=target)

    classes = model.artifact.signature.classes
    if json:
        emit({"classes": classes, "assessments": [msgspec.to_builtins(assessment)]})
    else:
        for line in describe_assessment(assessment, classes):
            show(line)


def _fetch(reference: str, scratch: Path, home: Path | None) -> Path:
    """Download a federation's run, and return its folder."""
    try:
        home_dir = home_of(home, "hansa evaluate")
        from hansa.deployment import client
        from hansa.remote.download import download

        credentials = client.credentials_at(home_dir)
    except HansaError as error:
        raise ConfigError(f"{reference} is no run folder or model file, and no hub can be asked: {error}") from None

    run = client.find_run(credentials, reference, on_newest=hint).run
    download(home_dir, credentials, run, scratch / run, hint)
    return scratch / run


def _evaluate_at_sites(
    model: FinishedModel,
    scratch: Path,
    *,
    data: str,
    parties: str | None,
    rows: Rows,
    target: str,
    home: Path | None,
    json: bool,
) -> None:
    """Submit the evaluation, follow it, and fetch its run."""
    home_dir = home_of(home, "hansa evaluate")
    from hansa.cli.federation.watch import follow
    from hansa.core.wire_features import WireFeature
    from hansa.deployment import client
    from hansa.remote.plan_source import list_names, read_source
    from hansa.remote.submission import submit_source

    if model.training is not None and model.training.bundles_learner:
        raise ConfigError(
            "the sites cannot score a model from a code bundle in this way; submit its plan with the protocol cross_site,"
            " local_models = false, and the run under [inputs] model"
        )

    credentials = client.credentials_at(home_dir)
    client.require_hub_support(credentials, WireFeature.MODEL_EVALUATION)
    sites = list(dict.fromkeys(list_names(parties) or [node.name for node in client.list_nodes(credentials)]))

    plan = make_plan(model, rows=rows, target=target, site=sites[0] if len(sites) == 1 else "")
    source = read_source(attach_model(plan, model, scratch), (), hint).place(data=data, parties=sites)
    run = submit_source(credentials, source, build_model=False, notify=hint)
    if not json:
        show(f"run {run}")
        show(f"weights {digest_weights(model.artifact.params)}")

    follow(credentials, client.find_run(credentials, run), json, home, download=True)
