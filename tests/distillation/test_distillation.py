"""FedMD, FedDF and one-shot distillation match their references, tolerate Byzantine teachers and hide models."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Any, ClassVar, final

import numpy as np
import pytest

import hansa as hs
from hansa.aggregation import Contribution
from hansa.aggregation.statistics.agreed_scaling import MomentsTask, SiteMoments
from hansa.attacks.poisoning import ALIE, Attack, DynamicLabelFlip, LabelFlip, SignFlip
from hansa.core.examples import Examples
from hansa.core.learner import LocalWork
from hansa.core.message import Message
from hansa.core.params import Params
from hansa.core.pipeline import ClientStage, StageContext
from hansa.core.privacy import events
from hansa.core.protocol import StageState, Withdraw
from hansa.core.rng import Key
from hansa.core.tensor import Array, Tensor, softmax
from hansa.core.update import Update
from hansa.distillation import Distillation, Distilling, FedDF, FedMD, OneShot
from hansa.distillation.client import Lesson, OwnModel
from hansa.distillation.public_dataset import hash_dataset, load_public_dataset
from hansa.distillation.training import compute_logits, distil
from hansa.errors import ConfigError, DataError, PlanError
from hansa.horizontal import SiteEvaluation
from hansa.learners import MLP, BoostedTrees, DPSGDConfig, Linear, Softmax
from hansa.privacy.statement import statement
from hansa.testing import FakeParty, laws
from tests.distillation.blobs import DATA, SMALL, blobs, parties, simulate

DISTILLATION = Distillation(epochs=2, optimizer=hs.SGD(0.1))


def wide() -> hs.data.Dataset:
    return hs.data.arrays(np.zeros((4, 5)), np.zeros(4, np.int64))


def train_locally(data: hs.data.FederatedData, party: int, trainings: int, learner: Any = SMALL) -> Params:
    """Return a party's model after ``trainings`` rounds of purely local training."""
    local, root = data.shard(party).train, Key.root(0)
    params: Params = learner.init(root.child(f"{data.names[party]}/init"), local)
    for round in range(1, trainings + 1):
        key = root.child(f"{data.names[party]}/fit", round)
        params = params + learner.fit(params, local, LocalWork(round), key).delta.array
    return params


def test_fedmd_with_one_party_is_local_training() -> None:
    data = parties(1)
    run = simulate(FedMD(rounds=3, synthetic_examples=20, distillation=DISTILLATION), data=data)
    np.testing.assert_allclose(run.personal(data.names[0]).flat, train_locally(data, 0, 4).flat, atol=1e-5)


def test_fedmd_resumes_personal_models_from_earlier_run() -> None:
    frozen = replace(SMALL, optimizer=hs.SGD(1e-30))
    first = simulate(FedMD(rounds=1, synthetic_examples=20))
    second = simulate(FedMD(rounds=1, synthetic_examples=20), learner=frozen, inputs={"model": first})
    for name in DATA.names:
        np.testing.assert_allclose(
            second.personal(name).flat, first.personal(name).flat, atol=0.02
        )  # up to a final distillation step


def test_feddf_without_distillation_is_fedavg() -> None:
    run = simulate(FedDF(rounds=3, synthetic_examples=20, distillation=Distillation(epochs=0)))
    plain = hs.simulate(hs.Plan(hs.FedAvg(rounds=3, cohort=4), SMALL), DATA, progress=False)
    assert run.params is not None and plain.params is not None
    np.testing.assert_allclose(run.params.flat, plain.params.flat, atol=1e-6)
    distilled = simulate(FedDF(rounds=3, synthetic_examples=20)).params
    assert distilled is not None and not np.allclose(distilled.flat, plain.params.flat, atol=1e-3)


@pytest.mark.parametrize("flipped", [1.0, -3.0], ids=["honest", "byzantine"])
def test_one_shot_distils_the_mean_logits(flipped: float) -> None:
    attacks = [SignFlip(parties=("client-2",), scale=-flipped)] if flipped < 0 else []
    run = simulate(OneShot(synthetic_examples=20, distillation=DISTILLATION), hs.mean("uniform"), attacks=attacks)
    x = load_public_dataset(FakeParty("client-0", data=DATA.shard(0)), 20)
    factors = [1.0, 1.0, flipped, 1.0]
    mean = np.mean(
        [f * compute_logits(SMALL, train_locally(DATA, index, 1), x) for index, f in enumerate(factors)], axis=0
    )
    first = SMALL.init(Key.root(0).child("server/init"), DATA.example)
    expected = distil(DISTILLATION, SMALL, first, x, mean, Key.root(0).child("server/distil", 1))
    assert run.params is not None
    np.testing.assert_allclose(run.params.flat, expected.flat, atol=1e-5)
    assert run.traffic["Contribution"].messages == 4


@pytest.mark.parametrize(
    ("attack", "pattern"),
    [
        (ALIE(parties=1, z=1.5), "ALIE needs more than its own party's scores"),
        (DynamicLabelFlip(parties=1), "DynamicLabelFlip needs more than its own party's scores"),
        (LabelFlip(parties=1, start_round=2), "data poisoning applies to all rounds or none"),
    ],
)
def test_attacks_that_do_not_apply_to_logits_are_rejected(attack: Attack, pattern: str) -> None:
    with pytest.raises(ConfigError, match=pattern):
        simulate(FedMD(rounds=2, synthetic_examples=20), attacks=[attack])


def test_distillation_follows_gradient_of_softened_cross_entropy() -> None:
    x, learner = np.random.default_rng(0).normal(size=(6, 2)).astype(np.float32), Softmax(classes=3, dtype="float64")
    start = learner.init(Key.root(0), Examples(x, np.zeros(6, np.int64)))
    start = start.replaced(np.linspace(-1, 1, start.size))
    scores, t = np.random.default_rng(1).normal(size=(6, 3)), 2.5

    def loss(flat: Array) -> float:
        log_probs = np.log(softmax(learner.predict(start.replaced(flat), x) / t))
        return float(-(softmax(scores / t) * log_probs).sum(axis=1).mean()) * t**2

    config = Distillation(epochs=1, batch_size=6, optimizer=hs.SGD(1.0), temperature=t)
    delta = start.flat - distil(config, learner, start, x, scores, Key.root(0)).flat
    steps = 1e-5 * np.eye(start.size)
    grad = [(loss(start.flat + step) - loss(start.flat - step)) / 2e-5 for step in steps]
    np.testing.assert_allclose(delta, grad, atol=1e-6)


@pytest.mark.slow
def test_heterogeneous_models_learn_classes_they_lack() -> None:
    table = blobs(90).all_rows
    tables = {f"client-{missing}": (table.x[table.y != missing], table.y[table.y != missing]) for missing in range(3)}
    data = hs.data.from_parties(tables, test=0.0)
    learners = {
        "client-1": MLP(hidden=(16, 8), classes=3, epochs=10),
        "client-2": MLP(hidden=(12,), activation="tanh", classes=3, epochs=10),
    }
    plain = MLP(hidden=(8,), classes=3, epochs=10)
    config = Distillation(epochs=10, optimizer=hs.Adam(0.01))
    run = simulate(
        FedMD(rounds=3, synthetic_examples=100, learners=learners, distillation=config), data=data, learner=plain
    )
    test = blobs(300, seed=9).all_rows
    for index, name in enumerate(data.names):
        learner = learners.get(name, plain)
        assert (
            learner.evaluate(train_locally(data, index, 4, learner), test)["accuracy"] < 0.7
        )  # it never predicts its missing class
        assert learner.evaluate(run.personal(name), test)["accuracy"] > 0.75


CORRUPTIONS: dict[str, Callable[[Array], Array]] = {
    "random": lambda scores: 30 * np.random.default_rng(5).normal(size=scores.shape),
    "inverted": lambda scores: -10 * scores,
    "huge": lambda scores: 1e12 * np.ones_like(scores),
    "NaN": lambda scores: scores * np.nan,
}


@final
@dataclass(frozen=True)
class CorruptLogits(ClientStage[Update, Update]):
    """A stage that makes client-0 Byzantine by corrupting its logits."""

    lie: str
    ordering_hint: ClassVar[str] = "the corruption must come first"
    effect: ClassVar[str] = "corrupts one party's logits"

    def on_client(self, value: Update, context: StageContext, state: StageState) -> tuple[Update, StageState]:
        if context.draws.party.name != "client-0":
            return value, state
        return Update(
            Tensor(CORRUPTIONS[self.lie](value.delta.array).astype(np.float32)), value.weight, value.scalars
        ), state


@pytest.mark.slow(except_for=["huge"])
@pytest.mark.parametrize("lie", CORRUPTIONS)
def test_byzantine_teacher_poisons_the_mean_but_not_the_median(lie: str) -> None:
    distillation = Distillation(epochs=20, optimizer=hs.Adam(0.03))
    protocol = OneShot(synthetic_examples=60, distillation=distillation, quorum=0.75)
    learner = replace(SMALL, epochs=25, optimizer=hs.Adam(0.05))
    robust = simulate(protocol, CorruptLogits(lie) | hs.median(), learner=learner)
    assert robust.metrics["test_accuracy"] > 0.85
    if lie == "NaN":  # it is excluded and named
        assert "client-0" in robust.history[-1].note
    else:
        assert simulate(protocol, CorruptLogits(lie) | hs.mean(), learner=learner).metrics["test_accuracy"] < 0.7


@pytest.mark.parametrize("kind", [FedMD, FedDF])
def test_secure_aggregation_of_logits_matches_mean(kind: Any) -> None:
    protocol, bounded = kind(rounds=2, synthetic_examples=20, distillation=DISTILLATION), hs.clip(50.0)
    stages = bounded | hs.mean("uniform"), bounded | hs.secure_sum()
    plain, secure = (simulate(protocol, pipeline).states["server"] for pipeline in stages)
    np.testing.assert_allclose(secure.scores.array, plain.scores.array, atol=1e-2)  # type: ignore[attr-defined]


def test_logit_noise_matches_accounting() -> None:
    protocol, noisy = (
        OneShot(synthetic_examples=400, distillation=DISTILLATION),
        hs.clip(2.0) | hs.mean("uniform") | hs.gaussian(100.0),
    )
    scores = simulate(protocol, noisy).states["server"].scores.array  # type: ignore[attr-defined]
    # The sensitivity is the clip norm over four parties, and logits are scaled back by the square root of 400 rows.
    assert scores.std() == pytest.approx(100.0 * 2.0 / 4 * 400**0.5, rel=0.1)
    counted = FedMD(rounds=7).terms().event(events.GaussianEvent(100.0), 4)
    assert str(counted) == "Gaussian noise with multiplier 100, 7 times"


def test_fedmd_sends_no_model_and_declares_its_logits() -> None:
    plan = hs.Plan(FedMD(rounds=2, synthetic_examples=7, distillation=DISTILLATION), SMALL, hs.mean())
    received: dict[str, set[type[Message]]] = {
        "server": {SiteMoments, Contribution, SiteEvaluation},
        "client": {MomentsTask, Lesson},
    }
    laws.discloses_only(plan, DATA, received)
    with pytest.raises(AssertionError, match="holds the update of"):  # FedDF does send models, and the check detects it
        laws.discloses_only(hs.Plan(FedDF(rounds=1, synthetic_examples=1), SMALL), DATA, received)
    disclosure = next(entry for entry in statement(plan).disclosures if entry.message == "Contribution")
    assert disclosure.discloses.startswith("one party's scores for the public examples")
    assert any("model extraction" in threat for threat in statement(plan).threats)


DP_LEARNER = replace(SMALL, classes=3, dp_sgd=DPSGDConfig(noise_multiplier=1.0))


def test_final_evaluation_does_no_unaccounted_training() -> None:
    local = DATA.shard(0)
    model, x = DP_LEARNER.init(Key.root(0), local.train), load_public_dataset(FakeParty("client-0", data=local), 9)
    for round in (2, 3):  # a server may repeat the request
        lesson = Lesson(round, 3, hash_dataset(x))
        me = FakeParty("client-0", received=[("server", lesson)], data=local, saved=OwnModel(1, model, bytes(32)))
        me.run(FedMD(rounds=1, synthetic_examples=9).roles(DP_LEARNER, hs.mean())["client"].program)
        assert isinstance(me.saved, OwnModel) and me.saved.round == round and me.saved.params.equals(model)


@pytest.mark.parametrize(
    "weaker",
    [
        replace(DP_LEARNER, dp_sgd=DPSGDConfig(noise_multiplier=0.1)),
        replace(DP_LEARNER, epochs=9),
        replace(DP_LEARNER, dp_sgd=None),
    ],
)
def test_per_party_learners_cannot_weaken_dp(weaker: MLP) -> None:
    hs.Plan(FedMD(rounds=1, learners={"client-0": replace(DP_LEARNER, hidden=(4,))}), DP_LEARNER)
    with pytest.raises(PlanError, match="one epsilon for all parties"):
        hs.Plan(FedMD(rounds=1, learners={"client-0": weaker}), DP_LEARNER)


PROTOCOLS: list[Distilling] = [
    FedMD(rounds=2, synthetic_examples=7, distillation=DISTILLATION, deadline=10.0),
    FedDF(rounds=2, synthetic_examples=7, distillation=DISTILLATION, deadline=10.0),
    OneShot(synthetic_examples=7, distillation=DISTILLATION, deadline=10.0),
]


@pytest.mark.slow
@pytest.mark.parametrize(
    "protocol",
    PROTOCOLS,
    ids=[type(protocol).__name__ for protocol in PROTOCOLS],
)
def test_each_protocol_terminates_under_faults_and_resumes(protocol: Distilling) -> None:
    plan = hs.Plan(protocol, SMALL)
    laws.never_deadlocks(plan, DATA, within=60.0, examples=2)
    if not isinstance(protocol, OneShot):  # a single round has no intermediate checkpoint
        laws.resumes_identically(plan, DATA)


@pytest.mark.slow
@pytest.mark.parametrize("protocol", PROTOCOLS, ids=lambda protocol: type(protocol).__name__)
def test_each_protocol_runs_over_network(protocol: Distilling) -> None:
    laws.runs_over_a_network(hs.Plan(protocol, SMALL), parties(3))


def test_public_dataset_loads_from_source() -> None:
    run = simulate(OneShot(distillation=DISTILLATION), public=f"python:{__name__}:blobs?rows=12")
    assert run.states["server"].scores.shape == (12, 3)  # type: ignore[attr-defined]


@pytest.mark.parametrize(
    ("lesson", "pattern"),
    [
        ({"public": bytes(32)}, "public dataset mismatch between 'client-0' and the server"),
        ({"classes": 5}, "has 3 classes, but the run has 5"),
    ],
)
def test_mismatched_client_raises_and_withdraws(lesson: dict[str, Any], pattern: str) -> None:
    protocol = FedMD(rounds=1, synthetic_examples=9)
    x = load_public_dataset(FakeParty("client-0", data=DATA.shard(0)), 9)
    task = Lesson(**{"round": 1, "classes": 3, "public": hash_dataset(x), **lesson})
    me = FakeParty("client-0", received=[("server", task)], data=DATA.shard(0))
    with pytest.raises(DataError, match=pattern):
        me.run(protocol.roles(SMALL, hs.mean())["client"].program)
    assert me.sent == [("server", Withdraw(1, "DataError"))]


def test_unsupported_plans_are_rejected() -> None:
    with pytest.raises(PlanError, match=r"learners.a: FedMD needs forward and backward passes .* BoostedTrees"):
        hs.Plan(FedMD(rounds=1, learners={"a": BoostedTrees()}), SMALL)
    with pytest.raises(PlanError, match="error feedback"):
        hs.Plan(FedDF(rounds=1), SMALL, hs.top_k(0.1) | hs.mean())
    with pytest.raises(PlanError, match="foolsgold"):  # one Byzantine client would get all the weight
        hs.Plan(FedMD(rounds=1), SMALL, hs.foolsgold())
    with pytest.raises(PlanError, match="fed_mgda"):
        hs.Plan(FedMD(rounds=1), SMALL, hs.fed_mgda())
    for protocol, learner, data, pattern in [
        (FedMD(rounds=1), SMALL, DATA, "'server' has no public examples: set public="),
        (
            FedMD(rounds=1, synthetic_examples=3, learners={"nord": SMALL}),
            SMALL,
            DATA,
            "learners: no party is named 'nord'",
        ),
        (OneShot(synthetic_examples=3), Linear(), DATA, "needs class logits"),
    ]:
        with pytest.raises((ConfigError, DataError), match=pattern):
            simulate(protocol, data=data, learner=learner)
    with pytest.raises(DataError, match=r"shape \(5,\), but 'server' has \(2,\)"):
        simulate(OneShot(), public=f"python:{__name__}:wide")
