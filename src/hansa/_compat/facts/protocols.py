"""The attributes by which protocols described themselves up to 0.5.0, before ``facts``."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from hansa.core.introspection import find_declaration, get_field_values
from hansa.core.privacy.construction import KEY_LEVELS, KeyLevel
from hansa.core.protocol.facts import (
    AnalysisFacts,
    BatchFacts,
    EvaluationFacts,
    FleetFacts,
    NoiseFacts,
    ProtocolFacts,
    VerticalFacts,
)
from hansa.core.protocol.lookup import ADAPT_PROTOCOL_FACTS


def adapt_protocol_facts(protocol: Any) -> ProtocolFacts:
    """Return the record of another package's protocol: the one that it declares, or else one from its attributes."""
    definers = [kind for kind in type(protocol).__mro__ if "facts" in vars(kind)]
    built_in: list[Any] = [kind for kind in definers if kind.__module__.startswith("hansa.")]

    if definers != built_in:
        declared = find_declaration(protocol, "facts", ProtocolFacts)
        if declared is not None:
            return declared

    # The method is taken from the class, because a setting of the same name may hide it.
    inherited = built_in[0].facts(protocol) if built_in else ProtocolFacts()
    return derive_protocol_facts(protocol, inherited)


def derive_protocol_facts(protocol: Any, inherited: ProtocolFacts) -> ProtocolFacts:
    """Return the record of a protocol's built-in base class, with what the protocol's attributes say instead.

    A subclass may train in its own way, so it inherits no fact that would relax a node's checks.
    """
    stop: Any = getattr(protocol, "stop", None)
    quorums = [getattr(protocol, name, 1.0) for name in ("quorum", "edge_quorum")]

    constructions = inherited.constructions
    if hasattr(protocol, "constructions"):
        constructions = (*protocol.constructions, *(constructions or ()))

    return replace(
        inherited,
        lowest_quorum=min((quorum for quorum in quorums if isinstance(quorum, int | float)), default=1.0),
        cohort=get_field_values(protocol).get("cohort", inherited.cohort),
        over_selection=getattr(protocol, "over_selection", 1.0),
        leaf_means=getattr(protocol, "leaf_means", None),
        driver_rounds=getattr(protocol, "rounds", 0) if getattr(protocol, "driver", "") else 0,
        driver_evaluations=getattr(protocol, "evaluations", None) or 0,
        reads_source=getattr(protocol, "reads_source", False),
        reads_float64=getattr(protocol, "reads_float64", False),
        handles_gaps=getattr(protocol, "handles_gaps", False),
        batches=_derive_batches(protocol),
        trains_once=getattr(protocol, "local_models", False),
        party_learners=getattr(protocol, "learners", {}),
        model_inputs=getattr(protocol, "model_inputs", ""),
        evaluation=_derive_evaluation(getattr(protocol, "evaluation", None)),
        stopping_metric=getattr(stop, "metric", "") if getattr(stop, "ends", False) else "",
        needs_secure_sum=getattr(protocol, "needs_secure_sum", False),
        count_leaf_rows=getattr(protocol, "count_leaf_rows", None),
        noise=_derive_noise(protocol),
        constructions=constructions,
        key_level=_derive_key_level(protocol),
        analysis=_derive_analysis(protocol),
        vertical=_derive_vertical(protocol, inherited.vertical),
        fleet=FleetFacts(
            population=getattr(protocol, "population", ""),
            uses_dp=getattr(protocol, "differential_privacy", False),
            ships_preprocessing=getattr(protocol, "prefix", False),
        ),
    )


def _derive_batches(protocol: Any) -> BatchFacts | None:
    if not hasattr(protocol, "batch_size") and not hasattr(protocol, "minibatch_size"):
        return None

    settings = getattr(protocol, "__dataclass_fields__", {})
    size = protocol.batch_size if "batch_size" in settings else getattr(protocol, "minibatch_size", None)
    drops_last = "drop_last" in settings and bool(protocol.drop_last)
    return BatchFacts(size=size if isinstance(size, int) else None, drops_last=drops_last)


def _derive_evaluation(evaluation: Any) -> EvaluationFacts | None:
    if evaluation is None:
        return None

    comparison = getattr(evaluation, "compare", None)
    asks_for_more = getattr(evaluation, "parties", 0) and (getattr(evaluation, "parties_every", 0) or comparison)
    return EvaluationFacts(
        held_out=getattr(evaluation, "held_out", None),
        n_held_out=getattr(evaluation, "n_held_out", 0),
        asks_parties=bool(getattr(evaluation, "parties", 0)),
        needs_party_metrics=bool(getattr(evaluation, "held_out_clients", 0) or asks_for_more),
        compares_local_models=comparison is not None,
        finetuning=getattr(comparison, "finetuning", None),
    )


def _derive_noise(protocol: Any) -> NoiseFacts | None:
    if not hasattr(protocol, "record_level_dp") and not hasattr(protocol, "with_example_budget"):
        return None

    return NoiseFacts(
        budget=getattr(protocol, "record_level_dp", None),
        count_answers=getattr(protocol, "count_noisy_answers", None),
        with_budget=getattr(protocol, "with_example_budget", None),
    )


def _derive_key_level(protocol: Any) -> tuple[str, KeyLevel] | None:
    if getattr(protocol, "scheme", None) == "oblivious_transfer":
        return None

    for setting in ("security_level", "level", "encryption"):
        value = getattr(protocol, setting, None)
        for level in KEY_LEVELS:
            if isinstance(value, str) and value == level:  # the attribute may have any type
                return setting, level

    return None


def _derive_analysis(protocol: Any) -> AnalysisFacts:
    return AnalysisFacts(
        list_subqueries=lambda: getattr(protocol, "subqueries", ()),
        count_analyses=lambda: getattr(protocol, "analysis_count", 1),
        check_shard=getattr(protocol, "check_shard", None),
        outline_outputs=getattr(protocol, "outline_outputs", None),
        list_row_sets=getattr(protocol, "list_row_sets", None),
        list_refusal_warnings=getattr(protocol, "list_refusal_warnings", tuple),
    )


def _derive_vertical(protocol: Any, inherited: VerticalFacts) -> VerticalFacts:
    return replace(
        inherited,
        uses_labels=True,
        label_epsilon=getattr(protocol, "label_epsilon", None),
        test_fraction=getattr(protocol, "test", None),
        alignment=getattr(protocol, "align", None),
        review_ids=getattr(getattr(protocol, "align", protocol), "review_ids", None),
        share_reasons=getattr(protocol, "share_reasons", ()),
    )


ADAPT_PROTOCOL_FACTS.provide(adapt_protocol_facts)
