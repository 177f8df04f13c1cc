"""Horizontal GBDT matches pooled training under any partition and resists differencing attacks."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import hansa as hs
from hansa.aggregation import Contribution
from hansa.core.params import Params
from hansa.deployment.guard.policy import Policy, RunRequest, check
from hansa.errors import ConfigError, DataError, PlanError, PolicyRefused, QuorumNotReached
from hansa.horizontal.gbdt.bagging_cyclic import OwnTrees, TreeTask
from hansa.horizontal.gbdt.server import FederatedGBDT
from hansa.horizontal.gbdt.tasks import BinTask, LeafTask
from hansa.learners import BoostedTrees, GradientBoosting
from hansa.learners.boosting.encoding import decode_trees as read
from hansa.privacy.statement import statement
from hansa.simulation import Crash, FaultPlan, Run
from hansa.simulation.simulate import try_simulate
from hansa.testing import FakeParty, laws, regression
from tests.horizontal.gbdt.tables import QUIET, SECURE, table

NO_FAULTS = FaultPlan()
SMALL: Any = {"max_depth": 2, "max_bins": 8, "min_samples_leaf": 5, "learning_rate": 0.5}


def pooled_data(classes: int) -> Any:
    x, y = table(classes)
    return hs.data.arrays(x, y, missing="keep")


def train_gbdt(
    data: Any,
    aggregation: Any = None,
    rounds: int = 4,
    learner: Any = None,
    faults: FaultPlan = NO_FAULTS,
    **settings: Any,
) -> Run:
    aggregation = aggregation or hs.mean()
    protocol = FederatedGBDT(
        rounds=rounds,
        **{"reveal_histograms": not aggregation.is_secure, "propose_trees": False, "evaluation": QUIET, **settings},
    )
    return try_simulate(
        hs.Plan(protocol, learner or BoostedTrees(colsample_bynode=1.0, **SMALL), aggregation), data, faults=faults
    )


@pytest.mark.slow(except_for=["3-more1"])
@pytest.mark.parametrize(("classes", "more"), [(2, {"max_leaves": 3}), (3, {}), (0, {"loss": "squared_error"})])
def test_trees_match_pooled_training(classes: int, more: Any) -> None:
    x, y = table(classes)
    data, learner = pooled_data(classes), BoostedTrees(colsample_bynode=1.0, **SMALL, **more)
    single, four = (data.partition(hs.data.IID(), parties=count, test=0.0) for count in (1, 4))
    params = train_gbdt(four, learner=learner).raise_if_failed().params
    assert params is not None and params.equals(train_gbdt(single, learner=learner).params)
    model = learner.trees(params)
    pooled = GradientBoosting(rounds=4, validation_fraction=0.0, **SMALL, **more).train(x, y, bins=model.bins)
    assert [tree.column.tolist() for tree in model.trees] == [tree.column.tolist() for tree in pooled.trees]
    # Gradients have 20 bits, scaled to the target range here and to the largest gradient in pooled training.
    np.testing.assert_allclose(model.scores(x), pooled.scores(x), atol=1e-5 * np.ptp(y), rtol=0)


@pytest.mark.parametrize(("usual", "size"), [(0.0, 2.0), (0.0, 1e-7), (1e6, 1.0)])
def test_rare_targets_survive_target_scaling(usual: float, size: float) -> None:
    x = (np.arange(1000) < 12).astype(np.float32)[:, None]
    data = hs.data.arrays(x, (usual + size * x[:, 0]).astype(np.float32)).partition(hs.data.IID(), parties=2, test=0.0)
    learner = BoostedTrees(loss="squared_error", max_depth=1, min_samples_leaf=5, learning_rate=1.0, l2=0.0)
    run = train_gbdt(data, learner=learner, rounds=1).raise_if_failed()
    assert run.params is not None
    assert np.ptp(learner.predict(run.params, x)) == pytest.approx(size, rel=0.01)


def test_secure_aggregation_gives_identical_trees() -> None:
    data = pooled_data(2).partition(hs.data.IID(), parties=4)
    plaintext, secure = (
        train_gbdt(data, aggregation, rounds=1).raise_if_failed().params for aggregation in (None, SECURE)
    )
    assert plaintext is not None and plaintext.equals(secure)


def test_dropped_client_is_excluded_from_later_trees() -> None:
    data = pooled_data(2).partition(hs.data.IID(), parties=4, test=0.0)
    faults = FaultPlan(crashes=(Crash("client-3", at=7.6),), delay=(0.6, 0.6))
    run = train_gbdt(data, quorum=0.7, deadline=5.0, faults=faults).raise_if_failed()
    contributors = [record.metrics.get("contributors") for record in run.history]
    assert contributors == [None, 4, 3, 3, 3]
    assert "client-3: sent nothing usable, and is in no later tree" in run.history[2].note
    # The first tree uses four clients; the later ones use three, and start from its scores.
    fault_free = train_gbdt(data)
    assert run.params is not None and fault_free.params is not None
    with_dropout, without_dropout = (
        BoostedTrees(colsample_bynode=1.0, **SMALL).trees(params).trees for params in (run.params, fault_free.params)
    )
    assert (
        with_dropout[0].value.tolist() == without_dropout[0].value.tolist()
        and with_dropout[1].value.tolist() != without_dropout[1].value.tolist()
    )


def test_secure_aggregation_prevents_differencing_after_dropout() -> None:
    data = pooled_data(2).partition(hs.data.IID(), parties=4)
    statuses = dict[float, str]()
    for at in (0.5, 8.0, 11.0):  # during the first sum, the bin edge search, and tree growth
        faults = FaultPlan(crashes=(Crash("client-2", at=at),), delay=(0.6, 0.6))
        run = train_gbdt(data, SECURE, quorum=0.5, deadline=60.0, rounds=2, faults=faults)
        statuses[at] = run.status
        assert run.error is None or "client-2" in str(run.error)
    assert statuses == {0.5: "completed", 8.0: "failed", 11.0: "failed"}


def test_resumed_secure_run_needs_all_clients() -> None:
    """The first attempt may have revealed the sum over all clients."""
    protocol = FederatedGBDT(rounds=1, quorum=0.5, evaluation=QUIET)
    program = protocol.roles(BoostedTrees(classes=2), SECURE)["server"].program
    quorums, state = list[int](), None
    for attempt in range(2):
        me = FakeParty("server", roster={"client": list("abcd")}, saved=state)
        me.agreement = bytes([attempt]) * 32
        with pytest.raises(QuorumNotReached):
            me.run(program)
        quorums.append(next(message.quorum for _, message in me.sent if isinstance(message, BinTask)))
        state = me.saved
    assert quorums == [2, 4]


def test_discloses_only_histograms_and_trees() -> None:
    plan = hs.Plan(
        FederatedGBDT(rounds=2, reveal_histograms=True, evaluation=QUIET), BoostedTrees(loss="squared_error", **SMALL)
    )
    declared: Any = {"server": {Contribution}, "client": {BinTask, LeafTask}}
    laws.discloses_only(plan, regression((30, 40, 35)), declared, single_updates={"server"})
    bags = hs.Plan(FederatedGBDT(rounds=2, bagging=True, reveal_histograms=True, evaluation=QUIET), plan.learner)
    declared = {"server": {Contribution, OwnTrees}, "client": {BinTask, TreeTask}}
    laws.discloses_only(bags, regression((30, 40, 35)), declared, single_updates={"server"})


@pytest.mark.slow
def test_resumes_from_checkpoint() -> None:
    plan = hs.Plan(FederatedGBDT(rounds=2, reveal_histograms=True), BoostedTrees(loss="squared_error", **SMALL))
    laws.resumes_identically(plan, regression((30, 40)))
    laws.survives_state_loss(plan, regression((30, 40)))


@pytest.mark.slow
def test_no_schedule_deadlocks() -> None:
    quick: Any = {"reveal_histograms": True, "quorum": 0.5, "deadline": 10.0, "evaluation": QUIET}
    plan = hs.Plan(FederatedGBDT(rounds=2, **quick), BoostedTrees(loss="squared_error", **SMALL))
    laws.never_deadlocks(plan, regression((30, 40, 35)), examples=20)


@pytest.mark.slow
@pytest.mark.parametrize("bagging", [False, True])
def test_runs_over_network(bagging: bool) -> None:
    plan = hs.Plan(FederatedGBDT(rounds=2, bagging=bagging), BoostedTrees(loss="squared_error", **SMALL), SECURE)
    laws.runs_over_a_network(plan, regression((30, 40, 35)), rtol=0, atol=0)


def test_forest_averages_trees_with_row_and_column_subsampling() -> None:
    data = pooled_data(2).partition(hs.data.IID(), parties=3, test=0.0)
    config: Any = {**SMALL, "learning_rate": 1.0, "subsample": 0.6, "colsample_bynode": 0.4}
    nine, single = (BoostedTrees(num_parallel_tree=count, **config) for count in (9, 1))
    forest, tree = (
        learner.trees(train_gbdt(data, rounds=1, learner=learner).params).trees for learner in (nine, single)
    )  # type: ignore[arg-type]
    assert len({member.value.tobytes() for member in forest}) == len(forest) == 9
    assert {int(member.column[0]) for member in forest} == {0, 1, 2}
    np.testing.assert_allclose(9 * forest[0].value, tree[0].value)
    with pytest.raises(ConfigError, match="trees of a forest would be equal"):
        BoostedTrees(num_parallel_tree=2)


def test_early_stopping_keeps_best_model() -> None:
    x, y = table(2)
    data = hs.data.arrays(np.nan_to_num(x), np.random.default_rng(0).permutation(y)).partition(hs.data.IID(), parties=2)
    run = train_gbdt(
        data, rounds=50, evaluation=hs.Evaluation(parties=0), stop=hs.EarlyStopping("test_loss", patience=3)
    ).raise_if_failed()
    best = int(run.metrics["best_round"])
    assert len(run.history) == best + 4 < 50
    assert run.best is not None and len(run.best["ends"]) == best


@pytest.mark.slow
def test_run_predicts_new_rows(tmp_path: Path) -> None:
    x, y = table(3)
    lines = [f"{a:.4f},{b:g},{c:g},{'abc'[label]}".replace("nan", "") for (a, b, c), label in zip(x, y, strict=True)]
    (tmp_path / "rows.csv").write_text("\n".join(["age,ward,dose,risk", *lines]))
    source = hs.data.load(f"csv:{tmp_path / 'rows.csv'}", target="risk", missing="keep")
    plan = hs.Plan(FederatedGBDT(rounds=10, reveal_histograms=True), BoostedTrees(colsample_bynode=1.0, **SMALL))
    hs.simulate(plan, source.partition(hs.data.IID(), parties=3), folder=tmp_path / "run")
    predictions = hs.read_run(tmp_path / "run").predict(tmp_path / "rows.csv")
    assert np.mean([prediction == "abc"[label] for prediction, label in zip(predictions, y, strict=True)]) > 0.75


@pytest.mark.parametrize(("classes", "more"), [(2, {}), (3, {"max_leaves": 3}), (0, {"loss": "squared_error"})])
def test_bagging_with_one_or_identical_clients_matches_boosting(classes: int, more: Any) -> None:
    """Three clients with the same rows fit the same residuals, so their averaged trees make one boosting step."""
    learner, (x, y) = BoostedTrees(colsample_bynode=1.0, **SMALL, **more), table(classes)
    x = np.nan_to_num(x)
    data = hs.data.arrays(x, y)
    alone = train_gbdt(
        data.partition(hs.data.IID(), parties=1, test=0.0), learner=learner, bagging=True
    ).raise_if_failed()
    assert alone.params is not None
    model = learner.trees(alone.params)
    pooled = GradientBoosting(rounds=4, validation_fraction=0.0, **SMALL, **more).train(x, y, bins=model.bins)
    np.testing.assert_allclose(model.scores(x), pooled.scores(x), atol=1e-5 * np.ptp(y), rtol=0)
    same = hs.data.from_parties(dict.fromkeys("abc", (x, y)), test=0.0)
    together = train_gbdt(same, learner=learner, bagging=True, rounds=1).raise_if_failed().params
    assert together is not None
    both = learner.trees(together)
    assert len(both.trees) == 3 * len(both.start)
    apart = GradientBoosting(rounds=1, validation_fraction=0.0, **SMALL, **more).train(x, y, bins=both.bins)
    np.testing.assert_allclose(both.scores(x), apart.scores(x), atol=1e-5 * np.ptp(y), rtol=0)


@pytest.mark.slow
def test_bagging_excludes_dropout_or_misses_quorum() -> None:
    data = pooled_data(2).partition(hs.data.IID(), parties=4, test=0.0)
    faults = FaultPlan(crashes=(Crash("client-3", at=1.2),), delay=(0.1, 0.1))
    small = BoostedTrees(**{**SMALL, "min_samples_leaf": 1})
    many: Any = {"bagging": True, "deadline": 5.0, "rounds": 6, "learner": small, "faults": faults}
    run = train_gbdt(data, quorum=0.7, **many).raise_if_failed()
    contributors = [record.metrics["contributors"] for record in run.history[1:]]
    assert set(contributors) == {3, 4} and contributors == sorted(contributors, reverse=True)
    model = small.trees(run.params) if run.params is not None else None
    assert model is not None and len(model.trees) == sum(contributors)
    ended = train_gbdt(data, quorum=1.0, **many)
    assert isinstance(ended.error, QuorumNotReached) and "missing: client-3" in str(ended.error)
    turns: Any = {**many, "bagging": False, "cyclic": True, "rounds": 4}
    left = train_gbdt(data, quorum=0.7, **turns).raise_if_failed()
    assert left.params is not None and len(small.trees(left.params).trees) == 4
    assert [record.round for record in left.history if "client-3" in record.note] == [4]


def test_no_secure_aggregation_claim_for_local_trees() -> None:
    summed, bagged = (
        hs.Plan(FederatedGBDT(rounds=1, bagging=bagging), BoostedTrees(), SECURE) for bagging in (False, True)
    )
    assert statement(summed).guarantee.startswith(
        "secure aggregation hides each party's own sums. That guarantees nothing"
    )
    assert statement(summed).hides_updates
    assert statement(bagged).guarantee.startswith("all see the trees of each party's own rows. No noise is added")
    request = RunRequest("r1", bagged.digest, "ada", "hearts", ("a", "b", "c"))
    policy = Policy(protocols=("boosting",), learners=("boosted_trees",), submitters=("ada",), data=("hearts",))
    check(policy, summed, replace(request, digest=summed.digest))
    with pytest.raises(
        PolicyRefused, match="min_parties = 2 does not allow a plan that reveals each site's individual"
    ):
        check(policy, bagged, request)


@pytest.mark.slow
@pytest.mark.parametrize("how", ["bagging", "cyclic"])
def test_bagging_and_cyclic_pass_protocol_conformance(how: str) -> None:
    data = pooled_data(2).partition(hs.data.IID(), parties=3)
    settings: Any = {"rounds": 5 if how == "cyclic" else 2, how: True, "evaluation": QUIET}
    plan = hs.Plan(
        FederatedGBDT(**settings),
        BoostedTrees(**SMALL, subsample=0.8, colsample_bynode=0.7),
        SECURE,
    )
    laws.resumes_identically(plan, data)
    laws.survives_state_loss(plan, data)


@pytest.mark.parametrize(
    ("protocol", "learner", "aggregation", "pattern"),
    [
        (FederatedGBDT(rounds=1), BoostedTrees(), hs.mean(), "each party's histograms.*'secure_sum'"),
        (FederatedGBDT(rounds=1), hs.learners.Softmax(), SECURE, "FederatedGBDT grows trees, and Softmax has none"),
        (
            FederatedGBDT(rounds=1),
            BoostedTrees(),
            hs.clip(9.0) | hs.skellam(1.0) | hs.secure_sum(),
            "or record_level_dp",
        ),
        (
            FederatedGBDT(rounds=1, reveal_histograms=True),
            BoostedTrees(),
            hs.quantize(8) | hs.mean(),
            "'Quantize' would change the sums",
        ),
    ],
)
def test_plans_that_reveal_or_distort_histograms_are_rejected(
    protocol: Any, learner: Any, aggregation: Any, pattern: str
) -> None:
    with pytest.raises(PlanError, match=pattern):
        hs.Plan(protocol, learner, aggregation)


@pytest.mark.parametrize(
    ("name", "value"), [("child", 0.0), ("child", 99.0), ("column", 7.0), ("ends", 2.0), ("value", np.nan)]
)
def test_malformed_tree_is_rejected(name: str, value: float) -> None:
    params = train_gbdt(pooled_data(2).partition(hs.data.IID(), parties=1), rounds=1).params
    assert params is not None
    tensors = {key: tensor.copy() for key, tensor in params.tensors().items()}
    tensors[name][0] = value
    with pytest.raises(ConfigError, match="model of boosted trees"):
        read(Params.of(tensors, dtype="float64"), "log_loss")


def test_invalid_labels_are_rejected() -> None:
    learner, x = BoostedTrees(classes=2), np.zeros((4, 2), np.float32)
    for y in (np.array([0, 1, 2, 1]), np.array([0.5, 1, 0, 1])):
        with pytest.raises(DataError, match="classes numbered from 0 to 1"):
            learner.targets(1, hs.data.arrays(x, y).partition(hs.data.IID(), parties=1, test=0.0).shard(0).train)
