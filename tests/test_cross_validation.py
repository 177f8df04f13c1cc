"""Cross-validation of trained models: its table equals scikit-learn's metrics, and no held-out row affects a model."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import pytest
from sklearn.calibration import calibration_curve
from sklearn.linear_model import LogisticRegression
from sklearn.metrics import brier_score_loss, f1_score, roc_auc_score

import hansa as hs
from hansa.core.disclosure import DisclosureRules, OutputChecker
from hansa.core.examples import Examples
from hansa.core.held_out import HeldOut
from hansa.data.folds import hold_out
from hansa.errors import ConfigError, DataError
from hansa.learners.evaluation.calibration import (
    BINS,
    calibration_error,
    merge_small_bins,
    sum_by_bin,
    tabulate_calibration,
)
from hansa.learners.evaluation.metric_checks import check_metrics
from hansa.learners.evaluation.metric_distribution import list_sums
from hansa.learners.metrics import WITHHELD, measure
from hansa.vertical import PSI, FeatureSelection, MPCRegression, Split

ROWS = 240
SITES = ("east", "north", "west")
FEATURES = ["age", "dose"]
_RNG = np.random.Generator(np.random.Philox(5))
TABLE = pd.DataFrame(_RNG.normal(size=(ROWS, 2)), columns=FEATURES).assign(site=np.repeat(SITES, [100, 77, 63]))
TABLE["sick"] = (TABLE.age - TABLE.dose + _RNG.logistic(size=ROWS) > 0.5).astype(int)
METRICS = ("pooled_roc_auc", "brier", "calibration_error", "f1")
SOFTMAX = hs.learners.Softmax(batch_size=ROWS, optimizer=hs.SGD(2.0), metrics=METRICS)
PLAN = hs.Plan(hs.FedAvg(rounds=30, cohort=3), SOFTMAX)


def load(table: pd.DataFrame = TABLE, **options: Any) -> hs.data.FederatedData:
    return hs.data.load(table, target="sick", party="site", **options).partition(hs.data.ByColumn("site"))


def list_test_rows(data: hs.data.FederatedData, held_out: HeldOut) -> Any:
    return hold_out(data, held_out).central_test.rows


@pytest.mark.slow
@pytest.mark.parametrize(
    ("folds", "aggregation"), [(3, hs.mean()), ("sites", hs.mean()), (2, hs.clip(100.0) | hs.secure_sum())]
)
def test_table_equals_scikit_learn(folds: Any, aggregation: Any, tmp_path: Any) -> None:
    # A new node merges the small bins of the scores that it sends openly, which would move the AUC of these few rows.
    node = tmp_path / "node.toml"
    node.write_text('[policy]\nprotocols = ["fedavg"]\nmin_rows = 1\nper_site_output = true\n')
    table = hs.cross_validate(replace(PLAN, aggregation=aggregation), load(), folds=folds, node=str(node))
    parts = (
        [HeldOut(site=site) for site in SITES] if folds == "sites" else [HeldOut(folds, fold) for fold in range(folds)]
    )

    predicted = np.full(ROWS, np.nan)
    rows_by_label = {"all predictions": np.arange(ROWS)}
    for label, held_out in zip(table.rows, parts, strict=False):
        rows = rows_by_label[label] = list_test_rows(load(), held_out)
        train = TABLE.drop(rows)
        model = LogisticRegression(alpha=1e-9, tol=1e-10).fit(train[FEATURES], train.sick)
        predicted[rows] = model.predict_proba(TABLE[FEATURES].iloc[rows])[:, 1]

    for label, rows in rows_by_label.items():
        sick = TABLE.sick[rows]
        assert table["rows"][label] == len(rows)
        assert table["brier"][label] == pytest.approx(brier_score_loss(sick, predicted[rows]), abs=1e-4)
        assert table["f1"][label] == pytest.approx(f1_score(sick, predicted[rows] > 0.5))
        assert table["auc"][label] == pytest.approx(roc_auc_score(sick, predicted[rows]), abs=0.01)

    briers = list(table["brier"].values())[: len(parts)]
    assert (table["brier"]["mean"], table["brier"]["std"]) == pytest.approx((np.mean(briers), np.std(briers, ddof=1)))
    observed, mean_predicted = calibration_curve(TABLE.sick, predicted, n_bins=BINS, strategy="uniform")
    np.testing.assert_allclose(table.tables["calibration"].columns["observed"], observed)
    np.testing.assert_allclose(table.tables["calibration"].columns["predicted"], mean_predicted, atol=1e-3)


def test_folds_are_stratified_partitions_that_a_node_finds_too() -> None:
    folds = [list_test_rows(load(), HeldOut(4, fold)) for fold in range(4)]
    assert sorted(np.concatenate(folds)) == list(range(ROWS))
    counts = np.array([pd.crosstab(TABLE.site[rows], TABLE.sick[rows]) for rows in folds])
    assert np.ptp(counts, axis=0).max() == 1

    at_node = hs.data.load(TABLE[100:177].drop(columns="site"), target="sick").partition(
        hs.data.IID(), parties=1, test=0.3
    )
    assert (list_test_rows(at_node, HeldOut(4, 1)) + 100).tolist() == [row for row in folds[1] if 100 <= row < 177]


@pytest.mark.parametrize("options", [{"split_by": "group:patient"}, {"person": "patient"}])
def test_folds_keep_a_patient_together(options: dict[str, str]) -> None:
    table = TABLE.assign(patient=TABLE.site + (TABLE.index // 3).astype(str))
    patients = [set(table.patient[list_test_rows(load(table, **options), HeldOut(3, fold))]) for fold in range(3)]
    assert sum(map(len, patients)) == table.patient.nunique()


@pytest.mark.slow(except_for=["False-none-held_out1"])
@pytest.mark.filterwarnings("ignore:.*standardize=global")
@pytest.mark.parametrize("held_out", [HeldOut(3, 1), HeldOut(site="east")])
@pytest.mark.parametrize("standardize", ["none", "party", "global"])
@pytest.mark.parametrize("is_one_table", [True, False])
def test_preprocessing_ignores_the_held_out_rows(held_out: HeldOut, standardize: str, is_one_table: bool) -> None:
    def prepare(table: pd.DataFrame) -> hs.data.FederatedData:
        options = {"missing": "mean", "standardize": standardize}
        if is_one_table:
            return hold_out(load(table, **options), held_out)
        sites = {
            site: hs.data.load(rows.drop(columns="site"), target="sick", **options)
            for site, rows in table.groupby("site")
        }
        return hold_out(hs.data.from_parties(sites), held_out)

    with_gaps = TABLE.assign(age=TABLE.age.mask(TABLE.index % 6 == 0))
    original = prepare(with_gaps)
    changed = with_gaps.copy()
    changed.loc[original.central_test.rows, FEATURES] += 9.0

    for party in range(len(SITES)):
        np.testing.assert_array_equal(original.shard(party).train.x, prepare(changed).shard(party).train.x)
    assert hold_out(original, held_out) is original


@pytest.mark.slow
@pytest.mark.parametrize(
    ("protocol", "learner"),
    [
        (hs.FederatedGBDT(rounds=2, reveal_histograms=True), hs.learners.BoostedTrees(metrics=METRICS)),
        (hs.FederatedGBDT(rounds=2, bagging=True, reveal_histograms=True), hs.learners.BoostedTrees(metrics=METRICS)),
        (hs.Scaffold(rounds=2, cohort="all"), hs.learners.MLP(metrics=METRICS)),
        (hs.Cyclic(rounds=2), SOFTMAX),
        (hs.FedBuff(rounds=2, concurrency=3, buffer_size=2), SOFTMAX),
    ],
)
def test_every_kind_of_training_is_validated(protocol: Any, learner: Any) -> None:
    for folds in (2, "sites"):
        table = hs.cross_validate(hs.Plan(protocol, learner), load(), folds=folds)
        assert table["rows"]["all predictions"] == sum(table.tables["calibration"].columns["rows"]) == ROWS


@pytest.mark.slow
def test_boosting_holds_out_a_site_behind_secure_aggregation(tmp_path: Path) -> None:
    # Under min_rows, a site that sends open sums merges its small bins, which changes the trees.
    node = tmp_path / "node.toml"
    node.write_text("[policy]\nmin_rows = 1\nper_site_output = true\n")

    data = load(TABLE.assign(site=TABLE.site.mask(TABLE.index < 50, "south")))
    protocol = hs.FederatedGBDT(rounds=1, propose_trees=False, evaluation=hs.Evaluation(held_out_site="south"))
    learner = hs.learners.BoostedTrees(max_depth=2, metrics=METRICS)
    secure = hs.simulate(hs.Plan(protocol, learner, hs.clip(10.0) | hs.secure_sum()), data, node=node)
    plain = hs.simulate(hs.Plan(replace(protocol, reveal_histograms=True), learner), data, node=node)
    assert secure.metrics["party_unseen_brier"] == plain.metrics["party_unseen_brier"]


@pytest.mark.slow
def test_boosting_does_not_train_on_held_out_clients() -> None:
    protocol = hs.FederatedGBDT(rounds=2, reveal_histograms=True, evaluation=hs.Evaluation(held_out_clients=1))
    plan = hs.Plan(protocol, hs.learners.BoostedTrees())
    original = hs.simulate(plan, load()).params.flat.tobytes()

    is_unchanged = []
    for site in SITES:
        flipped = TABLE.assign(sick=TABLE.sick ^ (TABLE.site == site))
        is_unchanged.append(hs.simulate(plan, load(flipped)).params.flat.tobytes() == original)
    assert sum(is_unchanged) == 1


def test_sums_of_a_single_run_are_saved_apart_from_its_metrics(tmp_path: Path) -> None:
    plan = hs.Plan(hs.FedAvg(rounds=1, cohort=3), SOFTMAX, preparation={"split_key": "none"})
    run = hs.simulate(plan, load(), folder=tmp_path / "run")
    assert not any(":" in name for name in run.metrics)

    sums = hs.read_run(tmp_path / "run").records[-1].sums
    assert sums == run.history[-1].sums and sums.keys() == {"calibration_error", "examples"}
    assert tabulate_calibration(sums["calibration_error"])["rows"].sum() == len(load().central_test)


def test_calibration_error_of_several_classes_is_that_of_the_most_likely_class() -> None:
    rng = np.random.default_rng(0)
    probabilities = rng.dirichlet(np.ones(3), 200)
    labels = rng.integers(0, 3, 200)
    confidence = probabilities.max(axis=1)

    observed, predicted = calibration_curve(
        probabilities.argmax(axis=1) == labels, confidence, n_bins=BINS, strategy="uniform"
    )
    counts, _ = np.histogram(confidence, BINS, (0, 1))
    expected = np.average(np.abs(observed - predicted), weights=counts[counts > 0])
    assert calibration_error(labels, probabilities) == pytest.approx(expected)


@pytest.mark.parametrize("rows", [30, 60, 400])
def test_a_node_releases_no_small_bin(rows: int) -> None:
    rng = np.random.default_rng(rows)
    predicted = rng.random(rows)
    sick = (rng.random(rows) < predicted).astype(np.int64)
    metrics = measure({"calibration_error": calibration_error}, sick, predicted)
    released, _ = check_metrics(
        OutputChecker(10, DisclosureRules(check_training=True)), metrics, Examples(np.zeros((rows, 1)), sick), rows
    )

    sums = np.array(list_sums("calibration_error", released))
    counts, events, predictions = sums.reshape(3, BINS)
    assert all(count == 0 or count >= 10 for count in (*counts, *events, *(counts - events)))
    assert (counts.sum(), events.sum(), predictions.sum()) == pytest.approx((rows, sick.sum(), predicted.sum()))
    assert released["calibration_error"] == calibration_error.value(sums) and WITHHELD in released
    assert merge_small_bins(sum_by_bin(sick[:5], predicted[:5]), 10) is None


def test_impossible_validations_are_rejected() -> None:
    for settings in ({"folds": 1}, {"fold": 1}, {"folds": 2, "fold": 2}, {"folds": 2, "held_out_site": "east"}):
        with pytest.raises(ConfigError, match="Evaluation"):
            hs.Evaluation(**settings)

    by_fold = hs.FedAvg(rounds=1, cohort=3, evaluation=hs.Evaluation(folds=2))
    with pytest.raises(ConfigError, match=r"evaluation\.folds"):
        hs.Plan(by_fold, hs.learners.Softmax(), privacy=hs.privacy.PrivacyBudget(epsilon=3.0))
    with pytest.raises(DataError, match="did you mean 'east'"):
        hold_out(load(), HeldOut(site="easd"))
    with pytest.raises(DataError, match="split_by=time"):
        hold_out(load(split_by="time"), HeldOut(2, 0))
    with pytest.raises(DataError, match="marks as test rows"):
        hold_out(load(TABLE.assign(side=TABLE.index % 2), split_by="column:side"), HeldOut(site="east"))
    with pytest.raises(ConfigError, match="CrossSiteEvaluation cannot be cross-validated"):
        hs.cross_validate(hs.Plan(hs.CrossSiteEvaluation(), SOFTMAX), load())


@pytest.mark.slow
def test_vertical_folds_repeat_the_selection_so_that_noise_scores_a_half() -> None:
    rng = np.random.default_rng(0)
    ids = np.arange(300)
    data = {
        "guest": hs.data.arrays(rng.normal(size=(300, 8)), rng.integers(0, 2, 300), ids=ids),
        "host": hs.data.arrays(rng.normal(size=(300, 8)), None, ids=ids),
    }
    training = hs.Plan(MPCRegression(align=PSI(split=Split(stratify=True))), inputs={"columns": "run:selection"})
    with pytest.raises(ConfigError, match="selection="):
        hs.cross_validate(training, data)

    selection = hs.Plan(FeatureSelection(woe_encode=True, bins=9, security_level="toy"))
    table = hs.cross_validate(training, data, folds=3, selection=selection)
    assert table.rows == ["fold=0", "fold=1", "fold=2", "mean", "std"]
    assert abs(table["roc_auc"]["mean"] - 0.5) < 0.1 and table["roc_auc"]["std"] > 0
