"""A plan gives the same model and metrics with a secure sum as with the plain mean, within the bound that it states."""

import random
import re
from dataclasses import fields
from functools import partial
from itertools import combinations, product

import numpy as np
import pytest
import torch
from sklearn.linear_model import SGDClassifier
from torch import nn

import hansa as hs
from hansa.analytics import Analysis, Quantiles
from hansa.config import registry
from hansa.core.pipeline import Pipeline
from hansa.deployment.wire.plan_summary import summary_of
from hansa.distillation import FedMD
from hansa.distillation.server import Distilling
from hansa.errors import ConfigError
from hansa.horizontal import Hierarchical
from hansa.horizontal.engine.server import Synchronous
from hansa.privacy.statement import statement
from tests.horizontal.lora_model import SCALE, Adapted
from tests.required_settings import is_required

SUMS = ("secure_sum", "two_server_sum", "encrypted_sum")
REJECTING = ("fedex", "ifca")
PARTIES, MOST_EXAMPLES = 6, 64


def make_data(scale=None):
    rng, parties, dtype = np.random.default_rng(0), {}, np.float32
    for number in range(PARTIES):
        x = rng.normal(size=(20 + 8 * number, 4)).astype(dtype)
        y = x[:, :3].argmax(1) if scale is None else (scale * (3 + x[:, 0])).astype(dtype)
        parties[f"party-{number}"] = x, y
    return hs.data.from_parties(parties)


def simulate(protocol, learner, aggregation, data):
    return hs.simulate(hs.Plan(protocol, learner, aggregation), data, progress=False)


def get_model(run):
    return run.personal("party-0") if isinstance(run.plan.protocol, FedMD) else run.params


def read_bound(run, mean_examples):
    """Return the rounding bound that ``hansa explain`` prints, with its factor for example weights filled in."""
    text = statement(run.plan, PARTIES).protections[-1][1]
    bound = float(re.search(r"by less than ([\d.e+-]*\d)", text)[1])
    return bound * (MOST_EXAMPLES / mean_examples if "capped example counts" in text else 1)


def list_registered(group):
    return sorted(set(registry.BUILT_IN[group]))


def build_protocol(name):
    kind = registry.find("protocols", name)
    if name == "hierarchical":
        return kind(rounds=1, cohort=3, edges=2, edge_rounds=1)
    names = {field.name for field in fields(kind)}
    required = [field.name for field in fields(kind) if is_required(field)]
    settings = {"rounds": 1, "cohort": PARTIES, "synthetic_examples": 8, "scale": SCALE}
    return kind(**dict.fromkeys(required, 0.1) | {key: settings[key] for key in names & settings.keys()})


def list_protocols():
    """Return the registered protocols that average updates or logits, except those that reject a secure sum."""
    kinds = {name: registry.find("protocols", name) for name in list_registered("protocols") if name not in REJECTING}
    return [name for name, kind in kinds.items() if issubclass(kind, Synchronous | Distilling | Hierarchical)]


def make_torch(dtype):
    return hs.learners.Torch(model=lambda: nn.Sequential(nn.Linear(4, 5), nn.Tanh(), nn.Linear(5, 3)).to(dtype))


def make_batch_norm():
    return hs.learners.Torch(model=lambda: nn.Sequential(nn.Linear(4, 5), nn.BatchNorm1d(5), nn.Linear(5, 3)))


def init_jax(key, x):
    return {"w": np.zeros((x.shape[1], 3), np.float32)}


def apply_jax(params, x):
    return x @ params["w"]


def make_keras():
    import keras

    model = keras.Sequential([keras.Input((4,)), keras.layers.Dense(3, "softmax")])
    model.compile(keras.optimizers.SGD(0.1), "sparse_categorical_crossentropy")
    return model


def train_loop(model, batches):
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    for x, y in batches:
        optimizer.zero_grad()
        nn.functional.cross_entropy(model(x), y).backward()
        optimizer.step()


class LightningClassifier(nn.Linear):
    def training_step(self, batch, index):
        return nn.functional.cross_entropy(self(batch[0]), batch[1])

    def validation_step(self, batch, index):
        pass

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.1)


LEARNERS = {
    "mlp": lambda: hs.learners.MLP(hidden=(5,), optimizer=hs.SGD(0.1)),
    "softmax": lambda: hs.learners.Softmax(optimizer=hs.SGD(0.1)),
    "linear": hs.learners.Linear,
    "torch": partial(make_torch, torch.float32),
    "torch-float64": partial(make_torch, torch.float64),
    "torch-float16": partial(make_torch, torch.float16),
    "torch-bfloat16": partial(make_torch, torch.bfloat16),
    "torch-batch-norm": make_batch_norm,
    "torch-lora": lambda: hs.learners.Torch(model=Adapted, optimizer=hs.SGD(0.5)),
    "torch_loop": lambda: hs.learners.TorchLoop(model=lambda: nn.Linear(4, 3), train=train_loop),
    "lightning": lambda: hs.learners.Lightning(model=lambda: LightningClassifier(4, 3)),
    "pretrained": lambda: hs.learners.Pretrained(base=nn.Tanh, head=hs.learners.Softmax()),
    "keras": lambda: hs.learners.Keras(model=make_keras),
    "jax": lambda: hs.learners.Jax(model=(init_jax, apply_jax), optimizer=hs.SGD(0.1)),
    "sklearn": lambda: hs.learners.Sklearn(SGDClassifier(loss="log_loss", learning_rate="constant", eta0=0.05)),
}
TREE_LEARNERS = {"boosted_trees", "xgboost", "lightgbm"}  # their sums are exact
OWN_DATA_LEARNERS = {"flower", "hugging_face", "script"}  # they take no arrays; their own tests use secure sums
MODELS = {"fedbn": "torch-batch-norm"} | dict.fromkeys(("rolora", "fedex_lora", "flora", "hetlora"), "torch-lora")
"""The protocols that need another learner than the MLP."""
COMPRESSIONS = {"none": None, "random_k": lambda: hs.random_k(0.5), "count_sketch": lambda: hs.count_sketch(0.5)}
SETTINGS = (SUMS, ("uniform", "examples"), (32, 24), tuple(COMPRESSIONS))


def cover_pairs(factors, seed=0):
    """Return a greedy covering array: rows in which every two values of different factors occur together."""
    rows = list(product(*factors))
    random.Random(seed).shuffle(rows)
    pairs = {row: set(combinations(enumerate(row), 2)) for row in rows}
    missing, chosen = set().union(*pairs.values()), []
    for gain in range(len(pairs[rows[0]]), 0, -1):
        for row in rows:
            if len(pairs[row] & missing) >= gain:
                chosen.append(row)
                missing -= pairs[row]
    return chosen


def list_cases():
    """Return all pairs of a protocol or a learner with the settings."""
    cases = [
        *((name, MODELS.get(name, "mlp"), *rest) for name, *rest in cover_pairs((list_protocols(), *SETTINGS))),
        *cover_pairs((("fedavg",), LEARNERS, *SETTINGS)),
    ]
    return list(dict.fromkeys(cases))


def test_every_registered_learner_is_covered():
    assert {*list_registered("learners")} <= {*LEARNERS, *TREE_LEARNERS, *OWN_DATA_LEARNERS}


@pytest.mark.parametrize("name", REJECTING)
def test_excluded_protocols_reject_secure_sum(name):
    with pytest.raises(ConfigError, match="secure"):
        hs.Plan(build_protocol(name), LEARNERS[MODELS.get(name, "mlp")](), hs.clip(1.0) | hs.secure_sum())


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:weights = 'examples' of .* has no effect:UserWarning")  # every protocol gets both
@pytest.mark.parametrize(("name", "learner", "secure", "weights", "bits", "compression"), list_cases())
def test_model_and_metrics_match_plain_mean(monkeypatch, name, learner, secure, weights, bits, compression):
    if (name, secure) == ("hierarchical", "two_server_sum"):  # edges have no second server
        secure = "secure_sum"
    means, unproject = [], Pipeline._unproject

    def record(self, mean, *rest):
        if getattr(self.parts[0], "clip_norm", None) == 2.0:  # the secure sum of the metrics has a pipeline too
            means.append((mean.delta.copy(), mean.weight / mean.count))
        return unproject(self, mean, *rest)

    monkeypatch.setattr(Pipeline, "_unproject", record)
    protocol, data = build_protocol(name), make_data(1.0 if learner == "linear" else None)
    before = hs.clip(2.0) if compression == "none" else hs.clip(2.0) | COMPRESSIONS[compression]()
    most_examples = MOST_EXAMPLES if weights == "examples" else None
    last = registry.find("stages", secure)(bits=bits, weights=weights, max_weight=most_examples)
    plain, run = (simulate(protocol, LEARNERS[learner](), before | end, data) for end in (hs.mean(weights), last))

    # The plain mean has rounding errors of its own, in the model's dtype.
    expected_model, model = (get_model(result) for result in (plain, run))
    eps, half = torch.finfo(getattr(torch, model.layout.dtype)).eps, len(means) // 2
    assert half
    for (expected, mean_examples), (actual, _) in zip(means[:half], means[half:], strict=True):
        bound = read_bound(run, mean_examples) + 8 * eps
        np.testing.assert_allclose(actual, expected, rtol=0, atol=bound)
    # Decompression and server optimizers scale the error: FedAdam by up to its learning rate over tau.
    bound *= 1 if (name, compression) == ("fedavg", "none") else 8 if name == "fedavg" else 200
    np.testing.assert_allclose(model.flat, expected_model.flat, rtol=0, atol=bound)
    assert run.metrics.keys() | {"train_steps"} == plain.metrics.keys() | {
        "train_steps"
    }  # see specs/secure-aggregation.md
    assert run.metrics.get("train_loss", 0) == pytest.approx(plain.metrics.get("train_loss", 0), rel=1e-9)
    losses = {"test_loss", "party_loss"} & set(plain.metrics)
    assert losses and all(abs(run.metrics[loss] - plain.metrics[loss]) < 20 * bound for loss in losses)


@pytest.mark.slow(except_for=["300000.0-two_server_sum"])
@pytest.mark.parametrize("secure", [*SUMS, "verifiable_sum"])
@pytest.mark.parametrize("scale", [1e-8, 3e5, 1e15])
def test_loss_of_any_magnitude_is_exact(secure, scale):
    protocol, learner, data = hs.FedAvg(rounds=1, cohort=3), hs.learners.Linear(), make_data(scale=scale)
    weights = "examples" if secure == "secure_sum" else "uniform"  # the default of each secure sum
    ends = hs.mean(weights), getattr(hs, secure)()
    plain, run = (simulate(protocol, learner, hs.clip(scale) | end, data) for end in ends)
    assert run.metrics["train_loss"] == pytest.approx(plain.metrics["train_loss"], rel=1e-7, abs=0)


@pytest.mark.slow(except_for=["1000.0-settings2-set bits = 32-secure_sum"])
@pytest.mark.parametrize("secure", SUMS)
@pytest.mark.parametrize(
    ("bound", "settings", "remedy"),
    [
        (1e9, {}, "lower clip_norm"),
        (10.0, {"weights": "examples", "max_weight": 1e9}, "lower max_weight"),
        (1000.0, {"bits": 16}, "set bits = 32"),
        (10.0, {}, None),
    ],
)
def test_coarse_fixed_point_gets_note_with_setting(secure, bound, settings, remedy):
    aggregation = hs.clip(bound) | getattr(hs, secure)(**settings)
    run = simulate(hs.FedAvg(rounds=1, cohort=3), LEARNERS["softmax"](), aggregation, make_data())
    assert remedy in run.history[-1].note and remedy in run.summary() if remedy else "rounding" not in run.summary()


def test_no_note_about_exact_mean_under_dp():
    aggregation = hs.clip(1e9) | hs.secure_sum() | hs.gaussian(1e-9)
    run = simulate(hs.FedAvg(rounds=1, cohort=3), LEARNERS["softmax"](), aggregation, make_data())
    assert "rounding" not in run.history[-1].note


@pytest.mark.parametrize("secure", SUMS)
@pytest.mark.parametrize(
    ("settings", "phrase"),
    [({"weights": "uniform"}, "equal weight"), ({"weights": "examples", "max_weight": 30}, "capped at 30")],
)
def test_explain_and_summary_state_weights(secure, settings, phrase):
    aggregation = hs.clip(1.0) | getattr(hs, secure)(**settings)
    run = simulate(hs.FedAvg(rounds=1, cohort=3), LEARNERS["softmax"](), aggregation, make_data())
    assert phrase in run.summary() and phrase in statement(run.plan).protections[-1][1]


@pytest.mark.slow
@pytest.mark.parametrize("secure", SUMS)
def test_exact_sums_ignore_example_weights(secure):
    data, protocol = make_data(), hs.FederatedGBDT(rounds=1, reveal_histograms=True)
    ends = hs.mean(), hs.clip(1.0) | getattr(hs, secure)(weights="examples", max_weight=1e6)
    plain, run = (simulate(protocol, hs.learners.BoostedTrees(max_depth=1), end, data) for end in ends)
    assert run.metrics["test_loss"] == pytest.approx(plain.metrics["test_loss"]) and "weights" not in run.summary()


@pytest.mark.parametrize("secure", [name for name in SUMS if name != "secure_sum"])
@pytest.mark.parametrize(
    "parts",
    [(Analysis(query=Quantiles(columns=("x",))),), (hs.FederatedGBDT(rounds=1), hs.learners.BoostedTrees())],
    ids=["analysis", "boosting"],
)
def test_two_parties_are_rejected_before_the_run(secure, parts):
    plan = hs.Plan(*parts, aggregation=hs.clip(1.0) | getattr(hs, secure)())
    data = hs.data.arrays(np.arange(40.0)[:, None], np.arange(40) % 2, features=["x"])
    with pytest.raises(ConfigError, match=f"{secure} needs at least 3 sites, and the run has 2"):
        hs.simulate(plan, data.partition(hs.data.IID(), parties=2))
    assert summary_of(plan).terms.min_parties == 3  # the hub compares this with the invited parties


@pytest.mark.slow
@pytest.mark.parametrize("bits", [16, 32])
def test_hierarchical_bound_covers_largest_region_and_edge_rounds(monkeypatch, bits):
    logged = []
    monkeypatch.setattr("hansa.horizontal.hierarchical.protocol._log.warning", lambda *parts: logged.append(parts))
    data = hs.data.from_parties({f"p{number}": (np.eye(4)[[number % 4] * 8], np.arange(8) % 2) for number in range(12)})
    protocol = Hierarchical(rounds=1, edge_rounds=2, edges={"a": tuple(data.names[:3]), "b": tuple(data.names[3:])})
    ends = hs.mean("uniform"), hs.secure_sum(bits=bits)
    plain, run = (simulate(protocol, LEARNERS["softmax"](), hs.clip(100.0) | end, data) for end in ends)
    text = statement(run.plan).protections[-1][1]
    assert "over 9 parties" in text and "a server round adds up 2 of them" in text
    np.testing.assert_allclose(run.params.flat, plain.params.flat, rtol=0, atol=2 * read_bound(run, 1))
    assert ("set bits = 32" in str(logged)) == (bits == 16)


@pytest.mark.parametrize(
    "end", [hs.verifiable_sum(), hs.secure_groups(hs.trimmed_mean(1), groups=3, min_group_size=3)], ids=repr
)
@pytest.mark.slow
def test_clipped_bfloat16_updates_pass_the_norm_check(end):
    x, learner = np.ones((4, 1), np.float32), hs.learners.Torch(model=lambda: nn.Linear(1, 2).bfloat16())
    data = hs.data.from_parties({f"p{number}": (x, np.array([0, 1, 1, 1])) for number in range(9)})
    for bound in (1e-4, 2.1e-4, 3e-4):
        cohort = 9 if end.group_size else 3
        run = simulate(hs.FedAvg(rounds=1, cohort=cohort), learner, hs.clip(bound) | end, data)
        assert run.metrics["contributors"] == cohort
