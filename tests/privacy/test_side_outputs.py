"""Under DP, nothing that a run shows beside the noised aggregate depends on a party's rows."""

from __future__ import annotations

import logging
from dataclasses import MISSING, fields, replace
from itertools import product
from logging.handlers import BufferingHandler

import numpy as np
import pytest

import hansa as hs
from hansa.aggregation import Contribution
from hansa.aggregation.clipping import clip_update
from hansa.aggregation.contributions import send_contribution
from hansa.aggregation.dp.local import LocalMechanism
from hansa.analytics import Analysis, Histogram
from hansa.analytics.compound.query import CompoundQuery
from hansa.config import registry
from hansa.core.examples import Examples
from hansa.core.learner import LocalWork
from hansa.core.params import Params
from hansa.core.pipeline_typing import compose
from hansa.core.protocol import Aggregation, RoundContext
from hansa.core.rng import Key
from hansa.core.tensor import Tensor
from hansa.core.update import Update
from hansa.errors import ConfigError
from hansa.horizontal import Evaluation, RoundRobin, TrainTask
from hansa.horizontal.engine.server import Synchronous
from hansa.plan import NoLearner
from hansa.privacy import BLT, PrivacyBudget
from hansa.privacy.statement import statement
from hansa.simulation.simulate import try_simulate
from hansa.testing import FakeParty, Intercepted
from tests.simulation.minimal_protocols import LEARNERS, build_minimal_protocol

SOFTMAX = hs.learners.Softmax(classes=2, optimizer=hs.SGD(0.3), batch_size=5)
SETTINGS = {
    "noise_multiplier": 1.0, "epsilon": 2.0, "correlation": BLT(1), "byzantine": 1, "radius": 1.0, "fraction": 0.5,
    "trusted": "client-1", "rule": registry.find("stages", "trimmed_mean")(1), "groups": 3, "clip_norm": 1.0,
    "columns": ("a", "b"), "column": "a", "edges": (0.0,), "min_group_size": 5, "clusters": 2, "low": (-3.0, -3.0), "high": (3.0, 3.0),
    "n_components": 2, "min_count": 5,
}  # fmt: skip
"""A value for each setting that a registered stage or query requires."""


def build(group, name):
    kind = registry.find(group, name)
    required = [field.name for field in fields(kind) if field.default is field.default_factory is MISSING]
    return kind(**{setting: SETTINGS[setting] for setting in required})


STAGES = {name: registry.find("stages", name) for name in registry.names("stages")}
MECHANISMS = [name for name, kind in STAGES.items() if hasattr(kind, "guarantee")]
PIPELINES = {
    "central": hs.clip(1.0) | hs.mean("uniform") | hs.gaussian(0.01),
    "distributed": hs.clip(1.0) | hs.skellam(0.01) | hs.secure_sum(),
    "local": hs.clip(1.0) | hs.local_gaussian(0.01) | hs.mean(),
}


def make_data(change, parties=12, rows=12):
    """Return a federation in which client-0 has one changed or added row."""
    rng = np.random.default_rng(0)
    tables = {
        f"client-{n}": (np.linspace(-2, 2, 2 * rows, dtype=np.float32).reshape(2, -1).T[:, ::-1].copy(), rng.integers(0, 2, rows))
        for n in range(parties)
    }  # fmt: skip
    x, y = tables["client-0"]
    if change == "huge":
        x[0] = 3e38, -3e38
    elif change == "label":
        y[0] = 2
    elif change == "added":
        tables["client-0"] = np.vstack([x, -x[:1]]), np.append(y, 1)
    return hs.data.from_parties(tables, features=["a", "b"], classes=["0", "1", "2"], test=0.0)


def observe(plan, data):
    """Return all that a run shows, except the values that are computed from the noised aggregates."""
    run = try_simulate(plan, data)
    records = [
        (record.round, sorted(record.metrics), record.note, record.invited, record.verdicts, record.credits, record.parties,
         {name: value for name, value in record.metrics.items() if name.startswith(("train_", "contributors", "parties"))})
        for record in run.history
    ]  # fmt: skip
    return run.status, run.cause, records, {name: traffic.messages for name, traffic in run.traffic.items()}


def assert_indistinguishable(plan, changes, parties=12):
    expected = observe(plan, make_data(None, parties))
    for change in changes:
        assert observe(plan, make_data(change, parties)) == expected, change
    return expected[0]


def list_plans(protocol, learner, pipelines):
    plans = []
    for pipeline in pipelines:
        try:
            plans.append(hs.Plan(protocol, learner, compose(pipeline) if isinstance(pipeline, list) else pipeline))
        except ConfigError:
            continue
    return plans


@pytest.mark.slow
@pytest.mark.parametrize("name", MECHANISMS)
def test_mechanism_with_every_aggregation(name):
    noise, clip = build("stages", name), hs.clip(1.0)
    cores = [build("stages", core) for core, kind in STAGES.items() if issubclass(kind, Aggregation)]
    if isinstance(noise, LocalMechanism):  # whatever the server computes from noised updates is post-processing
        cores = []
    pipelines = [parts for core in (*cores, hs.mean("uniform")) for parts in ([clip, noise, core], [clip, core, noise])]
    plans = list_plans(hs.FedAvg(rounds=1, cohort=9, sampling=RoundRobin()), SOFTMAX, pipelines)
    assert {assert_indistinguishable(plan, ("huge", "label"), parties=9) for plan in plans} == {"completed"}


@pytest.mark.slow
@pytest.mark.parametrize(
    "name",
    [
        name
        for name, target in registry.names("protocols").items()
        if target.startswith(("hansa.horizontal", "hansa.fleet", "hansa.distillation")) and "gbdt" not in target
        and name != "fleet_statistics"
        and not isinstance(LEARNERS.get(name), hs.learners.Torch)
    ],
)  # fmt: skip
def test_protocol_under_client_level_noise(name):
    learner = hs.learners.MLP((4,), classes=2, batch_size=5) if name in LEARNERS else SOFTMAX
    protocol = build_minimal_protocol(name)
    shares_engine = isinstance(protocol, Synchronous) and name not in ("fedavg", "scaffold")
    plans = list_plans(protocol, learner, [PIPELINES["central"]] if shares_engine else PIPELINES.values())
    if not plans:
        pytest.skip("the protocol rejects noise stages")
    assert {assert_indistinguishable(plan, ("huge", "label")) for plan in plans} == {"completed"}


def accepts_noise(name):
    kind = registry.find("queries", name)
    return not kind.tests and not issubclass(kind, CompoundQuery)


@pytest.mark.slow
@pytest.mark.parametrize("name", list(filter(accepts_noise, registry.names("queries"))))
def test_no_row_makes_a_party_withdraw_from_a_query(name):
    """A query may still fail at the server, on its noised totals alone."""
    plans = list_plans(Analysis(query=build("queries", name)), NoLearner(), PIPELINES.values())
    assert plans
    for plan, change in product(plans, (None, "huge")):
        run = try_simulate(plan, make_data(change, parties=4))
        assert run.traffic["Question"].messages and "Withdraw" not in run.traffic
        assert "client-" not in (run.cause or "")


def test_clipped_query_answers_and_says_so():
    plan = hs.Plan(
        Analysis(query=Histogram("a", (9.0,))), aggregation=hs.clip(6.0) | hs.skellam(0.001) | hs.secure_sum()
    )
    answer = hs.simulate(plan, make_data(None, parties=4)).results["server"]
    assert answer.notes["each party's sums are clipped to L2 norm"] == 6.0
    assert np.nansum(answer.columns["count"]) == pytest.approx(4 * 6, abs=0.5)


def test_misspelt_column_is_still_reported_under_noise():
    plan = hs.Plan(Analysis(query=Histogram("c", (0.0,))), aggregation=PIPELINES["distributed"])
    with pytest.raises(hs.errors.DataError, match="no column 'c'"):
        hs.simulate(plan, make_data(None, parties=4))


def test_failed_training_is_logged_at_the_party(monkeypatch):
    handler = BufferingHandler(100)
    monkeypatch.setattr(logging.getLogger("hansa"), "handlers", [handler])
    run = hs.simulate(hs.Plan(hs.FedAvg(rounds=1, cohort=12), SOFTMAX, PIPELINES["central"]), make_data("label"))
    assert run.metrics["contributors"] == 12
    (line,) = [record.getMessage() for record in handler.buffer]
    assert "client-0 contributes zeros" in line and "the label 2" in line


def test_trusted_server_receives_no_example_count_or_loss():
    plan = hs.Plan(hs.FedAvg(rounds=1, cohort=4), SOFTMAX, PIPELINES["central"])
    received = hs.simulate(plan, make_data("added", 4), record=("server",)).view("server").of(Contribution)
    assert [(one.weight, dict(one.scalars)) for one in received] == [(1.0, {"loss": 0.0})] * 4


@pytest.mark.parametrize("pipeline", PIPELINES)
@pytest.mark.parametrize(("edges", "weights"), [(2, [6.0, 6.0]), ((1, 2), [12.0])])
def test_edge_weights_ignore_who_contributed(pipeline, edges, weights):
    async def program(me, own):
        return await (me.recv(TrainTask, within=None) if me.name == "client-0" else own(me))

    protocol = Intercepted(hs.horizontal.Hierarchical(rounds=1, edges=edges, cohort=6), program)
    run = hs.simulate(hs.Plan(protocol, SOFTMAX, PIPELINES[pipeline]), make_data(None), record=("server",))
    assert [one.weight for one in run.view("server").of(Contribution)] == weights


@pytest.mark.slow
@pytest.mark.parametrize(
    "name", [name for name, target in registry.names("protocols").items() if target.startswith("hansa.decentralized")]
)
def test_decentralized_protocol_under_dp_sgd(name):
    learner = hs.learners.Softmax(classes=2, batch_size=6, dp_sgd=hs.learners.DPSGDConfig(1.0, 1.0))
    plan = hs.Plan(replace(build_minimal_protocol(name), steps=None), learner)
    assert assert_indistinguishable(plan, ("huge",), parties=4) == "completed"
    assert any("no epsilon covers" in warning for warning in statement(plan).warnings)


@pytest.mark.parametrize("dtype", ["bfloat16", "float16"])
def test_rounding_never_gets_a_clipped_update_rejected(dtype):
    context = RoundContext(1, b"", Params.of({"w": np.zeros(6, np.float32)}, dtype=dtype), 1.0)
    for values in np.random.default_rng(0).normal(size=(20, 6)).astype(np.float32):
        party, clipped = FakeParty("client-0"), clip_update(Update(Tensor(values), 1.0, {}), 0.01)
        party.run(lambda me, clipped=clipped: send_contribution(me, "server", context, clipped))
        ((_, sent),) = party.sent
        assert 0.0098 < sent.delta.norm() <= 0.01 * (1 + 1e-4)


@pytest.mark.parametrize(
    ("evaluation", "privacy", "exclusion"),
    [
        (Evaluation(), None, "nodes report none"),
        (Evaluation(), PrivacyBudget(3.0, unit="client"), "nodes report none"),
        (Evaluation(parties_every=1), None, "clients report exact metrics"),
        (Evaluation(parties=0, held_out_clients=1), None, "clients report exact metrics"),
    ],
)
def test_claim_excludes_exact_test_metrics(evaluation, privacy, exclusion):
    aggregation = hs.clip(1.0) | hs.mean("uniform") | hs.gaussian(5.0)
    plan = hs.Plan(hs.FedAvg(rounds=1, cohort=4, evaluation=evaluation), SOFTMAX, aggregation, privacy=privacy)
    stated = statement(plan, 5)
    assert any(label == "  excludes" and exclusion in text for label, text in stated.rows())
    assert exclusion in stated.guarantee
    assert any("no epsilon covers" in warning for warning in stated.warnings) == exclusion.startswith("clients")


def make_torch(loss="cross_entropy", outputs=2, embeds=False):
    nn = pytest.importorskip("torch").nn

    def build_model():
        return nn.Sequential(nn.Embedding(4, 1), nn.Flatten(), nn.Linear(2, 2)) if embeds else nn.Linear(2, outputs)

    return hs.learners.Torch(model=build_model, loss=loss)


def make_pretrained():
    nn = pytest.importorskip("torch").nn
    return hs.learners.Pretrained(base=lambda: nn.Sequential(nn.Embedding(4, 2), nn.Flatten()), head=SOFTMAX)


@pytest.mark.parametrize(
    ("make_learner", "features", "labels"),
    [
        (lambda: SOFTMAX, (np.nan, np.inf), (2, -1, 0.5, np.nan)),
        (lambda: replace(SOFTMAX, engine="book", class_weights=(1.0, 3.0)), (np.nan,), (7,)),
        (hs.learners.Linear, (-np.inf,), (np.nan, np.inf)),
        pytest.param(make_torch, (np.nan,), (2, -1), marks=pytest.mark.slow),
        pytest.param(lambda: make_torch("bce_with_logits", 1), (np.inf,), (2.0, np.nan), marks=pytest.mark.slow),
        pytest.param(lambda: make_torch(embeds=True), (9, 0.5), (2,), marks=pytest.mark.slow),
        pytest.param(make_pretrained, (9,), (2,), marks=pytest.mark.slow),
    ],
)
def test_invalid_example_has_a_zero_gradient_under_dp_sgd(make_learner, features, labels):
    """Whatever is wrong with the first example, the update is the same, and differs from the one with a valid example."""
    learner = replace(make_learner(), dp_sgd=hs.learners.DPSGDConfig(1.0))

    def train(feature=1, label=1):
        x = np.array([[feature, 1], [0, 1], [1, 0], [2, 3]])
        x = x if isinstance(learner, hs.learners.Pretrained) else x.astype(np.float32)
        data = Examples(x, np.array([label, 0, 1, 0]))
        update = learner.fit(learner.init(Key.root(0), data), data, LocalWork(), Key.of_secret(bytes(32)))
        assert update.weight == 4
        return update.delta.array

    first, *others = [train(feature=value) for value in features] + [train(label=value) for value in labels]
    assert np.isfinite(first).all() and np.abs(first - train()).max() > 1e-4
    for other in others:
        np.testing.assert_allclose(other, first, atol=1e-6)


def test_invalid_label_is_logged_at_the_party_under_dp_sgd(monkeypatch):
    handler = BufferingHandler(100)
    monkeypatch.setattr(logging.getLogger("hansa"), "handlers", [handler])
    data = make_data(None, 4)
    plan = hs.Plan(hs.FedAvg(rounds=1, cohort=4), replace(SOFTMAX, dp_sgd=hs.learners.DPSGDConfig(1.0)))
    expected = observe(plan, data)
    data.y[data.rows[0]] = 2
    assert observe(plan, data) == expected
    (line,) = [record.getMessage() for record in handler.buffer]
    assert "skips 1 of 12 training examples" in line
