"""Small instances of the registered components, and the tables that they train on.

A new component joins through the registry. If it has required settings, ``build`` fails until they are listed here.
"""

import dataclasses
import functools

import numpy as np

import hansa as hs
from hansa.aggregation.robust.filters import Filter
from hansa.aggregation.robust.mixing import Mixing
from hansa.config import registry
from hansa.core.pipeline_typing import compose
from hansa.core.protocol import Aggregation
from hansa.errors import ConfigError
from tests.generated import small_driver
from tests.required_settings import is_required

PARTIES, ROUNDS, ROWS = 7, 8, 280
"""Bulyan needs 4 f + 3 parties."""
OWN_FIXTURES = {
    "keras", "jax", "lightning", "hugging_face", "script", "flower", "pretrained",
    "fedbn", "rolora", "fedex_lora", "flora", "hetlora", "cross_site", "evaluate", "federaser", "secure_groups",
    "fleet", "fleet_statistics", "helper_sum",
}  # fmt: skip
"""Components that need a framework's start-up time, adapters, an earlier run, devices or dozens of parties. See
``tests/learners/test_compatibility.py`` and their own tests."""


def make_network():
    from torch import nn

    return nn.Sequential(nn.Linear(5, 8), nn.Tanh(), nn.Linear(8, 2))


def make_imputing_network():
    """Return a network that handles missing values. Hansa cannot know whether a user's own loop does."""
    import torch

    network = make_network()
    network.register_forward_pre_hook(lambda _, inputs: torch.where(inputs[0].isnan(), 0.0, inputs[0]))
    return network


def train(model, batches):
    import torch

    optimizer = torch.optim.SGD(model.parameters(), 0.3)
    for x, y in batches:
        optimizer.zero_grad()
        torch.nn.functional.cross_entropy(model(x), y).backward()
        optimizer.step()


SGD = hs.learners.SGD
REQUIRED = {
    "rounds": ROUNDS, "cohort": PARTIES, "concurrency": PARTIES, "buffer_size": PARTIES, "edges": 1, "mu": 0.1,
    "server_learning_rate": 0.1, "gamma": 0.5, "byzantine": 1, "clip_norm": 2.0, "radius": 2.0, "fraction": 0.5,
    "noise_multiplier": 0.01, "epsilon": 8.0, "trusted": "p0", "model": make_network, "train": train,
    "estimator": "sklearn.linear_model:SGDClassifier",
}  # fmt: skip
SETTINGS = {
    "linear": {"optimizer": SGD(0.1), "batch_size": 16},
    "softmax": {"optimizer": SGD(0.3), "batch_size": 16},
    "mlp": {"optimizer": SGD(0.3), "batch_size": 16, "hidden": (8,)},
    "torch": {"optimizer": SGD(0.3), "batch_size": 16, "engine": "sequential"},
    "torch_loop": {"batch_size": 16, "model": make_imputing_network},
    "boosted_trees": {"max_depth": 2, "min_samples_leaf": 2, "learning_rate": 0.5, "max_bins": 16},
    "xgboost": {"params": {"objective": "binary:logistic", "max_depth": 2}},
    "lightgbm": {"params": {"objective": "binary", "min_data_in_leaf": 2}},
    "perfedavg": {"local_steps": 2},
    "pfedme": {"local_steps": 2, "inner_steps": 2, "local_learning_rate": 0.3, "lam": 2.0},
    "hierarchical": {"cohort": PARTIES},
    "encrypted_sum": {"scheme": "rlwe"},  # Paillier's keys take far longer
    "fedrep": {"head_epochs": 1},
    "fedbabu": {"finetune_epochs": 1},
    "boosting": {"reveal_histograms": True, "rounds": 3},
    "driver": {"main": small_driver.REFERENCE, "rounds": ROUNDS},
    "fedmd": {"rounds": 2},
    "feddf": {"rounds": 2},
    "fedgkt": {"rounds": 6},
    "adaptive_clip": {"initial_bound": 1.0},
    "count_sketch": {"keep": 0.5},
}
_LATE_SETTINGS = {
    "codec": lambda: build("stages", "quantize"),
    "correlation": lambda: build("correlations", "tree", restart=ROUNDS),
}


def list_fields(group, name):
    return {field.name: field for field in dataclasses.fields(registry.find(group, name))}


def build(group, name, **changes):
    required = [
        key for key, field in list_fields(group, name).items()
        if field.init and is_required(field)
    ]  # fmt: skip
    quorum = {"quorum": 1.0} if "quorum" in list_fields(group, name) else {}  # robust rules count on the quorum
    settings = quorum | SETTINGS.get(name, {}) | changes
    settings |= {key: REQUIRED.get(key) or _LATE_SETTINGS[key]() for key in required if key not in settings}
    return registry.find(group, name)(**settings)


def list_names(group):
    """Return the components of a group that train or aggregate a horizontal model."""
    names = [name for name in registry.BUILT_IN[group] if name not in OWN_FIXTURES]
    if group != "protocols":
        return names
    return [name for name in names if not registry.BUILT_IN[group][name].startswith(("hansa.vertical", "hansa.analy"))]


@functools.cache
def build_pipeline(name):
    """Return the shortest well-typed pipeline that contains a stage."""
    stage = build("stages", name)
    endings = ["median"] if isinstance(stage, Mixing | Filter) else ["mean", "secure_sum"]
    candidates = [[name]] if isinstance(stage, Aggregation) else [[name, ending] for ending in endings]
    reasons = []
    for names in [
        *candidates,
        *(["clip", *names] for names in candidates),
        ["clip", "mean", name],
        ["quantize", name, "mean"],
    ]:
        try:
            uniform = {"weights": "uniform"} if "clip" in names else {}  # DP needs it
            return compose([build("stages", part, **(uniform if part == "mean" else {})) for part in names], names)
        except ConfigError as error:
            reasons.append(str(error))
    raise AssertionError(f"no pipeline contains {name}: {reasons}")


def make_columns(rows=ROWS, seed=0):
    """Return a linearly separable table. Its classes lie two standard deviations from the boundary."""
    rng = np.random.default_rng(seed)
    y = rng.permutation(rows) % 2
    side = (2 * y - 1) * rng.uniform(0.7, 1.3, rows)
    return {
        "a": side + rng.normal(0, 0.1, rows),
        "b": -side + rng.normal(0, 0.3, rows),
        "c": rng.normal(0, 0.5, rows),
        "d": rng.normal(0, 0.5, rows),
        "e": rng.normal(0, 0.5, rows),
        "y": y,
        "site": np.array([f"p{row % PARTIES}" for row in range(rows)]),
    }


def write_table(path, columns):
    rows = zip(*(np.asarray(values).tolist() for values in columns.values()), strict=True)
    lines = [",".join("" if cell != cell else str(cell) for cell in row) for row in rows]
    path.write_text("\n".join([",".join(columns), *lines]) + "\n")
    return path
