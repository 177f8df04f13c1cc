"""Builds a plan's privacy statement from what its protocol, learner and stages declare about themselves.

The guarantee appears twice in a :class:`Statement`: as data in ``dp`` and ``facts``, and as prose in ``guarantee``
(:mod:`hansa.privacy.guarantee_text`). A runtime that knows the origin of the run's inputs then calls
:meth:`Statement.with_lineage`, which composes the guarantee with theirs (:mod:`hansa.privacy.lineage`).
"""

from __future__ import annotations

import inspect
import re
import typing
from collections.abc import Collection, Hashable, Iterator, Mapping, Sequence
from dataclasses import is_dataclass
from functools import lru_cache
from typing import Any, Final

import msgspec

from hansa.config import catalog, registry, schema
from hansa.core.assessment import asks_for_totals
from hansa.core.capabilities import get_learner_facts, get_stage_facts
from hansa.core.extra_tensors import Payload
from hansa.core.message import Message
from hansa.core.params import Params
from hansa.core.patterns.progress import AssessedProgress, PooledProgress
from hansa.core.pipeline import Projection, Stage, stages
from hansa.core.pipeline_typing import list_accuracy_warnings
from hansa.core.privacy.claim import DPClaim
from hansa.core.privacy.construction import Construction
from hansa.core.privacy.events import Mechanism
from hansa.core.privacy.facts import Fact
from hansa.core.privacy.threat_model import Situation
from hansa.core.protocol import OBSERVER, Aggregation, Progress, Protocol, Role, get_protocol_facts
from hansa.core.query_facts.lookup import get_query_facts
from hansa.core.tensor import Tensor
from hansa.core.terms import Terms
from hansa.core.update import UNREACHED_CLIP_NORM
from hansa.plan import Plan, plain
from hansa.plan.exported_learner import find_original_learner
from hansa.plan.preparation import get_group_column
from hansa.privacy.budget import accounting_terms
from hansa.privacy.claims import list_claims, needs_client_metrics
from hansa.privacy.exposure import TWO_SITES, describe_exposure, has_plugin_query
from hansa.privacy.extra_tensors import describe_extras, describe_message, find_payload
from hansa.privacy.guarantee_text import (
    describe_coalitions,
    describe_guarantee,
    describe_visibility,
    list_guarantee_facts,
    list_visibility_facts,
    qualify_claims,
)
from hansa.privacy.lineage import (
    make_unknown,
    select_data_inputs,
)
from hansa.privacy.message_contents import MessageContents, get_declared
from hansa.privacy.noise_to_signal import describe_excess_noise
from hansa.privacy.statement_record import Disclosure as Disclosure  # noqa: PLC0414 - also imported from here
from hansa.privacy.statement_record import Statement as Statement  # noqa: PLC0414 - also imported from here
from hansa.privacy.statement_record import render_exposure
from hansa.privacy.threat_models import find_threat_model

_EXACT_METRICS: Final = "Clients report exact metrics and counts of their test rows, which no epsilon covers."
_NO_MODEL_UPDATE: Final = "has no effect on the extra tensors, and the parties send no model update"
_NO_CLIPPING: Final = "has no effect here: its norm stands for no clipping"
_BUNDLED_CODE: Final = (
    "The code bundle {} reads each party's data, and can do whatever that party's launcher allows, such as using the"
    " network. Clipping, noise and secure aggregation run outside it and cover the update that it returns. They do not"
    " cover its metrics, its timing or its failures, nor anything that it sends by itself or reads from the node's home."
)
_BUNDLE_ASSUMPTION: Final = "This assumes that the code bundle releases data only through its update"
_CALIBRATION: Final = (
    "For calibration_error, each party sends the evaluating server the rows, events and summed predictions of ten bins of"
    " risk, and the run's owner gets their sum. A bin with one row shows that row's class and score."
)
_SITE_METRICS: Final = "The submitter gets each site's metrics by name. An owner consents by approving the run, or with per_site_output = true."
_GROUPS: Final = (
    "At a site that names no person column, built-in learners count all rows with one value of {!r} as one record. That"
    " protects a person only if the column identifies people, and a few large groups leave little to learn from."
)
_VERTICAL_COHORT: Final = (
    "each party applies the criteria on its own columns before the PSI, so the others learn that every person in the"
    " intersection meets them. A party that knows the intersection without a criterion also learns who does not."
)
_HELD_OUT: Final = (
    "This run is one of a cross-validation, and replaces the parties' own train/test split. Over all runs, every row is"
    " trained on and evaluated. Each party's metrics reach the server in the clear, also with secure aggregation."
)
_TOTALS: Final = (
    "; its test scores as histograms by class, or its summed errors, within a secure sum or else in groups of min_rows"
)
_HISTOGRAMS: Final = (
    "For pooled_roc_auc, each party sends the evaluating server its test rows' counts by class, prediction and score bin,"
    " and the run's owner gets their sum. A count of 1 shows one row's class and approximate score."
)


def statement(plan: Plan, population: int | None = None, sizes: Collection[int] = ()) -> Statement:
    """Build the privacy statement of ``plan`` from the declarations of its protocol, learner and stages.

    Args:
        plan: the plan.
        population: the number of parties that own data, if known. Client-level epsilon depends on it.
        sizes: each party's number of training examples, if known. Example-level epsilon depends on them.

    >>> from hansa import FedAvg
    >>> from hansa.learners import Softmax
    >>> from hansa.aggregation import mean
    >>> first = statement(Plan(FedAvg(rounds=5, cohort=10), Softmax(), mean())).disclosures[0]
    >>> first.receiver, first.discloses
    ('server', "one party's model update, its number of examples and its training metrics")
    """
    plan = plan.for_parties(population)
    terms = accounting_terms(plan.protocol.terms(), plan.aggregation)
    pipeline = _list_stages(plan)
    claims = list_claims(plan, population, sizes)
    roles = plan.protocol.roles(plan.learner, plan.aggregation)

    payload = find_payload(roles)
    cohort = _count_cohort(plan, population)
    facts = tuple(_list_facts(plan, pipeline, claims, payload))

    sentences = [describe_guarantee(plan, terms, pipeline, claims, population, sizes), *qualify_claims(claims)]
    if plan.bundles_learner and "protects" in facts:
        sentences.append(_BUNDLE_ASSUMPTION)

    leaks, remedy = describe_exposure(plan, claims, cohort)
    result = Statement(
        method=_summarize(plan.protocol, "protocols"),
        model=_summarize_learner(plan) if "learner" in plan.protocol.uses else "",
        disclosures=_list_disclosures(plan, roles, facts),
        protections=_list_protections(plan, pipeline, population, payload),
        guarantee=". ".join(sentences),
        threats=(*_list_threat_models(plan, pipeline, cohort), *render_exposure(leaks, remedy)),
        settings=plain(plan, defaults=True),
        dp=claims,
        visibility=describe_visibility(plan, pipeline, claims),
        warnings=_list_warnings(plan, pipeline, terms),
        constructions=_list_constructions(plan, population),
        facts=facts,
        leaks=tuple(leaks),
        leak_remedy=remedy,
        two_site_leaks=(TWO_SITES,) if TWO_SITES in leaks else (),
        idle_protections=tuple(index for index, stage in enumerate(pipeline) if _is_idle(plan, stage, payload)),
    )

    # The plan only names its inputs; a runtime that knows their origin replaces these.
    inputs = [make_unknown(reference) for reference in select_data_inputs(plan.inputs).values()]
    return _flag_toy_keys(result, plan).with_lineage(inputs, fingerprints=())


def _list_facts(
    plan: Plan, pipeline: Sequence[Any], claims: Sequence[DPClaim], payload: Payload | None
) -> Iterator[Fact]:
    """Yield the facts that hold for a plan, whose stages are ``pipeline`` and whose clients contribute ``payload``."""
    yield from list_guarantee_facts(plan, pipeline)
    yield from list_visibility_facts(plan, pipeline, claims)

    if payload is not None and payload.extras:
        yield "sends_extras"
    if payload is not None and not payload.has_model:
        yield "omits_model"
    if _asks_for_exact_metrics(plan):
        yield "asks_for_exact_metrics"

    analyses = [analysis for analysis, _ in plan.protocol.list_analyses(plan.aggregation)]
    if any(map(has_plugin_query, (plan.protocol, *analyses))):
        yield "has_plugin_query"


def _asks_for_exact_metrics(plan: Plan) -> bool:
    return bool(plan.dp_unit) and "learner" in plan.protocol.uses and needs_client_metrics(plan)


def list_prominent_threats(plan: Plan, population: int | None) -> list[str]:
    """Return those of the statement's threat models that even a summary must show."""
    plan = plan.for_parties(population)
    return _list_threat_models(plan, _list_stages(plan), _count_cohort(plan, population), only_prominent=True)


def _list_threat_models(
    plan: Plan, pipeline: Sequence[Any], cohort: int | None, *, only_prominent: bool = False
) -> list[str]:
    """Return the threat models of the protocol, its queries and its stages, except those that exact sums bypass."""
    # The threat models of clipping and noise assume a trusted server. In a fleet, the aggregation's replaces them.
    has_devices = plan.protocol.terms().has_devices
    described_stages = [stage for stage in pipeline if isinstance(stage, Aggregation) or not has_devices]
    if _has_fixed_point_sums(plan):
        described_stages = [stage for stage in described_stages if not stage.is_idle_on_sums]

    threats: list[str] = []
    for component in (plan.protocol, plan.protocol.question, *_list_query_components(plan), *described_stages):
        situation = Situation(component, plan.learner, plan.aggregation.is_secure, cohort, plan.bundles_learner)
        threats += find_threat_model(component, situation=situation, only_prominent=only_prominent)
    return list(dict.fromkeys(threats))


def _is_idle(plan: Plan, stage: Any, payload: Payload | None) -> bool:
    """Return whether a stage does nothing in a plan."""
    return _gets_no_update(stage, payload) or (_has_fixed_point_sums(plan) and stage.is_idle_on_sums)


def _gets_no_update(stage: Any, payload: Payload | None) -> bool:
    """Return whether a stage has nothing to act on: the parties send only extra tensors, and it is not a secure sum."""
    is_secure_sum = isinstance(stage, Aggregation) and stage.is_secure
    return payload is not None and not payload.has_model and not is_secure_sum


def _list_query_components(plan: Plan) -> list[object]:
    """Return each analysis that the plan's driver may run, and every query that runs as part of an analysis."""
    components: list[object] = list(get_protocol_facts(plan.protocol).analysis.list_subqueries())
    for analysis, _ in plan.protocol.list_analyses(plan.aggregation):
        components += [analysis, analysis.question, *get_protocol_facts(analysis).analysis.list_subqueries()]
    return components


def _list_constructions(plan: Plan, population: int | None) -> tuple[Construction, ...]:
    """Return the constructions that apply with this many parties; all of the plan's if their number is unknown."""
    if not population and plan.data:
        population = plan.data.population
    if not population:
        return tuple(plan.constructions)
    return tuple(construction for construction in plan.constructions if population >= construction.min_parties)


def _has_fixed_point_sums(plan: Plan) -> bool:
    """Return whether the parties send exact sums under secure aggregation, which clipping leaves as they are."""
    has_noise = any(isinstance(stage, Mechanism) for stage in _list_stages(plan))
    return plan.protocol.sums and plan.aggregation.is_secure and not has_noise


def _list_protections(
    plan: Plan, pipeline: Sequence[Any], population: int | None, payload: Payload | None
) -> tuple[tuple[str, str], ...]:
    """Return the name of each stage, and what it does to an update; then the same for each extra tensor."""
    protections = []
    for stage in pipeline:
        template = stage.effect
        if _has_fixed_point_sums(plan) and stage.effect_on_sums:
            template = stage.effect_on_sums
        if plan.protocol.terms().has_devices and isinstance(stage, Stage) and stage.effect_on_fleet:
            template = stage.effect_on_fleet

        name = schema.type_name(type(stage)) or type(stage).__name__
        settings = _format_settings(stage)
        if settings.get("clip_norm") == UNREACHED_CLIP_NORM:
            template = _NO_CLIPPING

        facts = get_stage_facts(stage)
        if facts.describe_collusion is not None:
            settings["collusion"] = facts.describe_collusion(_count_cohort(plan, population))
        if facts.describe_estimation is not None:
            settings["estimation"] = facts.describe_estimation()

        effect = template.format(**settings)
        if _gets_no_update(stage, payload):
            effect = _NO_MODEL_UPDATE
        elif payload is None or payload.has_model:
            effect += _describe_fidelity(plan, stage, population)
        protections.append((name, effect or "this stage does not describe its effect"))

    if payload is not None:
        protections += describe_extras(payload, plan.aggregation.is_secure)

    return tuple(protections)


def _list_warnings(plan: Plan, pipeline: Sequence[Any], terms: Terms) -> tuple[str, ...]:
    """Return what a user should read before running the plan, whose aggregation stages are ``pipeline``."""
    warnings = []
    if plan.bundles_learner:
        warnings.append(_BUNDLED_CODE.format(plan.code))
    if plan.protocol.coalitions is not None:
        warnings.append(describe_coalitions(plan))
    for component in (plan.protocol, *_list_query_components(plan)):
        if isinstance(component, Protocol):
            warnings.extend(component.privacy_warnings)
        else:
            warnings.extend(get_query_facts(component).privacy_warnings)
    for stage in pipeline:
        warnings.extend(get_stage_facts(stage).privacy_warnings)
    warnings.extend(list_accuracy_warnings(plan.aggregation))
    if plan.sends_histograms:
        warnings.append(_HISTOGRAMS)
    if plan.sends_calibration:
        warnings.append(_CALIBRATION)
    if plan.held_out is not None:
        warnings.append(_HELD_OUT)
    if plan.study.is_vertical and plan.study.cohort:
        warnings.append(_VERTICAL_COHORT)
    if plan.dp_unit == "example" and get_group_column(plan):
        warnings.append(_GROUPS.format(get_group_column(plan)))
    if plan.shows_site_metrics:
        warnings.append(_SITE_METRICS)

    excess_noise = describe_excess_noise(pipeline, terms.cohort, has_devices=terms.has_devices)
    if excess_noise:
        warnings.append(f"{excess_noise}.")
    if _asks_for_exact_metrics(plan):
        warnings.append(_EXACT_METRICS)

    return tuple(dict.fromkeys(warnings))


def _flag_toy_keys(result: Statement, plan: Plan) -> Statement:
    """Withdraw the claims that rest on encryption, if the plan has toy keys."""
    key_level = get_protocol_facts(plan.protocol).key_level
    if key_level is None:
        return result
    setting, level = key_level
    if level != "toy":
        return result

    guarantee = "none. With toy keys the encryption protects nothing"
    if plan.protocol.promise:
        guarantee += f". {plan.protocol.promise}"

    warning = (
        f'{setting} = "toy" uses insecure 768-bit keys, for tests only. Whoever receives a ciphertext can break its'
        " key and read the labels, gradients or features in it."
    )
    return msgspec.structs.replace(
        result,
        guarantee=guarantee,
        facts=("has_toy_keys", *(fact for fact in result.facts or () if fact not in ("protects", "denies_dp"))),
        threats=("With toy keys, nothing below that relies on encryption holds.", *result.threats),
        warnings=(warning, *result.warnings),
    )


def disclosed(kind: type[Message], plan: Plan, *, payload: Payload | None = None) -> str:
    """Return what the receiver learns from a message class under ``plan``, whose clients contribute ``payload``."""
    if _sends_totals(kind, plan):
        return f"{kind.discloses}{_TOTALS}"

    # A message class describes its content as a model update. The rest replaces that by what this plan's clients send.
    if payload is not None:
        return describe_message(kind.discloses, payload)

    has_driver_queries = bool(plan.protocol.list_analyses(plan.aggregation))
    if has_driver_queries and "learner" in plan.protocol.uses:
        return kind.discloses.replace("model update", "model update or local sums for a query")
    if plan.protocol.sums or has_driver_queries:  # a query's sums come without a weight or metrics
        return re.sub("model update(, its number of examples and its training metrics)?", "local sums", kind.discloses)
    return kind.discloses.replace("model update", plan.protocol.contributes)


def _sends_totals(kind: type[Message], plan: Plan) -> bool:
    """Return whether a message class carries a party's test metrics, which come with score totals under this plan."""
    if get_declared(kind, "content_kind") != "test metrics":
        return False
    if plan.dp_unit or plan.protocol.driver:
        return False

    evaluation = get_protocol_facts(plan.protocol).evaluation
    pools_scores = evaluation is not None and evaluation.pools_scores
    return pools_scores or asks_for_totals(get_learner_facts(plan.learner).metrics)


def models_in(kind: type[Message], plan: Plan) -> int:
    """Return the minimum number of model-sized vectors in a message of this class."""
    if "learner" not in plan.protocol.uses or plan.protocol.sums:
        return 0
    if kind in plan.aggregation.messages and any(isinstance(stage, Projection) for stage in _list_stages(plan)):
        return 0
    return sum(hint in (Tensor, Params) for hint in _get_field_types(kind))


@lru_cache(maxsize=1024)
def _get_field_types(kind: Hashable) -> tuple[Any, ...]:
    """Return the field types of a message class."""
    return tuple(typing.get_type_hints(kind).values())


def _summarize_learner(plan: Plan) -> str:
    """Summarize the plan's learner, or the built-in one whose model was exported for devices, without importing that."""
    original = find_original_learner(plain(plan)) or {}
    name = str(original.get("name"))
    if name not in registry.BUILT_IN["learners"]:
        return _summarize(plan.learner, "learners")

    _, _, class_name = registry.BUILT_IN["learners"][name].partition(":")
    _, summary = catalog.describe("learners")[name]
    return f"{class_name}: {summary}"


def _summarize(part: Any, group: str) -> str:
    """Return a component's class name and its summary in the catalog or, for a user's own class, in its docstring.

    >>> from hansa.learners import Softmax
    >>> _summarize(Softmax(), "learners")
    'Softmax: Multinomial logistic regression'
    """
    name = type(part).__name__
    registered = schema.type_name(type(part)) or ""

    _, summary = catalog.describe(group).get(registered, ("", ""))
    summary = summary or _summarize_docstring(type(part))
    if name in summary:
        return summary
    return f"{name}: {summary}" if summary else name


def _summarize_docstring(kind: type) -> str:
    """Return the first paragraph of a class's docstring, up to the last whole clause before any code."""
    first_paragraph, _, _ = (inspect.getdoc(kind) or "").partition("\n\n")
    summary, code_marker, _ = " ".join(first_paragraph.split()).partition("``")
    if code_marker:
        clause_end = max(summary.rfind(mark) for mark in ":;.,")
        summary = summary[: clause_end + 1]
    return summary.rstrip(":;., ")


def _list_stages(plan: Plan) -> Sequence[Any]:
    """Return the plan's aggregation stages; none if its protocol does not aggregate."""
    return stages(plan.aggregation) if "aggregation" in plan.protocol.uses else []


def _count_cohort(plan: Plan, population: int | None) -> int | None:
    """Return the number of parties in a sum; None if it is not known."""
    # In a hierarchy the secure sums are those of the regions, several of which make up one server round.
    leaf_means = get_protocol_facts(plan.protocol).leaf_means
    if leaf_means is not None:
        parties_per_region, _ = leaf_means
        return parties_per_region

    terms = plan.protocol.terms()
    if terms.named is not None:
        return len(terms.named)
    if terms.cohort:
        return terms.cohort
    if not population:
        return population
    return population - (terms.held_out or 0)


def _describe_fidelity(plan: Plan, stage: Any, population: int | None) -> str:
    """Return sentences on how a secure sum differs from ``mean()``; empty for other stages and for exact sums."""
    facts = get_stage_facts(stage)
    if plan.protocol.sums or facts.describe_rounding is None:
        return ""

    all_stages = stages(plan.aggregation)
    cohort = _count_cohort(plan, population)
    _, means_per_region = get_protocol_facts(plan.protocol).leaf_means or (None, 0)
    preceding_stages = all_stages[: all_stages.index(stage)]
    rounding = facts.describe_rounding(cohort, preceding_stages)
    if rounding and means_per_region:
        rounding += (
            f". That covers every region's mean; a server round adds up {means_per_region} of them per region, and the weighted"
            " means of the higher levels do not enlarge the error"
        )

    sentences = rounding, facts.weighting
    return "".join(f". {text[0].upper()}{text[1:]}" for text in sentences if text)


def _list_disclosures(plan: Plan, roles: Mapping[str, Role], facts: Collection[Fact]) -> tuple[Disclosure, ...]:
    """Return what each role, and the run's owner, learns from each class of message that it receives."""
    payload = find_payload(roles)
    omits_model = payload is not None and not payload.has_model
    sends_totals = any(_sends_totals(kind, plan) for role in roles.values() for kind in role.receives)
    contents = MessageContents(
        plan,
        payload,
        has_noisy_updates="senders_add_noise" in facts,
        has_exact_metrics=not plan.dp_unit or "asks_for_exact_metrics" in facts,
        has_score_totals=sends_totals or plan.sends_histograms or plan.sends_calibration,
    )

    disclosures = []
    for name, role in roles.items():
        for kind, senders in role.receives.items():
            sender_names = [f"other {sender}s" if sender == name else sender for sender in senders]
            disclosure = Disclosure(
                receiver=name,
                senders=" or ".join(sender_names),
                message=kind.__name__,
                discloses=disclosed(kind, plan, payload=payload),
                models=0 if omits_model else models_in(kind, plan),
                several=role.multi_party,
                tag=kind.tag,
                small=not _has_tensors(kind),
                sender_roles=tuple(senders),
                content_kind=get_declared(kind, "content_kind"),
                contents=contents.of(kind, role, senders),
                is_masked=get_declared(kind, "summand_form") == "masked",
            )
            disclosures.append(disclosure)

    # The run's owner receives the progress reports of the roles that drive the run.
    reporters = tuple(name for name, role in roles.items() if role.starts and role.reports)
    reports: list[type[Progress]] = [Progress]
    if plan.sends_histograms:
        reports.append(PooledProgress)
    if sends_totals or _assesses_model(plan, has_guest="guest" in roles):
        reports.append(AssessedProgress)

    for report in reports:
        disclosure = Disclosure(
            receiver=OBSERVER,
            senders=" or ".join(reporters),
            message=report.__name__,
            discloses=report.discloses,
            models=0,
            tag=report.tag,
            sender_roles=reporters,
            content_kind=report.content_kind,
            contents=report.plain_contents,
        )
        disclosures.append(disclosure)

    return tuple(disclosures)


def _assesses_model(plan: Plan, has_guest: bool) -> bool:
    """Return whether a run is assessed without score totals: on a finished model, with noise, or on a guest's labels."""
    facts = get_protocol_facts(plan.protocol)
    if not has_guest:
        return facts.scored_model is not None or facts.noised_evaluation is not None

    vertical = facts.vertical
    return vertical.uses_labels and (vertical.test_fraction is not None or "model" in plan.inputs)


def _has_tensors(kind: type[Message]) -> bool:
    """Return whether any field of a message class mentions a tensor or a model, also inside a container."""
    hints = [str(hint) for hint in _get_field_types(kind)]
    return any(Tensor.__name__ in hint or Params.__name__ in hint for hint in hints)


def _format_settings(stage: Any) -> dict[str, Any]:
    """Return a stage's settings for its ``effect`` template, with tables, nested stages and None as text."""
    # A template may also name a class variable, which `dataclasses.fields` would omit.
    declared = stage.__dataclass_fields__ if is_dataclass(stage) else {}
    return {name: _format_value(getattr(stage, name)) for name in declared}


def _format_value(value: Any) -> Any:
    if isinstance(value, Stage):
        table = schema.write(value)
        del table["name"]
        return f"{schema.display_name(type(value))} ({_format_value(table)})"

    if isinstance(value, Mapping):
        return ", ".join(f"{key} = {item}" for key, item in value.items())
    return "none" if value is None else value
