"""Metamorphic tests of the neighbouring relation, from a file to the examples that a DP mechanism sees."""

from __future__ import annotations

import json
import pickle
from collections import Counter
from dataclasses import replace
from functools import cache

import numpy as np
import pytest

import hansa as hs
from hansa.analytics import Analysis, RecordLevelDP, Statistics
from hansa.data import IID, ByColumn, split_for_unit
from hansa.data.site.request import DataRequest
from hansa.deployment.worker.data import binding, loading
from hansa.deployment.worker.review import measuring
from hansa.errors import ConfigError
from hansa.learners import DPSGDConfig, Softmax
from hansa.simulation.checks import check
from hansa.simulation.plan_data import prepare_data, require_stable_preprocessing

DP_SGD = hs.Plan(hs.FedAvg(rounds=1, cohort=1), Softmax(batch_size=1000, dp_sgd=DPSGDConfig(1.0)))
CLIENT_DP = hs.Plan(hs.FedAvg(rounds=1, cohort=2), Softmax(), hs.clip(1.0) | hs.mean("uniform") | hs.gaussian(1.0))
HEADER = ("dose", "age", "city", "ward", "side", "site", "label")
CODEBOOK = {
    "dose": {"fill": 0.5, "mean": 0.5, "deviation": 0.3},
    "age": {"fill": 2.0},
    "city": {"categories": ["ghent", "oslo", "riga"]},
    "label": {"categories": ["ill", "well"]},
}


@cache
def make_rows(count=90):
    """Return rows with missing values and many duplicates."""
    rng = np.random.default_rng(0)
    choices = (["0.1", "0.7", ""], "12", ["ghent", "oslo"], "abcdefghijkl", ["train", "train", "test"], "nse", ["ill", "well"])  # fmt: skip
    return tuple(tuple(str(rng.choice(list(values))) for values in choices) for _ in range(count))


def write_csv(folder, rows):
    path = folder / "table.csv"
    path.write_text("\n".join(",".join(row) for row in [HEADER, *rows]))
    return f"csv:{path}"


def make_options(**changes):
    column = changes.get("split_by", "").partition(":")[2]
    drop = [name for name in ("ward", "side", "site") if name not in (column, changes.get("party"))]
    return {"target": "label", "missing": "mean", "codebook": CODEBOOK, "drop": drop} | changes


def count_examples(examples):
    return Counter((x.tobytes(), y.tobytes()) for x, y in zip(examples.x, examples.y, strict=True))


def train_in_simulation(source, options):
    data = hs.data.load(source, **options).partition(IID(), parties=1)
    require_stable_preprocessing(DP_SGD, data)
    return count_examples(prepare_data(DP_SGD, data).shard(0).train)


def train_by_site(source, options):
    options = options | {"party": "site", "drop": [name for name in options["drop"] if name != "site"]}
    data = prepare_data(DP_SGD, hs.data.load(source, **options).partition(ByColumn("site")))
    return Counter(
        {(party, row): n for party in range(3) for row, n in count_examples(data.shard(party).train).items()}
    )


def train_from_parties(source, options):
    data = hs.data.from_parties({"one": hs.data.load(source, **options)})
    require_stable_preprocessing(DP_SGD, data)
    return count_examples(prepare_data(DP_SGD, data).shard(0).train)


def train_from_function(source, options):
    table = hs.data.load(source, **options)
    data = hs.data.from_function(lambda _: (table.x, table.y), parties=1)
    return count_examples(prepare_data(DP_SGD, data).shard(0).train)


def train_at_node(source, options, secret="ab"):
    table = binding.Binding(source, options=options).plain()
    table |= {binding.REQUEST: DataRequest(dp_unit="example"), binding.SPLIT_SECRET: secret}
    return count_examples(loading.load_serialized(table, True).train)


@pytest.mark.slow(except_for=["train_by_site-changes1"])
@pytest.mark.parametrize(
    ("train", "changes"),
    [
        *((train, {}) for train in (train_in_simulation, train_by_site, train_from_parties, train_from_function, train_at_node)),
        *(
            (train, changes)
            for train in (train_in_simulation, train_at_node)
            for changes in ({"missing": "drop"}, {"categories": "ordinal"}, {"split_by": "group:ward"}, {"split_by": "column:side"})
        ),
        (train_in_simulation, {"codebook": {"dose": CODEBOOK["dose"], "age": CODEBOOK["age"]}}),
    ],
)  # fmt: skip
def test_one_row_changes_at_most_one_training_example(tmp_path, train, changes):
    rows, options = make_rows(), make_options(**changes)
    full = train(write_csv(tmp_path, rows), options)
    assert 30 < full.total() < len(rows)
    for index in range(0, len(rows), 15):
        removed = train(write_csv(tmp_path, rows[:index] + rows[index + 1 :]), options)
        assert (full - removed).total() <= 1 and not removed - full
        other = ("0.3", "7", "oslo", "z", "train", "n", "ill")
        replaced = train(write_csv(tmp_path, [*rows[:index], other, *rows[index + 1 :]]), options)
        assert (full - replaced).total() <= 1 and (replaced - full).total() <= 1


def test_duplicates_are_held_out_independently():
    data = hs.data.arrays(np.zeros((4000, 1)), np.arange(4000) % 2).partition(IID(), parties=1, test=0.25)
    shard = split_for_unit(data, "example").shard(0)
    assert np.bincount(shard.test.y) == pytest.approx([500, 500], abs=80)
    assert sorted([*shard.train.rows, *shard.test.rows]) == list(range(4000))


def test_node_split_depends_on_its_secret(tmp_path):
    source = write_csv(tmp_path, make_rows())
    first, again, other = (train_at_node(source, make_options(), secret) for secret in ("ab", "ab", "cd"))
    assert first == again != other


def test_simulation_trains_and_evaluates_on_the_per_row_split():
    data = hs.data.load("sklearn:iris").partition(IID(), parties=1)
    split = split_for_unit(data, "example")
    assert split_for_unit(split, "example") is split
    assert not set(split.central_test.rows) & set(split.shard(0).train.rows)
    fixed = hs.data.from_parties({"client-0": split.shard(0)})
    runs = [hs.simulate(DP_SGD, each) for each in (data, fixed)]
    assert np.array_equal(runs[0].params.flat, runs[1].params.flat)
    assert runs[0].metrics["test_loss"] == runs[1].metrics["test_loss"]


def test_plans_without_dp_keep_their_split():
    data = hs.data.load("sklearn:iris").partition(IID(), parties=3)
    assert prepare_data(hs.Plan(hs.FedAvg(rounds=1, cohort=3), Softmax()), data) is data


def test_small_parties_keep_a_training_row():
    data = hs.data.load("sklearn:iris").partition(IID(), parties=150, test=0.9)
    assert split_for_unit(data, "example").sizes.tolist() == [1] * 150


@pytest.mark.parametrize("split_by", ["random", "group:ward"])
def test_stored_population_has_the_same_split(tmp_path, split_by):
    data = hs.data.load(write_csv(tmp_path, make_rows()), **make_options(split_by=split_by)).partition(IID(), parties=1)
    stored = pickle.loads(pickle.dumps(split_for_unit(hs.data.write(data, tmp_path / "stored"), "example")))
    expected = split_for_unit(data, "example")
    assert np.array_equal(stored.shard(0).train.x, expected.shard(0).train.x)
    assert np.array_equal(stored.central_test.x, expected.central_test.x)


def test_stored_population_without_recorded_split_is_rejected(tmp_path):
    hs.data.write(hs.data.load("sklearn:iris").partition(IID(), parties=1), tmp_path / "stored")
    path = tmp_path / "stored" / "population.json"
    path.write_text(json.dumps({key: value for key, value in json.loads(path.read_text()).items() if key != "origin"}))
    with pytest.raises(ConfigError, match="write the population again"):
        check(DP_SGD, hs.data.Stored(path.parent))


def drop_code(column):
    return {name: code for name, code in CODEBOOK.items() if name != column}


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"split_by": "time"}, "split_by=time.*split_by=column"),
        ({"split_by": "time:age", "codebook": CODEBOOK}, "split_by=time:age"),
        ({"codebook": drop_code("dose")}, "missing=mean.*codebook"),
        ({"standardize": "party"}, "standardize=party.*codebook"),
        ({"codebook": drop_code("city")}, "categories inferred from column 'city'.*codebook"),
        ({"codebook": drop_code("label")}, "classes inferred.*classes="),
    ],
)
def test_fitted_steps_are_rejected_under_example_dp(tmp_path, changes, message):
    label = "dead" if "label" not in changes.get("codebook", CODEBOOK) else "ill"
    source = write_csv(tmp_path, [*make_rows(), ("0.1", "1", "riga", "a", "train", "n", label)])
    for train in (train_in_simulation, train_from_parties):
        with pytest.raises(ConfigError, match=message):
            train(source, make_options(**changes))
    measured = measuring.measure(binding.Binding(source, options=make_options(**changes)))
    assert measured.mixed_by or measured.unstable_split


def test_largest_integer_label_in_one_row_is_rejected():
    x, y = np.zeros((5, 1)), [0, 1, 0, 1, 2]
    with pytest.raises(ConfigError, match="classes inferred"):
        check(DP_SGD, hs.data.arrays(x, y).partition(IID(), parties=1))
    assert check(DP_SGD, hs.data.arrays(x, y, classes="abc").partition(IID(), parties=1)).layout.size == 6
    declared = replace(DP_SGD, learner=replace(DP_SGD.learner, classes=3))
    assert check(declared, hs.data.arrays(x, y).partition(IID(), parties=1)).layout.size == 6


def test_node_accepts_a_rare_class_once_it_is_declared(tmp_path):
    source = write_csv(tmp_path, [*make_rows(), ("0.1", "1", "oslo", "a", "train", "n", "dead")])
    bound = binding.Binding(source, options=make_options(codebook=drop_code("label")))
    assert measuring.measure(bound).mixed_by == "classes inferred from the labels"
    assert measuring.measure(replace(bound, classes=("dead", "ill", "well"))).mixed_by == ""


def test_rejection_prints_settings_that_can_be_pasted(tmp_path):
    write_csv(tmp_path, [*make_rows(), ("0.1", "1", "riga", "a", "train", "n", "dead")])
    text = """
    protocol = { name = "fedavg", rounds = 1, cohort = 1 }
    learner = { name = "softmax", dp_sgd = { noise_multiplier = 1.0 } }
    data = { source = "csv:table.csv?target=label&missing=drop&drop=ward,side,site", partition = "iid", parties = 1 }
    """

    def simulate(text):
        (tmp_path / "plan.toml").write_text(text)
        return hs.simulate(hs.plan.load(tmp_path / "plan.toml", {})[0])

    with pytest.raises(ConfigError, match="declare them") as rejection:
        simulate(text)
    assert simulate(text + str(rejection.value).partition("declare them:")[2]).status == "completed"


@pytest.mark.parametrize("names", [range(10), "abcdefghij"], ids=["integers", "strings"])
def test_label_skew_is_accepted_under_client_dp(names):
    digits = hs.data.load("sklearn:digits")
    x, y = digits.x, np.array([*names])[digits.y]
    one_class_each = {f"party-{i}": (x[y == name], y[y == name]) for i, name in enumerate(names)}
    for data in (
        hs.data.from_parties(one_class_each),
        hs.data.arrays(x, y).partition(hs.data.Shards(1), parties=5),
        hs.data.arrays(x, y).partition(hs.data.Dirichlet(0.1), parties=5),
        digits.partition(hs.data.Dirichlet(0.1), parties=10),
    ):
        assert check(CLIENT_DP, data).layout.size == 650


@pytest.fixture(scope="module")
def load_at_node(tmp_path_factory):
    """Return a function that gives a table's measured shape and its examples, and reads each table once."""

    @cache
    def load(rows, missing, declared):
        codebook = CODEBOOK if declared else {name: CODEBOOK[name] for name in ("dose", "age")}
        source = write_csv(tmp_path_factory.mktemp("node"), rows)
        bound = binding.Binding(source, options=make_options(missing=missing, codebook=codebook))
        request = DataRequest(dp_unit="example")
        shard = loading.load(bound, True, request)
        return measuring.measure(bound, request), count_examples(shard.train), count_examples(shard.test)

    return load


@pytest.mark.slow(except_for=["{6: ''}-drop-False"])
@pytest.mark.parametrize("declared", [True, False])
@pytest.mark.parametrize("missing", ["mean", "drop", "error"])
@pytest.mark.parametrize(
    "cells",
    [
        {0: "abc"},
        {0: "inf"},
        {0: "5%"},
        {0: "1e39"},
        {2: "paris"},
        {2: "osloo"},
        {0: '"1,5"'},
        {0: "5 kg"},
        {0: "13/01/2024"},
        {2: "3"},
        {6: "dead"},
        {6: ""},
    ],
    ids=str,
)
def test_node_skips_an_invalid_row(load_at_node, cells, missing, declared):
    rows = make_rows()
    row = [cells.get(index, cell) for index, cell in enumerate(("0.1", "1", "oslo", "a", "train", "n", "ill"))]
    assert load_at_node((tuple(row), *rows), missing, declared) == load_at_node(rows, missing, declared)


@pytest.mark.slow(except_for=["csv-nan-1-classes1"])
@pytest.mark.parametrize("classes", [(), ("0", "1")])
@pytest.mark.parametrize(("feature", "label"), [(np.nan, 1), (1e39, 1), (0, -1), (0, 2), (0, 10**9)])
@pytest.mark.parametrize("scheme", ["csv", "npz"])
def test_node_skips_an_invalid_row_with_integer_labels(tmp_path, scheme, feature, label, classes):
    def measure(x, y):
        np.savez(tmp_path / "rows.npz", x=np.array(x)[:, None], y=y)
        (tmp_path / "rows.csv").write_text("x,y\n" + "".join(f"{a},{b}\n" for a, b in zip(x, y, strict=True)))
        source = f"{scheme}:{tmp_path}/rows.{scheme}" + "?target=y" * (scheme == "csv")
        bound = binding.Binding(source, test=0.0, classes=classes)
        return measuring.measure(bound, DataRequest(dp_unit="example")), len(
            loading.load(bound, True, DataRequest(dp_unit="example", trains=False)).train
        )

    x, y = [0.5, 1.5, 2.5, 3.5], [0, 1, 0, 1]
    assert measure([*x, feature], [*y, label]) == measure(x, y)


def test_data_shape_hides_the_largest_token_label(tmp_path):
    def measure(largest):
        tokens = np.array([[0, 1], [2, largest]])
        np.savez(tmp_path / "text.npz", x=tokens, y=tokens)
        return measuring.measure(binding.Binding(f"npz:{tmp_path}/text.npz"), DataRequest(dp_unit="example"))

    assert measure(3) == measure(999)


def test_screening_leaves_wrong_options_to_the_reader(tmp_path):
    source = write_csv(tmp_path, make_rows())
    bound = binding.Binding(source, options=make_options(codebook=drop_code("label")), classes=("no", "yes"))
    with pytest.raises(ConfigError, match="missing from the binding's classes"):
        measuring.measure(bound, DataRequest(dp_unit="example"))


def test_queries_accept_any_split(tmp_path):
    data = hs.data.load(write_csv(tmp_path, make_rows()), **make_options(split_by="time")).partition(IID(), parties=3)
    plan = hs.Plan(Analysis(query=Statistics(("age",), low=(0.0,), high=(3.0,)), record_level_dp=RecordLevelDP(1.0)))
    assert hs.simulate(plan, data).status == "completed"


@pytest.mark.filterwarnings("ignore:a constant feature")  # one of the sites has a single row
@pytest.mark.parametrize("standardize", ["none", "party"])
@pytest.mark.parametrize("combine", ["column", "from_parties"])
def test_one_client_changes_no_other_clients_examples(tmp_path, standardize, combine):
    def load(rows):
        if combine == "column":
            options = make_options(party="site", standardize=standardize, codebook=drop_code("dose"))
            data = hs.data.load(write_csv(tmp_path, rows), **options).partition(ByColumn("site"))
        else:
            sites = {site: [row for row in rows if row[5] == site] for site in "ens"}
            options = make_options(standardize=standardize)
            for site in sites:  # the plan reads each site's file again
                (tmp_path / site).mkdir(exist_ok=True)
            data = hs.data.from_parties({site: hs.data.load(write_csv(tmp_path / site, own), **options) for site, own in sites.items() if own})  # fmt: skip
        require_stable_preprocessing(CLIENT_DP, data)
        split = prepare_data(CLIENT_DP, data)
        for index, site in enumerate(split.names):
            assert len(split.shard(index).train) + len(split.shard(index).test) == [row[5] for row in rows].count(site)
        return [split.shard(list(split.names).index(site)).train.x.tolist() for site in "ns"]

    rows = make_rows()
    others = [row for row in rows if row[5] != "e"]
    assert load(rows) == load(others) == load([("0.9", "5", "oslo", "a", "train", "e", "ill"), *others])


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"standardize": "global"}, "standardize=global"),
        ({"codebook": drop_code("dose")}, "missing=mean"),
        ({"codebook": drop_code("city"), "party": "site"}, "categories inferred from column 'city'"),
    ],
)
def test_pooled_steps_are_rejected_under_client_dp(tmp_path, changes, message):
    source = write_csv(tmp_path, [*make_rows(), *[("0.1", "1", "riga", "a", "train", "n", "ill")] * 3])
    data = hs.data.load(source, **make_options(**changes))
    with pytest.raises(ConfigError, match=f"{message}.*client-level"):
        hs.simulate(CLIENT_DP, data if data.party else data.partition(IID(), parties=3))


@pytest.mark.parametrize("unit", ["example", "client"])
def test_equal_rows_of_different_parties_are_split_independently(unit):
    table = np.arange(20.0)[:, None], np.arange(20)
    data = hs.data.from_parties(
        {f"party-{i}": table for i in range(400)}, test=0.25, classes=tuple(map(str, range(20)))
    )
    held_out = np.bincount(hs.data.split_for_unit(data, unit).central_test.y, minlength=20) / 400
    assert held_out == pytest.approx(0.25, abs=0.1)
