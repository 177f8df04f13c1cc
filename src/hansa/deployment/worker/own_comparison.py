"""A worker's part in an owner's comparison: read the rows as the run did, train alone, and score both models."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, Final

import numpy as np
from msgspec.structs import replace

from hansa import plan as plans
from hansa.artifacts import model_file
from hansa.artifacts.assessment_text import format_share, name_classes
from hansa.artifacts.model_artifact import is_self_contained
from hansa.config import registry
from hansa.core.assessment import OwnComparison
from hansa.core.capabilities import get_learner_facts, needs_sites
from hansa.core.examples import LocalData, Shard
from hansa.core.learner import uses_dp_sgd
from hansa.core.metric_names import get_split
from hansa.core.params import Params
from hansa.core.plurals import format_count
from hansa.core.protocol import get_protocol_facts
from hansa.core.rng import Key
from hansa.core.services import Service
from hansa.deployment.process.spool import Spool
from hansa.deployment.wire.worker_messages import MAX_ERROR_CHARS, CompareAlone, Setup
from hansa.deployment.worker.data import binding, fingerprints, loading
from hansa.deployment.worker.data.schema_sharing import complete_plan
from hansa.deployment.worker.setup import add_plan_entries, load_input
from hansa.errors import HansaError
from hansa.learners.alone import LocalModel, derive_local_key, init_like, train_alone
from hansa.learners.evaluation.model_scores import predict_scores
from hansa.learners.evaluation.paired import PairedScores, compare_pairs, score_pair
from hansa.learners.training.local_models import remove_dp_sgd
from hansa.plan import Plan

COMPARE_CHATS: Final[Service[Callable[[Plan, Params, Shard, Key, bool], OwnComparison]]] = Service(
    "hansa.deployment.worker.own_chats"
)
"""Makes the comparison of a language model."""

_DATA_CHANGED: Final = (
    "the dataset or its settings have changed since the run, so the rows that it held out can no longer be told from those"
    " that trained; to score the model on new rows, use hansa evaluate"
)


def compare_alone(request: CompareAlone) -> OwnComparison:
    """Return the comparison, or why there is none. The reason may quote the data, since only its owner sees it."""
    try:
        with registry.importing_only(request.setup.code):
            return _compare(request)
    except fingerprints.DataChangedError:
        return OwnComparison("failed", reason=_DATA_CHANGED)
    except Exception as error:  # the learner may run the user's code
        reason = str(error) if isinstance(error, HansaError) else f"{type(error).__name__}: {error}"
        return OwnComparison("failed", reason=reason[:MAX_ERROR_CHARS])


def _compare(request: CompareAlone) -> OwnComparison:
    setup = request.setup
    plan, _ = plans.parse(setup.plan, {})
    plan = complete_plan(plan, setup.data)
    entries = add_plan_entries({**setup.data, binding.PARTY: (setup.role, setup.party)}, plan, code=setup.code)
    if setup.role == "guest":
        return _compare_at_guest(setup, plan, entries)
    if needs_sites(plan.protocol, plan.learner):
        return _decline("the plan trains with a program or with local state, which a node uses only within a run")
    if plan.held_out is not None and plan.held_out.site:
        return _decline("the plan holds out a whole site, so no site has both training and held-out rows")

    federated = model_file.read(Path(request.model))
    if not request.is_personal and not is_self_contained(plan, federated):
        return _decline("the run gives this site no complete model")

    shard, origin = loading.load_unchanged(entries)
    key = derive_local_key(plan.seed, setup.rosters[setup.role].index(setup.party))
    if get_learner_facts(plan.learner).generates_text:
        compare_chats = COMPARE_CHATS.load()
        return compare_chats(plan, federated, shard, key, request.is_personal)

    if isinstance(shard.train, LocalData):
        return _decline("the data is read lazily, and the comparison needs a table or arrays")
    if not shard.train.total or not shard.test.total:
        return _decline(f"this site had no {'held-out' if shard.train.total else 'training'} rows in the run")

    learner = remove_dp_sgd(plan.learner)
    if predict_scores(learner, federated, shard.test) is None:
        return _decline("the model has no AUC or R², which need finite scores for one class or number in each row")

    initial = init_like(learner, federated, shard.train, key.child("init"))
    if initial is None:
        return _decline("the learner cannot build a model of the run's shape from this site's rows")

    rounds = plan.protocol.final_training.terms().rounds or 1
    facts = get_protocol_facts(plan.protocol)
    local = train_alone(
        learner,
        initial,
        shard.train,
        key,
        rounds,
        protocol=plan.protocol,
        origin=origin,
        starts_additive=facts.starts_additive,
        additive_bends=facts.additive_bends,
    )
    scores = score_pair(learner, federated, local.params, shard.test)
    if scores is None:
        return _decline("training alone has diverged with the plan's settings")

    result = compare_pairs([scores], "site")
    notes = [
        *result.notes,
        *_describe_calibration(scores, shard.classes),
        *_describe_training(plan, local, len(shard.train)),
    ]
    if request.is_personal:
        notes.append("the federated model is this site's personalized one")
    return OwnComparison("done", replace(result, notes=notes))


def _compare_at_guest(setup: Setup, plan: Plan, entries: Mapping[str, Any]) -> OwnComparison:
    """Compare a vertical model with the one that its guest trains on all its rows outside the test set."""
    own_model = get_protocol_facts(plan.protocol).vertical.own_model
    if own_model is None:
        return _decline("the protocol has no model that the guest could train alone")
    if "model" not in setup.inputs:
        return _decline("this node no longer has its part of the model")

    part = load_input(setup.inputs["model"], Spool(setup.spool))
    shard, _ = loading.load_unchanged(entries)
    result = own_model.compare_finished(shard, part, setup.party, plan.seed).with_notes()
    if result is None:
        return _decline("the model has no AUC, R² or C-index on the held-out rows")

    federated = replace(result.federated, source="site")
    alone = replace(result.alone, source="site")
    return OwnComparison("done", replace(result, federated=federated, alone=alone))


def _decline(reason: str) -> OwnComparison:
    return OwnComparison("impossible", reason=reason)


def _describe_calibration(scores: PairedScores, classes: Sequence[str]) -> list[str]:
    """Return the site's observed rate or mean beside the federated model's. No ranking shows that they differ."""
    layout = scores.layout
    if layout.is_multilabel:
        return []

    observed = float(np.average(scores.target.reshape(len(scores.weights), -1)[:, -1], weights=scores.weights))
    predicted = float(np.average(scores.federated[:, -1], weights=scores.weights))

    if scores.horizon is not None:
        rates = f"the observed risk by {scores.horizon.time:g} is {format_share(observed)}"
        return [f"{rates}, and the federated model predicts {format_share(predicted)}"] if observed else []

    if layout.classes == 2 and layout.has_probabilities:
        event = name_classes(classes, 2)[1]
        rates = f"{format_share(observed)} of these rows are {event!r}"
        return [f"{rates}, and the federated model predicts {format_share(predicted)}"]
    if not layout.classes and layout.outputs == 1:
        return [f"the mean of these rows is {observed:.4g}, and the federated model predicts {predicted:.4g}"]
    return []


def _describe_training(plan: Plan, local: LocalModel, rows: int) -> list[str]:
    """Return how the local model was trained, and what may favour either model."""
    training = (
        f"alone, the plan's learner trained on {format_count(rows, 'row')} for {format_count(local.rounds, 'round')}"
    )
    training += ", chosen by validation" if local.is_validated else ", with too few rows to validate that number"
    if uses_dp_sgd(remove_dp_sgd(plan.learner)):
        training += ", and with DP-SGD, which it cannot switch off"
    elif plan.dp_unit:
        training += ", and without differential privacy"

    notes = [training]
    if get_split(get_protocol_facts(plan.protocol).stopping_metric) in ("party", "received"):
        notes.append("the held-out rows helped to decide when the run stopped")
    if plan.inputs:
        notes.append(
            "only the federated model had a warm start; if that was trained on these rows, its score is too high"
        )
    return notes
