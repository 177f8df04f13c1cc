"""Sites agree on the pooled moments of their training rows, and the model applies them wherever it goes."""

import dataclasses

import numpy as np
import pandas as pd
import pytest
from msgspec import structs
from sklearn.metrics import mean_squared_error, r2_score

import hansa as hs
from hansa.aggregation.statistics import agreed_scaling, moments
from hansa.core.disclosure import OutputChecker
from hansa.core.model.scaling import Scaling
from hansa.core.params import Params
from hansa.core.protocol import RoundContext
from hansa.data.forms import convert_form
from hansa.errors import ConfigError
from hansa.export import export
from hansa.plan import parse
from hansa.privacy import PrivacyBudget
from hansa.simulation.plan_data import load_data
from hansa.testing import laws

SECURE = 'aggregation = [{ name = "secure_sum" }]'
PRIVATE = """
privacy.epsilon = 3
[codebook]
stamp = { mean = 1.7e12, std = 5 }
rate.range = [0.0, 0.2]
area.range = [0, 4000]
city.categories = ["ghent", "oslo"]
"""


def make_table(seed, rows=120):
    rng = np.random.default_rng(seed)
    z = rng.normal(seed / 5, 1, (3, rows))
    return pd.DataFrame(
        {
            "stamp": 1.7e12 + 5 * z[0],
            "rate": 0.1 + 0.02 * z[1],
            "area": np.where(rng.random(rows) < 0.1, np.nan, 2000 + 500 * z[2]),
            "city": rng.choice(["ghent", "oslo"], rows),
            "price": 3e5 + 5e4 * (z[0] - z[1] + 0.3 * z[2]),
            "sold": np.where(z[0] > z[1], "yes", "no"),
        }
    )


NEW = make_table(3)


@pytest.fixture
def make_plan(tmp_path):
    for seed, site in enumerate(("north", "south", "west")):
        make_table(seed).to_csv(tmp_path / f"{site}.csv", index=False)

    def make(more="", learner='"linear"', protocol='"fedavg"', target="price"):
        text = f"""
            target = "{target}"
            protocol = {{ name = {protocol} }}
            learner = {{ name = {learner} }}
            preparation.drop = ["{"sold" if target == "price" else "price"}"]
            data.source = "csv:{tmp_path.as_posix()}/*.csv"
            {more}
        """
        return parse(text, {}, folder=tmp_path)[0]

    return make


def train(plan, **settings):
    return hs.simulate(plan, progress=False, **settings)


@pytest.mark.parametrize("aggregation", ["", SECURE])
def test_moments_are_those_of_the_pooled_training_rows(make_plan, aggregation):
    plan = make_plan(aggregation, protocol='"fedavg", rounds = 1')
    data = convert_form(load_data(plan), "float64")
    x = np.concatenate([data.shard(site).train.x for site in range(3)])[:, :3]
    y = np.concatenate([data.shard(site).train.y for site in range(3)])

    scaling = Scaling.of(train(plan).params)

    np.testing.assert_allclose(scaling.mean, [*np.nanmean(x, axis=0), 0, 0], rtol=1e-14)
    np.testing.assert_allclose(scaling.std, [*np.nanstd(x - [1.7e12, 0, 0], axis=0), 1, 1], rtol=1e-12)
    np.testing.assert_array_equal(scaling.fill, scaling.mean)
    np.testing.assert_allclose(scaling.target, (y.mean(), y.std()))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("learner", "protocol"),
    [
        ('"linear"', '"fedavg"'),
        ('"mlp"', '"fedavg"'),
        ('"linear"', '"scaffold"'),
        ('"mlp"', '"moon"'),
        ('"linear"', '"ditto"'),
        ('"linear"', '"cyclic", rounds = 90'),
        ('"linear"', '"term"'),
        ('"linear"', '"afl"'),
        ('"linear"', '"hierarchical", edges = 1'),
        ('"linear"', '"fedbuff", rounds = 60, concurrency = 3, buffer_size = 2'),
        ('"sklearn", estimator = "sklearn.linear_model:Ridge"', '"fedavg", rounds = 1'),
    ],
)
def test_regression_is_in_the_targets_units(make_plan, learner, protocol):
    plan = make_plan(learner=learner, protocol=protocol)
    run = train(plan)

    assert r2_score(NEW["price"], run.predict(NEW)) > 0.85
    test = convert_form(load_data(plan), "float64").central_test
    error = mean_squared_error(test.y, plan.learner.predict(run.params, test.x))
    assert run.history[-1].metrics["test_mse"] == pytest.approx(error, rel=1e-3)
    assert 0.1 < run.history[-1].metrics["train_loss"] / error < 10


@pytest.mark.slow
@pytest.mark.parametrize("learner", ["softmax", "linear", "mlp", "torch"])
def test_every_learner_classifies(make_plan, learner):
    if learner == "torch":
        torch = pytest.importorskip("torch")
        model = hs.learners.Torch(model=lambda: torch.nn.Linear(5, 2), optimizer=hs.SGD(0.3))
        plan = dataclasses.replace(make_plan(target="sold"), learner=model)
    else:
        plan = make_plan(SECURE, learner=f'"{learner}"', target="sold")

    assert np.mean(train(plan).predict(NEW) == NEW["sold"]) > 0.9


@pytest.mark.slow
@pytest.mark.parametrize(
    ("protocol", "aggregation"),
    [
        ('"hierarchical", edges = { east = ["north", "south"], far = ["west"] }', ""),
        ('"hierarchical", edges = 1', SECURE),
        ('"d_psgd"', ""),
        ('"gosgd"', ""),
        ('"fedmd", synthetic_examples = 50', SECURE),
        ('"fedavg"', 'aggregation = [{ name = "clip", clip_norm = 9.0 }, { name = "two_server_sum" }]'),
        ('"fedavg"', 'aggregation = [{ name = "clip", clip_norm = 9.0 }, { name = "encrypted_sum" }]'),
    ],
)
def test_every_topology_and_secure_sum_agrees_on_the_pooled_moments(make_plan, protocol, aggregation):
    expected = train(make_plan(learner='"softmax"', protocol='"fedavg", rounds = 1', target="sold")).params
    plan = make_plan(aggregation, '"softmax"', f"{protocol}, rounds = 2", target="sold")

    run = laws.resumes_identically(plan.for_parties(3), load_data(plan))

    model = run.personal("south") if "fedmd" in protocol else run.params
    assert model.layout.scaling == expected.layout.scaling


def test_one_site_cannot_set_the_scales_of_a_robust_rule(make_plan, tmp_path):
    make_table(2).assign(rate=lambda table: 1e9 * table["rate"]).to_csv(tmp_path / "west.csv", index=False)

    with pytest.warns(UserWarning, match="site 'west': column 'rate'"):
        run = train(make_plan('aggregation = [{ name = "median" }]', protocol='"fedavg", rounds = 1'))
    scaling = Scaling.of(run.params)

    assert scaling.mean[1] == pytest.approx(0.1, abs=0.01)
    assert scaling.std[1] == pytest.approx(0.02, abs=0.005)


def test_a_first_empty_number_is_counted_or_refused(make_plan):
    run = train(make_plan(protocol='"fedavg", rounds = 1'))
    with_gaps = NEW.assign(rate=NEW["rate"].mask(NEW.index < 3))

    assert None not in run.predict(NEW, strict=True)
    with pytest.warns(UserWarning, match="3 of 120 rows"):
        assert None not in run.predict(with_gaps)
    with pytest.raises(hs.errors.DataError, match="'rate'"):
        run.predict(with_gaps, strict=True)


def test_codebook_scales_and_fills_are_kept(make_plan):
    codebook = "codebook = { rate = { mean = 0.5, std = 2 }, area = { fill = 7 } }"
    artifact = train(make_plan(codebook, protocol='"fedavg", rounds = 1')).artifact()

    np.testing.assert_allclose(artifact.transform(NEW)[:, 1], (NEW["rate"] - 0.5) / 2, rtol=1e-6)
    np.testing.assert_allclose(artifact.transform(NEW, scale=False)[:, 2], NEW["area"].fillna(7))


@pytest.mark.slow
def test_files_and_exports_predict_alike(make_plan, tmp_path):
    runtime = pytest.importorskip("onnxruntime")
    run = train(make_plan(), folder=tmp_path / "run", baselines=True)
    expected = run.predict(NEW)
    artifact = hs.read_model(tmp_path / "run" / "model.safetensors")
    assert artifact.predict(NEW) == expected
    assert run.baselines["central"]["mse"] < 0.1 * NEW["price"].var()

    for tensors in (run.model(), artifact.model(), hs.read_run(run.folder).model()):
        by_hand = artifact.transform(NEW) @ tensors["weight"][0] + tensors["bias"]
        np.testing.assert_allclose(by_hand, expected, rtol=1e-5)

    export(artifact, tmp_path / "model.onnx")
    table = artifact.transform(NEW, scale=False)
    table[:, 2] = NEW["area"]
    (output,) = runtime.InferenceSession(tmp_path / "model.onnx").run(None, {"table": table})
    np.testing.assert_allclose(output[:, 0], expected, rtol=1e-5)


@pytest.mark.slow
def test_warm_start_keeps_the_scaling(make_plan, tmp_path):
    first = train(make_plan(), folder=tmp_path / "run")
    make_table(9).to_csv(tmp_path / "west.csv", index=False)

    for earlier in (first, tmp_path / "run" / "model.safetensors"):
        second = train(make_plan(protocol='"fedavg", rounds = 1'), inputs={"model": earlier})
        assert second.params.layout.scaling == first.params.layout.scaling
        assert r2_score(NEW["price"], second.predict(NEW)) > 0.9


@pytest.mark.slow
@pytest.mark.parametrize("law", [laws.resumes_identically, laws.survives_state_loss, laws.survives_replay])
def test_agreement_survives_interruptions(make_plan, law):
    plan = make_plan(SECURE, protocol='"fedavg", rounds = 2, cohort = 3')
    assert law(plan, load_data(plan)).params.layout.scaling


@pytest.mark.slow
@pytest.mark.parametrize("aggregation", ["", SECURE])
def test_agreement_never_deadlocks(make_plan, aggregation):
    plan = make_plan(aggregation, protocol='"fedavg", rounds = 2, cohort = 3')
    laws.never_deadlocks(plan, load_data(plan), examples=15)


def test_column_that_singles_out_a_row_is_withheld_and_ignored(tmp_path):
    make_table(0).assign(rate=[731.0] + [0.0] * 119).to_csv(tmp_path / "site.csv", index=False)
    data = hs.data.load(f"csv:{tmp_path}/site.csv?target=sold&missing=keep&drop=stamp")
    shard = data.partition(hs.data.IID(), parties=1, test=0).shard(0)

    sent = moments.compute_moments(structs.replace(shard, output_checker=OutputChecker(5)), False)
    scaling = moments.compute_scaling(sent[None], True, True)

    assert not sent[0, 1:].any()
    assert sent[1, 1:].any()
    assert not scaling.apply(shard.train.x, np.float32)[:, 0].any()
    assert "'rate'" in moments.describe_hidden(scaling.attach(Params.of({})), shard.features)["scaling"]


def test_secure_sum_is_bound_to_the_scaling():
    params = Params.of({"bias": np.zeros(1)})
    models = [Scaling(target=(0.0, std)).attach(params) for std in (2.0, 3.0)]
    assert len({RoundContext(1, b"", model, 1.0).binding() for model in models}) == 2


def test_arrays_are_left_alone():
    data = hs.data.load("sklearn:iris").partition(hs.data.IID(), parties=3)
    parts = hs.FedAvg(rounds=2), hs.learners.Softmax(optimizer=hs.SGD(0.05))
    default = hs.simulate(hs.Plan(*parts), data).params
    unscaled = hs.simulate(hs.Plan(*parts, preparation={"standardize": "none"}), data).params
    assert default.equals(unscaled)


@pytest.mark.slow
def test_private_plan_uses_only_public_scales(make_plan):
    plan = make_plan(f"{SECURE}\n{PRIVATE}price.range = [1e5, 5e5]").for_parties(3)
    assert plan.dp_unit == "example"
    assert agreed_scaling.MomentsTask not in plan.protocol.roles(plan.learner, plan.aggregation)["client"].receives
    assert parse(plan.to_toml(), {})[0].digest == plan.digest

    run = train(plan)
    assert Scaling.of(run.params).target == pytest.approx((3e5, 4e5 / 12**0.5))
    assert r2_score(NEW["price"], run.predict(NEW)) > 0.5


def test_private_regression_needs_a_public_target_scale(make_plan):
    with pytest.raises(ConfigError, match=r"price.*range"):
        make_plan(f'preparation.task = "regression"\n{PRIVATE}')


@pytest.mark.parametrize(
    ("settings", "unit"), [({}, "example"), ({"unit": "client"}, "client"), ({"population": 1000}, "client")]
)
def test_default_never_weakens_a_stated_unit(settings, unit):
    plan = hs.Plan(hs.FedAvg(), hs.learners.Softmax(), privacy=PrivacyBudget(3, **settings))
    assert plan.dp_unit == unit
