"""``hansa evaluate``: the quality of a finished model on a local table, or at the sites."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Annotated

import msgspec
import typer

from hansa.artifacts import model_file
from hansa.artifacts.assessment_text import describe_assessment
from hansa.artifacts.chat_scores import describe_chat_scores, store_chat_scores
from hansa.artifacts.model_artifact import SCORE_CHAT_FILE
from hansa.artifacts.saved_run import SavedRun, read_run
from hansa.cli.home import Home, hint, home_of
from hansa.cli.local.file_evaluation import evaluate_file
from hansa.cli.model_choice import Best, TrustCode
from hansa.cli.needs import model_needs
from hansa.cli.output import Json, Quiet, emit, show
from hansa.config.extras import require, source_needs
from hansa.config.source_strings import Source
from hansa.core.capabilities import get_learner_facts
from hansa.core.initial_model import OTHER_MODEL
from hansa.errors import ConfigError, HansaError
from hansa.horizontal.model_evaluation import ModelEvaluation, Rows
from hansa.horizontal.own_metrics import computes_own_metrics
from hansa.plan import Plan
from hansa.remote.code_evaluation_plan import make_code_evaluation_plan
from hansa.remote.comparison_plan import make_comparison_plan
from hansa.remote.evaluation_plan import (
    FinishedModel,
    add_subgroup_column,
    attach_model,
    make_plan,
    read_finished_model,
    require_unseen_rows,
)


def evaluate(
    run: Annotated[
        Path, typer.Argument(metavar="RUN", help="A run folder, a model file, or the ID or name of a federation's run.")
    ],
    table: Annotated[
        Path | None,
        typer.Argument(
            metavar="[OTHER]", help="A second run to compare with RUN, on rows that neither model has trained on."
        ),
    ] = None,
    last: Annotated[
        Path | None,
        typer.Argument(
            metavar="[TABLE]", help="A local table with the model's columns and its target, or a file of chats."
        ),
    ] = None,
    *,
    data: Annotated[
        str, typer.Option(metavar="NAME", help="Evaluate at the sites, on the dataset that they offer under this name.")
    ] = "",
    parties: Annotated[
        str | None, typer.Option(metavar="NAMES", help="The sites to invite, separated by commas. Default: all.")
    ] = None,
    rows: Annotated[
        Rows,
        typer.Option(help="The rows to score. With auto, a site that trained the model uses only its held-out rows."),
    ] = "auto",
    target: Annotated[
        str, typer.Option(metavar="COLUMN", help="The column with the labels, if the run's plan does not name it.")
    ] = "",
    by: Annotated[
        str,
        typer.Option(
            metavar="COLUMN", help='Also score the subgroups of a column, or of a condition like "age >= 65".'
        ),
    ] = "",
    best: Best = False,
    trust_code: TrustCode = False,
    home: Home = None,
    json: Json = False,
    quiet: Quiet = False,
) -> None:
    """Score a finished model on a table, or at the sites.

    Nothing is trained. With TABLE, the command scores the model on this machine. With --data, it submits an evaluation
    to the sites, waits for each owner to approve it once, and then fetches the report. To compare two models on the
    same rows, name a second run as OTHER. The sites score a script's model with that script's own evaluation.

    For a LoRA language model, TABLE is a file of chats. The model and its base write each chat's last answer, and the
    command prints their exact match, their token overlap and the share of answers that stop.
    """
    references = [argument for argument in (run, table, last) if argument is not None]
    local_table = None if data or len(references) == 1 else references.pop()
    if (local_table is None and not data) or len(references) > 2 or any(map(_is_table, references[1:])):
        raise ConfigError("hansa evaluate needs either a local TABLE, or --data NAME to evaluate at the sites")
    if parties is not None and not data:
        raise ConfigError("--parties names sites, so it needs --data in place of a TABLE")

    if by and len(references) > 1:
        raise ConfigError("--by scores one model; evaluate each of the two by itself")

    with TemporaryDirectory(prefix="hansa-") as scratch:
        paths = [path if path.exists() else _fetch(str(path), Path(scratch), home) for path in references]
        if data and (code_run := _find_run_with_own_code(paths, trust_code)) is not None:
            if rows != "auto" or target or by:
                raise ConfigError(
                    "this model's own code chooses its test rows and labels; remove --rows, --target and --by"
                )
            _submit(
                partial(make_code_evaluation_plan, code_run, best=best),
                data=data,
                parties=parties,
                home=home,
                json=json,
            )
            return

        needs = [need for path in paths for need in model_needs(path)]
        require("hansa evaluate", [*needs, *(source_needs(Source.parse(local_table.name)) if local_table else ())])

        is_local = local_table is not None
        models = [read_finished_model(path, best=best, trust_code=trust_code, is_local=is_local) for path in paths]
        if rows == "held_out" or (rows == "auto" and local_table is None and _invites_trained_site(models, parties)):
            models = [_undo_refit(model, path, trust_code) for model, path in zip(models, paths, strict=True)]
        for notice in filter(None, (model.artifact.notice for model in models)):
            hint(f"hansa: {notice}")

        if len(models) > 1:  # the runs of two months have the same name
            models[1] = replace(models[1], name=references[1].resolve().name)

        if local_table is None:
            make = partial(_plan_at_sites, models, Path(scratch), rows=rows, target=target, by=by)
            _submit(make, data=data, parties=parties, home=home, json=json)
            return

        model, *others = models
        if any(get_learner_facts(each.artifact.learner).generates_text for each in models):
            if others or rows == "held_out" or target or by:
                raise ConfigError(
                    "a language model is scored beside its base, on the chats of one file; remove OTHER, --rows, --target"
                    " and --by"
                )
            _evaluate_chats(model, local_table, json)
            return

        assessment = evaluate_file(
            model, local_table, rows=rows, target=target, other=others[0] if others else None, by=by
        )

    classes = model.artifact.signature.output_names
    if json:
        emit({"classes": classes, "assessments": [msgspec.to_builtins(assessment)]})
    else:
        for line in describe_assessment(assessment, classes):
            show(line)


def _evaluate_chats(model: FinishedModel, file: Path, json: bool) -> None:
    score_chat_file = SCORE_CHAT_FILE.load()
    comparison = score_chat_file(model.artifact, file, model.training)
    if json:
        emit(store_chat_scores(comparison))
    else:
        show("\n".join(describe_chat_scores(comparison)))


def _is_table(path: Path) -> bool:
    return path.is_file() and path.suffix != Path(model_file.FILE).suffix


def _invites_trained_site(models: Sequence[FinishedModel], parties: str | None) -> bool:
    """Return whether a site that trained one of the models may be among ``parties``, and so scores its held-out rows."""
    invited = {name.strip() for name in (parties or "").split(",")} - {""}
    return not invited or any(not model.members or invited.intersection(model.members) for model in models)


def _undo_refit(model: FinishedModel, path: Path, trust_code: bool) -> FinishedModel:
    """Return a run's model from before it trained on its held-out rows. A model file that the user named is kept."""
    if not model.has_refit or path.is_file():
        return model

    hint(
        f"hansa: {model.name} was trained again on its held-out rows, so the model from before that training is scored;"
        " to score the final model on new rows, pass --rows all"
    )
    return read_finished_model(path, best=True, trust_code=trust_code)


def _fetch(reference: str, scratch: Path, home: Path | None) -> Path:
    """Download a federation's run, and return its folder."""
    try:
        home_dir = home_of(home, "hansa evaluate")
        from hansa.deployment import client
        from hansa.deployment.outputs.download import download

        credentials = client.credentials_at(home_dir)
    except HansaError as error:
        raise ConfigError(
            f"{reference} is not a run folder or a model file, and no hub can be asked for such a run: {error}"
        ) from None

    run = client.find_run(credentials, reference, on_newest=hint).run
    download(home_dir, credentials, run, scratch / run, hint)
    return scratch / run


def _find_run_with_own_code(paths: Sequence[Path], trust_code: bool) -> SavedRun | None:
    """Return the run to evaluate if it trained with a script or a bundled model; None for any other."""
    runs = [read_run(path, trust_code=trust_code) for path in paths if path.is_dir()]
    if not any(computes_own_metrics(run.parse_plan().learner) for run in runs):
        return None
    if len(paths) > 1:
        raise ConfigError(
            "the sites cannot compare a script's or a bundle's model with another; evaluate each by itself"
        )
    return runs[0]


def _plan_at_sites(
    models: Sequence[FinishedModel], scratch: Path, sites: Sequence[str], *, rows: Rows, target: str, by: str
) -> Plan:
    """Return the evaluation of one model of a table, or the comparison of two."""
    model, *others = models
    if others:
        plan = make_comparison_plan(model, others[0], rows=rows, target=target, sites=sites)
        plan = attach_model(plan, others[0], scratch, OTHER_MODEL)
    else:
        plan = add_subgroup_column(make_plan(model, rows=rows, target=target, sites=sites), by)
        assert isinstance(plan.protocol, ModelEvaluation)
        trained_sites = plan.protocol.trained_sites
        require_unseen_rows(model, [site for site in sites if site in trained_sites and plan.protocol.holds_out(site)])
    return attach_model(plan, model, scratch)


def _submit(
    make_plan_for: Callable[[Sequence[str]], Plan],
    *,
    data: str,
    parties: str | None,
    home: Path | None,
    json: bool,
) -> None:
    """Submit the evaluation that ``make_plan_for`` returns for the invited sites, follow it, and fetch its run."""
    home_dir = home_of(home, "hansa evaluate")
    from hansa.cli.federation.watch import follow
    from hansa.deployment import client
    from hansa.remote.plan_source import list_names, read_source
    from hansa.remote.submission import submit_source

    credentials = client.credentials_at(home_dir)
    sites = list(dict.fromkeys(list_names(parties) or [node.name for node in client.list_nodes(credentials)]))

    source = read_source(make_plan_for(sites), (), hint).place(data=data, parties=sites)
    run = submit_source(credentials, source, build_model=False, notify=hint)
    if not json:
        show(f"run {run}")

    follow(credentials, client.find_run(credentials, run), json, home, download=True)
