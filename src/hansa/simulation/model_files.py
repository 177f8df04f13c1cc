"""The model files of a simulated run: the final model, the best one, and those of parties that no state determines."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from functools import partial
from itertools import islice

from hansa.artifacts import model_file, personal_models
from hansa.artifacts.assessments import read_assessments
from hansa.artifacts.classification import measure_central, read_results, select_results
from hansa.artifacts.model_artifact import is_self_contained
from hansa.artifacts.records import MAX_MEMBERS
from hansa.core.learner import get_full_model
from hansa.core.metric_names import has_split
from hansa.core.params import Params
from hansa.core.protocol import Progress, get_protocol_facts
from hansa.core.site import uses_site
from hansa.data import FederatedData
from hansa.data.signature.signature import Signature, describe
from hansa.monitoring.run_folder import RunFolder
from hansa.plan import plain
from hansa.simulation.run import Run


def defer_signature(data: FederatedData) -> Signature | Callable[[], Signature]:
    """Return the data's signature, or a function that computes it if that would read lazy data."""
    return describe(data) if data.read_table is None else partial(describe, data)


def write_models(folder: RunFolder, run: Run, data: FederatedData) -> None:
    """Write a run's models, each with its signature and, if it predicts by itself, its learner.

    A model file is made to be shared. So it holds no statistics of single parties, and under DP none at all; they stay in
    ``features.json``.
    """
    plan = run.plan
    final = run.params if run.unfinished is None else run.unfinished.params
    if final is None and run.best is None:
        return

    signature = run.signature
    has_party_statistics = "parties" in signature.recipe
    if plan.dp_unit or has_party_statistics:
        signature = signature.without_statistics()

    without_learner = model_file.serialize_signature(signature)
    if run.unfinished is not None:
        without_learner |= run.unfinished.metadata
    with_learner = without_learner | model_file.serialize_learner(plain(plan, defaults=True))

    def write(params: Params, is_best: bool) -> None:
        metadata = with_learner if is_self_contained(plan, params) else without_learner
        folder.write_model(params, plan.learner, best=is_best, metadata=metadata)

    if final is not None:
        write(final, is_best=False)
    if run.best is not None and not run.best.equals(final):
        write(run.best, is_best=True)
    if run.status == "completed":
        _write_party_models(folder, run, data, with_learner)


def _write_party_models(folder: RunFolder, run: Run, data: FederatedData, metadata: dict[str, str]) -> None:
    """Write the models that no saved state determines: those of peers, and those that a party gets by fine-tuning."""
    plan = run.plan
    roles = plan.protocol.roles(plan.learner, plan.aggregation).values()
    has_peers = any(role.peers and role.result is Params for role in roles)
    fine_tunes = any(role.tuned for role in roles) and not uses_site(plan.learner)
    if not (has_peers or fine_tunes):
        return

    for index, party in enumerate(islice(data.names, MAX_MEMBERS)):
        result = run.results.get(party)
        if has_peers and isinstance(result, Params):
            folder.write_model(result, plan.learner, party=party, metadata=metadata)
        elif fine_tunes and personal_models.find_server_state(run.states):
            train = data.shard(index).train
            if len(train):
                tuned = get_full_model(plan.learner, run.personal(party, train), data.example)
                folder.write_model(tuned, plan.learner, party=party, metadata=metadata)


def get_scored_model(run: Run) -> Params | None:
    """Return the model that a run's figures describe. After a refit, the final one has trained on the held-out rows."""
    return run.best if get_protocol_facts(run.plan.protocol).refits else run.params


def add_assessments(folder: RunFolder | None, run: Run, data: FederatedData, report: Progress | None) -> Run:
    """Return the run with the assessments of its final model, and record them in its folder.

    ``report`` is the last one with the parties' results. The central test set is scored only for a folder's report.
    """
    if folder is None and report is None:
        return run

    metrics = run.history[-1].metrics if run.history else {}
    was_tested_centrally = has_split(metrics, "test")

    central = None
    scored = get_scored_model(run)
    if folder is not None and scored is not None and "learner" in run.plan.protocol.uses and was_tested_centrally:
        central = measure_central(run.plan.learner, scored, data.central_test)

    entries = select_results(metrics, central, report, get_protocol_facts(run.plan.protocol).stopping_metric)
    if folder is not None:
        folder.annotate(entries)

    classification = next((result for result in read_results(entries) if result.source == "central"), None)
    return replace(run, classification=classification, assessments=tuple(read_assessments(entries)))
