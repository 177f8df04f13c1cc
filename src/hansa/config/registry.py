"""The component registry, which maps the names used in plans to built-in and plugin classes.

A plugin adds to a group by declaring an entry point in its own ``pyproject.toml``::

    [project.entry-points."hansa.protocols"]
    fedmine = "fedmine:FedMine"

Entries are imported lazily. For plans from other parties, :func:`importing_only` restricts imports to an allowlist.

A renamed entry has two spellings, and lookups accept both. Users see the *standard* name, such as ``psi``. Digests,
stored records and messages keep the former one, such as ``align``, which is therefore called *canonical*. A ``place`` is
an import path, ``package.module:Name``.
"""

from __future__ import annotations

import contextlib
import importlib
from collections.abc import Collection, Iterator, Mapping
from contextvars import ContextVar
from functools import cache
from importlib.metadata import EntryPoint, entry_points
from types import ModuleType
from typing import Any, Final, Literal, get_args

from hansa.config import spellings
from hansa.config.source_strings import TABLE_SCHEMES
from hansa.errors import ConfigError, nearest

Group = Literal[
    "protocols",
    "learners",
    "stages",
    "partitioners",
    "sources",
    "samplings",
    "topologies",
    "correlations",
    "queries",
    "metrics",
    "budgets",
    "attacks",
]

GROUPS: Final[tuple[str, ...]] = get_args(Group)

_ENTRIES: Final[Mapping[str, Mapping[str, str]]] = {
    "protocols": {
        "fedsgd": "hansa.horizontal.optimization.fedsgd:FedSGD",
        "fedavg": "hansa.horizontal.optimization.fedavg:FedAvg",
        "fedprox": "hansa.horizontal.optimization.fedprox:FedProx",
        "feddyn": "hansa.horizontal.optimization.feddyn:FedDyn",
        "qfedavg": "hansa.horizontal.fairness.qfedavg:QFedAvg",
        "perfedavg": "hansa.horizontal.personalization.perfedavg:PerFedAvg",
        "pfedme": "hansa.horizontal.personalization.pfedme:PFedMe",
        "fedper": "hansa.horizontal.personalization.fedper:FedPer",
        "fedrep": "hansa.horizontal.personalization.fedrep:FedRep",
        "fedbn": "hansa.horizontal.personalization.fedbn:FedBN",
        "fedcm": "hansa.horizontal.optimization.fedcm:FedCM",
        "mimelite": "hansa.horizontal.optimization.mimelite:MimeLite",
        "fedex": "hansa.horizontal.optimization.fedex:FedEx",
        "fedexp": "hansa.horizontal.optimization.fedexp:FedExP",
        "fedbabu": "hansa.horizontal.personalization.fedbabu:FedBABU",
        "rolora": "hansa.horizontal.lora.rolora:RoLoRA",
        "fedex_lora": "hansa.horizontal.lora.fedex_lora:FedExLoRA",
        "flora": "hansa.horizontal.lora.flora:FLoRA",
        "hetlora": "hansa.horizontal.lora.hetlora:HetLoRA",
        "lg_fedavg": "hansa.horizontal.personalization.lg_fedavg:LGFedAvg",
        "fedlc": "hansa.horizontal.optimization.fedlc:FedLC",
        "fedsam": "hansa.horizontal.optimization.fedsam:FedSAM",
        "apfl": "hansa.horizontal.personalization.apfl:APFL",
        "adabest": "hansa.horizontal.optimization.adabest:AdaBest",
        "term": "hansa.horizontal.fairness.term:TERM",
        "afl": "hansa.horizontal.fairness.afl:AFL",
        "ifca": "hansa.horizontal.personalization.ifca:IFCA",
        "moon": "hansa.horizontal.optimization.moon:MOON",
        "ditto": "hansa.horizontal.personalization.ditto:Ditto",
        "fedavgm": "hansa.horizontal.optimization.fedopt:FedAvgM",
        "fedadagrad": "hansa.horizontal.optimization.fedopt:FedAdagrad",
        "fedadam": "hansa.horizontal.optimization.fedopt:FedAdam",
        "fedyogi": "hansa.horizontal.optimization.fedopt:FedYogi",
        "scaffold": "hansa.horizontal.optimization.scaffold:Scaffold",
        "fednova": "hansa.horizontal.optimization.fednova:FedNova",
        "fedbuff": "hansa.horizontal.fedbuff:FedBuff",
        "cyclic": "hansa.horizontal.cyclic:Cyclic",
        "cross_site": "hansa.horizontal.cross_site:CrossSiteEvaluation",
        "federaser": "hansa.horizontal.federaser:FedEraser",
        "hierarchical": "hansa.horizontal.hierarchical.protocol:Hierarchical",
        "d_psgd": "hansa.decentralized.d_psgd:DecentralizedSGD",
        "gradient_tracking": "hansa.decentralized.gradient_tracking:GradientTracking",
        "exact_diffusion": "hansa.decentralized.exact_diffusion:ExactDiffusion",
        "d2": "hansa.decentralized.d2:D2",
        "push_sum": "hansa.decentralized.push_sum:PushSum",
        "gosgd": "hansa.decentralized.gosgd:GoSGD",
        "choco": "hansa.decentralized.choco:Choco",
        "psi": "hansa.vertical:PSI",
        "unbalanced_psi": "hansa.vertical:UnbalancedPSI",
        "secureboost": "hansa.vertical:SecureBoost",
        "boosting": "hansa.horizontal.gbdt.server:FederatedGBDT",
        "joint_prediction": "hansa.vertical:JointPrediction",
        "online_prediction": "hansa.vertical:OnlinePrediction",
        "prediction_service": "hansa.vertical:PredictionService",
        "information_value": "hansa.vertical:InformationValue",
        "joint_correlation": "hansa.vertical:JointCorrelation",
        "feature_selection": "hansa.vertical:FeatureSelection",
        "split_learning": "hansa.vertical:SplitLearning",
        "vertical_regression": "hansa.vertical:VerticalRegression",
        "mpc_regression": "hansa.vertical:MPCRegression",
        "transfer_learning": "hansa.vertical:TransferLearning",
        "fedmd": "hansa.distillation:FedMD",
        "feddf": "hansa.distillation:FedDF",
        "fedgkt": "hansa.distillation:FedGKT",
        "one_shot": "hansa.distillation:OneShot",
        "analysis": "hansa.analytics:Analysis",
    },
    "learners": {
        "torch": "hansa.learners:Torch",
        "jax": "hansa.learners:Jax",
        "keras": "hansa.learners:Keras",
        "lightning": "hansa.learners:Lightning",
        "hugging_face": "hansa.learners:HuggingFace",
        "torch_loop": "hansa.learners:TorchLoop",
        "script": "hansa.learners:Script",
        "sklearn": "hansa.learners:Sklearn",
        "flower": "hansa.learners:Flower",
        "linear": "hansa.learners:Linear",
        "softmax": "hansa.learners:Softmax",
        "mlp": "hansa.learners:MLP",
        "pretrained": "hansa.learners:Pretrained",
        "boosted_trees": "hansa.learners:BoostedTrees",
        "xgboost": "hansa.learners:XGBoost",
        "lightgbm": "hansa.learners:LightGBM",
    },
    "stages": {
        "clip": "hansa.aggregation.clipping:Clip",
        "adaptive_clip": "hansa.aggregation.adaptive_clipping:AdaptiveClip",
        "mean": "hansa.aggregation.weighted_mean:WeightedMean",
        "arc": "hansa.aggregation.robust:ARC",
        "meamed": "hansa.aggregation.robust:Meamed",
        "bulyan": "hansa.aggregation.robust:Bulyan",
        "centered_clip": "hansa.aggregation.robust:CenteredClip",
        "median": "hansa.aggregation.robust:Median",
        "trimmed_mean": "hansa.aggregation.robust:TrimmedMean",
        "krum": "hansa.aggregation.robust:Krum",
        "mda": "hansa.aggregation.robust:MDA",
        "caf": "hansa.aggregation.robust:CAF",
        "multi_krum": "hansa.aggregation.robust:MultiKrum",
        "worker_momentum": "hansa.aggregation.robust:WorkerMomentum",
        "screen": "hansa.aggregation.robust:Screen",
        "quarantine": "hansa.aggregation.robust:Quarantine",
        "nnm": "hansa.aggregation.robust:NNM",
        "norm_bound": "hansa.aggregation.robust:NormBound",
        "bucketing": "hansa.aggregation.robust:Bucketing",
        "fed_mgda": "hansa.aggregation.robust:FedMGDA",
        "geometric_median": "hansa.aggregation.robust:GeometricMedian",
        "dnc": "hansa.aggregation.robust:DnC",
        "fltrust": "hansa.aggregation.robust:FLTrust",
        "flame": "hansa.aggregation.robust:Flame",
        "foolsgold": "hansa.aggregation.robust:FoolsGold",
        "secure_sum": "hansa.aggregation:SecureSum",
        "secure_groups": "hansa.aggregation:SecureGroups",
        "encrypted_sum": "hansa.aggregation:EncryptedSum",
        "verifiable_sum": "hansa.aggregation:VerifiableSum",
        "two_server_sum": "hansa.aggregation:TwoServerSum",
        "gaussian": "hansa.aggregation:Gaussian",
        "dp_ftrl": "hansa.aggregation:DPFTRL",
        "local_gaussian": "hansa.aggregation:LocalGaussian",
        "local_laplace": "hansa.aggregation:LocalLaplace",
        "duchi": "hansa.aggregation:Duchi",
        "priv_unit": "hansa.aggregation:PrivUnit",
        "skellam": "hansa.aggregation:Skellam",
        "discrete_gaussian": "hansa.aggregation:DiscreteGaussian",
        "quantize": "hansa.aggregation.compression.quantization:Quantize",
        "soteria": "hansa.aggregation:Soteria",
        "top_k": "hansa.aggregation.compression.top_k:TopK",
        "random_k": "hansa.aggregation.compression.random_k:RandomK",
        "count_sketch": "hansa.aggregation.compression.count_sketch:CountSketch",
        "zstd": "hansa.aggregation.compression.zstd:Zstd",
        "signsgd": "hansa.aggregation.compression.sign_sgd:SignSGD",
        "powersgd": "hansa.aggregation.compression.power_sgd:PowerSGD",
    },
    "partitioners": {
        "iid": "hansa.data:IID",
        "dirichlet": "hansa.data:Dirichlet",
        "shards": "hansa.data:Shards",
        "label_limited": "hansa.data:LabelLimited",
        "quantity_skew": "hansa.data:QuantitySkew",
        "feature_skew": "hansa.data:FeatureSkew",
        "by_column": "hansa.data:ByColumn",
    },
    "sources": {
        "npz": "hansa.data.sources:npz",
        **{scheme: f"hansa.data.readers.formats.table_sources:{scheme}" for scheme in TABLE_SCHEMES},
        "partition": "hansa.data.memory_mapped:Stored",
        "sklearn": "hansa.data.sources:sklearn",
        "hf": "hansa.data.sources:hf",
        "python": "hansa.data.sources:python",
        "loader": "hansa.data.local_data:read_loader",
        "site": "hansa.data.local_data:read_site",
        "folder": "hansa.data.lazy.folder_source:read_folder",
        "text": "hansa.data.lazy.text_source:read_text",
    },
    "samplings": {
        "uniform": "hansa.horizontal.engine.sampling:Uniform",
        "weighted": "hansa.horizontal.engine.sampling:Weighted",
        "poisson": "hansa.horizontal.engine.sampling:Poisson",
        "round_robin": "hansa.horizontal.engine.sampling:RoundRobin",
        "fixed": "hansa.horizontal.engine.sampling:Fixed",
    },
    "topologies": {
        "ring": "hansa.decentralized.topology:Ring",
        "torus": "hansa.decentralized.topology:Torus",
        "grid": "hansa.decentralized.topology:Grid",
        "complete": "hansa.decentralized.topology:Complete",
        "star": "hansa.decentralized.topology:Star",
        "exponential": "hansa.decentralized.topology:Exponential",
        "hypercube": "hansa.decentralized.topology:Hypercube",
        "mixed_radix": "hansa.decentralized.topology:MixedRadix",
        "random_pairs": "hansa.decentralized.topology:RandomPairs",
        "random_targets": "hansa.decentralized.topology:RandomTargets",
        "erdos_renyi": "hansa.decentralized.topology:ErdosRenyi",
        "small_world": "hansa.decentralized.topology:SmallWorld",
    },
    "queries": {
        "statistics": "hansa.analytics:Statistics",
        "correlation": "hansa.analytics:Correlation",
        "principal_components": "hansa.analytics:PrincipalComponents",
        "histogram": "hansa.analytics:Histogram",
        "quantiles": "hansa.analytics:Quantiles",
        "contingency": "hansa.analytics:Contingency",
        "comparison": "hansa.analytics:GroupComparison",
        "regression": "hansa.analytics:Regression",
        "survival": "hansa.analytics:Survival",
        "cox": "hansa.analytics:Cox",
        "gaussian_mixture": "hansa.analytics:GaussianMixture",
        "kmeans": "hansa.analytics:KMeans",
        "quantile_sketch": "hansa.analytics:QuantileSketch",
        "frequent_values": "hansa.analytics:HeavyHitters",
        "frequency_sketch": "hansa.analytics:FrequencySketch",
        "distinct_values": "hansa.analytics:DistinctValues",
        "quality": "hansa.analytics:DataQuality",
        "drift": "hansa.analytics:Drift",
    },
    "correlations": {
        "tree": "hansa.privacy.dp_ftrl:Tree",
        "banded": "hansa.privacy.dp_ftrl:Banded",
        "blt": "hansa.privacy.dp_ftrl:BLT",
    },
    "metrics": {
        "accuracy": "hansa.learners.metrics:accuracy",
        "balanced_accuracy": "hansa.learners.metrics:balanced_accuracy",
        "top5_accuracy": "hansa.learners.metrics:top5_accuracy",
        "precision": "hansa.learners.metrics:precision",
        "recall": "hansa.learners.metrics:recall",
        "f1": "hansa.learners.metrics:f1",
        "roc_auc": "hansa.learners.metrics:roc_auc",
        "auc": "hansa.learners.metrics:roc_auc",
        "pooled_roc_auc": "hansa.learners.pooled_roc:pooled_roc_auc",
        "ks": "hansa.learners.metrics:ks",
        "lift": "hansa.learners.metrics:lift",
        "average_precision": "hansa.learners.metrics:average_precision",
        "log_loss": "hansa.learners.metrics:log_loss",
        "brier": "hansa.learners.metrics:brier",
        "mean_squared_error": "hansa.learners.metrics:mean_squared_error",
        "mse": "hansa.learners.metrics:mean_squared_error",
        "root_mean_squared_error": "hansa.learners.metrics:root_mean_squared_error",
        "rmse": "hansa.learners.metrics:root_mean_squared_error",
        "mean_absolute_error": "hansa.learners.metrics:mean_absolute_error",
        "mae": "hansa.learners.metrics:mean_absolute_error",
        "mean_absolute_percentage_error": "hansa.learners.metrics:mean_absolute_percentage_error",
        "mape": "hansa.learners.metrics:mean_absolute_percentage_error",
        "c_index": "hansa.learners.boosting.concordance:c_index",
        "r2": "hansa.learners.metrics:r2",
    },
    "budgets": {"privacy": "hansa.privacy:PrivacyBudget"},
    "attacks": {
        "sign_flip": "hansa.attacks.poisoning:SignFlip",
        "random_update": "hansa.attacks.poisoning:RandomUpdate",
        "free_rider": "hansa.attacks.poisoning:FreeRider",
        "label_flip": "hansa.attacks.poisoning:LabelFlip",
        "dynamic_label_flip": "hansa.attacks.poisoning:DynamicLabelFlip",
        "backdoor": "hansa.attacks.poisoning:Backdoor",
        "semantic_backdoor": "hansa.attacks.poisoning:SemanticBackdoor",
        "edge_case_backdoor": "hansa.attacks.poisoning:EdgeCaseBackdoor",
        "alie": "hansa.attacks.poisoning:ALIE",
        "inner_product": "hansa.attacks.poisoning:InnerProduct",
        "min_max": "hansa.attacks.poisoning:MinMax",
        "min_sum": "hansa.attacks.poisoning:MinSum",
        "tailored": "hansa.attacks.poisoning:Tailored",
        "mimic": "hansa.attacks.poisoning:Mimic",
        "mpaf": "hansa.attacks.poisoning:MPAF",
    },
}

BUILT_IN: Final[Mapping[str, Mapping[str, str]]] = {
    group: {spellings.NAMES.get(group, {}).get(name, name): place for name, place in entries.items()}
    for group, entries in _ENTRIES.items()
}
"""Import paths of the built-in entries, by group and canonical name. :func:`names` has the user-facing spellings."""

ABSTRACT: Final[Mapping[str, str]] = {
    "hansa.core.protocol.base:Protocol": "protocols",
    "hansa.core.learner:Learner": "learners",
    "hansa.horizontal.engine.sampling:Sampling": "samplings",
    "hansa.decentralized.topology:Topology": "topologies",
    "hansa.core.privacy.events:Correlation": "correlations",
    "hansa.analytics.query:Query": "queries",
    "hansa.data.dataset:Partitioner": "partitioners",
    "hansa.core.pipeline.stage:Codec": "stages",
    "hansa.aggregation.robust.rule:Tolerant": "stages",
    "hansa.attacks.poisoning.attack:Attack": "attacks",
}
"""Maps an abstract class to the registry group whose entries can fill a field of that type."""


ANY: Final = "*"
"""The allowlist wildcard."""
PRETRAINED: Final = "hf:"
"""The prefix of a pretrained model's name, used in place of ``package.module:``."""
_allowed: ContextVar[Collection[str]] = ContextVar("allowed", default=(ANY,))


@contextlib.contextmanager
def importing_only(allowed: Collection[str]) -> Iterator[None]:
    """Within this block, let a plan import only built-in entries and the objects in ``allowed``.

    Args:
        allowed: ``"package.module:Name"``, ``"package.module:*"`` for a whole module, or ``"*"`` for everything.

    >>> with importing_only(["hospital.models:*"]):
    ...     module_of("os:abort")
    Traceback (most recent call last):
    hansa.errors.ConfigError: [policy] allowed_imports does not allow 'os:abort' on this machine
    """
    token = _allowed.set(allowed)
    try:
        yield
    finally:
        _allowed.reset(token)


def is_listed(place: str, allowed: Collection[str]) -> bool:
    """Return whether an :func:`importing_only` allowlist covers the object ``"package.module:Name"``."""
    return ANY in allowed or place in allowed or f"{place.partition(':')[0]}:{ANY}" in allowed


def name_allowlist(reference: str) -> str:
    """Return the setting of ``[policy]`` that lists a plan's reference to an object or a model."""
    return "allowed_models" if reference.startswith((PRETRAINED, "sha256:")) else "allowed_imports"


def module_of(place: str) -> ModuleType:
    """Import and return the module of an object that a plan names, ``"package.module:Name"``.

    Raises:
        ConfigError: this machine does not allow it.
        ImportError: it cannot be imported.
    """
    require_listed(place)
    return importlib.import_module(place.partition(":")[0])


def require_listed(place: str) -> None:
    """Check that the active allowlist covers an object or pretrained model that a plan refers to.

    Raises:
        ConfigError: it does not.
    """
    if not is_listed(place, _allowed.get()):
        raise ConfigError(f"[policy] {name_allowlist(place)} does not allow {place[:200]!a} on this machine")


def installed() -> list[str]:
    """Return the import paths of all plugin entries, without importing them."""
    return [point.value for group in GROUPS for point in _entry_points(group)]


def find(group: str, name: str) -> Any:
    """Import and return the entry ``name`` of ``group``.

    Raises:
        ConfigError: the group has no such entry, and the message suggests the nearest; or this machine does not allow it.
        MissingExtra: the library of the entry is not installed.
    """
    entries = names(group)
    import_path = entries.get(normalize_name(name))
    if import_path is None:
        if ":" in name:  # an import path, which plans do not take here
            hint = f"register your own class with an entry point in the group 'hansa.{group}' of its package"
        else:
            hint = suggest(group, name)
        raise ConfigError(f"no {_singular(group)} is named {name!r}; {hint}")

    # A built-in entry is always allowed, whereas module_of checks a plugin against the allowlist.
    module, _, attribute = import_path.partition(":")
    try:
        loaded = importlib.import_module(module) if is_built_in(group, name) else module_of(import_path)
    except ConfigError:
        raise
    except Exception as error:
        if is_built_in(group, name) and not isinstance(error, ModuleNotFoundError):
            raise  # a bug in Hansa keeps its traceback; another package's module may raise anything
        cause = str(error) if isinstance(error, ImportError) else f"{type(error).__name__}: {error}"
        raise ConfigError(f"the {_singular(group)} {name!r} at {import_path} cannot be imported: {cause}") from error

    try:
        return getattr(loaded, attribute)
    except AttributeError as error:
        raise ConfigError(f"the {_singular(group)} {name!r} is declared at {import_path}, but {error}") from error


class _Names(dict[str, str]):
    """Import paths by standard name. Lookups also accept former spellings, but iteration does not yield them."""

    def __init__(self, group: str, import_paths: Mapping[str, str]) -> None:
        self._standard = {former: standard for standard, former in _aliases(group).items()}
        dict.__init__(self, {self._standard.get(name, name): import_path for name, import_path in import_paths.items()})

    def __missing__(self, name: str) -> str:
        return self[self._standard[name]]

    def __contains__(self, name: object) -> bool:
        return dict.__contains__(self, name) or name in self._standard

    def get(self, name: str, default: Any = None) -> Any:
        return dict.get(self, self._standard.get(name, name), default)


def names(group: str) -> dict[str, str]:
    """Map the standard names in ``group`` to import paths, built-in entries first and then plugins."""
    if group not in BUILT_IN:
        raise ConfigError(f"no group is named {group!r}; {nearest(group, BUILT_IN)}")

    entries = dict(BUILT_IN[group])
    for point in _entry_points(group):
        entries.setdefault(normalize_name(point.name), point.value)

    return _Names(group, entries)


def canonical_name(group: str, name: str) -> str:
    """Return the spelling of an entry that digests, stored records and messages use.

    >>> canonical_name("protocols", "psi"), canonical_name("protocols", "fedavg")
    ('align', 'fedavg')
    """
    return _aliases(group).get(normalize_name(name), name)


def standard_name(group: str, name: str) -> str:
    """Return the spelling of an entry to show to users.

    >>> standard_name("protocols", "align")
    'psi'
    """
    for standard, former in _aliases(group).items():
        if former == normalize_name(name):
            return standard
    return name


def suggest(group: str, name: str) -> str:
    """Return the end of an error about an unknown entry; a typo in a former spelling suggests the standard one."""
    return spellings.suggest(name, {canonical_name(group, known): known for known in names(group)})


def _aliases(group: str) -> dict[str, str]:
    """Return the former spelling of each standard one.

    A plugin that registered one of the standard names keeps it, because its plans would otherwise change their meaning.
    """
    if group not in spellings.NAMES:
        return {}

    plugin_names = {normalize_name(point.name) for point in _entry_points(group)}
    return {standard: former for standard, former in spellings.NAMES[group].items() if standard not in plugin_names}


def name_of(group: str, kind: type) -> str | None:
    """Return the canonical name of ``kind`` in ``group``, or None if it is no entry of the group."""
    import_path = f"{kind.__module__}:{kind.__qualname__}"
    entries = names(group)
    for name, entry_path in entries.items():
        if entry_path == import_path:
            return canonical_name(group, name)

    # An entry may point to a package that re-exports the class. Importing is slow and runs code, so only the entries
    # whose names suggest this class are imported.
    for name, entry_path in entries.items():
        canonical = canonical_name(group, name)
        is_named_alike = kind.__name__.lower() in (name.replace("_", ""), canonical.replace("_", ""))
        is_built_in_class = entry_path.endswith(f":{kind.__name__}") and is_built_in(group, name)
        if (is_named_alike or is_built_in_class) and may_find(group, name) and find(group, name) is kind:
            return canonical

    return None


def may_find(group: str, name: str) -> bool:
    """Return whether ``group`` has an entry ``name`` that the active allowlist permits."""
    import_path = names(group).get(normalize_name(name))
    return import_path is not None and (is_built_in(group, name) or is_listed(import_path, _allowed.get()))


def is_built_in(group: str, name: str) -> bool:
    """Return whether ``name``, in either spelling, is an entry of Hansa itself."""
    return canonical_name(group, normalize_name(name)) in BUILT_IN[group]


@cache
def _entry_points(group: str) -> tuple[EntryPoint, ...]:
    return tuple(_all_entry_points().select(group=f"hansa.{group}"))


@cache
def _all_entry_points() -> Any:
    """Return the entry points of all packages, whose metadata would otherwise be read once for each group."""
    return entry_points()


def normalize_name(name: str) -> str:
    """Return an entry's name in lower case and with underscores, as the registry has it."""
    return name.lower().replace("-", "_")


def _singular(group: str) -> str:
    return {"topologies": "topology"}.get(group, group.removesuffix("s"))
