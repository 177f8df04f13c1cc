"""The Flower learner: what an app receives, what is kept for it, and what happens to an invalid reply."""

import numpy as np
import pytest

import hansa as hs
from hansa.core.examples import LocalData
from hansa.core.learner import LocalWork
from hansa.core.rng import Key
from hansa.core.site import Site
from hansa.errors import ConfigError, RunError
from hansa.learners import Flower
from hansa.privacy import PrivacyBudget
from tests.learners.flower.projects import run_with_flower, write_project

pytestmark = pytest.mark.slow
TINY = {
    "app": "tiny_app:app",
    "initial": "tiny_app:make_model",
    "run_config": {"sgd.scale": 1.0},
    "train_config": {"lr": 0.2},
}
PARTIES = hs.data.local({"north": {}, "south": {}, "west": {}})


def make_model():
    return {"var": np.ones(2, "f4"), "count": np.array(2**60 + 1), "w": np.zeros(3, "f2"), "mask": np.array([True])}


def make_app(train):
    """Return an app that replies with ``train(arrays, context)``, and does not evaluate."""
    from flwr.app import Array, ArrayRecord, Message, MetricRecord, RecordDict
    from flwr.clientapp import ClientApp

    app = ClientApp()

    @app.train()
    def reply(message, context):
        arrays = train({name: array.numpy() for name, array in message.content["arrays"].items()}, context)
        record = ArrayRecord({name: Array(np.asarray(array)) for name, array in arrays.items()})
        return Message(RecordDict({"a": record, "m": MetricRecord({"num-examples": 5})}), reply_to=message)

    return app


def fit(learner, site, round):
    data = LocalData(None).at(site)
    return learner.fit(learner.init(Key.root(0), data), data, LocalWork(round=round), Key.root(round))


def test_secure_sum_by_examples_equals_flower(tmp_path):
    write_project(tmp_path)
    secure = hs.clip(5.0) | hs.secure_sum(weights="examples", max_weight=30)
    protocol = hs.FedAvg(rounds=3, cohort=3, evaluation=hs.Evaluation(parties_every=1))
    run = hs.simulate(hs.Plan(protocol, Flower(**TINY), secure), PARTIES, progress=False)
    for ours, theirs in zip(run.model().values(), run_with_flower(), strict=True):
        np.testing.assert_allclose(ours, theirs, rtol=0, atol=1e-5)
    for name in ("party_round", "party_visits"):
        assert [record.metrics[name] for record in run.history if name in record.metrics] == pytest.approx([1, 2, 3])
    assert {"train_loss", "party_loss"} <= set(run.metrics)


def test_workers_keep_each_partys_state_and_local_only_baseline_runs(tmp_path):
    write_project(tmp_path)
    plan = hs.Plan(hs.FedAvg(rounds=3, cohort=3, evaluation=hs.Evaluation(parties_every=1)), Flower(**TINY))
    run = hs.simulate(plan, PARTIES, progress=False, workers=2, baselines=True)
    for ours, theirs in zip(run.model().values(), run_with_flower(), strict=True):
        np.testing.assert_allclose(ours, theirs, rtol=0, atol=1e-5)
    assert run.metrics["party_visits"] == run.baselines["local only"]["visits"] == pytest.approx(3)
    assert [*run.baselines] == ["local only"]


def test_app_gets_its_order_dtypes_counters_and_state_also_in_replay(tmp_path):
    from flwr.app import ArrayRecord, ConfigRecord, MetricRecord

    seen = []

    def train(arrays, context):
        assert [(name, a.dtype) for name, a in arrays.items()] == [(name, a.dtype) for name, a in make_model().items()]
        seen.append((int(arrays["count"]) - 2**60, dict(context.state)))
        context.state["c"] = ConfigRecord({"blob": b"\0\xff", "blobs": [b"", b"x"], "flag": True, "none": []})
        context.state["m"] = MetricRecord({"best": float("inf"), "all": [1, 2]})
        context.state["a"] = ArrayRecord([np.arange(3, dtype="u2")])
        return arrays | {"count": arrays["count"] + 1}

    learner = Flower(app=make_app(train), initial=make_model)
    for round in (1, 2, 2, 3):
        assert not fit(learner, Site("north", tmp_path), round).delta.array.any()
    assert [count for count, _ in seen] == [1, 2, 2, 3]
    state = seen[-1][1]
    assert dict(state["c"]) == {"blob": b"\0\xff", "blobs": [b"", b"x"], "flag": True, "none": []}
    assert dict(state["m"]) == {"best": float("inf"), "all": [1, 2]}
    assert repr(state["a"].to_numpy_ndarrays()) == repr([np.arange(3, dtype="u2")])


def test_stateless_app_writes_nothing_and_an_emptied_state_stays_empty(tmp_path):
    from flwr.app import ConfigRecord

    seen, keeps = [], iter([False, True, False, False, True, False, False])

    def train(arrays, context):
        seen.append(bool(context.state))
        context.state.clear()
        if next(keeps):
            context.state["c"] = ConfigRecord({"flag": True})
        return arrays

    learner, site = Flower(app=make_app(train), initial=lambda: [np.zeros(2)]), Site("north", tmp_path / "north")
    fit(learner, site, 1)
    assert not site.folder.exists()
    for round in (2, 2, 3, 4, 5, 6):  # the replay of round 2 replaces its first attempt's state
        fit(learner, site, round)
    assert seen == [False, False, False, False, False, True, False]


@pytest.mark.parametrize("convert", [np.asarray, np.asfortranarray, lambda array: array.astype("f8")])
def test_arrays_keep_their_values_in_any_returned_layout(tmp_path, convert):
    start = np.arange(6, dtype="f4").reshape(2, 3)
    app = make_app(lambda arrays, _: {"w": convert(3 * arrays["w"]), "empty": arrays["empty"]})
    update = fit(Flower(app=app, initial=lambda: {"w": start, "empty": np.zeros((0, 2), "i8")}), Site("a", tmp_path), 1)
    assert update.delta.array.tolist() == (2 * start).ravel().tolist()


@pytest.mark.parametrize(
    ("change", "message"),
    [({"w": np.zeros(4)}, "shape"), ({"w": np.full(3, np.nan)}, "NaN"), ({"new": np.zeros(1)}, "differ in 'new'")],
)
def test_invalid_reply_fails_and_commits_no_state(tmp_path, change, message):
    site = Site("north", tmp_path)
    with pytest.raises(RunError, match=message):
        fit(Flower(app=make_app(lambda arrays, _: arrays | change), initial=make_model), site, 1)
    assert site.find_state() is None


@pytest.mark.parametrize("partition", [None, (0, 1)])
def test_only_simulation_seeds_generators_that_app_may_draw_noise_from(tmp_path, partition):
    def train(arrays, context):
        return arrays | {"var": np.random.normal(size=2)}  # noqa: NPY002

    learner, site = Flower(app=make_app(train), initial=make_model), Site("north", tmp_path, partition=partition)
    assert np.array_equal(*(fit(learner, site, 1).delta.array for _ in range(2))) == (partition is not None)


def test_client_level_dp_noises_only_trainable_arrays():
    seen = []

    def train(arrays, context):
        seen.append(arrays["var"][0])
        return arrays | {"var": arrays["var"] + 1}

    def simulate(**settings):
        roles = {"var": "statistic", "base": "frozen"}
        learner = Flower(
            app=make_app(train), initial=lambda: make_model() | {"base": np.ones(2)}, roles=roles, **settings
        )
        plan = hs.Plan(hs.FedAvg(rounds=2, cohort=3), learner, privacy=PrivacyBudget(epsilon=8, unit="client"))
        return hs.simulate(plan, PARTIES, progress=False)

    run = simulate(buffers="local")
    assert run.model()["w"].any()
    assert [run.model()[name].tolist() for name in ("var", "base")] == [[1, 1], [1, 1]]
    assert seen == [1] * 3 + [2] * 3
    with pytest.raises(hs.errors.HansaError, match=r"running statistics \('var'\)"):
        simulate()


def test_local_array_stays_with_party():
    seen = []

    def train(arrays, context):
        seen.append(arrays["w"][0])
        return arrays | {"w": arrays["w"] + context.node_config["partition-id"]}

    learner = Flower(app=make_app(train), initial=make_model, roles={"w": "local"})
    run = hs.simulate(hs.Plan(hs.FedAvg(rounds=2, cohort=3), learner), PARTIES, progress=False)
    assert (sorted(seen[3:]), run.model()["w"].any()) == ([0, 1, 2], False)


def test_model_file_without_signature_is_rejected(tmp_path):
    from safetensors.numpy import save_file

    save_file({"w": np.zeros(2)}, tmp_path / "plain.safetensors")
    plan = hs.Plan(hs.FedAvg(rounds=1, cohort=3), Flower(app=make_app(None)))
    with pytest.raises(ConfigError, match="does not record the order and dtypes"):
        hs.simulate(plan, PARTIES, inputs={"model": tmp_path / "plain.safetensors"}, progress=False)


@pytest.mark.parametrize(
    ("protocol", "reason"),
    [
        (hs.FedProx(rounds=1, cohort=3, mu=0.1), "proximal term"),
        (hs.horizontal.TERM(rounds=1, cohort=3, tilt=1.0), "loss on the training data"),
    ],
)
def test_algorithm_that_app_cannot_follow_is_rejected_with_plan(protocol, reason):
    with pytest.raises(ConfigError, match=reason):
        hs.Plan(protocol, Flower(**TINY))


def test_single_client_run_returns_the_apps_arrays_exactly():
    trained = np.array([1e-9, 0.1], "f4")  # 1 + (1e-9 - 1) is 0 in float32
    learner = Flower(app=make_app(lambda arrays, context: arrays | {"var": trained}), initial=make_model)
    run = hs.simulate(hs.Plan(hs.FedAvg(rounds=1, cohort=1), learner), hs.data.local({"north": {}}))
    np.testing.assert_array_equal(run.params["var"], trained)
