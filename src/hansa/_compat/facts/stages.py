"""Derives :class:`StageFacts` from the attributes by which stages declared them up to 0.5.0."""

from __future__ import annotations

from collections.abc import Mapping

from hansa._compat.declarations import defines
from hansa.core.capabilities.lookup import ADAPT_STAGE_FACTS
from hansa.core.capabilities.stage_facts import StageFacts
from hansa.core.introspection import find_declaration


def adapt_stage_facts(stage: object) -> StageFacts:
    """Return the record of another package's stage. One that it only inherits would miss the attributes that it adds."""
    declared = find_declaration(stage, "facts", StageFacts) if defines(stage, "facts") else None
    if declared is not None:
        return declared

    return StageFacts(
        name=getattr(stage, "called", ""),
        min_parties=getattr(stage, "min_parties", 0),
        allows_two_parties=getattr(stage, "two_parties", None),
        layer_groups=getattr(stage, "layer_groups", ()),
        sparsifies=getattr(stage, "sparsifies", False),
        is_biased=getattr(stage, "biased", False),
        max_weight=getattr(stage, "max_weight", None),
        has_listed_weights=isinstance(getattr(stage, "weights", None), Mapping),
        follows_algorithm=getattr(stage, "follows_algorithm", False),
        weighting=getattr(stage, "weighting", ""),
        constructions=getattr(stage, "constructions", None),
        privacy_warnings=getattr(stage, "privacy_warnings", ()),
        rejects_noise=getattr(stage, "noise_hint", ""),
        estimation_rounds=getattr(stage, "estimation_rounds", 0),
        compute_noise_variance=getattr(stage, "compute_noise_variance", None),
        make_plaintext_input=getattr(stage, "make_plaintext_input", None),
        describe_collusion=getattr(stage, "describe_collusion", None),
        describe_estimation=getattr(stage, "describe_estimation", None),
        describe_rounding=getattr(stage, "describe_rounding", None),
        note_estimate=getattr(stage, "note_estimate", None),
        warn_after=getattr(stage, "warn_after", None),
        warn_of_size=getattr(stage, "warn_of_size", None),
    )


ADAPT_STAGE_FACTS.provide(adapt_stage_facts)
