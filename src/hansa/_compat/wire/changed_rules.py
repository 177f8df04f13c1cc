"""The plans that a machine of an earlier release accepts, but computes by other rules.

These tests describe released code, so they know components by their stored names and released attributes.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any, Final

from hansa.config import schema
from hansa.core.capabilities import (
    Capabilities,
    get_capabilities,
    get_stage_requirements,
    get_update_tracking,
    list_overridden_settings,
    list_requirements,
)
from hansa.core.learner import Learner
from hansa.core.learner.script_reports import RunsScripts
from hansa.core.pipeline import ClientStage, stages
from hansa.core.site import uses_site
from hansa.core.wire_features import WireFeature
from hansa.plan import Plan

_CLUSTERINGS: Final = ("kmeans", "gaussian_mixture")
"""The queries whose search for initial clusters needs sums that 0.3.0 does not have."""

_REGRESSION_PROTOCOLS: Final = frozenset({"vertical_regression", "shared_regression"})
"""The vertical linear models, by their stored names."""

_REWEIGHTED_PROTOCOLS: Final = frozenset(("adabest", "fedbn", "fedrep", "ifca", "perfedavg"))
"""The algorithms whose clients reported their numbers of examples as weights up to 0.3.0, and now report equal weights."""
_LEARNER_RUN_PROTOCOLS: Final = frozenset(("fedlc", "fedsam", "moon", "perfedavg", "pfedme"))
"""The algorithms that ran their own steps or edited the model's weights up to 0.3.0, and now leave that to the learner."""


def list_changed_rules(plan: Plan) -> Iterator[WireFeature]:
    """Yield the features without which a machine might compute other results for the plan than a current one."""
    yield from _list_changes_since_0_2(plan)
    yield from _list_changes_since_0_3(plan)

    if _name(plan.protocol) == "transfer_learning":  # 0.4.0 trained a network, with other messages
        yield WireFeature.TRANSFER_LEARNING


def _list_changes_since_0_2(plan: Plan) -> Iterator[WireFeature]:
    protocol = plan.protocol

    # A guest of 0.2.0 reports metrics of its true test labels, which would void the claim.
    if any(claim.unit == "label" for claim in protocol.dp_claims):
        yield WireFeature.LABEL_PROTECTION

    # Release 0.2.0 fingerprints a LoRA base in another way, and trains without its dropout.
    if "learner" in protocol.uses and _name(getattr(plan.learner, "model", None)) == "lora":
        yield WireFeature.LORA

    # A node of 0.2.0 answers a query from imputed, scaled float32 features.
    if protocol.question is not None:
        yield WireFeature.ANALYTICS


def _list_changes_since_0_3(plan: Plan) -> Iterator[WireFeature]:
    name = _name(plan.protocol)
    if name in _REWEIGHTED_PROTOCOLS and _uses_reported_weights(plan):
        yield WireFeature.EQUAL_CLIENT_WEIGHTS
    if (name in _LEARNER_RUN_PROTOCOLS and _trained_differently_before(plan)) or _ignored_a_setting_before(plan):
        yield WireFeature.CORRECTED_SETTINGS
    if isinstance(plan.learner, RunsScripts) and plan.protocol.allowance is not None:  # it refused the final model
        yield WireFeature.PRIVATE_SCRIPTS

    if name == "information_value":  # it judged a categorical column by its indicators
        yield WireFeature.CATEGORICAL_BINNING
    if name in _REGRESSION_PROTOCOLS and getattr(plan.protocol, "family", "") == "logistic":  # it approximated the loss
        yield WireFeature.EXACT_LOGISTIC_LOSS

    has_clustering = any(_name(query) in _CLUSTERINGS for query in getattr(plan.protocol, "subqueries", ()))
    checks_outputs = getattr(plan.protocol, "checks_outputs", None)  # 0.3.0 had no output checker
    if has_clustering or (checks_outputs is not None and checks_outputs(plan.aggregation)):
        yield WireFeature.CHECKED_QUERIES

    if "aggregation" in plan.protocol.uses and (
        _state_follows_stages(plan) or _prunes_several_vectors(plan) or _broadcast_keeps_frozen_tensors(plan)
    ):
        yield WireFeature.ALGORITHM_AWARE_STAGES


def _ignored_a_setting_before(plan: Plan) -> bool:
    """Return whether a party of 0.3.0 would silently drop a setting of this plan that now takes effect."""
    protocol: Any = plan.protocol
    name = _name(protocol)
    if name in ("fedmd", "feddf", "fedgkt"):
        return bool(protocol.distillation.optimizer.describe().schedule_unit == "rounds")
    if protocol.terms().held_out:  # boosting trained on its held-out clients
        return True
    if name == "column_selection":  # it was fitted on the test rows too
        return True
    if getattr(getattr(protocol, "align", protocol), "split", None) is not None:
        return True
    if name == "cross_site":
        return bool(getattr(plan.learner, "keeps_statistics", False))
    return name == "fedex" and uses_site(plan.learner)  # its training split had no site, so the learner lost its state


def _trained_differently_before(plan: Plan) -> bool:
    """Return whether a party of 0.3.0 might silently train otherwise, under one of :data:`_LEARNER_RUN_PROTOCOLS`."""
    capabilities = get_capabilities(plan.learner)
    if _name(plan.protocol) == "fedlc":
        return _shifted_biases_differed(plan.learner, capabilities)

    # It ignored the dropout that the user's own model may have, and the learner's settings apart from the optimizer.
    overridden = list_overridden_settings(list_requirements(plan.protocol), capabilities)
    ignored = set()
    for name, setting in capabilities.settings.items():
        protocol_value = getattr(
            plan.protocol, name, setting.value
        )  # a learner of another package has its own defaults
        if not setting.is_default or setting.value != protocol_value:
            ignored.add(name)

    has_own_model = hasattr(getattr(plan.learner, "head", plan.learner), "model")
    return has_own_model or bool(ignored - {"optimizer", *overridden})


def _shifted_biases_differed(learner: Learner, capabilities: Capabilities) -> bool:
    """Return whether FedLC of 0.3.0, which trained from the received model with shifted biases, might give another result."""
    # That starting point replaced the tensors and running statistics that a party keeps for itself.
    keeps_tensors = capabilities.has_local_tensors or getattr(learner, "keeps_statistics", False)
    # The weight decay of the user's own optimizer, and label smoothing, acted on the classes that a party lacks.
    has_own_optimizer = capabilities.optimizer is None
    has_own_loss = getattr(getattr(learner, "head", learner), "loss", "cross_entropy") != "cross_entropy"
    return keeps_tensors or has_own_optimizer or has_own_loss


def _state_follows_stages(plan: Plan) -> bool:
    """Return whether a stage changes what clients store. Up to 0.3.0 they derived their state from the unaltered update."""
    tracking = get_update_tracking(list_requirements(plan.protocol))
    if tracking is None:
        return False

    followed = ("known", "delayed") if tracking.replaces_error_feedback else ("known",)
    client_stages = [stage for stage in stages(plan.aggregation) if isinstance(stage, ClientStage)]
    return any(get_stage_requirements(stage).update_handling.effect in followed for stage in client_stages)


def _prunes_several_vectors(plan: Plan) -> bool:
    """Return whether Soteria gets an update of several vectors. Up to 0.3.0 it pruned only the first."""
    sends_several_vectors = _name(plan.protocol) in ("scaffold", "mimelite", "ifca")
    return sends_several_vectors and any(_name(stage) == "soteria" for stage in stages(plan.aggregation))


def _broadcast_keeps_frozen_tensors(plan: Plan) -> bool:
    """Return whether the compressed broadcast marks frozen tensors, which clients up to 0.3.0 would change nonetheless."""
    protocol: Any = plan.protocol
    if getattr(protocol, "broadcast", None) is None or not hasattr(protocol, "algorithm"):
        return False
    return get_capabilities(plan.learner).frozen_tensors is not None or protocol.algorithm(plan.learner).may_freeze


def _uses_reported_weights(plan: Plan) -> bool:
    """Return whether the aggregation applies the weights that clients report, and not weights of its own."""
    has_listed_weights = any(isinstance(getattr(stage, "weights", None), Mapping) for stage in stages(plan.aggregation))
    return not (plan.aggregation.uniform or has_listed_weights)


def _name(value: Any) -> str:
    """Return a component's registered name, or else the name of its class."""
    return schema.type_name(type(value)) or type(value).__name__
