"""Trees that the sites propose are as good as scikit-learn's models of the pooled rows, with one sum in each round."""

import numpy as np
import pandas as pd
import pytest
from sklearn.ensemble import HistGradientBoostingClassifier, HistGradientBoostingRegressor
from sklearn.linear_model import LogisticRegression
from sklearn.metrics import d2_tweedie_score, r2_score, roc_auc_score
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import SplineTransformer

import hansa as hs
from hansa.core.examples import Examples
from hansa.core.rng import Key
from hansa.errors import ConfigError
from hansa.export import export
from hansa.horizontal.gbdt.local_rows import LocalRows
from hansa.horizontal.gbdt.proposals import MIN_PEOPLE
from hansa.horizontal.gbdt.proposals.messages import ProposalTask, ProposedSplits
from hansa.learners import BoostedTrees
from hansa.learners.alone import train_alone
from hansa.learners.boosting.encoding import decode_trees
from hansa.simulation.engine.message_log import MessageLog
from hansa.simulation.engine.network import Crash, FaultPlan
from tests.horizontal.gbdt.tables import load_plan, write_sites

ROWS = 1500
NEW_ROWS = 3000
CENTRAL_AT_END = hs.Evaluation(every=0)


def make_plan(learner=None, aggregation=None, **settings):
    """Return the default job. Unless it gets an aggregation, it has plain sums, which give the same model in less time."""
    settings = {"evaluation": CENTRAL_AT_END, "reveal_histograms": aggregation is None, **settings}
    protocol = hs.FederatedGBDT(propose_trees=True, **settings)
    return hs.Plan(protocol, learner or BoostedTrees(), *([aggregation] if aggregation else []))


def train(plan, x, y, sites=None, **options):
    """Train on the first rows, which are dealt in turn to three sites unless their ``sites`` are given."""
    sites = np.arange(ROWS) % 3 if sites is None else sites
    rows = [np.flatnonzero(sites == site) for site in np.unique(sites)]
    data = hs.data.from_parties({f"site-{k}": (x[own], y[own]) for k, own in enumerate(rows)}, missing="keep")
    return hs.simulate(plan, data, progress=False, **options)


def predict(run, x):
    return run.plan.learner.predict(run.params, x)


def draw_features(seed=0):
    rng = np.random.default_rng(seed)
    return rng, rng.normal(size=(ROWS + NEW_ROWS, 5))


def draw_smooth_outcome():
    rng, x = draw_features()
    return x, 1 * (x @ [0.8, -0.6, 0.5, 0.4, 0.0] + rng.logistic(size=len(x)) > 1)


def draw_interaction():
    """Return a table whose target no additive model can explain."""
    rng, x = draw_features()
    return x, x[:, 2] + 3 * (x[:, 0] > 0.3) * (x[:, 1] > -0.2) + 0.5 * rng.normal(size=len(x))


@pytest.fixture
def messages(monkeypatch):
    """Return the list that collects the sender and the content of each simulated message."""
    seen = []
    note = MessageLog.note

    def record(log, time, sender, to, message, nbytes):
        seen.append((sender, message))
        note(log, time, sender, to, message, nbytes)

    monkeypatch.setattr(MessageLog, "note", record)
    return seen


def list_proposals(messages, run):
    """Return each proposed tree with its proposer."""
    model = run.plan.learner.for_model(run.params).trees(run.params)
    loss = run.plan.learner.for_model(run.params).loss
    return [
        (sender, tree)
        for sender, message in messages
        if isinstance(message, ProposedSplits) and message.trees is not None
        for tree in decode_trees(message.trees, loss, bins=model.bins.count).trees
    ]


@pytest.mark.parametrize("layout", ["at random", "by outcome"])
def test_smooth_outcome_is_learned_as_by_a_logistic_regression(layout):
    x, y = draw_smooth_outcome()
    sites = None if layout == "at random" else np.where(y[:ROWS] == 1, 0, 1 + np.arange(ROWS) % 2)
    run = train(make_plan(), x, y, sites)

    pooled = LogisticRegression().fit(x[: ROWS * 4 // 5], y[: ROWS * 4 // 5])
    expected = roc_auc_score(y[ROWS:], pooled.decision_function(x[ROWS:]))
    assert roc_auc_score(y[ROWS:], predict(run, x[ROWS:])) > expected - 0.01


def test_additive_rounds_learn_flags_and_levels_of_any_frequency():
    rng = np.random.default_rng(0)
    flags = rng.random((ROWS, 2)) < [0.3, 0.7]
    levels = rng.choice(3, ROWS, p=[0.6, 0.2, 0.2])
    y = flags @ [1.0, 2.0] + np.array([0.0, 2.0, -1.0])[levels]
    x = np.column_stack([flags, levels])
    run = train(make_plan(BoostedTrees("squared_error"), evaluation=hs.Evaluation(), rounds=8), x, y)

    assert run.history[4].metrics["test_loss"] < 0.02 * run.history[0].metrics["test_loss"]


def test_single_round_does_not_overshoot_with_repeated_columns():
    rng, x = draw_features()
    copies = x[:, :1] + 0.01 * rng.normal(size=(len(x), 16))
    run = train(make_plan(BoostedTrees("squared_error"), rounds=1), copies, x[:, 0])

    assert r2_score(x[ROWS:, 0], predict(run, copies[ROWS:])) > 0.9


@pytest.mark.slow
def test_rare_flag_with_a_huge_rate_does_not_overflow():
    rng, x = draw_features()
    x[:, 0] = np.arange(len(x)) % 100 == 0
    y = rng.poisson(np.where(x[:, 0], 500.0, 1.0)).astype(float)
    run = train(make_plan(BoostedTrees("poisson")), x, y, sites=np.arange(4000) % 3)

    assert np.mean(predict(run, x[x[:, 0] == 1])) == pytest.approx(500, rel=0.1)


@pytest.mark.slow
def test_column_that_changes_between_visits_is_used():
    visits = pd.DataFrame({"patient": np.arange(900) // 3, "visit": np.arange(900) % 3, "site": np.arange(900) // 300})
    table = hs.data.load(visits.assign(cost=visits["visit"] + 0.5), target="cost", party="site", person="patient")
    data = table.partition(hs.data.ByColumn("site"))
    run = hs.simulate(make_plan(BoostedTrees("squared_error")), data, progress=False)

    assert run.metrics["party_r2"] > 0.99


@pytest.mark.slow
@pytest.mark.parametrize("has_gaps", [False, True])
def test_interaction_is_learned_as_by_pooled_boosting(has_gaps):
    x, y = draw_interaction()
    if has_gaps:
        is_missing = np.arange(len(x)) % 7 == 0
        x[is_missing, 3] = np.nan
        y += 2 * is_missing
    run = train(make_plan(BoostedTrees("squared_error")), x, y)

    pooled = HistGradientBoostingRegressor().fit(x[: ROWS * 4 // 5], y[: ROWS * 4 // 5])
    assert r2_score(y[ROWS:], predict(run, x[ROWS:])) > pooled.score(x[ROWS:], y[ROWS:]) - 0.015


@pytest.mark.slow
def test_many_classes_are_learned_as_by_pooled_boosting():
    rng, x = draw_features()
    scores = np.column_stack([x[:, 0], x[:, 1], 2 * (x[:, 2] > 0) * (x[:, 3] > 0) - 0.5, -x[:, 0]])
    y = (2 * scores + rng.gumbel(size=scores.shape)).argmax(axis=1)
    run = train(make_plan(), x, y)

    pooled = HistGradientBoostingClassifier(max_iter=40).fit(x[: ROWS * 4 // 5], y[: ROWS * 4 // 5])
    accuracy = np.mean(predict(run, x[ROWS:]).argmax(axis=1) == y[ROWS:])
    assert accuracy > pooled.score(x[ROWS:], y[ROWS:]) - 0.015


@pytest.mark.slow
def test_counts_are_learned_as_by_pooled_boosting():
    rng, x = draw_features()
    y = rng.poisson(np.exp(0.5 * x[:, 0] + (x[:, 1] > 0) * (x[:, 2] > 0))).astype(float)
    run = train(make_plan(BoostedTrees("poisson")), x, y)

    pooled = HistGradientBoostingRegressor(loss="poisson", max_iter=40).fit(x[: ROWS * 4 // 5], y[: ROWS * 4 // 5])
    expected = d2_tweedie_score(y[ROWS:], pooled.predict(x[ROWS:]), power=1)
    assert d2_tweedie_score(y[ROWS:], predict(run, x[ROWS:]), power=1) > expected - 0.015


@pytest.mark.slow
def test_heavy_rows_decide_the_model():
    x, y = draw_interaction()
    is_misleading = np.arange(ROWS) % 2 == 0
    targets = np.where(is_misleading, -y[:ROWS], y[:ROWS])
    dataset = hs.data.arrays(x[:ROWS], targets, weights=np.where(is_misleading, 0.001, 1.0))
    data = dataset.partition(hs.data.IID(), parties=3)
    run = hs.simulate(make_plan(BoostedTrees("squared_error")), data, progress=False)

    assert r2_score(y[ROWS:], predict(run, x[ROWS:])) > 0.85


@pytest.mark.slow
def test_bins_reach_into_the_tail_of_a_skewed_amount():
    rng = np.random.default_rng(0)
    amounts = np.minimum(rng.lognormal(0, 1.5, (30_000, 1)), 100.0)
    y = amounts[:, 0] * rng.lognormal(0, 0.1, len(amounts))
    run = train(make_plan(BoostedTrees("squared_error")), amounts, y, sites=np.arange(10_000) % 3)

    pooled = HistGradientBoostingRegressor().fit(amounts[:8000], y[:8000])
    assert r2_score(y[10_000:], predict(run, amounts[10_000:])) > pooled.score(amounts[10_000:], y[10_000:]) - 0.015


@pytest.mark.slow
def test_secure_sum_gives_the_model_of_plain_sums_with_one_sum_in_each_round(messages):
    x, y = draw_interaction()
    plain = train(make_plan(BoostedTrees("squared_error")), x, y)
    messages.clear()
    secure = train(make_plan(BoostedTrees("squared_error"), hs.secure_sum()), x, y)

    np.testing.assert_array_equal(secure.params.flat, plain.params.flat)
    requests = [message for _, message in messages if isinstance(message, ProposalTask)]
    assert len(requests) == 3 * secure.history[-1].round


@pytest.mark.slow
def test_proposal_has_only_splits_and_enough_people_in_each_leaf(messages, monkeypatch):
    # The plan holds out other rows than the partition does, so the people are counted in what each site has trained on.
    training_rows = {}
    load_rows = LocalRows.of

    def record_rows(me):
        training_rows[me.name] = me.data.train
        return load_rows(me)

    monkeypatch.setattr(LocalRows, "of", record_rows)

    x, y = draw_interaction()
    visits = pd.DataFrame(x[:600]).add_prefix("x").assign(cost=y[:600], patient=range(600)).loc[np.arange(1800) // 3]
    table = hs.data.load(visits.assign(site=visits["patient"] % 3), target="cost", party="site", person="patient")
    data = table.partition(hs.data.ByColumn("site"))
    run = hs.simulate(make_plan(BoostedTrees("squared_error")), data, progress=False)

    proposals = list_proposals(messages, run)
    assert any(len(tree.column) > 3 for _, tree in proposals)

    bins = run.plan.learner.trees(run.params).bins
    for site, tree in proposals:
        assert not tree.value.any() and not tree.gain.any() and tree.cover is None

        patients = np.unique(training_rows[site].x, axis=0)
        people = np.bincount(tree.leaves(bins.codes(patients)), minlength=len(tree.column))
        assert people[tree.column < 0].min() >= MIN_PEOPLE


@pytest.mark.slow
@pytest.mark.parametrize("sizes", [(600, 600, 20), (20, 20, 20)])
def test_small_site_proposes_nothing(messages, sizes):
    x, y = draw_interaction()
    run = train(make_plan(BoostedTrees("squared_error")), x, y, sites=np.repeat(range(3), sizes))

    proposers = {site for site, _ in list_proposals(messages, run)}
    assert proposers == {f"site-{k}" for k, size in enumerate(sizes) if size > 20}
    assert ("no interactions" in run.history[-1].note) == (not proposers)
    assert r2_score(y[ROWS:], predict(run, x[ROWS:])) > 0.3


@pytest.mark.slow
def test_run_returns_the_model_of_the_round_that_it_kept():
    x, y = draw_interaction()
    run = train(make_plan(BoostedTrees("squared_error"), evaluation=hs.Evaluation()), x, y)

    kept_round = int(run.metrics["kept_round"])
    assert kept_round < run.history[-1].round < 64
    assert run.metrics["test_loss"] == run.history[kept_round].metrics["test_loss"]
    assert run.history[kept_round + 1].metrics["received_loss"] == pytest.approx(run.metrics["test_loss"])
    assert all(assessment.chose_stopping_round for assessment in run.assessments if assessment.source == "parties")


@pytest.mark.slow
def test_plan_without_evaluation_leaves_the_held_out_rows_unread():
    x, y = draw_interaction()
    run = train(make_plan(BoostedTrees("squared_error"), evaluation=hs.Evaluation(every=0, parties=0)), x, y)

    assert not any("received_loss" in record.metrics for record in run.history)
    assert r2_score(y[ROWS:], predict(run, x[ROWS:])) > 0.85


@pytest.mark.slow
def test_training_goes_on_without_a_site_that_has_dropped_out():
    x, y = draw_interaction()
    plan = make_plan(BoostedTrees("squared_error"), quorum=0.7, deadline=5.0)
    faults = FaultPlan(crashes=(Crash("site-3", at=16.0),), delay=(0.6, 0.6))
    run = train(plan, x, y, sites=np.arange(ROWS) % 4, faults=faults)

    contributors = [record.metrics["contributors"] for record in run.history[1:]]
    assert (contributors[0], contributors[-1]) == (4, 3)
    assert r2_score(y[ROWS:], predict(run, x[ROWS:])) > 0.85


@pytest.mark.slow
def test_xgboost_predicts_the_same_with_the_exported_model(tmp_path):
    xgboost = pytest.importorskip("xgboost")
    x, y = draw_interaction()
    x = x.astype(np.float32)
    x[::7, 2] = np.nan
    run = train(make_plan(BoostedTrees("squared_error")), x, y)

    export(run, tmp_path / "trees.json")
    booster = xgboost.Booster(model_file=tmp_path / "trees.json")
    exported = booster.predict(xgboost.DMatrix(x, feature_names=booster.feature_names))
    np.testing.assert_allclose(exported, predict(run, x), atol=1e-4)


def test_model_of_one_site_alone_begins_with_the_additive_model_too():
    x, y = draw_smooth_outcome()
    rows = Examples(x[:400], y[:400])
    learner = make_plan().learner
    initial = learner.init(Key.root(0), rows)
    local = train_alone(learner, initial, rows, Key.root(0), rounds=8, starts_additive=True)

    expected = roc_auc_score(y[ROWS:], LogisticRegression().fit(rows.x, rows.y).decision_function(x[ROWS:]))
    assert roc_auc_score(y[ROWS:], learner.predict(local.params, x[ROWS:])) > expected - 0.015


@pytest.mark.parametrize(
    ("protocol", "learner", "expected"),
    [
        ("", "", True),
        ("propose_trees = false", "", False),
        ("bagging = true", "", False),
    ],
)
def test_trees_are_proposed_by_default(tmp_path, protocol, learner, expected):
    write_sites(tmp_path)
    plan = load_plan(tmp_path, "target=price", learner, protocol)
    assert plan.protocol.propose_trees is expected


@pytest.mark.parametrize("learner", ['loss = "absolute_error"', "num_parallel_tree = 5\nsubsample = 0.5"])
def test_trees_that_cannot_be_proposed_need_a_stated_choice(tmp_path, learner):
    write_sites(tmp_path)
    with pytest.raises(ConfigError, match="set propose_trees = false"):
        load_plan(tmp_path, "target=price", learner)

    assert not load_plan(tmp_path, "target=price", learner, "propose_trees = false").protocol.propose_trees


@pytest.mark.slow
def test_the_absolute_error_gets_exact_histograms_only_if_the_plan_says_so(tmp_path):
    write_sites(tmp_path)
    with pytest.raises(ConfigError, match="set propose_trees = false"):
        load_plan(tmp_path, "target=age", 'loss = "absolute_error"')

    plan = load_plan(tmp_path, "target=age", 'loss = "absolute_error"', "rounds = 3\npropose_trees = false")
    assert hs.simulate(plan, progress=False).status == "completed"


@pytest.mark.parametrize(
    ("settings", "learner"),
    [
        ({"bagging": True}, BoostedTrees()),
        ({}, BoostedTrees("absolute_error")),
        ({}, BoostedTrees(num_parallel_tree=2, subsample=0.5)),
    ],
)
def test_other_ways_to_grow_trees_exclude_proposals(settings, learner):
    x, y = draw_smooth_outcome()
    with pytest.raises(ConfigError, match="propose_trees"):
        train(make_plan(learner, **settings), x, y)


def test_u_shaped_effects_are_learned_as_by_pooled_splines_and_also_by_one_site_alone():
    rng = np.random.default_rng(0)
    x = rng.normal(size=(ROWS + NEW_ROWS, 8))
    y = 1 * (0.8 * np.abs(x).sum(axis=1) - 6 + rng.logistic(size=len(x)) > 0)
    splines = make_pipeline(
        SplineTransformer(n_knots=4, knots="quantile"), LogisticRegression(alpha=1 / 3, max_iter=500)
    )
    expected = roc_auc_score(y[ROWS:], splines.fit(x[:ROWS], y[:ROWS]).decision_function(x[ROWS:]))

    def score(run, params):
        return roc_auc_score(y[ROWS:], run.plan.learner.predict(params, x[ROWS:]))

    bent, straight = (train(make_plan(additive_bends=has_bends), x, y) for has_bends in (True, False))
    assert score(straight, straight.params) < expected - 0.02 < score(bent, bent.params)

    rows = Examples(x[:ROWS], y[:ROWS])
    local = train_alone(bent.plan.learner, bent.params, rows, Key.root(0), 8, starts_additive=True, additive_bends=True)
    assert score(bent, local.params) > expected - 0.02


def test_withholding_an_extreme_level_costs_no_accuracy(monkeypatch):
    rng = np.random.default_rng(0)
    effects = np.append(25.0, rng.uniform(3, 14, 39))
    levels = rng.choice(40, ROWS + NEW_ROWS, p=np.append(3.0, np.ones(39)) / 42)
    table = pd.DataFrame(
        {"code": [f"c{level:02}" for level in levels], "days": effects[levels] + rng.normal(size=len(levels))}
    )
    sites = {f"site-{site}": table[site:ROWS:3] for site in range(3)}

    def score():
        plan = make_plan(aggregation=hs.secure_sum(), rounds=24)
        run = hs.simulate(plan, hs.data.load(sites, target="days"), progress=False)
        return r2_score(table.days[ROWS:], run.artifact().predict(table[ROWS:]))

    withheld = score()
    monkeypatch.setattr("hansa.learners.boosting.bands._hide_small_remainder", lambda *arguments: None)
    assert withheld == pytest.approx(score(), abs=0.005)
