"""``hansa predict``: inference with a run's model."""

from __future__ import annotations

import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Annotated, Any

import typer

from hansa.artifacts.model_artifact import ANSWER_PROMPTS, ModelArtifact
from hansa.artifacts.prediction import Predictions
from hansa.artifacts.saved_run import read_run
from hansa.cli.home import Home, hint, home_of
from hansa.cli.local.predict_vertical import holds_all_parts, predict_in_simulation, query_service, submit_prediction
from hansa.cli.model_choice import Best, Party, TrustCode, choose_model
from hansa.cli.needs import model_needs
from hansa.cli.output import Json, Quiet, emit, show_step, write
from hansa.config.extras import NET, require, source_needs
from hansa.config.source_strings import Source
from hansa.core.capabilities import get_learner_facts
from hansa.core.csv_output import format_csv
from hansa.core.plurals import format_count
from hansa.data.readers.inference_rows import holds_images
from hansa.data.signature.signature import Signature
from hansa.errors import ConfigError
from hansa.learners.evaluation.model_scores import predicts_hazards
from hansa.learners.survival import PredictsRisk, compute_relative_hazard, find_horizon


def predict(
    run: Annotated[
        Path,
        typer.Argument(metavar="RUN", help="A run folder, a model file, or the ID or name of a federation's run."),
    ],
    table: Annotated[
        Path | None,
        typer.Argument(
            metavar="TABLE",
            help="The rows to predict: a table file or sql: source with the model's feature columns, an image, a"
            " folder of images, or a file of prompts.",
        ),
    ] = None,
    party: Party = "",
    data: Annotated[
        str, typer.Option(metavar="NAME", help="A dataset that your node offers; see the modes above.")
    ] = "",
    probabilities: Annotated[
        bool, typer.Option("--probabilities", help="Also add a column 'probability_CLASS' for each class.")
    ] = False,
    ids: Annotated[
        list[str] | None,
        typer.Option("--id", metavar="ID", help="The ID of a row for the prediction service to predict. Repeatable."),
    ] = None,
    out: Annotated[
        Path | None, typer.Option(metavar="FILE", help="Write to this file instead of standard output.")
    ] = None,
    home: Home = None,
    json: Json = False,
    *,
    best: Best = False,
    trust_code: TrustCode = False,
    strict: Annotated[
        bool,
        typer.Option(
            "--strict",
            help="Fail, instead of warning, on an unknown category, or on an empty cell in a column that had none in"
            " training.",
        ),
    ] = False,
    threshold: Annotated[
        float | None,
        typer.Option(metavar="P", help="For two classes, predict the second where its probability is at least P."),
    ] = None,
    values: Annotated[
        list[str] | None,
        typer.Option(
            "--value",
            metavar="COLUMN=VALUE",
            help="With exactly one --id, a new applicant's value in one of your own columns. Repeatable.",
        ),
    ] = None,
    serve: Annotated[bool, typer.Option("--serve", help="Start a prediction service.")] = False,
    overrides: Annotated[
        list[str] | None,
        typer.Option(
            "--set",
            metavar="KEY=VALUE",
            help="Override a setting of a vertical prediction or service, such as protocol.idle=600. Repeatable.",
        ),
    ] = None,
    quiet: Quiet = False,
) -> None:
    """Predict the rows of a table with a run's model.

    The arguments select one of four modes. The last three are for a vertical model that a federation has trained.

    'hansa predict RUN TABLE' predicts on this machine, from a run folder or a model file. It prints the table as CSV,
    with an added column 'prediction', or 'relative_hazard' and 'risk' for a survival model. With several targets, it
    lists the targets whose probability is at least 0.5 or the --threshold, and each target also gets a column 'probability_TARGET'. If the run is a
    simulated vertical one, TABLE holds the guest's rows, and the output has each row's ID and prediction. If a fetched
    run lacks its preprocessing, add --data NAME to take it from your node's dataset. A LoRA language model
    answers a txt file with a prompt on each line, or a CSV or JSON file with the field 'prompt' or 'messages'.

    'hansa predict RUN --data NAME' has the parties jointly predict the rows of the guest's dataset NAME. Only the
    guest's node can fetch the predictions.

    'hansa predict RUN --serve' starts a prediction service on the parties' nodes.

    'hansa predict RUN --id ID' asks the running service RUN for a prediction, through your node.
    """
    has_table_options = bool(out or probabilities or party or best or strict)
    if values and len(ids or ()) != 1:
        raise ConfigError("--value describes one applicant of a prediction_service, so it needs exactly one --id")

    if threshold is not None and table is None:
        raise ConfigError(
            "--threshold applies only to a TABLE; a vertical model returns probabilities, so compare those with your threshold"
        )

    is_simulated_vertical = holds_all_parts(run)
    is_submission = table is None and bool(data or serve) and not ids
    if serve and not is_submission:
        raise ConfigError(
            "--serve starts a service on nodes, so it takes the ID of a federation's run, and no TABLE or --id"
        )
    if overrides and not (is_submission or is_simulated_vertical):
        raise ConfigError("--set applies only to the plan of a vertical model's prediction or service")

    if is_simulated_vertical and table is not None:
        if ids or data or party or best or strict or threshold is not None:
            raise ConfigError(
                f"{run} holds a vertical model, to which --id, --data, --party, --best, --strict and --threshold do not apply"
            )
        require("hansa predict", source_needs(Source.parse(table.name)))
        predict_in_simulation(run, table, overrides or (), out=out, json=json)
    elif is_simulated_vertical and (len(run.parts) > 1 or not (is_submission or ids)):  # a bare name may be a run's too
        raise ConfigError(f"{run} is a simulation, so name the file with the guest's rows: hansa predict {run} TABLE")
    elif is_submission and not has_table_options:
        submit_prediction(str(run), data, overrides or (), serve=serve, home=home, json=json)
    elif table is None and ids and not data and not has_table_options:
        query_service(str(run), ids, values, home_of(home, "hansa predict"), json)
    elif table is not None and not ids:
        needs = [*model_needs(run), *source_needs(Source.parse(table.name))]
        if data:
            needs.append(NET)
        require("hansa predict", needs)

        artifact = choose_model(
            "hansa predict", run, party=party, data=data, best=best, home=home, trust_code=trust_code
        )
        if get_learner_facts(artifact.learner).generates_text:
            if probabilities or threshold is not None:
                raise ConfigError("a language model writes answers, so --probabilities and --threshold do not apply")
            result = _answer_prompts(artifact, table, strict=strict, trust_code=trust_code)
        else:
            result = artifact.infer(table, with_probabilities=probabilities, strict=strict, threshold=threshold)

        if threshold is not None and not quiet and not artifact.signature.targets:
            positive = (artifact.signature.classes or ["0", "1"])[1]
            share = f"{result.values.count(positive):,} of {format_count(len(result.values), 'row')}"
            hint(f"Predicted {positive!r} where its probability is at least {threshold}: {share}")

        added_columns = _name_predictions(artifact, result.values, quiet=quiet)
        _warn_of_skipped(result, artifact.signature)
        # The user has no table of a folder's files, so JSON must name them too.
        reads_files = artifact.signature.preparation or "embeddings" in artifact.signature.recipe
        with_paths = bool(reads_files) and holds_images(table)
        _print_table(
            result,
            added_columns,
            probabilities=probabilities or bool(result.probabilities),
            out=out,
            json=json,
            with_paths=with_paths,
        )
    else:
        raise ConfigError(
            "hansa predict needs either a TABLE or --id, or --data alone for a vertical model; --out and --probabilities "
            "apply only to a TABLE, as do --party, --best and --strict"
        )


def _name_predictions(artifact: ModelArtifact, values: list[Any], *, quiet: bool) -> dict[str, list[Any]]:
    """Return the columns that hold a model's predictions, and say what those of a survival model mean."""
    learner = artifact.learner
    if predicts_hazards(learner, artifact.params):
        if not quiet:
            hint(
                "The column 'relative_hazard' holds relative hazards, not times: a higher value means an earlier event"
            )
        return {"relative_hazard": values}

    horizon = find_horizon(learner, artifact.params)
    if horizon is None:
        return {"prediction": values}

    assert isinstance(learner, PredictsRisk)
    reference = learner.predict_reference(artifact.params)
    hazards = [None if risk is None else compute_relative_hazard(risk, reference) for risk in values]
    if not quiet:
        hint(f"The column 'risk' holds the probability of the event by the time {horizon.time:g}")
    return {"relative_hazard": hazards, "risk": values}


def _answer_prompts(artifact: ModelArtifact, file: Path, *, strict: bool, trust_code: bool) -> Predictions:
    training = read_run(artifact.source, trust_code=trust_code).parse_plan() if artifact.source.is_dir() else None
    answer_prompts = ANSWER_PROMPTS.load()
    return answer_prompts(artifact, file, training, strict)


def _warn_of_skipped(result: Predictions, signature: Signature) -> None:
    if signature.preparation or "embeddings" in signature.recipe:
        reason = "one of their inputs is missing or cannot be read"
    else:
        reason = "the model cannot replace their missing values; fill them in, or train without the option missing"

    skipped = result.values.count(None)
    if skipped:
        hint(f"warning: no prediction for {skipped:,} of {len(result.values):,} rows, because {reason}")


def _print_table(
    result: Predictions,
    predicted: Mapping[str, list[Any]],
    *,
    probabilities: bool,
    out: Path | None,
    json: bool,
    with_paths: bool,
) -> None:
    """Print or write a table with the model's predictions in added columns."""
    added_columns = dict(predicted)
    for label, column in result.probabilities.items():
        added_columns[f"probability_{label}"] = column

    if json and with_paths:
        emit({"path": list(result.table.columns["path"]), **added_columns})
        return
    if json:
        emit(added_columns if probabilities else result.values)
        return

    header = [*result.table.columns, *added_columns]
    rows = zip(*result.table.columns.values(), *added_columns.values(), strict=True)
    text = format_csv(header, rows)
    if out is None:
        sys.stdout.write(text)
    else:
        write(out, text)
        show_step(f"Wrote {out}: {format_count(len(result.values), 'row')}")
