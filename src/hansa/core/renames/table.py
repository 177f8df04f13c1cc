"""The former names of the extension API and of results. Programs rely on every entry, so none is ever edited or removed."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Final, final


@final
@dataclass(frozen=True)
class FormerNames:
    """The renames within a class and its subclasses, each from the standard name to the former one.

    Args:
        members: the renamed methods, properties and class variables.
        fields: the renamed fields of a dataclass or struct.
        parameters: the renamed parameters, by the standard name of their method.
    """

    members: Mapping[str, str] = field(default_factory=dict)
    fields: Mapping[str, str] = field(default_factory=dict)
    parameters: Mapping[str, Mapping[str, str]] = field(default_factory=dict)


# Learners

LEARNER: Final = FormerNames(
    members={
        "clients_per_batch": "chunk",
        "describe_warnings": "remark",
        "loss_and_grad": "loss_and_slope",
        "output_type": "scale",
        "privacy_event": "release",
        "representation_vjp": "pulled",
        "to_native": "restored",
        "to_state_dict": "complete",
        "with_frozen": "whole",
    },
    parameters={"representation_vjp": {"cotangent": "slope"}},
)
LOCAL_WORK: Final = FormerNames(
    fields={
        "gradient_correction": "linear",
        "initial_params": "start",
        "lr_scale": "learning_rate",
        "trainable": "trains",
    }
)
EXAMPLES: Final = FormerNames(members={"normalized_weights": "shares"})

# Protocols

ROLE: Final = FormerNames(
    fields={
        "multi_party": "several",
        "owns_data": "owns",
        "separate_from": "apart",
        "verifies_signatures_of": "vouched",
    }
)
TERMS: Final = FormerNames(
    members={"min_contributions": "fewest", "target_contributions": "wanted"},
    fields={"min_parties": "needs", "sampling": "drawing", "timeout": "wait"},
)
ALGORITHM: Final = FormerNames(
    fields={
        "broadcast_state": "shared",
        "commit_on_ack": "confirmed",
        "frozen_layers": "still",
        "has_single_client_coordinates": "apart",
        "init_server_state": "slots",
        "models_to_score": "judges",
        "personal_layers": "layers",
        "server_step": "step",
        "vectors_per_update": "width",
    }
)
CLIENT_ROUND: Final = FormerNames(fields={"client_state": "own", "pass_updates": "changes", "server_state": "shared"})

# Aggregation

STAGE: Final = FormerNames(
    members={"get_broadcast_settings": "tell", "is_stateful": "remembers", "ordering_hint": "needs"},
    parameters={
        "get_broadcast_settings": {"state": "memory"},
        "on_client": {"context": "turn", "state": "memory"},
        "on_server": {"context": "turn", "state": "memory"},
        "restore": {"state": "memory"},
    },
)
AGGREGATION: Final = FormerNames(
    members={
        "get_broadcast_settings": "tell",
        "is_secure": "hides",
        "is_stateful": "remembers",
        "needs_synchronous_rounds": "simultaneous",
    },
    parameters={
        "collect": {"request": "gathering", "state": "memory"},
        "contribute": {"context": "occasion", "state": "memory"},
        "count_honest": {"context": "occasion"},
        "get_broadcast_settings": {"state": "memory"},
    },
)
RULE: Final = FormerNames(
    members={"count_byzantine": "faulty", "count_min_updates": "least"},
    parameters={
        "combine": {"context": "given"},
        "count_min_updates": {"n_byzantine": "faulty"},
        "judged": {"context": "given"},
    },
)
FILTER: Final = FormerNames(parameters={"flaws": {"context": "given"}, "learn": {"context": "given"}})
RULE_CONTEXT: Final = FormerNames(fields={"n_byzantine": "faulty"})
VECTORS: Final = FormerNames(members={"coordinates": "at", "mix": "mixed", "select": "chosen"})

# Disclosure control

CRITERIA: Final = FormerNames(fields={"check_inference": "at_node"})
SUPPORT: Final = FormerNames(fields={"guards_inference": "only_at_nodes"})

# Results

ATTACK_OUTCOME: Final = FormerNames(fields={"attack_success_rate": "opened", "baseline_success_rate": "untaught"})
LEAK: Final = FormerNames(fields={"baseline_psnr": "blind", "group_size": "together", "limitations": "unseen"})
