"""Every source option and plan setting takes effect, or is rejected before round 1 with both names."""

import dataclasses
import inspect
import warnings

import numpy as np
import pytest

import hansa as hs
from hansa.artifacts.saved_run import read_run
from hansa.config import registry
from hansa.core.capabilities import OPTIONS, DataDescription, Requirements, check_components, list_requirements
from hansa.core.capabilities.data_options import Option
from hansa.core.examples import Examples, Shard
from hansa.core.pipeline_typing import compose
from hansa.deployment.wire.worker_messages import Measured
from hansa.deployment.worker.data import binding
from hansa.deployment.worker.setup import measure_binding
from hansa.errors import ConfigError
from hansa.horizontal.engine.local_baselines import estimate_log_prior
from hansa.plan import DataSpec
from hansa.privacy.statement import statement
from hansa.simulation import Simulation
from hansa.simulation.simulate import try_simulate
from tests.generated.pairwise_components import (
    PARTIES,
    build,
    build_pipeline,
    list_fields,
    list_names,
    make_columns,
    write_table,
)

APPLIED_BY_SOURCE = """
    rest folder options target party drop encode decimal thousands na_values keep_default_na parse_dates date_format
    categories drop_first codebook codebook_mismatch threshold positive_class features task standardize header delimiter encoding skiprows event_value horizon x y scale
    shape n_features zero_based sheet value_labels catalog query query_file table split config test_split size channels
    normalize mean std augment transform test_transform classes corrupt tokenizer max_length text label prompt response
    messages format ids person columns tables study
"""
"""Options that determine the examples before any component sees them. ``ids`` and ``person`` keep columns out of them."""
CHECKED_AS = {"exposure": "weight", "x_test": "test", "y_test": "test"}
APPLIED_BY_RUNTIME = {
    hs.Plan: "checkpoints protocol seed name purpose data privacy files published_constructions_only code bundle cohort variables target targets features study"
    " labels optional_columns embeddings embed_whole written_parts adapted_parts learned_codebook require_same_classes preparation defaults is_resolved"
    " has_default_aggregation noise_key",
    DataSpec: "source seed options roles folder sites",
    Simulation: "workers backend gpus threads faults devices baselines on_failure checkpoint_every keep_checkpoints record"
    " digest attacks programs baseline_parties attack_controls resume_despite emulate_secure_sums node",
}
CHECKED_ELSEWHERE = {
    hs.Plan: "learner aggregation inputs codebook",  # by Protocol.uses, check_options and unused_settings
    DataSpec: "partition parties test",  # by unused_settings
    Simulation: "",
}


def supports_option(protocol, name):
    return any(name in record.data_options for record in list_requirements(protocol))


@pytest.mark.parametrize("source", registry.BUILT_IN["sources"])
def test_every_source_option_is_classified(source):
    options = inspect.signature(registry.find("sources", source)).parameters.keys() - APPLIED_BY_SOURCE.split()
    unknown = {CHECKED_AS.get(option, option) for option in options} - OPTIONS.keys()
    assert not unknown, "add them to hansa.core.capabilities.OPTIONS, unless no component can ignore them"


@pytest.mark.parametrize("kind", APPLIED_BY_RUNTIME)
def test_every_plan_setting_is_classified(kind):
    known = {*APPLIED_BY_RUNTIME[kind].split(), *CHECKED_ELSEWHERE[kind].split(), *OPTIONS}
    assert not {field.name for field in dataclasses.fields(kind)} - known


def test_new_option_is_rejected_by_built_in_components_only(monkeypatch):
    class Mine(hs.FedAvg):
        pass

    class Declared(hs.FedAvg):
        def requirements(self):
            return Requirements(data_options=("weight",))

    monkeypatch.setitem(OPTIONS, "strata", Option("strata=", "remove it"))
    data = DataDescription(options=["strata"])
    for kind in (hs.FedAvg, Declared):
        with pytest.raises(ConfigError, match=f"{kind.__name__} does not support strata="):
            check_components(kind(rounds=1, cohort=1), hs.learners.Softmax(), data=data)

    [warning] = check_components(Mine(rounds=1, cohort=1), hs.learners.Softmax(), data=data)
    assert "Mine does not declare whether it supports strata=" in warning


def make_parties(repeats):
    """Return data with weights of 0 to 3, or with each row repeated that often."""
    columns = make_columns(20 * PARTIES)
    x, y = np.column_stack([columns[name] for name in "abcde"]).astype(np.float32), columns["y"]
    y = np.where(np.arange(len(y)) % 5 == 0, 1 - y, y)  # label noise, so that the weights change the accuracy
    weights = np.random.default_rng(1).integers(0, 4, len(y))

    def select(rows):
        if repeats:
            return Examples(*(np.repeat(array[rows], weights[rows], axis=0) for array in (x, y)))
        return Examples(x[rows], y[rows], weights=weights[rows].astype(float))

    parts = np.arange(len(y)).reshape(PARTIES, 20)
    return hs.data.from_parties({f"p{i}": Shard(select(rows[:12]), select(rows[12:])) for i, rows in enumerate(parts)})


COUNTS_ROWS = {"fedex", "perfedavg", "pfedme", "fedlc"}
"""Protocols that draw rows at random or set margins by their number, so that a weight is not exactly a repeated row."""


def list_weight_cases():
    pairs = [(name, "mlp") for name in list_names("protocols") if name not in {"boosting", "fedgkt", *COUNTS_ROWS}]
    pairs += [("fedavg", "softmax"), ("fedavg", "linear"), ("fedavg", "torch"), ("boosting", "boosted_trees")]
    is_fast = {("fedavg", "softmax"), ("scaffold", "mlp"), ("fedbuff", "mlp")}
    return [pytest.param(*pair, marks=[] if pair in is_fast else [pytest.mark.slow]) for pair in pairs]


@pytest.mark.parametrize(("protocol", "learner"), list_weight_cases())
def test_weight_acts_like_repeated_rows(protocol, learner, tmp_path):
    def shorten(group, name):
        settings = {"batch_size": 100, "rounds": 2, "min_rows": 1}
        return build(group, name, **{key: settings[key] for key in settings.keys() & list_fields(group, name).keys()})

    plan = hs.Plan(shorten("protocols", protocol), shorten("learners", learner))
    public = f"csv:{write_table(tmp_path / 'public.csv', make_columns(16, 1))}?target=y&drop=site"
    options = {"public": public} if supports_option(plan.protocol, "public") else {}
    weighted, repeated = (hs.simulate(plan, make_parties(repeats), **options) for repeats in (0, 1))
    if weighted.params is not None and learner != "boosted_trees":
        np.testing.assert_allclose(weighted.params.flat, repeated.params.flat, atol=1e-4)
    quality = [name for name in repeated.metrics if name.endswith(("loss", "accuracy", "mse"))]
    assert quality
    assert {name: weighted.metrics[name] for name in quality} == pytest.approx(
        {name: repeated.metrics[name] for name in quality}, abs=1e-3
    )


@pytest.mark.slow
@pytest.mark.parametrize(
    "name", [name for name in list_names("protocols") if "batch_size" in list_fields("protocols", name)]
)
def test_minibatch_of_weight_zero_is_skipped(name):
    plan = hs.Plan(build("protocols", name, batch_size=1, rounds=1), build("learners", "mlp"))
    assert not hs.simulate(plan, make_parties(False)).failures


def test_protocol_that_cannot_apply_weights_rejects_them():
    with pytest.raises(ConfigError, match="FedGKT does not support sample weights"):
        hs.simulate(hs.Plan(build("protocols", "fedgkt"), build("learners", "mlp")), make_parties(False))


@pytest.fixture
def table(tmp_path):
    columns = make_columns(70)
    columns |= {
        "time": 1.5 + np.arange(70) / 70,
        "gap": np.where(np.arange(70) % 9, 1.5, np.nan),
        "id": [f"c{row}" for row in range(70)],
    }
    return write_table(tmp_path / "table.csv", columns)


UNSUPPORTED = [
    ("target=y&missing=keep", "softmax", "Softmax does not support missing values"),
    ("target=y&missing=keep", "sklearn", "Sklearn does not support missing values"),
    pytest.param(
        "target=y&missing=keep&drop=c,d", "torch", "Torch does not support missing values", marks=pytest.mark.slow
    ),
    ("target=time&event=y&drop=gap", "linear", "Linear does not support censored times"),
    ("target=time&event=y&drop=gap", "boosted_trees", "BoostedTrees does not support censored times"),
]


def make_plan(learner, **settings):
    if learner == "boosted_trees":
        return hs.Plan(build("protocols", "boosting"), build("learners", learner, loss="squared_error"), **settings)
    return hs.Plan(build("protocols", "fedavg", rounds=1), build("learners", learner), **settings)


@pytest.mark.parametrize(("options", "learner", "message"), UNSUPPORTED)
def test_simulator_and_node_reject_an_unsupported_option(options, learner, message, table):
    # By default the model would impute, so that the learner never meets a gap.
    plan = make_plan(learner, preparation={"missing": "keep"} if "missing" in options else {})
    source = f"csv:{table}?{options}&party=site&ids=id"
    dataset = hs.data.load(source)
    for data in (dataset, hs.data.from_parties({f"p{party}": dataset for party in range(PARTIES)})):
        with pytest.raises(ConfigError, match=message):
            hs.simulate(plan, data)
    offer = binding.Binding(source).plain({}) | {binding.PLAN: [plan.to_toml(), ["*"]]}
    assert message in measure_binding(offer).reason


def test_missing_keep_is_accepted_without_gaps(table):
    plan, source = make_plan("softmax"), f"csv:{table}?target=y&missing=keep&drop=gap&party=site&ids=id"
    assert hs.simulate(plan, hs.data.load(source)).status == "completed"
    assert isinstance(
        measure_binding(binding.Binding(source).plain({}) | {binding.PLAN: [plan.to_toml(), []]}), Measured
    )


def load_vertical(table, guest="", host=""):
    return {
        "guest": hs.data.load(f"csv:{table}?target=y&ids=id&drop=site,gap,c,d,e{guest}"),
        "host": hs.data.load(f"csv:{table}?ids=id&drop=site,gap,y,a,b{host}"),
    }


def list_vertical_trainers():
    names = [name for name, path in registry.BUILT_IN["protocols"].items() if path.startswith("hansa.vertical")]
    return [name for name in names if "test" in list_fields("protocols", name)]


@pytest.mark.parametrize("name", list_vertical_trainers())
def test_vertical_protocol_rejects_what_it_would_ignore(name, table):
    protocol = build("protocols", name)
    rejects = f"{type(protocol).__name__} does not support"
    with pytest.raises(ConfigError, match=rf"{rejects} \[data\] test"):
        hs.simulate(hs.Plan(protocol, data=DataSpec(roles={"guest": "csv:unread"}, test=0.5)), load_vertical(table))
    earlier = hs.simulate(make_plan("softmax"), hs.data.load(f"csv:{table}?target=y&drop=gap&party=site&ids=id"))
    with pytest.raises(ConfigError, match=rf"{rejects} \[inputs\] model"):
        hs.simulate(hs.Plan(protocol, inputs={"model": "run:a"}), load_vertical(table), inputs={"model": earlier})
    assert supports_option(protocol, "split_by")


def test_weights_of_a_host_are_rejected(table):
    run = try_simulate(
        hs.Plan(build("protocols", "secureboost", security_level="toy")), load_vertical(table, host="&weight=time")
    )
    assert run.status == "failed" and not run.history
    assert "only the guest's apply" in run.cause + str(run.failures)


def test_options_of_the_data_table_reach_every_role(table):
    roles = {"guest": f"csv:{table}?target=y&ids=id", "host": f"csv:{table}?ids=id"}
    plan = hs.Plan(hs.vertical.PSI(), data=DataSpec(roles=roles, options={"missing": "drop"}))
    assert hs.simulate(plan).results["guest"].common == 62


@pytest.mark.slow
def test_harmless_settings_that_are_unused_warn(table):
    source = f"csv:{table}?target=y&drop=gap&party=site&ids=id"
    data, plan = hs.data.load(source), make_plan("softmax")
    earlier = hs.simulate(plan, data)
    for setting in ("public", "server"):
        with pytest.warns(UserWarning, match=rf"FedAvg does not use \[simulation\] {setting}"):
            hs.simulate(plan, data, **{setting: source})
    with pytest.warns(UserWarning, match=r"FedAvg does not use \[inputs\] modle.*model"):
        hs.simulate(make_plan("softmax", inputs={"modle": "run:a"}), data, inputs={"modle": earlier})
    with pytest.warns(UserWarning, match=r"DecentralizedSGD does not use a predefined test set"):
        hs.simulate(
            hs.Plan(build("protocols", "d_psgd", rounds=1), plan.learner), hs.data.load(f"{source}&test={table}")
        )
    codebook = {"time": {"mean": 30.0, "deviation": 20.0}}
    with pytest.warns(UserWarning, match=r"\[codebook\] entry 'time'"):
        hs.simulate(make_plan("softmax", codebook=codebook), data)
    with warnings.catch_warnings():
        warnings.filterwarnings("error", ".*codebook")
        hs.simulate(make_plan("softmax", codebook=codebook, data=DataSpec(source)))


@pytest.mark.slow(
    except_for=["random_k-settings8-median-False", "signsgd-settings4-krum-True", "top_k-settings0-median-True"]
)
@pytest.mark.parametrize(
    ("codec", "settings", "rule", "warns"),
    [
        ("top_k", {"fraction": 0.05}, "median", True),
        ("top_k", {"fraction": 0.05}, "trimmed_mean", True),
        ("quantize", {"bits": 2}, "bulyan", True),
        ("soteria", {}, "meamed", True),
        ("signsgd", {}, "krum", True),
        ("signsgd", {}, "median", False),
        ("top_k", {"fraction": 0.05}, "geometric_median", False),
        ("top_k", {"fraction": 0.05}, "multi_krum", False),
        ("random_k", {"fraction": 0.1}, "median", False),
        ("quantize", {}, "median", False),
    ],
)
def test_compression_that_defeats_a_robust_rule_warns(codec, settings, rule, warns):
    plan = make_plan("softmax", aggregation=compose([build("stages", codec, **settings), build("stages", rule)]))
    with warnings.catch_warnings(record=True, action="always") as caught:
        assert hs.simulate(plan, make_parties(True)).status == "completed"
    announced = [str(warning.message) for warning in caught]
    assert announced == list(statement(plan).warnings)
    assert [("lose much accuracy" in text and "geometric_median" in text) for text in announced] == [True] * warns


def test_sketch_of_a_small_model_warns():
    with pytest.warns(UserWarning, match="count_sketch can lose much accuracy.* 12 parameters"):
        hs.simulate(make_plan("softmax", aggregation=build_pipeline("count_sketch")), make_parties(True))


@pytest.mark.parametrize(("protocol", "stage"), [("cyclic", "fltrust"), ("fedmd", "soteria")])
def test_stage_that_could_never_succeed_is_rejected(protocol, stage):
    with pytest.raises(ConfigError, match=f"(?i){protocol}.*{stage}"):
        hs.Plan(build("protocols", protocol), build("learners", "mlp"), build_pipeline(stage))


def test_fedlc_rejects_a_regression_model():
    with pytest.raises(ConfigError, match="FedLC needs a classifier, but Linear"):
        hs.simulate(hs.Plan(build("protocols", "fedlc"), build("learners", "linear")), make_parties(True))


def test_label_prior_of_a_single_logit_is_the_log_odds():
    examples = Examples(np.zeros((4, 1)), np.array([0, 1, 1, 1]))
    assert estimate_log_prior(examples, 1, 0.0) == pytest.approx([np.log(3)])


def test_fedgkt_does_not_predict_from_raw_rows(table, tmp_path):
    data = hs.data.load(f"csv:{table}?target=y&drop=gap,time&party=site&ids=id")
    plan = hs.Plan(build("protocols", "fedgkt", rounds=1), build("learners", "mlp"))
    run = hs.simulate(plan, data, folder=tmp_path / "run")
    for source in (run, read_run(run.folder)):
        with pytest.raises(ConfigError, match="FedGKT takes the features"):
            source.predict(table)
