"""A node's floors reject weaker plans, name the remedy, and accept the plan that applies it."""

from contextlib import nullcontext
from dataclasses import replace
from pathlib import Path

import msgspec
import pytest

import hansa as hs
from hansa.deployment.guard.policy import Policy, RunRequest, check, check_lazy_batches, check_local_data
from hansa.deployment.machine.settings import NodeSettings, parse
from hansa.deployment.wire.plan_summary import PlanSummary, summary_of
from hansa.deployment.worker.data import binding
from hansa.deployment.worker.review import measuring
from hansa.errors import ConfigError, PolicyRefused
from hansa.horizontal import Poisson
from hansa.learners import Sklearn, Softmax
from hansa.privacy import PrivacyBudget
from hansa.vertical import (
    PSI,
    FeatureSelection,
    InformationValue,
    JointCorrelation,
    JointPrediction,
    MPCRegression,
    SecureBoost,
    SplitLearning,
    TransferLearning,
    VerticalRegression,
)

ALL = ("*",)
OPEN = Policy(protocols=ALL, learners=ALL, submitters=ALL, data=ALL, min_parties=1, published_constructions_only=False)
"""It admits Hansa's own constructions, which vertical protocols use by default."""
KEYED = (SecureBoost, VerticalRegression, InformationValue, JointCorrelation, FeatureSelection, TransferLearning)
FINGERPRINT = "3f1a 9c02 77be 0d41 a6c8 5e93 b210 48df"


def judge(plan, parties=4, **floors):
    """Return the refusal of a plan, after the summary's round trip from the worker; empty if it is accepted."""
    summary = plan if isinstance(plan, PlanSummary) else summary_of(plan)
    summary = msgspec.msgpack.decode(msgspec.msgpack.encode(summary), type=PlanSummary)
    names = tuple(f"bank-{number}" for number in range(parties))
    try:
        check(
            replace(OPEN, **floors),
            summary,
            RunRequest("r", summary.digest, "ada", "loans", names, "hub" * summary.served),
        )
    except PolicyRefused as error:
        return str(error)
    return ""


def fedavg(learner=None, aggregation=None, **settings):
    extra = {} if aggregation is None else {"aggregation": hs.clip(1.0) | aggregation}
    return hs.Plan(hs.FedAvg(rounds=2, cohort=4, **settings), learner or Softmax(), **extra)


@pytest.mark.parametrize(
    ("kind", "setting"), [*((kind, "security_level") for kind in KEYED), (MPCRegression, "encryption")]
)
def test_min_key_level(kind, setting):
    toy, default, strong = (hs.Plan(kind(**{setting: level})) for level in ("toy", "112-bit", "128-bit"))
    assert f'protect nothing; set {setting} = "112-bit"' in judge(toy)
    assert f'set {setting} = "128-bit"' in judge(default, min_key_level="128-bit")
    assert not (judge(toy, min_key_level="toy") or judge(default) or judge(strong, min_key_level="128-bit"))


def test_min_key_level_ignores_plans_without_keys():
    for plan in (fedavg(), hs.Plan(MPCRegression()), hs.Plan(SecureBoost(scheme="oblivious_transfer"))):
        assert not judge(plan, min_key_level="128-bit")


def test_min_quorum():
    assert "does not allow a quorum of 0.66" in judge(fedavg(), min_quorum=0.8)
    assert "variable number of clients" in judge(fedavg(quorum=1.0, sampling=Poisson()), min_quorum=0.8)
    assert not judge(fedavg(quorum=0.8), min_quorum=0.8)
    for quorums in ({"quorum": 1.0, "edge_quorum": 0.5}, {"quorum": 0.5, "edge_quorum": 1.0}):
        plan = hs.Plan(hs.horizontal.Hierarchical(rounds=2, edges=2, cohort=2, **quorums), Softmax())
        assert "quorum of 0.5" in judge(plan, min_quorum=0.8, max_deadline=1e6)


@pytest.mark.parametrize(
    "build",
    [
        lambda size: fedavg(Softmax(batch_size=size)),
        lambda size: hs.Plan(hs.horizontal.FedSAM(rounds=2, cohort=4, batch_size=size), Softmax()),
        lambda size: hs.Plan(VerticalRegression(batch_size=size, align=PSI(min_intersection=1000))),
        lambda size: hs.Plan(MPCRegression(batch_size=size, align=PSI(min_intersection=1000))),
        lambda size: hs.Plan(SplitLearning(batch_size=size, align=PSI(min_intersection=1000))),
    ],
)
def test_min_batch_size(build):
    assert "does not allow batch_size = 499" in judge(build(499), min_batch_size=500)
    assert not judge(build(500), min_batch_size=500)


@pytest.mark.parametrize("kind", [SecureBoost, VerticalRegression, MPCRegression, SplitLearning, TransferLearning])
def test_max_label_epsilon(kind):
    limit = {"max_label_epsilon": {"loans": 2.0}}
    assert "true labels" in judge(hs.Plan(kind()), **limit)
    assert "label_epsilon = 2.5" in judge(hs.Plan(kind(label_epsilon=2.5)), **limit)
    assert not judge(hs.Plan(kind(label_epsilon=2.0)), **limit)
    assert not judge(hs.Plan(kind()), max_label_epsilon={"other": 2.0})


def test_max_label_epsilon_covers_feature_selection_but_not_label_free_protocols():
    limit = {"max_label_epsilon": {"*": 2.0}}
    readers = InformationValue, FeatureSelection, hs.vertical.JointPrediction
    assert all("true labels" in judge(hs.Plan(kind()), **limit) for kind in readers)
    assert not any(judge(hs.Plan(kind(label_epsilon=2.0)), **limit) for kind in readers)
    assert not any(judge(hs.Plan(kind()), **limit) for kind in (PSI, JointCorrelation))


@pytest.mark.parametrize("kind", [JointPrediction, hs.vertical.OnlinePrediction, hs.vertical.PredictionService])
def test_reason_codes_need_the_consent_of_each_host_that_shares_them(kind):
    plan = hs.Plan(kind(share_reasons=["bureau"]))
    request = RunRequest("r", plan.digest, "ada", "loans", ("bank", "bureau", "shop"), "")

    with pytest.raises(PolicyRefused, match="share_reasons"):
        check(OPEN, plan, replace(request, party="bureau"))
    check(replace(OPEN, share_reasons=True), plan, replace(request, party="bureau"))
    check(OPEN, plan, replace(request, party="shop"))
    assert "share_reasons" in judge(plan)
    assert not judge(hs.Plan(kind()))


def test_published_only_names_the_settings_that_comply():
    refusal = judge(hs.Plan(SecureBoost()), published_constructions_only=True)
    assert 'scheme = "textbook-paillier"' in refusal and 'method = "ecdh"' in refusal
    assert not judge(
        hs.Plan(SecureBoost(scheme="textbook-paillier", align=PSI(method="ecdh"))), published_constructions_only=True
    )


@pytest.mark.parametrize(
    "kind", [SecureBoost, VerticalRegression, TransferLearning, InformationValue, FeatureSelection, JointCorrelation]
)
def test_published_only_requires_full_length_paillier_randomizers(kind):
    short = kind(scheme="paillier", align=PSI(method="ecdh"))
    assert "Paillier with short exponents" in judge(hs.Plan(short), published_constructions_only=True)
    assert not judge(hs.Plan(short, published_constructions_only=True), published_constructions_only=True)


def test_published_only_counts_the_parties_that_a_server_could_put_in_a_roster():
    assert not judge(fedavg(aggregation=hs.secure_sum()), 100, published_constructions_only=True)
    assert "complete_graph = true" in judge(fedavg(aggregation=hs.secure_sum()), 101, published_constructions_only=True)
    assert not judge(fedavg(aggregation=hs.secure_sum(complete_graph=True)), 101, published_constructions_only=True)


@pytest.mark.parametrize(
    "line",
    [
        'min_key_level = "80-bit"',
        "min_quorum = 1.5",
        "min_batch_size = 0",
        "max_label_epsilon = { loans = 0 }",
        'peers = { bank = "3f1a" }',
        f'peers = {{ hub = "{FINGERPRINT}" }}',
        f'peers = {{ bank = "{FINGERPRINT}", shop = "{FINGERPRINT.upper()}" }}',
    ],
)
def test_invalid_floor_is_rejected(line):
    with pytest.raises(ConfigError, match=line.split()[0]):
        parse(NodeSettings, f"[policy]\n{line}\n", Path("node.toml"))


@pytest.mark.parametrize(
    ("protocol", "rows", "reason"),
    [
        (hs.FedAvg(rounds=2, cohort=4), 64, ""),
        (hs.FedAvg(rounds=2, cohort=4), 80, ""),
        (hs.FedAvg(rounds=2, cohort=4), 65, "last batch"),
        (hs.FedAvg(rounds=2, cohort=4), 15, "too few rows"),
        (hs.FedSGD(rounds=2, cohort=4), 65, ""),
        (hs.FedSGD(rounds=2, cohort=4), 15, "too few rows"),
    ],
)
def test_min_batch_size_checks_the_batches_of_the_local_rows(protocol, rows, reason):
    arguments = replace(OPEN, min_batch_size=16), summary_of(hs.Plan(protocol, Softmax(batch_size=32))), "loans"
    if not reason:
        check_local_data(*arguments, rows, True)
        return
    with pytest.raises(PolicyRefused, match=reason) as refusal:
        check_local_data(*arguments, rows, True)
    assert str(rows) not in str(refusal.value)


def load_lazily(split, form):
    from torch.utils.data import DataLoader, Subset

    rows = Subset([(0.0, 0)] * 70, range(70))
    return {
        "dataset": rows, "ragged": DataLoader(rows, 32), "dropping": DataLoader(rows, 32, drop_last=True),
        "small": DataLoader(rows, 10), "sampler": DataLoader(rows, batch_sampler=[[0, 1], [2]]), "stream": iter(rows),
    }[form]  # fmt: skip


@pytest.mark.parametrize(
    ("form", "reason"),
    [
        ("dataset", ""), ("dropping", ""), ("ragged", "set drop_last"), ("small", "raise its batch_size"),
        ("sampler", "cannot be enforced"), ("stream", "cannot be enforced"),
    ],
)  # fmt: skip
def test_min_batch_size_on_lazy_data(form, reason):
    pytest.importorskip("torch")
    measured = measuring.measure(binding.Binding(f"loader:{__name__}:load_lazily", options={"form": form}))
    smallest = None if measured.smallest_batch is msgspec.UNSET else measured.smallest_batch
    policy = replace(OPEN, min_batch_size=16)
    with pytest.raises(PolicyRefused, match=reason) if reason else nullcontext():
        check_lazy_batches(policy, summary_of(fedavg(hs.learners.Torch(model="torch.nn:Identity"))), smallest)
    with pytest.raises(PolicyRefused, match="batches itself"):
        check_lazy_batches(policy, summary_of(fedavg(hs.learners.Script(program="p"))), smallest)
    assert form != "dataset" or measured.train_rows == 70


def test_min_batch_size_covers_small_intersections_and_per_example_sgd():
    assert "raise min_intersection" in judge(hs.Plan(VerticalRegression()), min_batch_size=16)
    assert not judge(hs.Plan(VerticalRegression(align=PSI(min_intersection=100))), min_batch_size=16)
    assert "batch_size = 1" in judge(fedavg(Sklearn("sklearn.linear_model:SGDClassifier")), min_batch_size=2)


def test_max_label_epsilon_covers_the_metrics_of_a_prediction_run():
    summary = summary_of(hs.Plan(JointPrediction(), inputs={"model": "run:a"}))
    policy = replace(OPEN, max_label_epsilon={"loans": 2.0})
    check_local_data(policy, summary, "loans", 100, False)
    with pytest.raises(PolicyRefused, match="metrics of the true labels"):
        check_local_data(policy, summary, "loans", 100, True)


def test_forbid_covers_the_rule_inside_secure_groups():
    groups = hs.secure_groups(hs.trimmed_mean(1), 5)
    plan = hs.Plan(hs.FedAvg(rounds=2, cohort=60, quorum=0.9), Softmax(), hs.clip(1.0) | groups)
    assert "does not allow the stage trimmed_mean" in judge(plan, 60, forbid_stages=("trimmed_mean",))


def test_max_epsilon_credits_no_noise_that_a_distrusted_hub_controls():
    def private(unit="client", **parts):
        return hs.Plan(hs.FedAvg(rounds=2, cohort=20), Softmax(), privacy=PrivacyBudget(3.0, unit=unit), **parts)

    limit, peers = {"max_epsilon": {"loans": 8.0}}, {"lab": FINGERPRINT}
    distributed, central = private(), private(aggregation=hs.clip(1.0) | hs.mean("uniform"))
    assert not judge(distributed, 20, trust_hub=True, **limit) and not judge(central, 20, trust_hub=True, **limit)
    assert "could invent" in judge(distributed, 20, **limit)
    assert not judge(distributed, 20, peers=peers, **limit)
    assert "noise that the hub adds" in judge(central, 20, peers=peers, **limit)
    assert not judge(private("example"), 20, **limit)

    paillier = private(aggregation=hs.clip(1.0) | hs.encrypted_sum(scheme="paillier"))
    assert not judge(paillier, 20, trust_hub=True, peers=peers, **limit)
    assert "inside a Paillier sum" in judge(paillier, 20, peers=peers, **limit)
