"""The family and a one-line summary of each built-in registry entry.

This is plain data, so that ``hansa list`` imports no entry and also describes those whose library is not installed.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final, TypeAlias

from hansa.config import registry, spellings

Families: TypeAlias = Mapping[str, Mapping[str, str]]
"""Summaries by family and standard name, in the order in which they are listed."""

_PROTOCOLS: Final[Families] = {
    "Horizontal optimization": {
        "fedavg": "Federated averaging (FedAvg) of locally trained models",
        "fedsgd": "FedSGD: one full-batch gradient step per round",
        "fedprox": "FedProx: local training with a proximal term",
        "fedavgm": "FedAvgM: FedOpt with server momentum",
        "fedadagrad": "FedAdagrad: FedOpt with Adagrad as the server optimizer",
        "fedadam": "FedAdam: FedOpt with Adam as the server optimizer",
        "fedyogi": "FedYogi: FedOpt with Yogi as the server optimizer",
        "fedexp": "FedExP: adaptive server step size by extrapolation",
        "scaffold": "SCAFFOLD: control variates against client drift",
        "feddyn": "FedDyn: dynamic regularization of the local objective",
        "adabest": "AdaBest: adaptive bias estimation against client drift",
        "fednova": "FedNova: normalized averaging for unequal local step counts",
        "fedcm": "FedCM: client-level momentum from the last global update",
        "mimelite": "MimeLite: server momentum applied in every local step",
        "fedsam": "FedSAM: sharpness-aware minimization at the clients",
        "fedlc": "FedLC: logit calibration against label skew",
        "moon": "MOON: model-contrastive local training",
        "fedex": "FedEx: tuning of local hyperparameters within one run",
    },
    "Personalization": {
        "ditto": "Ditto: personalized models regularized towards the global one",
        "pfedme": "pFedMe: personalization with Moreau envelopes",
        "perfedavg": "Per-FedAvg: first-order MAML meta-learning",
        "apfl": "APFL: a mixture of the local and the global model",
        "fedper": "FedPer: shared body, local head",
        "fedrep": "FedRep: shared representation, local head, trained in turn",
        "lg_fedavg": "LG-FedAvg: local representation, shared head",
        "fedbabu": "FedBABU: train the body only, then fine-tune the head",
        "fedbn": "FedBN: local batch normalization layers",
        "ifca": "IFCA: clustered FL with one model per cluster",
    },
    "Fairness": {
        "qfedavg": "q-FedAvg: q-fair reweighting by client loss",
        "afl": "Agnostic FL: minimax over mixtures of clients",
        "term": "Tilted empirical risk minimization over clients",
    },
    "LoRA fine-tuning": {
        "rolora": "RoLoRA: train the A and B matrices in alternating rounds",
        "fedex_lora": "FedEx-LoRA: exact aggregation through a residual in the base",
        "flora": "FLoRA: heterogeneous ranks, merged into the base each round",
        "hetlora": "HetLoRA: heterogeneous ranks by zero-padding and truncation",
    },
    "Other horizontal protocols": {
        "fedbuff": "FedBuff: buffered asynchronous aggregation",
        "hierarchical": "Hierarchical FedAvg over clients, edge aggregators and a server",
        "cyclic": "Cyclic weight transfer from client to client",
        "boosting": "Gradient-boosted decision trees from aggregated histograms",
        "cross_site": "Cross-site evaluation of locally trained models",
        "federaser": "FedEraser: FedAvg that supports approximate unlearning",
    },
    "Your own server code": {
        "driver": "A custom workflow, written as a Python function",
        "flower": "A whole Flower app, with its unchanged ServerApp",
    },
    "Fleets of devices": {
        "fleet": "Training and evaluation on browsers, phones and sensors",
        "fleet_statistics": "Means and histograms over browsers, phones and sensors",
    },
    "Vertical alignment and feature selection": {
        "psi": "Private set intersection (ECDH or KKRT) of sample IDs",
        "unbalanced_psi": "Unbalanced PSI: hosts publish their blinded IDs once",
        "information_value": "Information value and weight of evidence of each feature",
        "joint_correlation": "Pearson correlation and VIF across the parties' features",
        "feature_selection": "Feature selection by information value and collinearity",
    },
    "Vertical training": {
        "secureboost": "SecureBoost: gradient-boosted trees on vertically split data",
        "vertical_regression": "Linear, logistic or Poisson regression with homomorphic encryption",
        "mpc_regression": "Linear, logistic or Poisson regression with secret sharing",
        "split_learning": "Split learning: a bottom model per party, the top at the guest",
        "transfer_learning": "Federated transfer learning from a small sample overlap",
    },
    "Vertical inference": {
        "scorecard": "Points, reason codes and stability of a credit scorecard",
        "joint_prediction": "Batch inference with a vertically split model",
        "online_prediction": "Online inference for a few IDs in one round trip",
        "prediction_service": "A long-running, rate-limited online inference service",
    },
    "Decentralized": {
        "d_psgd": "Decentralized parallel SGD (D-PSGD) with gossip averaging",
        "gradient_tracking": "D-PSGD with gradient tracking, for non-IID data",
        "exact_diffusion": "Exact diffusion: bias-corrected D-PSGD",
        "d2": "D2: D-PSGD without the bias from non-IID data",
        "push_sum": "Stochastic gradient push (SGP) over directed graphs",
        "gosgd": "GoSGD: asynchronous randomized gossip",
        "choco": "CHOCO-SGD: gossip with compressed model differences",
    },
    "Knowledge distillation": {
        "fedmd": "FedMD: heterogeneous models, distilled on public data",
        "feddf": "FedDF: FedAvg followed by ensemble distillation at the server",
        "fedgkt": "FedGKT: group knowledge transfer to a large server model",
        "one_shot": "One-shot FL: distil the ensemble of local models",
    },
    "Federated analytics": {"analysis": "Run one of the queries (hansa list queries)"},
}

_STAGES: Final[Families] = {
    "Averaging": {
        "mean": "Weighted mean of the updates",
        "fed_mgda": "FedMGDA+: a common descent direction for all clients",
    },
    "Clipping": {
        "clip": "Clip each update to a fixed L2 norm",
        "adaptive_clip": "Adaptive clipping to a quantile of the update norms",
    },
    "Compression": {
        "quantize": "Unbiased stochastic quantization (QSGD)",
        "signsgd": "signSGD: one bit per coordinate, with error feedback",
        "top_k": "Top-k sparsification",
        "random_k": "Random-k sparsification with shared coordinates",
        "count_sketch": "Count sketch of each update",
        "powersgd": "PowerSGD: low-rank approximation of each matrix",
        "zstd": "Lossless Zstandard compression of encoded updates",
    },
    "Differential privacy": {
        "gaussian": "Central DP: Gaussian mechanism on the aggregate",
        "dp_ftrl": "Central DP: noise correlated across rounds (DP-FTRL)",
        "skellam": "Distributed DP: Skellam mechanism",
        "discrete_gaussian": "Distributed DP: discrete Gaussian mechanism",
        "local_gaussian": "Local DP: Gaussian mechanism on each update",
        "local_laplace": "Local DP: Laplace mechanism on each update",
        "duchi": "Local DP: Duchi et al.'s mechanism for the L2 ball",
        "priv_unit": "Local DP: PrivUnit",
    },
    "Gradient inversion defence": {"soteria": "Soteria: prune one layer's gradient; no formal guarantee"},
    "Secure aggregation": {
        "secure_sum": "SecAgg: pairwise masking that tolerates dropouts",
        "encrypted_sum": "Key-homomorphic (RLWE) encryption with secret-shared keys",
        "two_server_sum": "Additive secret sharing between two non-colluding servers",
        "helper_sum": "One-shot secure aggregation of devices' reports, with a helper",
        "secure_groups": "SecAgg within groups, then a robust rule over the group means",
        "verifiable_sum": "Verifiable aggregation with zero-knowledge norm proofs",
    },
    "Byzantine-robust aggregation": {
        "median": "Coordinate-wise median",
        "trimmed_mean": "Coordinate-wise trimmed mean",
        "meamed": "Coordinate-wise mean around the median",
        "geometric_median": "Geometric median (RFA)",
        "krum": "Krum: the update closest to its nearest neighbours",
        "multi_krum": "Multi-Krum: mean of the updates with the best Krum scores",
        "bulyan": "Bulyan: Krum selection, then the mean around the median",
        "mda": "Minimum-diameter averaging",
        "caf": "Covariance-bound agnostic filter",
        "dnc": "Divide and conquer (DnC): spectral outlier removal",
        "centered_clip": "Centered clipping around the previous aggregate",
        "norm_bound": "Norm bounding relative to the median norm",
        "fltrust": "FLTrust: weight by cosine similarity to a trusted update",
        "flame": "FLAME: clustering and clipping against backdoors",
        "foolsgold": "FoolsGold: down-weight Sybils with similar updates",
    },
    "Byzantine-robust pre-aggregation": {
        "nnm": "Nearest-neighbour mixing",
        "bucketing": "Bucketing: means of random groups of updates",
        "arc": "Adaptive robust clipping",
        "worker_momentum": "Momentum over each client's own updates",
        "screen": "Drop updates with an outlying norm or direction",
        "quarantine": "Exclude clients that were flagged in several rounds",
    },
}

_LEARNERS: Final[Families] = {
    "NumPy": {
        "linear": "Linear least-squares regression",
        "softmax": "Multinomial logistic regression",
        "mlp": "Multilayer perceptron for classification or regression",
    },
    "Deep learning": {
        "torch": "Any PyTorch module",
        "torch_loop": "A PyTorch module with your own training loop",
        "script": "Your own script, in its own process and environment",
        "lightning": "A PyTorch Lightning module, under a real Trainer",
        "hugging_face": "Your own Hugging Face or TRL Trainer",
        "jax": "A Flax module, a Keras model, or pure JAX functions",
        "keras": "A compiled Keras 3 model, trained by its own fit",
        "pretrained": "A trainable head on a frozen pretrained backbone",
        "flower": "An unchanged Flower ClientApp",
    },
    "Trees and classical models": {
        "sklearn": "A scikit-learn estimator",
        "boosted_trees": "Histogram-based gradient-boosted trees",
        "xgboost": "XGBoost, federated by bagging or cyclic training",
        "lightgbm": "LightGBM, federated by bagging or cyclic training",
    },
}

_PARTITIONERS: Final[Families] = {
    "IID and natural": {
        "iid": "Uniform random split into equal parts",
        "by_column": "One party per value of a column",
    },
    "Non-IID": {
        "dirichlet": "Label skew with Dirichlet-distributed class proportions",
        "shards": "Label skew from label-sorted shards (pathological split)",
        "label_limited": "Label skew with a maximum number of classes per party",
        "quantity_skew": "Quantity skew: unequal dataset sizes",
        "feature_skew": "Feature skew (covariate shift)",
    },
}

_SOURCES: Final[Families] = {
    "Files": {
        "csv": "One or more CSV files",
        "parquet": "One or more Parquet files",
        "feather": "Feather or Arrow IPC files",
        "jsonl": "JSON Lines files",
        "libsvm": "LIBSVM (SVMlight) files",
        "excel": "Excel or OpenDocument workbooks",
        "sas": "SAS data sets or transport files",
        "spss": "SPSS files",
        "stata": "Stata files",
        "sql": "A table or query in SQLite, PostgreSQL or another SQL database",
        "npz": "A NumPy .npz archive",
        "partition": "A folder written by hansa partition",
    },
    "Libraries and code": {
        "sklearn": "A dataset bundled with scikit-learn",
        "hf": "A Hugging Face dataset, on disk or on the Hub",
        "python": "The return value of your own function",
        "folder": "Images in a subfolder per class, read lazily",
        "text": "Raw text, instructions or chats, tokenized lazily",
        "loader": "Your own loader function, read lazily by the learner",
        "site": "A path and options for your own script or Flower app",
    },
}

_SAMPLINGS: Final[Families] = {
    "Client sampling": {
        "uniform": "Uniform sampling without replacement",
        "weighted": "Weighted sampling without replacement",
        "poisson": "Poisson sampling: each client independently",
        "round_robin": "Round robin over all clients",
        "fixed": "The same clients in every round",
    },
}

_TOPOLOGIES: Final[Families] = {
    "Static graphs": {
        "ring": "Ring lattice",
        "grid": "2D grid",
        "torus": "2D torus",
        "star": "Star around the first peer",
        "complete": "Complete graph: exact averaging in every round",
        "exponential": "Exponential graph: neighbours at distances 1, 2, 4, ...",
        "erdos_renyi": "Erdos-Renyi random graph",
        "small_world": "Watts-Strogatz small-world graph",
    },
    "Time-varying graphs": {
        "hypercube": "One-peer hypercube: one dimension per round",
        "mixed_radix": "Group averaging by the prime factors of the peer count",
        "random_pairs": "A random matching in every round",
        "random_targets": "Random out-neighbours in every round; for push_sum only",
    },
}

_CORRELATIONS: Final[Families] = {
    "DP-FTRL noise": {
        "tree": "Binary tree aggregation",
        "banded": "Banded square-root matrix factorization",
        "blt": "Buffered linear Toeplitz (BLT) factorization",
    },
}

_QUERIES: Final[Families] = {
    "Descriptive statistics": {
        "statistics": "Count, mean and standard deviation of each column",
        "histogram": "Histogram over given bin edges",
        "quantiles": "Exact quantiles",
        "table_one": "Table 1: characteristics by group, with tests and differences",
        "correlation": "Pearson correlation matrix",
        "quality": "Counts of missing and out-of-range values",
        "attrition": "Rows that remain after each criterion of the cohort",
    },
    "Hypothesis tests": {
        "contingency": "Contingency table with a test of independence",
        "comparison": "Group means with Welch's t-test or ANOVA",
        "drift": "Distribution shift between parties: chi-squared test, Cramer's V",
    },
    "Models": {
        "regression": "Linear, logistic or Poisson regression",
        "survival": "Kaplan-Meier curves with the log-rank test",
        "cox": "Cox proportional hazards regression",
        "mixed_model": "A linear or logistic model with a random intercept per site",
        "meta_analysis": "A regression per site, pooled with fixed and random effects",
        "performance": "AUC, Brier score and calibration of a column of predictions",
        "balance": "Covariate balance between two arms, before and after weighting",
        "principal_components": "Principal component analysis (PCA)",
        "kmeans": "k-means clustering",
        "gaussian_mixture": "Gaussian mixture model",
    },
    "Studies": {
        "study": "Several named analyses under one approval",
        "per_site": "The answer to a query at each site",
        "validation": "k-fold or leave-one-site-out validation of a regression",
    },
    "Sketches and heavy hitters": {
        "quantile_sketch": "Approximate quantiles with DDSketch",
        "frequent_values": "Heavy hitters with a prefix trie (TrieHH)",
        "frequency_sketch": "Heavy hitters with a count sketch",
        "distinct_values": "Cardinality estimation by linear counting",
    },
}

_METRICS: Final[Families] = {
    "Classification": {
        "accuracy": "Fraction of correct predictions",
        "balanced_accuracy": "Mean recall over the classes",
        "top5_accuracy": "Top-5 accuracy",
        "precision": "Precision (positive predictive value)",
        "recall": "Recall (sensitivity)",
        "f1": "F1 score",
        "roc_auc": "Area under the ROC curve",
        "auc": "Alias of roc_auc",
        "pooled_roc_auc": "ROC AUC across parties from score histograms; reports plot the curve",
        "calibration_error": "Expected calibration error over ten bins, with a calibration table",
        "average_precision": "Average precision over the precision-recall curve",
        "recall_at_1_percent": "Recall if the highest-scoring 1% raise an alert",
        "recall_at_5_percent": "Recall if the highest-scoring 5% raise an alert",
        "ks": "Kolmogorov-Smirnov statistic of the scores",
        "lift": "Lift in the top decile",
        "log_loss": "Log loss (cross-entropy)",
        "brier": "Brier score",
    },
    "Regression": {
        "mean_squared_error": "Mean squared error",
        "mse": "Alias of mean_squared_error",
        "root_mean_squared_error": "Root mean squared error",
        "rmse": "Alias of root_mean_squared_error",
        "mean_absolute_error": "Mean absolute error",
        "mae": "Alias of mean_absolute_error",
        "mean_absolute_percentage_error": "Mean absolute percentage error",
        "mape": "Alias of mean_absolute_percentage_error",
        "r2": "Coefficient of determination",
        "c_index": "Harrell's concordance index of a survival model",
    },
}

_ATTACKS: Final[Families] = {
    "Model poisoning": {
        "sign_flip": "Sign flipping of the update",
        "random_update": "Gaussian noise in place of the update",
        "free_rider": "Free riding: return the global model untrained",
        "alie": "A Little Is Enough: shift within the honest variance",
        "inner_product": "Inner product manipulation (Fall of Empires)",
        "min_max": "Min-Max: stay within the largest honest distance",
        "min_sum": "Min-Sum: stay within the largest sum of squared distances",
        "tailored": "Attack tailored to the plan's aggregation rule",
        "mimic": "Mimic: copy one outlying honest client",
        "mpaf": "MPAF: pull the global model towards a random one",
    },
    "Data poisoning": {
        "label_flip": "Static label flipping",
        "dynamic_label_flip": "Label flipping to the model's least likely class",
    },
    "Backdoors": {
        "backdoor": "Trigger backdoor with boosted updates",
        "semantic_backdoor": "Semantic backdoor on a naturally occurring feature",
        "edge_case_backdoor": "Edge-case backdoor on out-of-distribution inputs",
    },
}

CATALOG: Final[Mapping[str, Families]] = {
    "protocols": _PROTOCOLS,
    "learners": _LEARNERS,
    "stages": _STAGES,
    "partitioners": _PARTITIONERS,
    "sources": _SOURCES,
    "samplings": _SAMPLINGS,
    "topologies": _TOPOLOGIES,
    "correlations": _CORRELATIONS,
    "queries": _QUERIES,
    "metrics": _METRICS,
    "budgets": {"Differential privacy": {"privacy": "The (epsilon, delta) budget of a run: a plan's [privacy] table"}},
    "attacks": _ATTACKS,
}
"""The families of each registry group."""


def describe(group: str) -> dict[str, tuple[str, str]]:
    """Return the family and summary of a group's built-in entries, keyed like :func:`~hansa.config.registry.names`.

    >>> describe("stages")["median"]
    ('Byzantine-robust aggregation', 'Coordinate-wise median')
    """
    former = spellings.NAMES.get(group, {})
    # Through the former spelling, which an entry keeps if an installed package has taken its standard one.
    return {
        registry.standard_name(group, former.get(name, name)): (family, summary)
        for family, summaries in CATALOG[group].items()
        for name, summary in summaries.items()
    }
