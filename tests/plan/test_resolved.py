"""A resolved plan reads back as the same plan, whatever the defaults of its classes are by then."""

import dataclasses

import pytest

import hansa as hs
from hansa.config import registry
from hansa.config.toml import parse_toml, to_toml
from hansa.plan import parse, plain
from hansa.plan.plan import format_resolved
from hansa.plan.resolved import omit_defaults, shorten
from tests.generated import pairwise_components
from tests.generated.protocols import recipes

FEDAVG = {"name": "fedavg", "rounds": 2, "cohort": 60}
BUNDLE = "sha256:" + "0" * 64
LEARNERS = {
    **{name: {"model": "models:net"} for name in ("torch", "keras", "lightning")},
    "jax": {"model": ["math:floor", "math:ceil"]},  # a plan only imports these two functions
    "hugging_face": {"model": "models:net", "trainer": "models:trainer"},
    "xgboost": {"params": {"objective": "binary:logistic"}},
    "lightgbm": {"params": {"objective": "binary"}},
    "torch_loop": {"model": "models:net", "train": "models:train"},
    "script": {"program": "train.py"},
    "flower": {"app": "app:client"},
    "sklearn": {"estimator": "sklearn.linear_model:SGDClassifier"},
    "pretrained": {"base": "models:net"},
}
REGRESSION = {"name": "regression", "formula": "a ~ b"}
QUERY_SETTINGS = {
    "columns": ["a", "b"], "column": "a", "edges": [0.0, 1.0], "by": "c", "time": "t", "prediction": "a", "treatment": "c",
    "n_components": 2, "clusters": 2, "low": [0.0, 0.0], "high": [1.0, 1.0], "min_count": 10, "model": REGRESSION,
    "query": REGRESSION, "analyses": {"first": REGRESSION},
}  # fmt: skip
QUERIES = {
    "contingency": {"rows": "a", "columns": "b"},
    "regression": {"formula": "a ~ b"},
    "survival": {"time": "t", "event": "e"},
    "cox": {"columns": ["a"], "time": "t", "event": "e"},
    "mixed_model": {"formula": "a ~ b"},
}
SECURE_SUM = [{"name": "clip", "clip_norm": 1.0}, {"name": "secure_sum"}]


def read(tables):
    return parse(to_toml(tables), {})[0]


def assert_reads_back(plan):
    text = format_resolved(plan)
    again = parse(text, {})[0]

    assert (again, again.digest) == (plan, plan.digest)
    assert format_resolved(again) == text

    for brief in (omit_defaults(parse_toml(text)), parse_toml(shorten(text))):
        brief.pop("deployment", None)  # it is stored with the plan, but is no part of it
        assert brief == plain(plan)


@pytest.mark.parametrize("name", [*recipes.NAMES, *recipes.OPTIONS])
def test_protocol_reads_back(tmp_path, name):
    file = recipes.write_plan(tmp_path, name, recipes.get_recipe(name).model)

    assert_reads_back(parse(file.read_text(), {})[0])


def test_flower_app_reads_back():
    protocol = {"name": "flower", "app": "app:server"}

    assert_reads_back(read({"code": BUNDLE, "protocol": protocol, "learner": {"name": "flower", "app": "app:client"}}))


@pytest.mark.slow(except_for=["softmax", "boosted_trees", "script"])
@pytest.mark.parametrize("name", registry.BUILT_IN["learners"])
def test_learner_reads_back(name):
    tables = {"protocol": FEDAVG, "learner": {"name": name, **LEARNERS.get(name, {})}}
    if name in ("script", "flower"):
        tables["code"] = BUNDLE
    if name in ("boosted_trees", "xgboost", "lightgbm"):
        tables["protocol"] = {"name": "boosting", "reveal_histograms": True, "bagging": name != "boosted_trees"}

    assert_reads_back(read(tables))


@pytest.mark.parametrize("name", registry.BUILT_IN["stages"])
def test_stage_reads_back(name):
    protocol = hs.FedAvg(rounds=2, cohort=60, quorum=1.0)
    if name == "dp_ftrl":
        protocol = dataclasses.replace(protocol, sampling=hs.horizontal.RoundRobin())

    if name == "helper_sum":
        pytest.skip("only a fleet has it, and the recipe of that protocol covers it")
    if name == "secure_groups":
        pipeline = hs.clip(1.0) | hs.secure_groups(hs.trimmed_mean(1), groups=3)
    else:
        pipeline = pairwise_components.build_pipeline(name)

    assert_reads_back(hs.Plan(protocol, hs.learners.Softmax(), pipeline))


@pytest.mark.parametrize("name", registry.BUILT_IN["queries"])
def test_query_reads_back(name):
    fields = dataclasses.fields(registry.find("queries", name))
    required = [
        field.name for field in fields if field.init and field.default is field.default_factory is dataclasses.MISSING
    ]
    settings = QUERIES.get(name) or {setting: QUERY_SETTINGS[setting] for setting in required}
    protocol = {"name": "analysis", "query": {"name": name, **settings}}

    assert_reads_back(read({"protocol": protocol, "aggregation": SECURE_SUM}))


@pytest.mark.parametrize("unit", ["client", "example"])
def test_noise_of_a_budget_reads_back(unit):
    assert_reads_back(read({"protocol": FEDAVG, "learner": "softmax", "privacy": {"epsilon": 3.0, "unit": unit}}))


def change_default(monkeypatch, kind, setting, value):
    """Give a dataclass another default, as a later release might."""

    def construct(self, *args, original=kind.__init__, **settings):
        original(self, *args, **{setting: value, **settings})

    monkeypatch.setattr(kind, "__init__", construct)
    monkeypatch.setattr(kind.__dataclass_fields__[setting], "default", value)


@pytest.mark.parametrize(
    ("kind", "setting", "value"),
    [
        (hs.FedAvg, "deadline", 17.0),
        (hs.learners.Softmax, "epochs", 17),
        (hs.learners.Softmax, "dp_sgd", hs.learners.DPSGDConfig(1.0)),
        (hs.SGD, "momentum", 0.17),
        (registry.find("stages", "mean"), "weights", "uniform"),
    ],
    ids=["protocol", "learner", "none", "nested", "stage"],
)
def test_changed_default_keeps_the_meaning(monkeypatch, kind, setting, value):
    learner = {"name": "softmax", "optimizer": {"name": "sgd", "learning_rate": 0.3}}
    tables = {"protocol": FEDAVG, "learner": learner, "aggregation": [{"name": "mean"}]}
    plan = read(tables)
    text = format_resolved(plan)

    change_default(monkeypatch, kind, setting, value)
    again = parse(text, {})[0]

    assert read(tables) != plan, "the new default must have an effect"
    assert (again, again.digest) == (plan, plan.digest)


def test_list_of_changed_settings_has_no_effect():
    plan = read({"protocol": FEDAVG, "learner": "softmax"})
    tables = parse_toml(format_resolved(plan))

    assert read({**tables, "non_default": []}).digest == plan.digest
