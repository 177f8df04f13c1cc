"""Export a run from the hub's store, in the same folder layout that a simulation writes.

:mod:`hansa.deployment.hub.result_access` decides who may fetch which of the files.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import asdict, replace
from itertools import islice
from pathlib import Path
from typing import TYPE_CHECKING, Any

import msgspec

from hansa.artifacts.records import MAX_MEMBERS, RunEnd, RunInfo, Status
from hansa.config.toml import tables_of
from hansa.core.message import decode
from hansa.core.table.column_survey import to_codebook
from hansa.core.table.run_schema import RunSchema
from hansa.deployment.hub.reports.facts import describe_deployment
from hansa.deployment.hub.resuming.history import add_former_parties
from hansa.deployment.hub.unfinished_runs import UnfinishedRelease
from hansa.deployment.process.spool import Spool
from hansa.deployment.store import Record
from hansa.deployment.store.digests import Stored
from hansa.deployment.store.tables.attempts import Attempt
from hansa.deployment.wire.api import Event, Participant, RunView
from hansa.deployment.wire.data_shape import DataShape, digest_lazy_classes
from hansa.deployment.wire.timeline import Timeline
from hansa.deployment.wire.waiting import describe_answer
from hansa.deployment.wire.worker_messages import Described, Result
from hansa.plan.exported_learner import restore_learner

if TYPE_CHECKING:
    from hansa.monitoring.run_folder import RunFolder

_STATUS: dict[str, Status] = {"completed": "completed", "stopped": "stopped", "failed": "failed"}
"""The status in a run's folder, for each state in which a run has ended."""


def write_run(
    folder: Path,
    record: Record,
    view: RunView,
    rounds: Iterable[Event],
    traffic: Mapping[str, tuple[int, int]],
    spool: Spool,
    shape: DataShape | None = None,
    schema: RunSchema | None = None,
    *,
    with_models: bool = True,
    with_answer: bool = True,
    with_report: bool = True,
    release: UnfinishedRelease | None = None,
    states: Sequence[Stored] = (),
    attempts: Sequence[Attempt] = (),
) -> Path:
    """Write a run's folder: metrics, report and, if the server ran on the hub, its model, answer or table.

    Args:
        folder: the run's output folder.
        record, view: the run.
        rounds: its events, consumed lazily while writing.
        traffic: message count and bytes that passed through the hub, by tag. Omitted if the privacy accounting relies
            on secret cohorts, because the message count reveals the cohort size.
        spool: stores large models.
        shape: the parties' common data shape, if they have one.
        schema: the schema on which they agreed, if they have one.
        with_models, with_report: whether to write the model files, and the report.
        with_answer: whether to include a query's answer or a table, which the status and the report also show.
        release: the decision on the model of a run that ended early.
        states: the hub's verified checkpoints and input files of such a run, if the reader may have that model.
        attempts: the run's attempts that have started.
    """
    # Imported lazily, or every hub and node would load the report code and all learners at startup.
    from hansa.artifacts.unfinished_model import STATUS_KEY
    from hansa.monitoring.run_folder import RunFolder

    folder.parent.mkdir(mode=0o700, parents=True, exist_ok=True)

    # The files need no sync, because they last only for one fetch.
    files = RunFolder(folder, sync=False)
    result = _load_result(record, spool)
    if result.answer and not with_answer:
        record = replace(record, result=None)
        result = Result(None)

    participants = add_former_parties(view, attempts)
    files.begin(_build_run_info(record, view, participants, result, shape, schema))
    timeline = _write_metrics(files, record, rounds, result)
    files.annotate(describe_deployment(record, view, participants, timeline))

    metadata = _collect_model_metadata(record.described, result)
    if with_models and result.params is not None:
        files.write_model(result.params, unshared=result.get_unshared(), metadata=metadata)
    if with_models and result.best is not None:
        files.write_model(result.best, best=True, unshared=result.get_unshared(best=True), metadata=metadata)

    if release is not None:
        files.annotate({STATUS_KEY: asdict(release)})
    if states and result.params is None:
        _write_unfinished_model(folder, record.described, states, spool, metadata)

    if record.status in _STATUS:
        end = RunEnd(
            status=_STATUS[record.status],
            cause=view.cause,
            seconds=timeline.measure_seconds(record.ended),
            traffic=_traffic_by_class(record.described, traffic),
            remedy=record.remedy,
            answer=result.answer or {},
        )
        files.write_end(end)

    if with_report:
        files.write_report()

    return folder


def _write_unfinished_model(
    folder: Path, plan: Described, states: Sequence[Stored], spool: Spool, metadata: Mapping[str, str]
) -> None:
    """Write the model in the server's last checkpoint."""
    from hansa.artifacts import model_file
    from hansa.deployment.machine.checkpoint_models import write_checkpoint_models

    # No node knows the signature of a fleet's model, so it comes from the file that the submitter uploaded.
    for state in states:
        if state.kind == "input" and plan.summary.terms.has_devices:
            signature = model_file.read_signature(spool.path(state.body.blob))
            if signature is not None:
                metadata = {**metadata, **model_file.serialize_signature(signature)}

    for state in states:
        if state.kind == "checkpoint" and plan.roles[plan.role_of(state.name)].saves_model:
            write_checkpoint_models(folder, state.body, spool, metadata)


def _collect_model_metadata(plan: Described, result: Result) -> dict[str, str]:
    """Return the signature and the learner with which a fleet's model file predicts by itself; nothing for other plans."""
    from hansa.artifacts.model_file import serialize_learner

    if not plan.summary.terms.has_devices:
        return {}
    return {**(result.metadata or {}), **serialize_learner(restore_learner(tables_of(plan.plan)))}


def _write_metrics(files: RunFolder, record: Record, rounds: Iterable[Event], result: Result) -> Timeline:
    """Write each round's metrics, and then the final assessments. Return the timeline of the events."""
    from hansa.artifacts.classification import Classification, select_results

    timeline = Timeline()
    last_metrics = dict[str, float]()
    for event in rounds:
        round_record = timeline.add(event)
        if round_record is not None:
            files.round(round_record)
            last_metrics = dict(round_record.metrics)

    central = msgspec.json.decode(result.classification, type=Classification) if result.classification else None
    files.annotate(select_results(last_metrics, central, timeline.evaluation, _read_stopping_metric(record.described)))
    return timeline


def _read_stopping_metric(plan: Described) -> str:
    """Return the metric that may end a run early, from the plan's text, since the hub's process imports no protocol."""
    rule = tables_of(plan.plan).get("protocol", {}).get("stop")
    if isinstance(rule, dict) and (rule.get("patience") or rule.get("target") is not None):
        return str(rule.get("metric", "test_accuracy"))
    return ""


def _build_run_info(
    record: Record,
    view: RunView,
    participants: Sequence[Participant],
    result: Result,
    shape: DataShape | None,
    schema: RunSchema | None,
) -> RunInfo:
    plan = record.described
    members = _list_members(plan, view, participants)
    taking_part = [party for party, reason in members.items() if not reason]

    return RunInfo(
        name=record.name,
        plan=plan.plan,
        digest=view.digest,
        rounds=view.rounds,
        parties=len(taking_part),
        parameters=0 if result.params is None else result.params.size,
        first_round=0,
        settings={"run": record.run, "owner": view.owner},
        statement=plan.statement,
        members=dict(islice(members.items(), MAX_MEMBERS)),
        virtual=False,
        began=record.started or view.created,
        inputs=plan.inputs,
        learned_codebook=to_codebook(schema.codebook) if schema and schema.codebook else {},
        signature={} if shape is None else _describe_signature(plan, shape, schema),
    )


def _list_members(plan: Described, view: RunView, participants: Sequence[Participant]) -> dict[str, str]:
    """Return each data-owning party with its exclusion reason; empty if it takes part."""
    members = {}
    for seat in participants:
        if plan.roles[plan.role_of(seat.party)].owns:
            members[seat.party] = "" if seat.answer == "accepted" else describe_answer(view, seat)
    return members


def _describe_signature(plan: Described, shape: DataShape, schema: RunSchema | None) -> dict[str, Any]:
    """Return the model's signature, as far as the parties have disclosed it."""
    from hansa.data.signature.digests import digest_encoding
    from hansa.data.signature.from_codebook import reconstruct
    from hansa.data.signature.from_schema import STATISTICS_STAY, build_signature, explain_undisclosed
    from hansa.data.signature.signature import Signature

    if shape.is_lazy:
        preparation = plan.stated_source.recipe if plan.stated_source else {}
        declared = [str(name) for name in plan.codebook.get("label", {}).get("categories", ())]
        known_classes = declared if digest_lazy_classes(declared) == shape.names else []
        return Signature(known_classes, list(shape.features), [], {}, preparation=preparation).to_dict()

    obstacle = "" if schema is None else explain_undisclosed(schema)
    if schema is not None and not obstacle:
        signature = build_signature(schema)
    else:  # the run has no schema, so only digests are known
        features, classes, recipe = reconstruct(plan.codebook, shape.names, shape.codes, shape.classes) or ([], [], {})
        signature = Signature(classes, list(shape.features), features, recipe)

    if shape.standardize != "none":
        signature = msgspec.structs.replace(signature, recipe={}, withheld=STATISTICS_STAY)
    elif not signature.recipe and shape.codes:
        unlisted = "the plan's codebook does not list all columns and classes, so only the parties know their encoding"
        signature = msgspec.structs.replace(signature, withheld=obstacle or unlisted)

    dtype = "int64" if shape.tokens else "float32"
    if schema is not None and schema.is_float64:
        dtype = "float64"

    digest = digest_encoding(shape.names, shape.codes, shape.standardize)
    targets = [] if plan.summary.definitions is None else plan.summary.definitions.targets
    return msgspec.structs.replace(signature, dtype=dtype, digest=digest, targets=targets).to_dict()


def _traffic_by_class(plan: Described, traffic: Mapping[str, tuple[int, int]]) -> dict[str, dict[str, int]]:
    """Return the traffic keyed by message class name, or nothing if cohorts are secret."""
    if plan.summary.secret:
        return {}

    disclosures = () if plan.statement is None else plan.statement.disclosures
    names = {disclosure.tag: disclosure.message for disclosure in disclosures}
    return {
        names.get(tag, tag or "sealed"): {"messages": messages, "bytes": nbytes}
        for tag, (messages, nbytes) in traffic.items()
    }


def _load_result(record: Record, spool: Spool) -> Result:
    """Return a run's stored result, which is in its record if it is small, and otherwise in the spool.

    :class:`~hansa.deployment.hub.run_folders.RunFolders` has verified it.
    """
    if record.result is None:
        return Result(None)

    if record.result.inline is not None:
        return decode(record.result.inline, Result)

    return decode(memoryview(spool.map(record.result.blob)), Result)
