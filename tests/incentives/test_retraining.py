"""Valuation by retraining, against Shapley values from separate plain simulations of each coalition."""

from __future__ import annotations

import itertools
import tempfile
from dataclasses import replace
from functools import cache
from pathlib import Path

import numpy as np
import pytest

import hansa as hs
from hansa.aggregation.secure.messages import Keys, SessionKey
from hansa.artifacts.credit import collect_scores, describe_credits, total_credits
from hansa.core.protocol.coalitions import Coalitions
from hansa.deployment.guard.policy import Policy
from hansa.deployment.guard.policy.checks import RunRequest, list_obstacles
from hansa.deployment.wire.plan_summary import summary_of
from hansa.errors import ConfigError
from hansa.incentives import Attribution, payouts
from hansa.incentives.coalition_values import compute_values
from hansa.learners.boosting.gradient_boosting import ValidationRows
from hansa.plan.plan import parse
from hansa.privacy.statement import statement
from hansa.testing import LeastSquares, laws, loopback, regression
from tests.generated.protocols.stale_keys import find_stale_keys
from tests.vertical.row_parts import divide_rows

DATA = regression((6, 9, 8, 7))
slow = pytest.mark.slow


def average_over_orders(players, worth):
    """Return the Shapley values by their definition."""
    values = dict.fromkeys(players, 0.0)
    orders = list(itertools.permutations(players))
    for order in orders:
        for place, player in enumerate(order):
            gain = worth(frozenset(order[: place + 1])) - worth(frozenset(order[:place]))
            values[player] += gain / len(orders)
    return values


def get_values(run):
    return {total.party: total.value for total in total_credits(run.history)}


def get_shares(values):
    paid = payouts(values, 100.0)
    return np.array([paid[party] for party in sorted(paid)])


def make_plan(aggregation=None, learner=None, **settings):
    protocol = hs.FedAvg(rounds=2, attribution=Attribution("retraining", **{"seeds": 1, **settings}))
    return hs.Plan(protocol, learner or LeastSquares(), aggregation or hs.mean())


def solve(players, worth, min_size=1, seeds=1):
    trainings = Coalitions(min_size, seeds).list_trainings(players)
    return compute_values({training: worth(frozenset(training.members)) for training in trainings})


def saturating_worth(members):
    return 1 - np.exp(-sum(int(member) + 1 for member in members) / 8)


@pytest.mark.parametrize("min_size", [1, 2, 3])
def test_all_coalitions_give_the_shapley_value_of_the_truncated_game(min_size):
    expected = average_over_orders("01234", lambda members: saturating_worth(members) * (len(members) >= min_size))
    credits = solve("01234", saturating_worth, min_size)
    assert {player: credit.value for player, credit in credits.items()} == pytest.approx(expected)


@slow
@pytest.mark.parametrize("min_size", [1, 3])
def test_sampled_coalitions_are_unbiased_and_their_error_is_true(min_size):
    players = "0123456"
    expected = average_over_orders(
        players, cache(lambda members: saturating_worth(members) * (len(members) >= min_size))
    )
    credits = solve(players, saturating_worth, min_size, seeds=100)

    deviations = np.array([(credits[player].value - expected[player]) / credits[player].error for player in players])
    assert 0.3 < np.sqrt(np.mean(deviations**2)) < 2
    assert sum(credit.value for credit in credits.values()) == pytest.approx(saturating_worth(players), rel=0.01)


@cache
def load_digits():
    from sklearn import datasets

    x, y = datasets.load_digits(return_X_y=True)
    order = np.random.default_rng(0).permutation(len(y))
    x, y = x[order] / 16, y[order]
    return x[400:], y[400:], (x[:400], y[:400])


def train(shards, test, seed=0, rounds=30, **settings):
    data = hs.data.from_function(shards.__getitem__, parties=len(shards), central_test=test, test=0.0)
    learner = hs.learners.Softmax(classes=10, optimizer=hs.SGD(0.3))
    return hs.simulate(hs.Plan(hs.FedAvg(rounds=rounds, **settings), learner, seed=seed), data)


def split_by_rare_classes(y):
    return [*np.array_split(np.flatnonzero(y < 7), 3), np.flatnonzero(y >= 7)[: len(y) // 5]]


def split_by_dirichlet(y, seed):
    rng = np.random.default_rng(seed)
    proportions = rng.dirichlet([0.5] * 4, size=10)
    owners = np.array([rng.choice(4, p=proportions[label]) for label in y])
    return [np.flatnonzero(owners == party) for party in range(4)]


@slow
@pytest.mark.grid(cover=["source"])
@pytest.mark.parametrize(("source", "draw"), [("digits", None), ("mnist", None), ("mnist", 1), ("mnist", 2)])
def test_shares_are_within_three_points_of_separate_runs(source, draw, real_data):
    if source == "digits":
        x, y, test = load_digits()
    else:
        with np.load(real_data("mnist") / "mnist.npz") as mnist:
            x = mnist["x_train"][:4000].reshape(-1, 7, 4, 7, 4).mean(axis=(2, 4)).reshape(-1, 49) / 255
            y = mnist["y_train"][:4000].astype(int)
        x, y, test = x[1000:], y[1000:], (x[:1000], y[:1000])
    shards = [
        (x[rows], y[rows]) for rows in (split_by_rare_classes(y) if draw is None else split_by_dirichlet(y, draw))
    ]

    @cache
    def worth(members):
        return (
            train([shards[member] for member in sorted(members)], test, seed=7).metrics["test_accuracy"]
            if members
            else 0.1
        )

    expected = get_shares(average_over_orders(range(4), worth))
    shares = get_shares(get_values(train(shards, test, attribution=Attribution(metric="accuracy"))))
    assert shares == pytest.approx(expected, abs=3)


@slow
@pytest.mark.grid(keep=["4"])
@pytest.mark.parametrize("n_parties", [4, 8])
def test_equal_data_earns_equal_pay_and_random_labels_earn_nothing(n_parties):
    x, y, test = load_digits()
    honest = [(x[:150], y[:150])] * (n_parties - 1)
    useless = (x[150:300], np.random.default_rng(0).integers(10, size=150))

    run = train([*honest, useless], test, rounds=8, attribution=Attribution())

    shares = get_shares(get_values(run))
    assert np.ptp(shares[:-1]) < 1.5
    assert shares[-1] < 1
    assert all(total.error > 0 for total in total_credits(run.history))


@slow
@pytest.mark.parametrize("kind", ["momentum", "scaffold", "secure", "trees"])
def test_each_coalition_scores_as_in_a_run_of_its_own(kind):
    """State, masks or an optimizer's momentum that outlived a training would change the later ones."""
    x, y, test = load_digits()
    shards = [
        (x[start : start + size], y[start : start + size]) for start, size in ((0, 40), (40, 90), (130, 60), (190, 50))
    ]
    is_stateful = kind == "momentum"
    make_protocol = {"scaffold": hs.Scaffold, "trees": hs.FederatedGBDT}.get(kind, hs.FedAvg)
    aggregation = hs.clip(9.0) | hs.secure_sum() if kind in ("secure", "trees") else hs.mean()
    learner = hs.learners.Softmax(
        classes=10, batch_size=100, optimizer=hs.SGD(0.3, momentum=0.9 * is_stateful), keep_optimizer=is_stateful
    )
    if kind == "trees":
        shards = [(x[:, 20:24], y % 2) for x, y in shards]
        test = (test[0][:, 20:24], test[1] % 2)
        learner = hs.learners.BoostedTrees(max_depth=2, max_bins=8)

    def simulate(members, **settings):
        data = hs.data.from_function(lambda i: shards[members[i]], parties=len(members), central_test=test, test=0.0)
        return hs.simulate(hs.Plan(make_protocol(rounds=3, **settings), learner, aggregation), data)

    run = simulate(range(4), attribution=Attribution(metric="loss", seeds=1))

    scores = collect_scores(run.history)
    assert len(scores) == (6 if aggregation.is_secure else 16)
    for training, score in scores.items():
        if training.members:
            alone = simulate([int(name[-1]) for name in training.members])
            assert score == pytest.approx(-alone.metrics["test_loss"], abs=1e-4)
    assert run.params.flat == pytest.approx(simulate(range(4)).params.flat, abs=1e-5)
    assert ("truncated" in describe_credits(run.history)) == aggregation.is_secure


def make_tables(n_rows=300):
    rng = np.random.default_rng(0)
    ids, x = np.arange(n_rows), rng.normal(size=(n_rows, 4))
    y = (x[:, 0] + 2 * x[:, 1] + x[:, 2] + 0.3 * rng.normal(size=n_rows) > 0).astype(int)
    hosts = {
        name: hs.data.arrays(x[:, [column]], None, ids=ids)
        for column, name in enumerate(("strong", "weak", "noise"), 1)
    }
    return hs.data.arrays(x[:, :1], y, ids=ids), hosts, x, y


def make_vertical_plan(kind="secureboost", **settings):
    attribution = Attribution(seeds=1)
    if kind == "secureboost":
        trees = hs.learners.GradientBoosting(
            rounds=settings.pop("rounds", 4), max_depth=2, learning_rate=0.5, max_bins=8
        )
        return hs.Plan(hs.vertical.SecureBoost(trees=trees, security_level="toy", attribution=attribution, **settings))
    if kind == "mpc":
        return hs.Plan(hs.vertical.MPCRegression(epochs=4, attribution=attribution, **settings))
    return hs.Plan(hs.vertical.SplitLearning(epochs=10, attribution=attribution, **settings))


@slow
@pytest.mark.parametrize("kind", ["secureboost", "mpc", "split"])
def test_hosts_are_valued_by_what_their_features_add(kind):
    guest, hosts, _, _ = make_tables()
    run = hs.simulate(make_vertical_plan(kind), {"guest": guest, "host": hs.data.Columns(hosts)})

    values = get_values(run)
    assert values["strong"] > values["weak"] > 0.05 > abs(values["noise"])


@slow
def test_vertical_coalitions_score_as_pooled_trees_on_their_columns():
    from sklearn.metrics import roc_auc_score

    guest, hosts, x, y = make_tables()
    plan = make_vertical_plan()
    run = hs.simulate(plan, {"guest": guest, "host": hs.data.Columns(hosts)})

    rows = divide_rows(run.results["guest"].own.alignment)
    train_rows, test_rows = rows.training, rows.test
    validation = ValidationRows(np.isin(train_rows, rows.validation), len(rows.validation))
    for training, score in collect_scores(run.history).items():
        columns = [0, *(column for column, name in enumerate(hosts, 1) if name in training.members)]
        model = plan.protocol.trees.train(x[train_rows][:, columns], y[train_rows], validation_rows=validation)
        assert score == pytest.approx(roc_auc_score(y[test_rows], model.predict(x[test_rows][:, columns])))
    assert run.metrics["test_roc_auc"] == next(iter(collect_scores(run.history).values()))


@slow
def test_label_noise_is_drawn_once_for_all_coalitions():
    guest, hosts, _, _ = make_tables(1500)  # enough test rows to show the gain despite the noise
    plan = make_vertical_plan(label_epsilon=1.0, rounds=1)
    plan = replace(plan, protocol=replace(plan.protocol, attribution=Attribution(seeds=2)))
    run = hs.simulate(plan, {"guest": guest, "host": hosts["strong"]})

    first, _, second, _ = collect_scores(run.history).values()
    assert first == second == run.metrics["test_roc_auc"]


@slow
@pytest.mark.parametrize("law", [laws.resumes_identically, laws.survives_state_loss, laws.survives_replay])
@pytest.mark.parametrize("kind", ["horizontal", "vertical"])
def test_valuation_survives_interruptions(kind, law):
    if kind == "horizontal":
        plan = hs.Plan(hs.Scaffold(rounds=2, attribution=Attribution(seeds=1)), LeastSquares())
        run = law(plan, regression((6, 9)))
    else:
        guest, hosts, _, _ = make_tables(120)
        run = law(make_vertical_plan(rounds=2), {"guest": guest, "host": hosts["strong"]})
    assert get_values(run)


@slow
def test_no_key_of_a_secure_sum_is_used_in_two_trainings():
    plan = make_plan(hs.clip(1.0) | hs.secure_sum())
    run = hs.simulate(plan, DATA, record=["server"])

    # The two trainings of all four parties, and the four coalitions of three, have a session each.
    received = [message for _, message in run.view("server").messages]
    keys = [message.masking for message in received if isinstance(message, Keys)]
    keys += [message.key for message in received if isinstance(message, SessionKey)]
    assert len(set(keys)) == len(keys) >= 2 * 4 + 4 * 3


@slow
def test_no_mask_is_used_in_two_trainings_of_one_coalition():
    plan = make_plan(hs.clip(1.0) | hs.secure_sum(), seeds=2)

    assert not find_stale_keys(lambda: hs.simulate(plan, DATA))


@slow
@pytest.mark.parametrize("unit", ["client", "example"])
def test_budget_covers_every_training(unit):
    x, y, test = load_digits()
    data = hs.data.from_function(lambda i: (x[i:200:4], y[i:200:4]), parties=4, central_test=test, test=0.0)
    budget = hs.privacy.PrivacyBudget(epsilon=4.0, unit=unit)
    learner = hs.learners.Softmax(classes=10)
    aggregation = hs.clip(1.0) | hs.secure_sum()
    plan = hs.Plan(
        hs.FedAvg(rounds=2, attribution=Attribution(seeds=1)), learner, aggregation, privacy=budget
    ).for_parties(4)

    run = hs.simulate(plan, data, record=["client-0"])

    # The noise is that of a plain plan with as many rounds as a party answers here.
    answered = len(run.view("client-0").of(hs.horizontal.TrainTask))
    training_only = replace(budget, evaluation_share=0.0)  # a plain plan would spend a part on its evaluation
    as_long = hs.Plan(hs.FedAvg(rounds=answered, cohort=4), learner, aggregation, privacy=training_only)
    assert answered == 2 * 5 == summary_of(plan).expense.answers
    assert (plan.learner, plan.aggregation.parts) == (as_long.learner, as_long.aggregation.parts)
    assert run.metrics["epsilon"] == pytest.approx(4.0, abs=0.1)


def test_statement_says_what_differences_reveal():
    secure = statement(make_plan(hs.clip(1.0) | hs.secure_sum()), population=4)
    assert "differ by one party's" in secure.visibility
    assert any("coalitions of 3 or more, with up to 5 trainings" in warning for warning in secure.warnings)


@pytest.mark.parametrize(
    ("aggregation", "policy", "refused"),
    [
        (hs.mean(), {"allow_open_sums": True}, ["min_parties"]),
        (hs.mean(), {"min_parties": 1}, []),
        (hs.clip(1.0) | hs.secure_sum(), {}, ["allow_open_sums"]),
        (hs.clip(1.0) | hs.secure_sum(), {"allow_open_sums": True}, []),
        (hs.clip(1.0) | hs.secure_sum(), {"allow_open_sums": True, "min_parties": 4}, ["min_parties"]),
        (hs.clip(1.0) | hs.secure_sum(), {"allow_open_sums": True, "max_rounds": 9}, ["max_rounds"]),
    ],
)
def test_policy_judges_the_coalitions(aggregation, policy, refused):
    protocol = hs.FedAvg(rounds=2, quorum=1.0, attribution=Attribution(seeds=1))
    plan = hs.Plan(protocol, hs.learners.Softmax(), aggregation).for_parties(4)
    allowed = {"submitters": ("ada",), "data": ("rows",), "protocols": ("fedavg",), "learners": ("softmax",)}
    request = RunRequest("run", plan.digest, "ada", "rows", tuple("abcd"))

    assert [obstacle.setting for obstacle in list_obstacles(Policy(**allowed, **policy), plan, request)] == refused


@pytest.mark.parametrize(
    ("table", "method"),
    [("{}", "retraining"), ('{ method = "gtg_shapley" }', "gtg_shapley")],
)
def test_a_file_retrains_unless_it_names_another_method(table, method):
    plan, _ = parse(f'learner = "softmax"\n[protocol]\nname = "fedavg"\nattribution = {table}', {})
    resolved = plan.for_parties(4)

    assert resolved.protocol.attribution.method == method
    assert parse(resolved.to_toml(), {})[0].digest == resolved.digest


@pytest.mark.parametrize("min_coalition", [1, 4])
def test_impossible_coalitions_are_rejected(min_coalition):
    with pytest.raises(ConfigError, match="min_coalition"):
        make_plan(hs.clip(1.0) | hs.secure_sum(), min_coalition=min_coalition).for_parties(4)


@slow
@pytest.mark.parametrize("kind", ["dp_sgd", "trees"])
def test_nodes_ledgers_admit_all_trainings_under_one_budget(kind):
    x, y, test = load_digits()
    data = hs.data.from_function(
        lambda i: (x[i:200:2, 20:24], y[i:200:2] % 2),
        parties=2,
        central_test=(test[0][:, 20:24], test[1] % 2),
        test=0.0,
    )
    settings = {"rounds": 2, "attribution": Attribution(seeds=1)}
    if kind == "trees":
        protocol = hs.FederatedGBDT(ranges=((0.0, 1.0),), **settings)
        learner = hs.learners.BoostedTrees(max_depth=2, max_bins=8)
    else:
        protocol = hs.FedAvg(**settings)
        learner = hs.learners.Softmax(classes=2)
    budget = hs.privacy.PrivacyBudget(epsilon=4.0, unit="example")
    plan = hs.Plan(protocol, learner, hs.mean(), privacy=budget).for_parties(2)

    with tempfile.TemporaryDirectory() as folder:
        loopback.run(plan, data, Path(folder))

    # Each party trains with the other, alone, and for the final model.
    assert summary_of(plan).expense.answers >= 3 * 2
