"""The former spellings of names and settings in plans, ``node.toml`` and ``hub.toml``.

Both spellings are valid, and people are shown only the standard one. The former spelling is the canonical one: plan
digests, the plan text that machines exchange, stored records and ``--json`` output keep it, so that digests do not
change and older nodes can read every plan. Entries are therefore never edited or removed.

To rename a registry entry, change its key in the registry and add it to :data:`NAMES`. To rename a setting, rename the
field, add it to :data:`COMPONENTS`, and decorate the class with :func:`~hansa.config.aliases.accepts_former_spellings`.
:mod:`hansa.config.aliases` applies this table to Python objects, and :mod:`hansa.config.respell` to parsed TOML.
"""

from __future__ import annotations

import difflib
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, fields
from functools import cache
from typing import Any, Final, Literal, TypeAlias, final

from hansa.errors import nearest

TABLE_SOURCE: Final = "table source"
"""Stands for the options of a source that reads tables, such as ``csv``, which have no key of their own."""

Spelling: TypeAlias = Literal["canonical", "standard"]
"""The spelling of a plan's text: the canonical one for digests and other machines, or the standard one for people."""


@final
@dataclass(frozen=True)
class Renames:
    """The renames within one class, each from the standard spelling to the former one.

    Args:
        tables: the tables of a file that have these settings. A registry entry's table is ``"GROUP.NAME"``, and any
            other is known by its key. Both are in the former spelling. A file's top level is the name of the file.
        settings: the renamed fields.
        values: the renamed values, by the standard spelling of their field.
        class_name: the former name of the class, where output that programs read contains it.
    """

    tables: Iterable[str] = ()
    settings: Mapping[str, str] = field(default_factory=dict)
    values: Mapping[str, Mapping[str, str]] = field(default_factory=dict)
    class_name: str = ""

    def __or__(self, other: Renames) -> Renames:
        """Return the renames of both, with the tables and the class name of ``other``."""
        return Renames(
            tables=other.tables,
            settings={**self.settings, **other.settings},
            values={**self.values, **other.values},
            class_name=other.class_name,
        )

    def former(self, setting: str) -> str:
        """Return the former spelling of a setting given in either spelling."""
        return self.settings.get(setting, setting)

    def standard(self, setting: str) -> str:
        """Return the standard spelling of a setting given in either spelling."""
        for standard, former in self.settings.items():
            if former == setting:
                return standard
        return setting

    def former_value(self, setting: str, value: Any) -> Any:
        """Return the former spelling of a setting's value, or of each item if it is a list."""
        if not self.values:
            return value
        return _translate(value, self.values.get(self.standard(setting), {}))

    def standard_value(self, setting: str, value: Any) -> Any:
        """Return the standard spelling of a setting's value, or of each item if it is a list."""
        if not self.values:
            return value
        values = self.values.get(self.standard(setting), {})
        return _translate(value, {former: standard for standard, former in values.items()})

    def suggest(self, setting: str, known: Iterable[str]) -> str:
        """Return the end of an error about an unknown setting; a typo in a former spelling suggests the standard one."""
        return suggest(setting, {name: self.standard(name) for name in known})


NAMES: Final[Mapping[str, Mapping[str, str]]] = {
    "protocols": {
        "psi": "align",
        "unbalanced_psi": "publish_ids",
        "mpc_regression": "shared_regression",
        "split_learning": "split_network",
        "feature_selection": "column_selection",
        "d_psgd": "dpsgd",
    },
    "stages": {
        "verifiable_sum": "proven_sum",
        "local_gaussian": "gaussian_each",
        "local_laplace": "laplace_each",
        "fltrust": "fl_trust",
        "powersgd": "low_rank",
        "signsgd": "one_bit",
        "dp_ftrl": "correlated_gaussian",
    },
    "samplings": {"round_robin": "turns"},
    "correlations": {"blt": "buffered"},
}
"""By registry group, the former spelling of each renamed entry."""


def _entries(group: str, names: str) -> list[str]:
    """Return the tables of a group's entries, whose names are separated by spaces."""
    return [f"{group}.{name}" for name in names.split()]


# Renames that several classes share.
_DP_SGD: Final = {"dp_sgd": "private"}
_FRACTION: Final = {"fraction": "share"}
_HEAVY_HITTERS: Final = {"min_count": "least", "max_values": "most"}
_KEY_LEVEL: Final = {"security_level": "level"}
_SPLITS: Final = {"min_samples_leaf": "least_rows", "min_split_gain": "least_gain"}
_TREES: Final = {"max_depth": "depth", "max_leaves": "leaves", "max_bins": "bins", **_SPLITS}
_SECURE_SUM: Final = {"max_colluding_fraction": "corrupt", "max_weight": "most_examples"}
_WOE: Final = {"min_bin_share": "least_share", "woe_encode": "weights", **_KEY_LEVEL}
_MONITORING: Final = {"metrics_listen": "health", "log_format": "log", "otlp_endpoint": "traces"}
_LIMITS: Final = {
    "max_run_time": "run",
    "max_cpu_time": "cpu",
    "retention": "keep",
    "max_concurrent_runs": "runs_at_once",
    "inherit_env": "environment",
}
_GRANTS: Final = {
    "allowed_imports": "code",
    "aggregators": "servers",
    "require_stages": "require",
    "forbid_stages": "forbid",
    "plan_digests": "digests",
    "published_constructions_only": "published_only",
}

COMPONENTS: Final[Mapping[str, Renames]] = {
    # The tables of a plan that name no component
    "Plan": Renames(["plan"], {"published_constructions_only": "published_only"}),
    "CodebookEntry": Renames(["codebook entry"], {"std": "deviation"}),
    "Deployment": Renames(["deployment"], {"min_parties": "least", "join_timeout": "within"}),
    "Simulation": Renames(["simulation"], {"backend": "on"}),
    # Horizontal protocols
    "AFL": Renames(["protocols.afl"], {"lambda_learning_rate": "weight_rate"}),
    "APFL": Renames(["protocols.apfl"], {"alpha": "share"}),
    "FederatedGBDT": Renames(
        ["protocols.boosting"], {"record_level_dp": "row_noise", "reveal_histograms": "shown"}, class_name="Boosting"
    ),
    "Ditto": Renames(["protocols.ditto"], {"lam": "pull"}),
    "FedBABU": Renames(["protocols.fedbabu"], {"finetune_epochs": "tuning_epochs"}),
    "FedBuff": Renames(["protocols.fedbuff"], {"buffer_size": "buffer"}),
    "FedEx": Renames(["protocols.fedex"], {"policy_learning_rate": "rate", "validation_fraction": "held_out"}),
    "FedExP": Renames(["protocols.fedexp"], {"max_server_learning_rate": "most"}),
    "PerFedAvg": Renames(["protocols.perfedavg"], {"inner_learning_rate": "inner_rate"}),
    "PFedMe": Renames(["protocols.pfedme"], {"lam": "pull", "local_learning_rate": "rate"}),
    "RoLoRA": Renames(["protocols.rolora"], {"alternating_tensors": "turns"}),
    "Evaluation": Renames(["evaluation"], {"held_out_clients": "unseen"}),
    "PersonalizationBaselines": Renames(
        ["compare"],
        {"finetune_epochs": "tuning_epochs", "finetune_lr_scale": "tuning_rate"},
        values={"models": {"global": "common", "finetuned": "tuned", "knn_per": "neighbours"}},
    ),
    # Distillation
    "Distilling": Renames(_entries("protocols", "fedmd feddf one_shot"), {"synthetic_examples": "generated"}),
    "FedMD": Renames(["protocols.fedmd"], {"pretrain_epochs": "first_epochs"}),
    "FedGKT": Renames(["protocols.fedgkt"], {"distillation": "lessons"}),
    # Decentralized protocols and their topologies
    "Gossip": Renames(
        _entries("protocols", "dpsgd gradient_tracking exact_diffusion d2 push_sum gosgd choco"),
        {"placement": "places"},
    ),
    "DecentralizedSGD": Renames(["protocols.dpsgd"], {"clip_radius": "radius"}, class_name="DPSGD"),
    "Choco": Renames(["protocols.choco"], {"gamma": "pace"}),
    "Ring": Renames(["topologies.ring"], {"neighbors_per_side": "reach"}),
    "SmallWorld": Renames(["topologies.small_world"], {"neighbors_per_side": "reach"}),
    "Exponential": Renames(["topologies.exponential"], {"one_peer": "one_at_a_time"}),
    # Vertical protocols
    "PSI": Renames(
        ["protocols.align", "align"],
        {"min_intersection": "least"},
        values={"method": {"ecdh": "multiplication", "kkrt": "oblivious_transfer"}},
        class_name="Align",
    ),
    "UnbalancedPSI": Renames(["protocols.publish_ids"], {"max_queries": "most"}, class_name="PublishIds"),
    "InformationValue": Renames(["protocols.information_value"], _WOE),
    "JointCorrelation": Renames(["protocols.joint_correlation"], _KEY_LEVEL),
    "FeatureSelection": Renames(
        ["protocols.column_selection"],
        {"min_information_value": "least_value", "max_vif": "most_inflation", **_WOE},
        class_name="ColumnSelection",
    ),
    "SecureBoost": Renames(["protocols.secureboost"], _KEY_LEVEL),
    "GradientBoosting": Renames(
        ["trees"], {**_TREES, "top_rate": "top", "other_rate": "other", "validation_fraction": "held_out"}
    ),
    "VerticalRegression": Renames(["protocols.vertical_regression"], _KEY_LEVEL),
    "MPCRegression": Renames(class_name="SharedRegression"),
    "SplitLearning": Renames(
        ["protocols.split_network"],
        {
            "pipeline_depth": "ahead",
            "embedding_dim": "width",
            "embedding_clip_norm": "bound",
            "label_defense": "hide_labels",
            "label_dcor_weight": "label_penalty",
            "feature_dcor_weight": "column_penalty",
        },
        class_name="SplitNetwork",
    ),
    "TransferLearning": Renames(["protocols.transfer_learning"], {"alignment_loss_weight": "alignment", **_KEY_LEVEL}),
    "PredictionService": Renames(["protocols.prediction_service"], {"max_rows_per_day": "rows_a_day"}),
    # Analytics
    "Analysis": Renames(
        ["protocols.analysis"], {"min_rows": "least_rows", "record_level_dp": "row_noise", "max_abs_sum": "largest"}
    ),
    "FrequencySketch": Renames(["queries.frequency_sketch"], _HEAVY_HITTERS),
    "DataQuality": Renames(class_name="Quality"),
    "GroupComparison": Renames(class_name="Comparison"),
    "HeavyHitters": Renames(["queries.frequent_values"], _HEAVY_HITTERS, class_name="FrequentValues"),
    "GaussianMixture": Renames(["queries.gaussian_mixture"], {"n_components": "groups", "tol": "gain"}),
    "PrincipalComponents": Renames(["queries.principal_components"], {"standardize": "scaled"}),
    "Quantiles": Renames(["queries.quantiles"], {"q": "shares"}),
    "QuantileSketch": Renames(
        ["queries.quantile_sketch"],
        {"q": "shares", "relative_accuracy": "accuracy", "min_value": "smallest", "max_value": "largest"},
    ),
    # Learners
    "Linear": Renames(["learners.linear"], _DP_SGD),
    "Softmax": Renames(["learners.softmax"], _DP_SGD),
    "MLP": Renames(["learners.mlp"], _DP_SGD),
    "Pretrained": Renames(["learners.pretrained"], _DP_SGD),
    "Torch": Renames(
        ["learners.torch"],
        {
            "max_grad_norm": "clip_gradient",
            "layer_lr_scales": "rates",
            "unfreeze_at_round": "unfreezes",
            "accumulate_grad_batches": "accumulate",
            **_DP_SGD,
        },
    ),
    "DPSGDConfig": Renames(["private"], {"max_grad_norm": "bound"}),
    "LoRA": Renames(
        ["model"],
        {
            "target_modules": "targets",
            "freeze_a": "fixed_a",
            "exchange_base_weights": "folds",
            "gradient_checkpointing": "checkpointing",
        },
    ),
    "BoostedTrees": Renames(
        ["learners.boosted_trees"],
        {**_TREES, "num_parallel_tree": "forest", "subsample": "rows", "colsample_bynode": "columns"},
    ),
    "Limits": Renames(settings=_SPLITS),
    # Aggregation stages
    "Clip": Renames(["stages.clip"], {"clip_norm": "bound"}),
    "TopK": Renames(["stages.top_k"], _FRACTION),
    "RandomK": Renames(["stages.random_k"], {**_FRACTION, "error_feedback": "feedback"}),
    "CountSketch": Renames(["stages.count_sketch"], _FRACTION),
    "Soteria": Renames(["stages.soteria"], _FRACTION),
    "SecureSumBase": Renames(_entries("stages", "secure_sum encrypted_sum two_server_sum proven_sum"), _SECURE_SUM),
    "SecureSum": Renames(["stages.secure_sum"], {"dropout_rate": "dropped"}),
    "VerifiableSum": Renames(["stages.proven_sum"], {"linf_bound": "largest"}),
    "SecureGroups": Renames(["stages.secure_groups"], {"min_group_size": "least", "max_colluding_fraction": "corrupt"}),
    "Screen": Renames(["stages.screen"], {"max_norm_ratio": "longest", "max_cosine_z": "deviations"}),
    "Quarantine": Renames(["stages.quarantine"], {"outlier_threshold": "far"}),
    "NormBound": Renames(["stages.norm_bound"], {"median_multiple": "times", "exclude": "leave_out"}),
    "FedMGDA": Renames(["stages.fed_mgda"], {"epsilon": "spread"}),
    "BLT": Renames(["correlations.buffered"], {"min_separation": "reach"}),
    # Data
    "Dirichlet": Renames(["partitioners.dirichlet"], {"min_partition_size": "least"}),
    "QuantitySkew": Renames(["partitioners.quantity_skew"], {"min_partition_size": "least"}),
    "TableOptions": Renames(
        [TABLE_SOURCE],
        values={"missing": {"error": "refuse"}, "task": {"classification": "classes", "regression": "real"}},
    ),
    # Simulated faults
    "NetworkPartition": Renames(class_name="Partition"),
    # Attacks
    "Attack": Renames(
        _entries("attacks", "sign_flip random_update free_rider alie inner_product min_max min_sum tailored mimic mpaf")
        + _entries("attacks", "label_flip dynamic_label_flip backdoor semantic_backdoor edge_case_backdoor"),
        {"knowledge": "knows", "start_round": "first", "end_round": "last"},
    ),
    "ALIE": Renames(["attacks.alie"], {"z": "deviations"}),
    # node.toml
    "NodeSettings": Renames(["node.toml"], _MONITORING),
    "NodeLimits": Renames(["limits"], {**_LIMITS, "data_load_timeout": "reading"}),
    "Policy": Renames(
        ["policy"],
        {
            **_GRANTS,
            "min_parties": "least_parties",
            "min_intersection": "least_common",
            "min_rows": "least_rows",
            "max_rounds": "most_rounds",
            "max_deadline": "most_deadline",
            "max_delta": "largest_delta",
            "max_queries": "most_queries",
            "max_epsilon": "largest_epsilon",
            "max_rows_per_day": "most_rows_a_day",
        },
    ),
    "PolicyRule": Renames(["rules"], _GRANTS),
    "Required": Renames(["require"], {"min": "least", "max": "most"}),
    "RequiredEvidence": Renames(["require_attestation"], {"min_firmware": "least_firmware"}),
    # hub.toml
    "HubSettings": Renames(["hub.toml"], {**_MONITORING, "extra_addresses": "others"}),
    "HubLimits": Renames(
        ["limits"],
        {
            **_LIMITS,
            "max_runs_per_submitter": "runs_each",
            "max_message_size": "message",
            "join_timeout": "join",
            "approval_timeout": "approval",
            "offline_timeout": "offline",
        },
    ),
    "HubPolicy": Renames(["policy"], {"allowed_imports": "code"}),
    "Lifetimes": Renames(["certificates"], {"ca_lifetime": "authority", "user_lifetime": "person"}),
    "Store": Renames(["store"], {"object_store_url": "objects"}),
}
"""The renames of Hansa's classes, by class name. A class also has those of its base classes."""

NONE: Final = Renames()


def get_former_class_name(kind: type) -> str:
    """Return the name that a class has in output that programs read: the former one, if Hansa renamed the class."""
    is_built_in = kind.__module__.startswith("hansa.")
    renames = renames_of(kind) if is_built_in else NONE
    return renames.class_name or kind.__name__


def renames_of(kind: Any) -> Renames:
    """Return the renames of a decorated class or function, or of a subclass; none for any other."""
    renames: Renames = getattr(kind, "__hansa_renames__", NONE)
    return renames


def get_standard_value(component: object, setting: str) -> Any:
    """Return a setting's value in the standard spelling. The attribute itself keeps the one that it was given."""
    return renames_of(type(component)).standard_value(setting, getattr(component, setting))


def list_standard_fields(component: Any) -> list[str]:
    """Return the standard names of a dataclass instance's fields. Each is also an attribute."""
    return [renames_of(type(component)).standard(item.name) for item in fields(component)]


@cache
def _collect_tables() -> dict[str, Renames]:
    by_table: dict[str, Renames] = {}
    for renames in COMPONENTS.values():
        for table in renames.tables:
            by_table[table] = by_table.get(table, NONE) | renames
    return by_table


def renames_in(table: str) -> Renames:
    """Return the renames in a table of a file, which is named as in :attr:`Renames.tables`.

    >>> renames_in("stages.clip").former("clip_norm")
    'bound'
    """
    return _collect_tables().get(table, NONE)


def suggest(name: str, standard: Mapping[str, str]) -> str:
    """Return :func:`~hansa.errors.nearest` over both spellings, naming only standard ones.

    Args:
        name: the unknown name.
        standard: the standard spelling of each known name.
    """
    close = difflib.get_close_matches(name, {*standard, *standard.values()}, n=1)
    meant = standard.get(close[0], close[0]) if close else name
    return nearest(meant, set(standard.values()))


def given_twice(standard: str, former: str) -> str:
    """Return the error message for a setting that is given in both spellings."""
    return f"'{standard}' and '{former}' are two spellings of one setting; remove '{former}'"


def _translate(value: Any, translations: Mapping[str, str]) -> Any:
    if not translations:
        return value
    if isinstance(value, str):
        return translations.get(value, value)
    if isinstance(value, list | tuple):
        return type(value)(_translate(item, translations) for item in value)
    return value
