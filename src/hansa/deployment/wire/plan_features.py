"""The wire features that a plan needs of every machine of its run."""

from __future__ import annotations

from collections.abc import Iterator

from hansa._compat.wire.changed_rules import list_changed_rules
from hansa.core.capabilities import get_learner_facts, get_stage_facts
from hansa.core.introspection import get_field_values
from hansa.core.learner import uses_dp_sgd
from hansa.core.pipeline import stages
from hansa.core.protocol.lookup import get_protocol_facts
from hansa.core.row_keys import SITE_AND_CONTENT
from hansa.core.wire_features import WireFeature, find_min_protocol
from hansa.plan import Plan
from hansa.plan.preparation import AUTO, BENDS, get_group_column, get_stated_options, has_split_key, is_vertical
from hansa.plan.queries import list_query_criteria
from hansa.plan.role_options import list_source_options
from hansa.plan.stated_source import find_stated_source


def find_wire_needs(plan: Plan) -> tuple[int, tuple[str, ...]]:
    """Return the oldest wire protocol whose machines run a plan correctly, and the names of the features that it needs."""
    features = {*_list_used_features(plan), *list_changed_rules(plan)}

    min_protocol = find_min_protocol(features)
    if "aggregation" in plan.protocol.uses:  # a plugin has no entry in the table, so it may state a version
        min_protocol = max(min_protocol, plan.aggregation.min_protocol)

    return min_protocol, tuple(sorted(feature.name for feature in features))


def _list_used_features(plan: Plan) -> Iterator[WireFeature]:
    """Yield the features that the plan's own tables and its components ask for."""
    protocol = plan.protocol
    source = find_stated_source(plan)
    is_bundled_model = get_learner_facts(plan.learner).bundled_table is not None
    scores_finished_model = get_protocol_facts(protocol).scored_model is not None
    is_used = {
        WireFeature.SOURCE_OPTIONS: source is not None and source.prepares_other_data,
        WireFeature.CODE_BUNDLES: bool(plan.code),
        WireFeature.PRIVATE_BUNDLES: is_bundled_model and uses_dp_sgd(plan.learner),
        WireFeature.CHECKPOINTS: bool(plan.checkpoints),
        WireFeature.DRIVERS: bool(protocol.driver),
        WireFeature.DEFINITIONS: bool(plan.study),
        WireFeature.QUERY_CRITERIA: bool(list_query_criteria(plan)),
        WireFeature.SEVERAL_TARGETS: bool(plan.targets),
        WireFeature.PENALTY_CHOICE: bool(get_learner_facts(plan.learner).penalties),
        WireFeature.LABELS: bool(plan.labels),
        WireFeature.EMBEDDINGS: bool(plan.embeddings),
        WireFeature.WHOLE_EMBEDDINGS: plan.study.embed_whole,
        WireFeature.HELD_OUT_DATA: plan.held_out is not None,
        WireFeature.CALIBRATION: plan.sends_calibration,
        WireFeature.LINKED_TABLES: any(variable.link for variable in plan.study.variables),
        WireFeature.ROLE_OPTIONS: _has_role_options(plan),
        WireFeature.GROUPS_AS_PERSONS: bool(get_group_column(plan)),
        WireFeature.SPLIT_KEYS: has_split_key(plan) or _get_psi_setting(plan, "split_key") == AUTO,
        WireFeature.SITE_KEYS: plan.preparation.get("split_key") == SITE_AND_CONTENT,
        WireFeature.REPEATED_IDS: _get_psi_setting(plan, "duplicates") == "guest",
        WireFeature.ROLE_FEATURES: "features" in _list_role_options(plan),
        WireFeature.POSITIVE_CLASS: "positive_class" in {*get_stated_options(plan), *_list_role_options(plan)},
        WireFeature.DECLARED_DATES: "dates" in plan.preparation,
        WireFeature.BENDS: BENDS in plan.preparation,
        WireFeature.NOISED_EVALUATION: get_protocol_facts(protocol).noised_evaluation is not None,
        WireFeature.BANDED_EVALUATION: scores_finished_model and plan.aggregation.is_secure,
        WireFeature.PRIVATE_SETUP: plan.private_setup is not None,
        WireFeature.COALITIONS: protocol.coalitions is not None,
    }
    yield from (feature for feature in is_used if is_used[feature])
    yield from get_protocol_facts(protocol).wire_features

    if "aggregation" in protocol.uses:
        for stage in stages(plan.aggregation):
            yield from get_stage_facts(stage).wire_features


def _get_psi_setting(plan: Plan, name: str) -> object:
    """Return a setting of the plan's PSI; None if it has none."""
    settings = get_field_values(plan.protocol)
    if "align" in settings:
        settings = get_field_values(settings["align"])
    return settings.get(name)


def _has_role_options(plan: Plan) -> bool:
    """Return whether a vertical plan has options that an older node would ignore. Such a node binds its ids and target."""
    return not _list_role_options(plan) <= {"ids", "target"}


def _list_role_options(plan: Plan) -> set[str]:
    """Return the names of the options that a vertical plan states for any party; none for another kind of plan."""
    if not is_vertical(plan.protocol):
        return set()

    stated = {option for option, value in plan.preparation.items() if value != AUTO}
    if plan.data is not None:
        for role in plan.data.roles:
            stated.update(*list_source_options(vars(plan.data), role).values())
    return stated
