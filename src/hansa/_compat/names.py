"""Names of earlier releases in modules that now define them under a standard term. They stay valid without a warning.

A package declares its own former exports at the end of its ``__init__.pyi``, where type checkers find them.
"""

from __future__ import annotations

from collections.abc import Callable
from importlib import import_module
from types import ModuleType
from typing import Final

from hansa._compat.modules import INTERNAL, PUBLIC

RENAMED: Final = {
    "hansa.aggregation.compression.power_sgd": {"LowRank": "PowerSGD", "low_rank": "powersgd"},
    "hansa.aggregation.compression.sign_sgd": {"OneBit": "SignSGD", "one_bit": "signsgd"},
    "hansa.aggregation.dp.laplace": {"LaplaceEach": "LocalLaplace", "laplace_each": "local_laplace"},
    "hansa.aggregation.dp.local": {"GaussianEach": "LocalGaussian", "gaussian_each": "local_gaussian"},
    "hansa.aggregation.dp.record_level": {"RowNoise": "RecordLevelDP"},
    "hansa.aggregation.robust.round_context": {"Comparison": "RuleContext"},
    "hansa.aggregation.robust.rules.fltrust": {"fl_trust": "fltrust"},
    "hansa.aggregation.secure.verifiable": {"ProvenSum": "VerifiableSum", "proven_sum": "verifiable_sum"},
    "hansa.aggregation.weighted_mean": {"Averaging": "WeightedMean"},
    "hansa.analytics.descriptive.data_quality": {"Quality": "DataQuality"},
    "hansa.analytics.sketches.heavy_hitters": {"FrequentValues": "HeavyHitters"},
    "hansa.analytics.inference.t_test_anova": {"Comparison": "GroupComparison"},
    "hansa.artifacts.round_timing": {"Pace": "RoundTiming"},
    "hansa.attacks.observed_updates": {"SeenUpdate": "ObservedUpdate"},
    "hansa.attacks.poisoning.attack": {"Opens": "BackdoorAttack"},
    "hansa.attacks.split_learning.cut_layer": {
        "seen_representations": "observed_representations",
        "seen_slopes": "observed_gradients",
    },
    "hansa.attacks.split_learning.label_inference": {
        "labels_by_norm": "norm_attack",
        "labels_by_direction": "direction_attack",
    },
    "hansa.attacks.split_learning.model_completion": {
        "scores_from_few": "fit_few_shot_scores",
        "labels_by_completion": "model_completion_attack",
    },
    "hansa.attacks.split_learning.model_inversion": {"columns_by_inversion": "model_inversion_attack"},
    "hansa.config.plan_files": {
        "named_by_content": "replace_files_by_digest",
        "located_options": "resolve_option_paths",
        "located": "resolve_source_paths",
    },
    "hansa.config.settings": {"settle": "coerce_fields"},
    "hansa.core.examples": {
        "require_apart": "require_independent_rows",
        "named_by_numbers": "has_integer_names",
        "named_by_place": "has_index_names",
    },
    "hansa.core.initial_model": {"fitted": "load_into_layout", "GivenModel": "InitialModel"},
    "hansa.core.learner": {
        "memorized": "overfit",
        "whole": "get_full_model",
        "remark": "get_learner_note",
        "statistics_stay": "has_local_statistics",
        "hides_examples": "uses_dp_sgd",
        "fixed": "make_frozen_mask",
        "begun": "apply_start_values",
        "each_alone": "fit_sequentially",
        "starts": "get_initial_values",
        "Remarks": "SupportsNotes",
        "KeepsStatistics": "SupportsLocalStatistics",
        "Represents": "SupportsRepresentations",
        "Scales": "SupportsOutputScale",
        "Adapts": "SupportsAdapters",
        "Completes": "SupportsUnsharedTensors",
        "Restores": "SupportsNativeModel",
        "FitsMany": "SupportsBatchFit",
        "Weighs": "SupportsSampleWeights",
        "Grows": "TreeLearner",
        "Predicts": "SupportsPredict",
        "Differentiates": "SupportsGradients",
        "Freezes": "SupportsFreezing",
        "Releases": "SupportsDP",
        "Splits": "SupportsSplit",
    },
    "hansa.core.message": {"require_few": "check_scalar_count"},
    "hansa.core.party": {
        "begun": "apply_inputs",
        "first_model": "get_initial_model",
        "whence": "format_senders",
        "due": "is_due",
        "tell": "broadcast",
    },
    "hansa.core.pipeline": {
        "draws_in_secret": "needs_secret_cohorts",
        "noises_sum": "adds_aggregate_noise",
        "numbered_memory": "prefix_stage_state",
        "own_memory": "get_stage_state",
        "Turn": "StageContext",
    },
    "hansa.core.privacy.events": {
        "Drawn": "SampledWithoutReplacement",
        "Repeated": "SelfComposed",
        "DiscreteGaussian": "DiscreteGaussianEvent",
        "Gaussian": "GaussianEvent",
        "Local": "LocalDPEvent",
        "NoisySteps": "DPSGDEvent",
        "Pure": "PureDPEvent",
        "Skellam": "SkellamEvent",
    },
    "hansa.core.protocol": {"Occasion": "RoundContext", "Gathering": "CollectRequest", "Memory": "StageState"},
    "hansa.core.tensor": {
        "SumsLater": "SupportsAsyncSum",
        "HALVES": "HALF_DTYPES",
        "LONGEST": "MAX_NORM",
        "widened": "upcast",
        "narrowed": "downcast",
    },
    "hansa.core.update": {"Whole": "Discretized"},
    "hansa.crypto.zk.norm_proof": {"ProvenNorm": "NormProof"},
    "hansa.data.codebook": {"Code": "CodebookEntry"},
    "hansa.decentralized.d_psgd": {"DPSGD": "DecentralizedSGD"},
    "hansa.decentralized.mixing": {"agreement": "consensus_error", "Meeting": "RoundGraph"},
    "hansa.deployment.guard.policy": {"Rule": "PolicyRule"},
    "hansa.deployment.guard.policy.table": {"Rule": "PolicyRule"},
    "hansa.deployment.transport.leader_discovery": {"answering": "find_leader"},
    "hansa.export.protection.rate_limited_model": {"RationedModel": "RateLimitedModel"},
    "hansa.export.protection.trigger_set": {"FALSE_CLAIM": "P_VALUE_THRESHOLD"},
    "hansa.export.protection.watermark": {"FALSE_CLAIM": "P_VALUE_THRESHOLD", "false_claim": "watermark_p_value"},
    "hansa.horizontal.engine.algorithm": {"moved": "apply_mean_update", "positive": "get_positive_scalar"},
    "hansa.horizontal.engine.early_stopping": {"Stop": "EarlyStopping"},
    "hansa.horizontal.engine.local_baselines": {"Comparison": "PersonalizationBaselines"},
    "hansa.horizontal.engine.sampling": {"Turns": "RoundRobin"},
    "hansa.horizontal.gbdt.server": {"Boosting": "FederatedGBDT"},
    "hansa.privacy.budget": {"Privacy": "PrivacyBudget"},
    "hansa.privacy.dp_ftrl": {"Buffered": "BLT"},
    "hansa.privacy.dp_sgd": {"ExamplePrivacy": "DPSGDConfig"},
    "hansa.privacy.empirical_epsilon": {"Finding": "AuditResult"},
    "hansa.search.tuning": {"Found": "SearchResult"},
    "hansa.simulation.engine.network": {"Partition": "NetworkPartition"},
    "hansa.testing.laws": {
        "ends_by_name": "fails_with_named_error",
        "survives_cuts": "survives_network_partitions",
        "survives_amnesia": "survives_state_loss",
    },
    "hansa.unlearning": {"Forgotten": "UnlearningResult", "forget_party": "unlearn_party"},
    "hansa.vertical.feature_selection.protocol": {"ColumnSelection": "FeatureSelection"},
    "hansa.vertical.linear.mpc_regression": {"SharedRegression": "MPCRegression"},
    "hansa.vertical.psi.protocol": {"Align": "PSI"},
    "hansa.vertical.psi.unbalanced": {"PublishIds": "UnbalancedPSI"},
    "hansa.vertical.split_learning.protocol": {"SplitNetwork": "SplitLearning"},
}
"""By current module, the successor of each former name."""

RESPELLED: Final = {
    "hansa.horizontal.fairness.afl": "AFL",
    "hansa.horizontal.lora.rolora": "RoLoRA",
    "hansa.horizontal.optimization.fedex": "FedEx",
    "hansa.horizontal.optimization.fedexp": "FedExP",
    "hansa.horizontal.personalization.apfl": "APFL",
    "hansa.horizontal.personalization.ditto": "Ditto",
    "hansa.horizontal.personalization.fedbabu": "FedBABU",
    "hansa.horizontal.personalization.perfedavg": "PerFedAvg",
    "hansa.horizontal.personalization.pfedme": "PFedMe",
}
"""By module, the algorithm whose settings have former spellings. It has no decorator for them, since users copy its file."""

PARENTS: Final = frozenset(path.rpartition(".")[0] for path in (*PUBLIC, *INTERNAL))
"""The packages that lost a submodule."""


def attach_aliases(module: ModuleType) -> None:
    """Bind the former names of a module in :data:`RENAMED`."""
    for old, new in RENAMED[module.__name__].items():
        setattr(module, old, getattr(module, new))
        if hasattr(module, "__all__"):  # a star import provides them too
            module.__all__.append(old)


def attach_spellings(module: ModuleType) -> None:
    """Make the algorithm of a module in :data:`RESPELLED` accept the former spellings of its settings."""
    from hansa.config.aliases import accepts_former_spellings  # ``import hansa`` must not load the configuration

    accepts_former_spellings(getattr(module, RESPELLED[module.__name__]))


def attach_submodules(package: ModuleType) -> None:
    """Make the moved submodules of a package in :data:`PARENTS` available as attributes, as in ``hs.learner.LocalWork``."""
    fallback: Callable[[str], object] | None = vars(package).get("__getattr__")

    def resolve(name: str) -> object:
        path = f"{package.__name__}.{name}"
        if path in PUBLIC or path in INTERNAL:
            return import_module(path)
        if fallback is None:
            raise AttributeError(f"module {package.__name__!r} has no attribute {name!r}")
        return fallback(name)

    vars(package)["__getattr__"] = resolve
