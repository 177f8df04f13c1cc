"""A simulation that emulates its secure sums equals one that runs the real protocols, and says that it emulated them."""

from __future__ import annotations

import json
from dataclasses import dataclass, replace
from unittest.mock import MagicMock

import numpy as np
import pytest

import hansa as hs
from hansa.aggregation.secure import secagg
from hansa.aggregation.secure.fixed_point import BLOCK, FixedPoint
from hansa.aggregation.secure.plaintext_input import PlaintextInput
from hansa.aggregation.secure.update_encoding import encode_update, sum_encoded_updates
from hansa.analytics import Analysis, Statistics
from hansa.attacks.poisoning import SignFlip
from hansa.cli.local.explain import explain
from hansa.core.message import encode
from hansa.core.params import Params
from hansa.core.party import get_secure_sum_emulation
from hansa.core.tensor import Dense, Tensor
from hansa.core.update import Update
from hansa.crypto.secagg import pairwise_masks
from hansa.errors import ConfigError, ResumeError
from hansa.reporting.compare import compare as compare_folders
from hansa.simulation import Crash, Device, Devices, FaultPlan, secure_sums
from hansa.simulation.engine import scheduler
from hansa.simulation.simulate import try_simulate
from hansa.testing import LeastSquares, laws, regression
from tests.horizontal.engine.extra_tensors import Summaries

stages = hs.aggregation
QUIET = hs.Evaluation(every=0, parties=0)
DATA = regression((6, 9, 8, 7, 12, 5, 10, 11, 13))
SECURE = hs.clip(0.3) | hs.secure_sum()
slow = pytest.mark.slow


@dataclass(frozen=True)
class Scripted:
    """A batched learner with random updates and running statistics. A party's number of rows selects its defect."""

    size: int = 40
    dtype: str = "float32"
    has_statistics: bool = True
    crashing: tuple[int, ...] = ()
    infinite_loss: tuple[int, ...] = ()
    missing_loss: tuple[int, ...] = ()

    def init(self, rng, example):
        tensors = {"weight": np.zeros(self.size), "running_mean": np.zeros(2)}
        buffers = frozenset({"running_mean"} if self.has_statistics else ())
        return Params.of(tensors, dtype=self.dtype, buffers=buffers)

    def fit(self, params, data, work, rng):
        if len(data) in self.crashing:
            raise ValueError("scripted")

        delta = rng.generator().normal(size=params.size) * len(data) / 200 - params.flat / 10
        scalars = {"loss": np.inf if len(data) in self.infinite_loss else 1 / len(data)}
        if len(data) in self.missing_loss:
            scalars = {}
        return Update(Tensor(delta.astype(params.flat.dtype)).cast(params.tensor.dtype), float(len(data)), scalars)

    def evaluate(self, params, data):
        return {"loss": 0.0}

    def fit_many(self, params, datas, works, rngs):
        return [self.fit(params, *call) for call in zip(datas, works, rngs, strict=True)]

    def evaluate_many(self, params, datas):
        return [{"loss": 0.0} for _ in datas]

    def clients_per_batch(self, params):
        return 4


def make_plan(aggregation=SECURE, learner=None, algorithm=hs.FedAvg, **settings):
    protocol = algorithm(**{"rounds": 2, "cohort": 7, "evaluation": QUIET, **settings})
    return hs.Plan(protocol, learner or LeastSquares(), aggregation)


def describe(run):
    """Return what an emulation must leave unchanged, with models and states as bytes."""
    return {
        "status": run.status,
        "error": type(run.error),
        "time": run.time,
        "states": {name: encode(state) for name, state in run.states.items()},
        "rounds": [(record.round, record.metrics, sorted(record.note.split("; "))) for record in run.history],
        "failures": sorted((failure.party, str(failure.error)) for failure in run.failures),
    }


def compare(plan, data=DATA, emulation="direct", **settings):
    """Return the real run, after checking that the emulated one equals it."""
    real = try_simulate(plan, data, **settings)
    emulated = try_simulate(plan, data, emulate_secure_sums=True, **settings)

    assert (real.secure_sum_emulation, emulated.secure_sum_emulation) == (None, emulation)
    assert describe(emulated) == describe(real)
    if emulation == "phases":
        assert emulated.log.entries == real.log.entries
    else:
        assert emulated.traffic.keys().isdisjoint({"Masked", "MaskedShare", "Encrypted", "Proven"})
    return real


SUMS = {
    "secure_sum": hs.secure_sum(),
    "16 bits": hs.secure_sum(bits=16),
    "weights": hs.secure_sum(bits=24, weights="examples", max_weight=10),
    "two_server_sum": stages.two_server_sum(bits=24),
    "encrypted_sum": stages.encrypted_sum(key_holders=4),
}
SUM_NAMES = [name if name == "weights" else pytest.param(name, marks=slow) for name in SUMS]


@pytest.mark.parametrize("name", SUM_NAMES)
def test_each_sum_with_running_statistics_and_both_kinds_of_dropout(name):
    learner = Scripted(crashing=(6,), infinite_loss=(13,), missing_loss=(9,))
    run = compare(make_plan(hs.clip(0.3) | SUMS[name], learner, cohort=9, quorum=0.5)).raise_if_failed()
    assert run.metrics["contributors"] == 7


@slow
@pytest.mark.parametrize("name", SUMS)
@pytest.mark.parametrize("infinite_loss", [(6, 9, 8), (5, 10, 11), (6, 9, 8, 7, 12, 5)])
def test_thresholds_end_the_same_rounds(name, infinite_loss):
    learner = Scripted(infinite_loss=infinite_loss)
    compare(make_plan(hs.clip(0.3) | SUMS[name], learner, cohort=9, quorum=0.3))


@slow
@pytest.mark.parametrize("dtype", ["float64", "float16", "bfloat16"])
def test_model_dtypes(dtype):
    compare(make_plan(learner=Scripted(dtype=dtype), cohort=4)).raise_if_failed()


PLANS = {
    "distributed DP": lambda: make_plan(hs.clip(0.3) | stages.skellam(0.5) | hs.secure_sum(), quorum=0.7),
    "DP with two servers": lambda: make_plan(hs.clip(0.3) | stages.skellam(0.5) | stages.two_server_sum()),
    "central DP": lambda: make_plan(SECURE | stages.gaussian(0.5)),
    "random_k": lambda: make_plan(hs.clip(0.3) | stages.random_k(0.7) | hs.secure_sum()),
    "64 bits": lambda: make_plan(algorithm=hs.Scaffold, weights="examples"),
    "extras": lambda: make_plan(algorithm=Summaries),
    "extras alone": lambda: make_plan(algorithm=Summaries, sends_model=False),
    "long update": lambda: make_plan(learner=Scripted(size=4 * BLOCK + 5), cohort=4),
    "verifiable_sum": lambda: make_plan(hs.clip(0.3) | stages.verifiable_sum(linf_bound=0.1), cohort=3),
    "secure_groups": lambda: make_plan(
        hs.clip(0.3) | stages.secure_groups(hs.trimmed_mean(byzantine=1), groups=3, min_group_size=3), cohort=9
    ),
}


@slow
@pytest.mark.parametrize("name", PLANS)
def test_pipelines_and_algorithms(name):
    compare(PLANS[name]()).raise_if_failed()


@slow
@pytest.mark.parametrize("defect", ["crashing", "infinite_loss"])
def test_a_group_below_its_threshold_is_excluded(defect):
    data = regression(range(5, 17))
    aggregation = hs.clip(0.3) | stages.secure_groups(hs.trimmed_mean(byzantine=1), groups=4, min_group_size=3)
    learner = Scripted(has_statistics=False, **{defect: (6,)})
    run = compare(make_plan(aggregation, learner, cohort=12, quorum=0.5), data).raise_if_failed()
    assert run.metrics["contributors"] == 9


@slow
def test_a_poisoning_attack():
    compare(make_plan(), attacks=(SignFlip(parties=2),), attack_controls=False).raise_if_failed()


@slow
def test_a_cohort_that_is_split_into_groups(monkeypatch):
    monkeypatch.setattr(secagg, "MAX_GROUP_SIZE", 5)
    compare(make_plan(cohort=9, quorum=0.6)).raise_if_failed()  # so few parties with a full quorum are never split
    assert compare(make_plan(learner=Scripted(crashing=(6, 9, 8)), cohort=9, quorum=0.6)).status == "failed"


@slow
@pytest.mark.parametrize("name", ["boosting", "query"])
def test_exact_sums(name):
    x = np.random.default_rng(0).normal(size=(200, 2))
    data = hs.data.arrays(x, (x[:, 0] > 0).astype(np.int64), features=["a", "b"]).partition(hs.data.IID(), parties=4)
    if name == "boosting":
        plan = hs.Plan(
            hs.FederatedGBDT(rounds=2, reveal_histograms=True), hs.learners.BoostedTrees(max_depth=2), SECURE
        )
    else:
        plan = hs.Plan(Analysis(query=Statistics(("a", "b"))), aggregation=SECURE)
    compare(plan, data).raise_if_failed()


NETWORKS = {
    "losses": {"faults": FaultPlan(drop=0.03, duplicate=0.05, delay=(0.0, 2.0))},
    "crash": {
        "faults": FaultPlan(crashes=(Crash(DATA.names[2], at=5.0),)),
        "devices": Devices(((1.0, Device(latency=0.5)),)),
    },
    "bandwidth": {"devices": Devices(((3.0, Device(up=1e4)), (1.0, Device(up=150.0))))},
}


@slow
@pytest.mark.parametrize("name", NETWORKS)
def test_the_same_clients_drop_out_under_faults(name):
    plan = make_plan(rounds=4, cohort=9, quorum=0.5, deadline=60.0, missed_quorum="skip")
    run = compare(plan, emulation="phases", **NETWORKS[name])
    assert any(record.note for record in run.history)


@slow
@pytest.mark.parametrize("message", ["TrainTask", "Keys", "Shares", "Masked", "Witnessed", "Opened"])
@pytest.mark.parametrize("drop", [0.15, 0.6], ids=["some", "too many"])
def test_dropouts_in_each_phase(message, drop):
    aggregation = hs.clip(0.3) | SUMS["weights"]
    plan = make_plan(aggregation, Scripted(), cohort=9, quorum=0.5, deadline=60.0, missed_quorum="skip")
    compare(plan, emulation="phases", faults=FaultPlan(drop=drop, only=(message,)))


@slow
@pytest.mark.parametrize("settings", [{}, NETWORKS["losses"]], ids=["direct", "phases"])
def test_workers_change_nothing(settings):
    plan = make_plan(learner=Scripted(), cohort=9, quorum=0.5, deadline=60.0, missed_quorum="skip")
    real = hs.simulate(plan, DATA, **settings)
    assert describe(hs.simulate(plan, DATA, emulate_secure_sums=True, workers=2, **settings)) == describe(real)


@slow
def test_the_sparse_graph_survives_the_same_dropouts(monkeypatch):
    monkeypatch.setattr(pairwise_masks, "MAX_COMPLETE_GRAPH", 4)
    monkeypatch.setattr(pairwise_masks, "choose_graph_params", lambda *_: pairwise_masks.GraphParams(4, 3))
    plan = make_plan(rounds=3, cohort=9, quorum=0.5, deadline=60.0, missed_quorum="skip")
    compare(plan, emulation="phases", **NETWORKS["losses"])


@slow
def test_protocols_in_which_other_programs_run_during_a_sum():
    compare(make_plan(learner=Scripted(), cohort=5, over_selection=1.6), emulation="phases").raise_if_failed()
    hierarchical = hs.horizontal.Hierarchical(rounds=2, edges=2, cohort=3, edge_rounds=2)
    compare(hs.Plan(hierarchical, LeastSquares(), SECURE), emulation="phases").raise_if_failed()


def train_three_rounds(federation):
    model = federation.initial_model()
    for _ in range(3):
        model = federation.train(model).model
    return model


@slow
def test_a_driver():
    plan = hs.Plan(hs.Driven(main=train_three_rounds, rounds=3), LeastSquares(), SECURE)
    compare(plan, emulation="phases").raise_if_failed()


def test_a_vectorized_round_sends_what_the_coroutines_send(monkeypatch):
    plan = make_plan(learner=Scripted())
    rounds = []
    plan_round = scheduler.plan_round
    monkeypatch.setattr(scheduler, "plan_round", lambda *arguments: rounds.append(plan_round(*arguments)) or rounds[-1])
    vectorized = hs.simulate(plan, DATA, emulate_secure_sums=True, digest=True)
    assert len(rounds) == 2 and all(rounds)

    monkeypatch.setattr(scheduler, "plan_round", lambda *_: None)
    assert hs.simulate(plan, DATA, emulate_secure_sums=True, digest=True).log.digest() == vectorized.log.digest()


@pytest.mark.parametrize("size", [1, 3000, 4 * BLOCK + 1])
@pytest.mark.parametrize("bits", [16, 64])
def test_summing_encodings_together_equals_encoding_each(size, bits):
    count = 60 if size < BLOCK else 2
    rows = Dense(np.random.default_rng(size).normal(size=(count, size)).astype(np.float32))
    deltas = [Tensor(None, rows, index, 0.3) for index in range(count)]
    factors = [0.1 * (index + 1) for index in range(count)]
    seeds = [bytes([index]) * 32 for index in range(count)]
    encoding = FixedPoint(bits, count)

    total = sum_encoded_updates(deltas, factors, seeds, size // 100, encoding)
    clients = zip(deltas, factors, seeds, strict=True)
    expected = sum(encode_update(delta, factor, size // 100, encoding, seed) for delta, factor, seed in clients)
    np.testing.assert_array_equal(total, expected, strict=True)


@slow
@pytest.mark.parametrize("settings", [{}, NETWORKS["losses"]], ids=["direct", "phases"])
def test_an_emulated_run_resumes(settings):
    plan = make_plan(quorum=0.5, deadline=60.0, missed_quorum="skip")
    laws.resumes_identically(plan, DATA, emulate_secure_sums=True, **settings)


@slow
def test_the_results_are_labelled_and_the_plan_is_unchanged(tmp_path):
    plan = make_plan()
    run = hs.simulate(plan, DATA, emulate_secure_sums=True, folder=tmp_path / "run")

    assert run.plan.digest == plan.digest
    assert "emulated without cryptography" in run.summary()
    assert "not the real protocol's traffic" in run.summary()
    assert "emulated" in run.diagram()
    assert run.manifest.simulation["emulate_secure_sums"] is True
    assert json.loads((tmp_path / "run/status.json").read_text())["settings"]["secure_sum_emulation"] == "direct"

    assert "emulated without cryptography" in run.statement.warnings[0]
    assert all(record.traffic is None for record in run.history)

    hs.simulate(plan, DATA, folder=tmp_path / "real")
    comparison = compare_folders([tmp_path / "run", tmp_path / "real"])
    assert any("In 1 of 2 runs, secure aggregation was emulated" in note for note in comparison.notes)
    assert [row.bytes is None for row in comparison.rows] == [True, False]

    report = (tmp_path / "run/report.html").read_text()
    assert "simulated with emulated secure sums" in report
    assert "Only these messages left a party" not in report

    # The traffic and the messages in flight would otherwise mix two protocols.
    longer = replace(plan, protocol=replace(plan.protocol, rounds=3))
    with pytest.raises(ResumeError, match="emulate_secure_sums"):
        hs.simulate(longer, DATA, folder=tmp_path / "run", resume=True)
    with pytest.raises(ResumeError, match="emulate_secure_sums"):
        hs.simulate(longer, DATA, folder=tmp_path / "real", resume=True, emulate_secure_sums=True)


def test_explain_says_that_a_simulation_emulates(tmp_path, capfd):
    file = tmp_path / "plan.toml"
    plan = make_plan(learner=hs.learners.Linear())
    file.write_text(plan.to_toml() + "\n[simulation]\nemulate_secure_sums = true\n")
    explain(file)
    assert "emulates the secure sums without cryptography" in capfd.readouterr().err


def test_the_setting_is_suggested_for_a_large_cohort(monkeypatch):
    assert not secure_sums.suggest_emulation(make_plan(cohort=7), parties=1000)
    assert not secure_sums.suggest_emulation(make_plan(hs.mean(), cohort=100), parties=1000)
    assert "emulate_secure_sums" in secure_sums.suggest_emulation(make_plan(cohort=100), parties=1000)

    monkeypatch.setattr(secure_sums, "_MIN_SLOW_COHORT", 3)
    assert "emulate_secure_sums" in hs.simulate(make_plan(rounds=1, cohort=3), DATA).summary()


@pytest.mark.parametrize("party", [object(), MagicMock()], ids=["without the attribute", "mock"])
def test_a_stand_in_for_a_party_runs_the_real_protocol(party):
    assert get_secure_sum_emulation(party) is None


@pytest.mark.parametrize("name", SUMS)
def test_no_role_of_a_plan_accepts_plaintext(name):
    """A deployment takes its roles from the plan, so it would refuse the message of a direct emulation."""
    plan = make_plan(hs.clip(0.3) | SUMS[name])
    roles = plan.protocol.roles(plan.learner, plan.aggregation)
    assert not any(PlaintextInput in role.receives for role in roles.values())


def test_recorded_views_are_rejected():
    with pytest.raises(ConfigError, match="record cannot be combined with emulate_secure_sums"):
        hs.simulate(make_plan(), DATA, emulate_secure_sums=True, record=("server",))


def test_faults_are_rejected_where_the_phases_cannot_be_emulated():
    plan = make_plan(hs.clip(0.3) | stages.two_server_sum())
    with pytest.raises(ConfigError, match="with faults or devices, emulate_secure_sums"):
        hs.simulate(plan, DATA, emulate_secure_sums=True, **NETWORKS["losses"])


def test_a_plan_without_a_secure_sum_warns_and_is_not_labelled():
    with pytest.warns(UserWarning, match="emulate_secure_sums has no effect"):
        run = hs.simulate(make_plan(hs.mean()), DATA, emulate_secure_sums=True)
    assert "emulated" not in run.summary()
    assert "emulate_secure_sums" not in run.manifest.simulation
