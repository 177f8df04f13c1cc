"""Every stage and synchronous algorithm respects tensor roles, and layers are found from the graph, not from names."""

import inspect
from contextlib import suppress
from dataclasses import fields
from functools import reduce
from operator import or_

import numpy as np
import pytest

pytest.importorskip("torch")
import torch
from torch import nn

import hansa as hs
from hansa.aggregation.buffers import needs_bounded_buffers
from hansa.config import registry
from hansa.core.examples import Examples, LocalData
from hansa.core.learner import LocalWork
from hansa.core.protocol import RoundContext
from hansa.core.rng import Key
from hansa.core.tensor import Tensor
from hansa.core.update import Update
from hansa.errors import ConfigError, HansaError
from hansa.horizontal import RoundRobin
from hansa.horizontal.engine.local_tensors import expand_vector, omit_local_tensors, reduce_update
from hansa.horizontal.engine.logit_adjustment import find_output_bias, shift_logits
from hansa.horizontal.engine.server import Synchronous
from hansa.privacy import BLT
from hansa.simulation.simulate import try_simulate
from tests.required_settings import is_required

RNG = np.random.default_rng(0)
X = RNG.normal(size=(96, 3)).astype(np.float32)
EXAMPLES = Examples(X, (X[:, 0] > 0).astype(int))
PARTIES = hs.data.from_parties({f"p{i}": (X[i::12] + i / 6, EXAMPLES.y[i::12]) for i in range(12)}, test=0.0)
ROLES = {"table": "constant", "adapter.*": "local"}


class AllRoles(nn.Module):
    def __init__(self):
        super().__init__()
        self.base, self.hidden, self.adapter = nn.Linear(3, 4).requires_grad_(False), nn.Linear(4, 4), nn.Linear(4, 4)
        # With momentum 1 and small inputs, the variance falls from 1 to nearly 0, so any overshoot makes it negative.
        self.norm, self.out = nn.BatchNorm1d(4, momentum=1.0), nn.Linear(4, 2)
        self.register_buffer("table", torch.randn(4))

    def forward(self, x):
        return self.out(self.adapter(self.norm(0.1 * self.hidden(self.base(x) + self.table))))


def make_learner(model=AllRoles, **settings):
    return hs.learners.Torch(model=model, engine="sequential", optimizer=hs.SGD(0.05), batch_size=4, **settings)


def simulate(protocol, learner, *aggregation):
    return hs.simulate(hs.Plan(protocol, learner, *aggregation), PARTIES, progress=False)


def test_plan_lists_role_and_dtype_of_every_tensor():
    learner = make_learner(roles=ROLES)
    params = learner.init(Key.root(0), EXAMPLES)
    specs = hs.Plan(hs.FedAvg(rounds=1, cohort=2), learner).list_tensors(params)
    roles = {spec.name: (spec.role, spec.dtype) for spec in specs}
    assert roles.items() >= {
        "base.weight": ("frozen", "float32"), "hidden.bias": ("trainable", "float32"),
        "adapter.weight": ("local", "float32"), "norm.running_var": ("statistic", "float32"),
        "norm.num_batches_tracked": ("counter", "int64"), "table": ("constant", "float32"),
    }.items()  # fmt: skip
    assert {*params.layout.names} == {spec.name for spec in specs if spec.role in ("trainable", "statistic", "local")}


def train(model, batches):
    optimizer = torch.optim.SGD(model.parameters(), 0.05)
    for x, y in batches:
        optimizer.zero_grad()
        nn.functional.cross_entropy(model(x), y).backward()
        optimizer.step()


@pytest.mark.slow
def test_own_loop_respects_roles_and_finds_the_head():
    learner = hs.learners.TorchLoop(model=AllRoles, train=train, roles=ROLES)
    check_invariants(simulate(hs.FedPer(rounds=2, cohort=4), learner))


@pytest.mark.slow
def test_lightning_respects_roles_and_finds_the_head():
    lightning = pytest.importorskip("lightning")

    class Module(AllRoles, lightning.LightningModule):
        def training_step(self, batch, index):
            return nn.functional.cross_entropy(self(batch[0]), batch[1])

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), 0.05)

    run = simulate(hs.FedPer(rounds=1, cohort=2), hs.learners.Lightning(model=Module, roles=ROLES))
    check_invariants(run)
    assert "head: out.bias, out.weight" in run.history[0].note


def test_wildcard_freezes_parameters_and_statistics_of_a_layer():
    learner = make_learner(roles={"*": "frozen", "out.*": "trainable"})
    start = learner.init(Key.root(0), EXAMPLES)
    assert start.layout.names == ("out.weight", "out.bias")
    trained = start + learner.fit(start, EXAMPLES, LocalWork(), Key.root(1)).delta.array
    np.testing.assert_allclose(
        learner.to_native(trained)(torch.tensor(X)).detach(), learner.predict(trained, X), atol=1e-6
    )


@pytest.mark.parametrize(
    ("roles", "message"),
    [
        ({"tabel": "constant"}, "no tensor 'tabel'.*table"),
        ({"table": "fixed"}, "unknown role 'fixed'"),
        ({"norm.num_batches_tracked": "statistic"}, "int64, so it cannot be averaged"),
        ({"out.*": "frozen", "*bias": "local"}, "different roles"),
    ],
)
def test_invalid_roles_are_rejected(roles, message):
    with pytest.raises(ConfigError, match=message):
        make_learner(roles=roles).init(Key.root(0), EXAMPLES)


def test_protocol_without_client_state_rejects_local_tensors():
    with pytest.raises(HansaError, match="cannot keep tensors local"):
        hs.Plan(hs.FedBuff(rounds=1, concurrency=2, buffer_size=1), make_learner(roles=ROLES))


@pytest.mark.slow
def test_proximal_term_does_not_pull_local_tensors_to_their_initial_values():
    # With one party the global model is that party's model, so a local tensor must train as a shared one does.
    alone = hs.data.from_parties({"only": (X, EXAMPLES.y)}, test=0.0)
    shared, local = (
        hs.simulate(hs.Plan(hs.FedProx(mu=1.0, rounds=3, cohort=1), make_learner(roles=roles)), alone, progress=False)
        for roles in ({}, {"adapter.*": "local"})
    )
    np.testing.assert_allclose(local.personal("only")["adapter.weight"], shared.params["adapter.weight"], atol=1e-6)


class HeadFirst(nn.Module):
    """Declares its layers in reverse, with a residual branch, a temperature and a layer that is never used."""

    def __init__(self):
        super().__init__()
        self.classifier, self.branch, self.stem = nn.Linear(5, 2), nn.Linear(5, 5), nn.Linear(3, 5)
        self.temperature, self.unused = nn.Parameter(torch.ones(1, 2)), nn.Linear(2, 2)

    def forward(self, x):
        hidden = self.stem(x).relu()
        return self.classifier(hidden + self.branch(hidden)) / self.temperature


HEAD = {"classifier.weight", "classifier.bias", "temperature"}


@pytest.mark.slow(except_for=["FedPer"])
@pytest.mark.parametrize("protocol", [hs.FedPer, hs.FedRep, hs.LGFedAvg, hs.FedBABU])
def test_head_is_the_output_layer_of_the_graph(protocol):
    run = simulate(protocol(rounds=2, cohort=8), make_learner(HeadFirst))
    start = simulate(protocol(rounds=1, cohort=8), make_learner(HeadFirst)).params
    aggregated = {name for name in start.layout.names if not np.array_equal(start[name], run.params[name])}
    body = {"branch.weight", "branch.bias", "stem.weight", "stem.bias"}
    assert aggregated == (HEAD if protocol is hs.LGFedAvg else body)
    assert "head: classifier.bias, classifier.weight, temperature" in run.history[0].note


class Branching(HeadFirst):
    def forward(self, x):
        return super().forward(x if x.sum() > 0 else -x)


class TwoInputs(HeadFirst):
    def forward(self, x, mask=None, features_only=False):
        hidden = self.stem(x * mask)
        return hidden if features_only else self.classifier(hidden).view(hidden.size(0), -1) / self.temperature


def find_head(learner, example):
    return learner.find_layers("head", learner.init(Key.root(0), example), example)


@pytest.mark.parametrize(("model", "head"), [(HeadFirst, HEAD), (TwoInputs, HEAD), (Branching, None)])
def test_head_of_lazy_data_comes_from_the_static_graph(model, head):
    for learner in (make_learner(model), hs.learners.TorchLoop(model=model, train=train)):
        assert find_head(learner, LocalData.empty()) == head


@pytest.mark.slow
def test_head_of_a_transformer_is_its_output_layer(tmp_path):
    transformers, _ = pytest.importorskip("transformers"), pytest.importorskip("peft")
    config = transformers.DistilBertConfig(vocab_size=9, dim=8, hidden_dim=8, n_layers=1, n_heads=1, num_labels=3)

    def model():
        return transformers.DistilBertForSequenceClassification(config)

    for learner in (make_learner(model), hs.learners.HuggingFace(model=model, trainer=print)):
        assert find_head(learner, LocalData.empty()) == {"classifier.weight", "classifier.bias"}
    model().distilbert.save_pretrained(tmp_path)
    head = find_head(make_learner(hs.learners.LoRA(base=f"hf:{tmp_path}", classes=3)), LocalData.empty())
    assert len(head) == 2 and all(".classifier." in name for name in head)


def make_lazy_parties():
    rows = torch.utils.data.TensorDataset(torch.from_numpy(X[:8]), torch.from_numpy(EXAMPLES.y[:8]))
    return hs.data.local({"a": {}, "b": {}}, loader=lambda split: rows)


def test_fedper_on_lazy_data_needs_no_head():
    run = hs.simulate(hs.Plan(hs.FedPer(rounds=1, cohort=2), make_learner(HeadFirst)), make_lazy_parties())
    assert "head: classifier.bias, classifier.weight, temperature" in run.raise_if_failed().history[0].note


class WithTable(nn.Module):
    def __init__(self, size=3, moves=False):
        super().__init__()
        self.out, self.moves = nn.Linear(3, 2), moves
        self.register_buffer("table", torch.ones(size))

    def forward(self, x):
        if self.moves and self.training:
            self.table.lerp_(x.mean(0), 0.1)
        return self.out(x - self.table[:3])


@pytest.mark.parametrize("moves", [False, True])
def test_dp_on_lazy_data_keeps_buffers_unchanged_and_logs_a_discarded_change(moves, monkeypatch):
    logged = []
    monkeypatch.setattr("hansa.aggregation.buffers._log.warning", lambda message, name: logged.append(name))
    noised = hs.clip(1.0) | hs.mean("uniform") | hs.gaussian(noise_multiplier=1.0)
    plan = hs.Plan(hs.FedAvg(rounds=1, cohort=2), make_learner(lambda: WithTable(moves=moves)), noised)
    assert (hs.simulate(plan, make_lazy_parties()).params["table"] == 1).all()
    assert logged == ["table", "table"] * moves
    rejected = try_simulate(hs.Plan(plan.protocol, make_learner(), noised), make_lazy_parties())
    assert "'norm.running_mean', 'norm.running_var')" in f"{rejected.cause} {rejected.failures}"


@pytest.mark.slow
def test_large_constant_buffer_is_named_with_its_remedy():
    run = simulate(hs.FedAvg(rounds=1, cohort=1), make_learner(lambda: WithTable(2**14)))
    assert "{'table': 'constant'}" in run.history[0].note


def test_updates_omit_local_tensors_but_the_round_binds_their_initial_values():
    learner = make_learner(roles=ROLES)
    params = learner.init(Key.root(0), EXAMPLES)
    flat = params.flat.copy()
    params.layout.views(flat)["adapter.bias"][0] += 1
    context, other = (
        omit_local_tensors(RoundContext(1, b"", model, 1.0), learner) for model in (params, params.replaced(flat))
    )
    assert np.array_equal(context.params.flat, other.params.flat) and context.binding() != other.binding()
    sent = reduce_update(Update(Tensor(flat), 1.0, {}), context).delta.array
    assert sent.size == params.size - 20
    for name, part in params.layout.views(expand_vector(sent, context)).items():
        assert np.array_equal(part, 0 * part if name.startswith("adapter.") else params[name])


@pytest.mark.slow
@pytest.mark.parametrize("name", ["dynamic_label_flip", "inner_product"])
def test_attack_trains_a_model_with_local_tensors(name):
    plan = hs.Plan(hs.FedAvg(rounds=1, cohort=12), make_learner(roles=ROLES))
    run = hs.simulate(plan, PARTIES, attacks=[registry.find("attacks", name)(parties=2)])
    assert not run.raise_if_failed().failures


def test_representation_is_the_input_of_the_output_layer():
    learner = make_learner(HeadFirst)
    params = learner.init(Key.root(0), EXAMPLES)
    logits = learner.represent(params, X) @ params["classifier.weight"].T + params["classifier.bias"]
    np.testing.assert_allclose(logits, learner.predict(params, X), atol=1e-5)


def test_logit_adjustment_finds_the_output_bias_by_its_effect():
    def model():
        module = HeadFirst()
        module.temperature.requires_grad_(False)
        return module

    learner = make_learner(model)
    params = learner.init(Key.root(0), EXAMPLES)
    _, end = find_output_bias(learner, params, EXAMPLES, "FedLC")
    shifted = shift_logits(params, np.array([1.0, 2.0]), end=end)
    np.testing.assert_allclose(learner.predict(shifted, X[:1]) - learner.predict(params, X[:1]), [[1, 2]], atol=1e-5)


def test_soteria_prunes_the_first_layer_of_the_graph():
    alone, learner = hs.data.from_parties({"only": (X, EXAMPLES.y)}, test=0.0), make_learner(HeadFirst)
    pruned, plain = (
        hs.simulate(hs.Plan(hs.FedAvg(rounds=1, cohort=1), learner, stages), alone, progress=False).params
        for stages in (hs.soteria() | hs.mean(), hs.mean())
    )
    assert [name for name in plain.layout.names if not np.allclose(plain[name], pruned[name])] == ["stem.weight"]


def test_fedbn_keeps_batch_norm_without_running_statistics():
    def model():
        return nn.Sequential(nn.Linear(3, 4), nn.BatchNorm1d(4, track_running_stats=False), nn.Linear(4, 2))

    run = simulate(hs.FedBN(rounds=1, cohort=8), make_learner(model))
    assert [spec.name for spec in run.plan.list_tensors(run.params) if spec.role == "local"] == ["1.weight", "1.bias"]


@pytest.mark.parametrize(
    ("prepare", "moves"),
    [
        (lambda block: block.eval(), True),  # as from_pretrained returns it
        (lambda block: block[1].eval(), False),
        (lambda block: block.eval().requires_grad_(False), False),
    ],
)
def test_only_single_layers_and_frozen_blocks_stay_in_evaluation_mode(prepare, moves):
    def model():
        block = nn.Sequential(nn.Linear(3, 4), nn.BatchNorm1d(4))
        prepare(block)
        return nn.Sequential(block, nn.Linear(4, 2))

    run = simulate(hs.FedAvg(rounds=1, cohort=8), make_learner(model))
    assert run.params["0.1.running_mean"].any() == moves
    assert "evaluation mode" in run.summary()


def list_registered(group):
    return sorted(set(registry.BUILT_IN[group]))


def check_invariants(run, has_local_statistics=False):
    """Check each role's invariant on the result of a run of ``AllRoles``."""
    learner, model = run.plan.learner, run.model().state_dict()
    start = learner.init(Key.root(run.plan.seed).child("server/init"), EXAMPLES)
    initial, exchanged = learner.to_native(start).state_dict(), run.states["server"].params.layout.names
    assert any(not torch.equal(model[name], initial[name]) for name in exchanged if name not in start.layout.buffers)
    for name in ("base.weight", "table", "norm.num_batches_tracked"):
        assert name not in exchanged and torch.equal(model[name], initial[name])
    assert torch.equal(model["adapter.weight"], initial["adapter.weight"])
    trained = [party for party in PARTIES.names if "own layers" in getattr(run.states.get(party), "slots", {})]
    assert len({run.personal(party)["adapter.weight"].tobytes() for party in trained}) > 1
    variance = model["norm.running_var"]
    assert (variance == 1).all() if has_local_statistics else ((variance > 0) & (variance < 0.5)).all()


NEEDS_OTHER_MODEL = {
    **dict.fromkeys(("fedex_lora", "flora", "hetlora", "rolora"), "LoRA|lora"),
    "ifca": "local tensors",
}
SYNCHRONOUS = [
    name for name in list_registered("protocols") if issubclass(registry.find("protocols", name), Synchronous)
]


@pytest.mark.slow
@pytest.mark.parametrize("name", SYNCHRONOUS)
def test_algorithm_respects_roles(name):
    kind = registry.find("protocols", name)
    required = [field.name for field in fields(kind) if is_required(field)]
    protocol = kind(**dict.fromkeys(required, 0.1) | {"rounds": 3, "cohort": 8})
    if name in NEEDS_OTHER_MODEL:
        with pytest.raises(HansaError, match=NEEDS_OTHER_MODEL[name]):
            simulate(protocol, make_learner(roles=ROLES))
    else:
        check_invariants(
            simulate(protocol, make_learner(roles=ROLES)), has_local_statistics=name in ("fedbn", "lg_fedavg")
        )


STAGE_SETTINGS = {
    "clip_norm": 1.0, "byzantine": 1, "radius": 1.0, "trusted": "p0", "rule": hs.trimmed_mean(1), "groups": 3, "fraction": 0.5,
    "noise_multiplier": 0.5, "epsilon": 5.0, "correlation": BLT(min_separation=1), "min_group_size": 3,
}  # fmt: skip


def make_plans(name, protocol, learner):
    """Yield the shortest valid plans that contain the stage."""
    make = registry.find("stages", name)
    required = [
        key
        for key, part in inspect.signature(make).parameters.items()
        if part.default is part.empty or key == "min_group_size"
    ]
    stage, clip = make(**{key: STAGE_SETTINGS[key] for key in required}), hs.clip(1.0)
    for stages in (
        [stage], [stage, hs.mean()], [stage, hs.median()], [hs.quantize(), stage, hs.mean()], [clip, stage], [clip, stage, hs.mean("uniform")],
        [clip, hs.mean("uniform"), stage], [clip, stage, hs.secure_sum(weights="uniform")],
    ):  # fmt: skip
        with suppress(HansaError, TypeError):
            yield hs.Plan(protocol, learner, reduce(or_, stages))


@pytest.mark.slow
@pytest.mark.parametrize(
    "name", [name for name in list_registered("stages") if name != "helper_sum"]
)  # it needs a fleet
def test_stage_respects_roles(name):
    protocol = hs.FedAvg(rounds=2, cohort=12, quorum=1.0, sampling=RoundRobin())
    plan = next(make_plans(name, protocol, make_learner(roles=ROLES)))
    if bounded := needs_bounded_buffers(plan.aggregation):  # statistics are never noised, so they must stay local
        with pytest.raises(HansaError, match="running statistics"):
            hs.simulate(plan, PARTIES, progress=False)
        plan = next(make_plans(name, protocol, make_learner(roles=ROLES | {"norm.running_*": "local"})))
    check_invariants(hs.simulate(plan, PARTIES, progress=False), has_local_statistics=bounded)


def test_stale_updates_leave_variances_positive():
    protocol = hs.FedBuff(rounds=6, concurrency=4, buffer_size=1)
    assert (simulate(protocol, make_learner()).params["norm.running_var"] > 0).all()


def test_client_that_never_took_part_receives_the_state_that_its_local_tensors_need() -> None:
    learner = hs.learners.Torch(model=lambda: nn.Sequential(nn.Linear(4, 4), nn.Linear(4, 3)), roles={"1.*": "local"})
    data = hs.data.load("sklearn:iris").partition(hs.data.IID(), parties=4, seed=0)
    run = hs.simulate(hs.Plan(hs.Scaffold(rounds=1, cohort=2), learner), data)
    assert not run.failures
    assert run.metrics["party_count"] == 4
