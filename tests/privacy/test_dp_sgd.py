"""DP-SGD: the engines match a reference implementation, and audits detect injected faults."""

from __future__ import annotations

from contextlib import nullcontext
from dataclasses import replace
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
import pytest

import hansa as hs
from hansa.cli.plan_summary import explanation
from hansa.core.examples import Examples
from hansa.core.learner import LocalWork, example_release
from hansa.core.message import Message
from hansa.core.params import Params
from hansa.core.party import fit_key
from hansa.core.privacy.events import DPSGDEvent, GaussianEvent, SelfComposed
from hansa.core.protocol import Protocol
from hansa.core.rng import Key
from hansa.core.tensor import Array
from hansa.errors import ConfigError, PlanError, RunError
from hansa.horizontal import TrainTask
from hansa.learners import MLP, SGD, Adam, DPSGDConfig, Linear, Softmax
from hansa.learners.numpy.dp_sgd import clipped_sum
from hansa.learners.numpy.network import Network
from hansa.plan import DataSpec, parse
from hansa.privacy import PrivacyBudget, account, two_sample_bound
from hansa.privacy.dp_sgd import PrivateSteps, _round_up, training_key
from hansa.privacy.statement import statement
from hansa.simulation.plan_data import load_data
from hansa.simulation.simulate import try_simulate
from hansa.testing import FakeParty, LeastSquares, laws, loopback
from hansa.testing.interception import tampered
from tests.deployment.adversarial.helpers import capture_logs

SECRET = Key.of_secret(bytes(range(32)))
NEGLIGIBLE_NOISE = DPSGDConfig(noise_multiplier=1e-6, max_grad_norm=0.3)


def examples(size: int = 40, seed: int = 0) -> Examples:
    rng = np.random.default_rng(seed)
    return Examples(rng.normal(size=(size, 5)), rng.integers(0, 3, size))


@pytest.mark.parametrize(
    "learner",
    [
        Linear(optimizer=SGD(0.1, momentum=0.5), l2=0.1, batch_size=8, epochs=2),
        Softmax(optimizer=Adam(0.1), class_weights=(1.0, 3.0, 0.5), batch_size=8),
        MLP(hidden=(7, 6), activation="tanh", batch_size=50, epochs=3),
        MLP(hidden=(7,), loss="mse", batch_size=9),
    ],
)
def test_engine_matches_reference_batched_and_unbatched(learner: Linear | Softmax | MLP) -> None:
    learner = replace(learner, dp_sgd=NEGLIGIBLE_NOISE, dtype="float64")
    datas = [examples(40), examples(0), examples(11, seed=1)]
    start = learner.init(Key.root(1), datas[0])
    works = [LocalWork(proximal=0.3, gradient_correction=np.full(start.size, 0.01)), LocalWork(), LocalWork(round=2)]
    rngs = [SECRET.child("party", index) for index in range(3)]
    batched = learner.fit_many(start, datas, works, rngs)
    assert not batched[1].delta.array.any()
    assert "loss" not in batched[0].scalars
    for index, update in enumerate(batched):
        alone = learner.fit(start, datas[index], works[index], rngs[index])
        reference = replace(learner, engine="book").fit(start, datas[index], works[index], rngs[index])
        np.testing.assert_array_equal(update.delta.array, alone.delta.array)
        np.testing.assert_allclose(update.delta.array, reference.delta.array, rtol=1e-7, atol=1e-9)
        assert (release := example_release(learner, len(datas[index]))) is not None and alone.scalars[
            "steps"
        ] == release.steps


def test_plan_event_gives_known_epsilon() -> None:
    learner = Softmax(batch_size=256, epochs=60, dp_sgd=DPSGDConfig(1.1))
    release = example_release(learner, 60_000)
    assert release == DPSGDEvent(1.1, 256 / 60_000, 14_100)
    assert example_release(Softmax(), 60_000) is None
    rounds = hs.FedAvg(rounds=10, cohort=5).terms().event(DPSGDEvent(10.0, 0.1, 100), population=50)
    assert rounds == SelfComposed(DPSGDEvent(10.0, 0.1, 100), 10), "client sampling must not amplify example-level DP"
    assert str(account(rounds)) == "epsilon 1.21 at delta 1e-05, when one example is added or removed"


@pytest.mark.parametrize(
    ("work", "weights", "key", "reason"),
    [
        (LocalWork(steps=3), None, SECRET, "sets others"),
        (LocalWork(full_batch=True), None, SECRET, "sets others"),
        (LocalWork(), np.ones(40), SECRET, "weights"),
        (LocalWork(), None, Key.root(0), "secret key"),
    ],
)
def test_rejects_training_that_breaks_guarantee(
    work: LocalWork, weights: np.ndarray | None, key: Key, reason: str
) -> None:
    learner, plain = Softmax(dp_sgd=NEGLIGIBLE_NOISE), examples()
    data = Examples(*plain.base, weights=weights)
    start = learner.init(key, plain)
    with pytest.raises(ConfigError, match=reason):
        learner.fit(start, data, work, key)
    with pytest.raises(ConfigError, match="needs gradients"):
        learner.gradient(start, plain)


@pytest.mark.parametrize(
    "option",
    [
        "standardize=party",
        "missing=mean",
        "categories=ordinal",
        "drop_first=true",
        "missing=mean&drop_first=true&codebook=agreed.toml",
    ],
)
def test_rejects_cross_row_preprocessing(option: str, tmp_path: Path, monkeypatch: Any) -> None:
    monkeypatch.chdir(tmp_path)
    rows = "".join(f"{number},{'ab'[number % 2]},{number % 2},{number % 4 // 2}\n" for number in range(40))
    Path("t.csv").write_text("dose,kind,ill,place\n" + rows + (",a,1,1\n" if "missing" in option else ""))
    Path("agreed.toml").write_text(
        'dose = { fill = 20.0, mean = 20.0, deviation = 10.0 }\nkind = { categories = ["a", "b"] }'
    )
    gaps = "" if "missing" in option else "missing=drop&"  # the default imputes, which would be rejected first
    spec = DataSpec(f"csv:t.csv?target=ill&party=place&{gaps}{option}", hs.data.ByColumn("place"))
    plan = hs.Plan(hs.FedAvg(rounds=1, cohort=2), Softmax(dp_sgd=NEGLIGIBLE_NOISE), data=spec)
    shard = load_data(plan).shard(0)
    remedies = {"standardize=party": "remove it, and give each", "missing=mean": "give every numeric column a fill"}
    remedy = remedies.get(option, "remove it, or take the")
    for use in (
        lambda: hs.simulate(plan),
        lambda: explanation(plan),
        lambda: fit_key(FakeParty("0", data=shard), plan.learner, 1),
    ):
        with nullcontext() if "codebook" in option else pytest.raises(ConfigError, match=remedy):
            use()


@pytest.mark.parametrize("remedy", ["[codebook]\ndose = { range = [0, 40] }", '[preparation]\nmissing = "drop"'])
def test_default_imputation_is_rejected_as_a_default_and_its_remedies_work(remedy: str, tmp_path: Path) -> None:
    rows = "".join(f"{number},{number % 2},{number % 4 // 2}\n" for number in range(80))
    (tmp_path / "t.csv").write_text("dose,ill,place\n" + rows)
    text = (
        '[protocol]\nname = "fedavg"\nrounds = 1\ncohort = 2\n[data]\nsource = "csv:t.csv?target=ill&party=place"\n'
        '[learner]\nname = "softmax"\ndp_sgd = { noise_multiplier = 1.0, max_grad_norm = 1.0 }\n'
    )
    plan_file = tmp_path / "plan.toml"

    # The table is complete, but the outcome must not depend on that, or one row with a gap would change it.
    plan_file.write_text(text)
    with pytest.raises(ConfigError, match=r"any gap in a numeric column .*by default.*range.*\[preparation\]"):
        hs.simulate(hs.Plan.load(plan_file))

    plan_file.write_text(text + remedy)
    hs.simulate(hs.Plan.load(plan_file))


def test_node_rejects_cross_row_preprocessing(tmp_path: Path) -> None:
    plan = hs.Plan(hs.FedAvg(rounds=1, cohort=1), Softmax(dp_sgd=NEGLIGIBLE_NOISE))
    data = hs.data.arrays(examples().x, examples().y, standardize="party").partition(hs.data.IID(), parties=1)
    with capture_logs() as lines, pytest.raises(RunError, match=r"client-0.* refused .*cannot be used with this plan"):
        loopback.run(plan, data, tmp_path)
    assert "standardize=party" in str(lines)  # only the owner learns the cause


PRIOR_BASELINE = hs.Evaluation(compare=hs.horizontal.PersonalizationBaselines(("prior",)))


@pytest.mark.parametrize(
    ("protocol", "reason"),
    [
        (hs.QFedAvg(rounds=1, cohort=2), "reveals each client's loss"),
        (hs.FedAvg(rounds=1, cohort=2, evaluation=PRIOR_BASELINE), "counts the parties' labels"),
        (hs.FedBuff(rounds=1, concurrency=2, buffer_size=1, evaluation=PRIOR_BASELINE), "counts the parties' labels"),
    ],
)
def test_no_message_bypasses_the_noise(protocol: Protocol, reason: str) -> None:
    with pytest.raises(PlanError, match=reason):
        protocol.roles(Softmax(dp_sgd=NEGLIGIBLE_NOISE), hs.mean())


def test_second_request_in_a_round_gets_fresh_noise() -> None:
    """Otherwise a server could send two models with equal gradients and cancel the noise between the responses."""
    learner, data = Softmax(epochs=1, batch_size=40, dp_sgd=DPSGDConfig(5.0)), examples()
    start = learner.init(SECRET, data)
    perturbed = start + np.full(start.size, 1e-3, np.float32)

    def answer(model: Params, work: LocalWork) -> Array:
        return learner.fit(model, data, work, SECRET).delta.array

    first = answer(start, LocalWork())
    np.testing.assert_array_equal(first, answer(start, LocalWork()))
    for model, work in (
        (perturbed, LocalWork()),
        (start, LocalWork(proximal=1e-9)),
        (start, LocalWork(lr_scale=1.0 + 1e-9)),
    ):
        assert abs(np.corrcoef(first, answer(model, work))[0, 1]) < 0.9


def test_non_finite_gradients_are_dropped() -> None:
    learner = MLP(hidden=(4,), batch_size=40, dp_sgd=NEGLIGIBLE_NOISE)
    start = learner.init(SECRET, data := examples())
    x = np.concatenate([data.x, np.full((1, 5), 1e30)])
    y = np.append(data.y, 0)
    for engine in ("batched", "book"):
        result = replace(learner, engine=engine, batch_size=41).fit(start, Examples(x, y), LocalWork(), SECRET)
        alone = replace(learner, engine=engine).fit(start, data, LocalWork(), SECRET)
        np.testing.assert_allclose(result.delta.array, alone.delta.array * 40 / 41, atol=1e-6)


def test_underflow_does_not_defeat_clipping() -> None:
    """A malicious server can make an input of the last layer huge and its gradient tiny."""
    weights, x = np.array([1e-41, 0.0], np.float32), np.array([[1e18]], np.float32)
    total = clipped_sum(Network((1, 1), "relu", "mse"), weights, x, np.zeros((1, 1)), None, 1e-6)
    assert np.linalg.norm(total) == pytest.approx(1e-6, rel=1e-3)
    with pytest.raises(ConfigError, match="max_grad_norm must be at least 1e-10"):
        DPSGDConfig(1.0, max_grad_norm=1e-25)


def test_run_withholds_loss_and_states_per_client_epsilon() -> None:
    data = hs.data.load("sklearn:digits").partition(hs.data.IID(), parties=4, seed=0)
    learner = Softmax(batch_size=500, dp_sgd=DPSGDConfig(4.0), epochs=5)
    plan = hs.Plan(hs.FedAvg(rounds=2, cohort=4), learner, hs.mean())
    run = hs.simulate(plan, data)
    assert run.metrics["test_accuracy"] > 0.3
    assert not any("train_loss" in record.metrics for record in run.history)
    guarantee = statement(plan, 4, data.sizes.tolist()).guarantee
    assert guarantee.startswith("the aggregating party sees every update. Example-level differential privacy")
    assert f"epsilon {account(SelfComposed(GaussianEvent(4.0), 10)).epsilon:.3g} for each party" in guarantee


def test_rejects_balanced_class_weights() -> None:
    with pytest.raises(ConfigError, match="balanced"):
        Softmax(class_weights="balanced", dp_sgd=NEGLIGIBLE_NOISE)


class _Mutant:
    """DP-SGD with an injected fault, on neighbouring datasets, against an adversary who chooses each step's model."""

    def __init__(self, flaw: str) -> None:
        self.flaw = flaw
        rate = 4 if flaw in ("", "no sampling") else 1
        self.steps = PrivateSteps(DPSGDConfig(2.0 if rate == 1 else 1.0), 4, 4 // rate, 2)

    def score(self, present: int, key: Key) -> float:
        """Return the difference of two noisy steps, with all gradients negated in the second."""
        steps, network, result = self.steps, Network((1, 1), "relu", "mse"), []
        x, y = np.full((4, 1), 1e6), np.array([[1.0], [1.0], [1.0], [-1.0]])
        for step, sign in enumerate((1.0, -1.0)):
            batch = np.arange(4) if self.flaw == "no sampling" else steps.batch(key.digest, step)
            batch = batch[batch < present]
            bound = 1e30 if self.flaw == "no clip" else 1.0
            total = clipped_sum(network, np.zeros(2), x[batch], sign * y[batch], None, bound)
            if self.flaw == "half the noise":
                total = 2.0 * total
            mean = steps.mean(total, key.digest, 0 if self.flaw == "reused noise" else step)
            if self.flaw == "realized batch size":
                mean *= 4 / max(len(batch), 1)
            result.append(mean[0])
        return float(result[0] - result[1])


@pytest.mark.slow
@pytest.mark.parametrize(
    "flaw", ["", "half the noise", "no clip", "realized batch size", "reused noise", "no sampling"]
)
def test_audit_detects_each_injected_fault(flaw: str) -> None:
    mutant, trials = _Mutant(flaw), 3000
    with_example, without_example = (
        np.array([mutant.score(present, SECRET.child("draw", present, draw)) for draw in range(trials)])
        for present in (4, 3)
    )
    claimed = account(mutant.steps.release, delta=0.1).epsilon
    assert (two_sample_bound(with_example, without_example) > claimed) == bool(flaw)


def test_example_budget_is_calibrated_and_counted_per_party() -> None:
    budget = PrivacyBudget(3.0, unit="example", evaluation_share=0.0)
    plan = hs.Plan(
        hs.FedAvg(rounds=10, cohort=4), Softmax(batch_size=500, dp_sgd=DPSGDConfig(max_grad_norm=0.5)), privacy=budget
    )
    release = example_release(plan.learner, 300)
    assert release is not None and 2.97 <= account(SelfComposed(release, 10)).epsilon <= 3.0
    assert (allowed := plan.protocol.allowance) is not None and allowed.answers(allowed.rounds) == 10
    assert parse(text := plan.to_toml(), {})[0].to_toml() == text
    guarantee = statement(plan, 4).guarantee
    assert "epsilon 3 at most for each party, at delta 1e-05, when one example is added or removed" in guarantee


@pytest.mark.slow
def test_example_budget_passes_conformance_checks() -> None:
    data = hs.data.load("sklearn:digits").partition(hs.data.IID(), parties=4, seed=0)
    plan = hs.Plan(hs.FedAvg(rounds=3, cohort=4), Softmax(batch_size=500), privacy=PrivacyBudget(3.0, unit="example"))
    laws.survives_state_loss(plan, data)
    laws.resumes_identically(plan, data)
    tasks = hs.simulate(plan, data, record=("client-0",)).view("client-0").of(TrainTask)
    assert len(tasks) == 3


def test_client_enforces_training_limit() -> None:
    """A server could average two responses for one round to reduce the noise."""
    data = hs.data.load("sklearn:digits").partition(hs.data.IID(), parties=4, seed=0)
    protocol = hs.Plan(
        hs.FedAvg(rounds=2, cohort=4), Softmax(batch_size=500), privacy=PrivacyBudget(3.0, unit="example")
    ).protocol

    def repeat_round(sender: str, to: str, message: Message) -> Message:
        return msgspec.structs.replace(message, round=1) if isinstance(message, TrainTask) else message

    run = try_simulate(
        hs.Plan(tampered(protocol, repeat_round), Softmax(batch_size=500, dp_sgd=DPSGDConfig(5.0))), data
    )
    errors = {type(failure.error).__name__ for failure in run.failures}
    assert errors == {"MessageRefused"}, run.failures


@pytest.mark.parametrize(
    ("learner", "aggregation", "reason"),
    [
        (LeastSquares(), hs.mean(), "LeastSquares does not support example-level DP"),
        (Softmax(), hs.clip(1.0) | hs.mean("uniform") | hs.gaussian(1.0), "remove the noise stage"),
        (Softmax(dp_sgd=DPSGDConfig(1.0)), hs.mean(), "remove noise_multiplier"),
    ],
)
def test_rejects_infeasible_example_budget(learner: Any, aggregation: Any, reason: str) -> None:
    with pytest.raises(ConfigError, match=reason):
        hs.Plan(hs.FedAvg(rounds=2, cohort=4), learner, aggregation, privacy=PrivacyBudget(3.0, unit="example"))


def test_rejects_clip_norm_without_noise() -> None:
    with pytest.raises(ConfigError, match="has no noise"):
        Softmax(dp_sgd=DPSGDConfig(max_grad_norm=0.5)).init(Key.root(0), examples())


@pytest.mark.parametrize("clip_norm", [0.2, 5.0])
def test_noise_of_a_step_is_proportional_to_the_clip_norm(clip_norm):
    steps = PrivateSteps(DPSGDConfig(noise_multiplier=2.0, max_grad_norm=clip_norm), 100, 10, 1)

    gradient = steps.mean(np.zeros(20_000), bytes(32), 0)

    assert gradient.std() == pytest.approx(2.0 * clip_norm / 10, rel=0.03)


@pytest.mark.parametrize("setting", ["noise_multiplier", "max_grad_norm"])
@pytest.mark.parametrize("value", [0.0, -1.0, np.inf, np.nan])
def test_rejects_noise_that_is_not_positive_and_finite(setting, value):
    with pytest.raises(ConfigError, match=setting):
        DPSGDConfig(**{setting: value})


def test_batches_are_sampled_at_the_accounted_rate():
    steps = PrivateSteps(DPSGDConfig(1.0), examples=10_000, batch_size=1000, steps=1)

    assert len(steps.batch(bytes(32), 0)) == pytest.approx(1000, abs=150)  # five standard deviations


def test_calibration_rounds_the_sampling_rate_up_to_two_digits():
    assert _round_up(0.01201) == pytest.approx(0.013)


def test_rejects_an_algorithm_that_changes_the_loss():
    with pytest.raises(ConfigError, match="changes the loss"):
        training_key("softmax", np.zeros(1), examples(), LocalWork(round=1, logit_offsets=np.zeros(3)), SECRET)
