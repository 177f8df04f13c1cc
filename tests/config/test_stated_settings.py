"""A value that the user states is the value that runs, even if it equals the default of its class.

The cases come from the rows of the table of defaults, so a new row joins by itself, and fails until a plan below meets it.
"""

import copy
import dataclasses
import functools
import inspect
import json
import pickle
import time
import tomllib
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pandas as pd
import pytest

import hansa as hs
from hansa.config import registry, schema
from hansa.config.settings import get_default
from hansa.config.stated import is_stated
from hansa.core import stated_settings
from hansa.plan import parse, to_toml
from hansa.plan.defaults.filling import names_component
from hansa.plan.defaults.setting_paths import has_setting
from hansa.plan.defaults.table import DEFAULTS
from hansa.plan.parsing import parse_file
from hansa.privacy import PrivacyBudget
from hansa.remote.plan_source import read_source

TABLE = {"target": "ill", "preparation": {"task": "classification"}}
BY_TIME = {"target": "ill", "preparation": {"task": "classification", "split_by": "time:day"}}
PRIVATE = {**TABLE, "privacy": {"epsilon": 3.0}}
SECURE = {"aggregation": [{"name": "secure_sum"}]}
NUMERIC_GUEST = {"preparation": {"task": "regression"}}
SURVIVAL = {"name": "survival", "time": "days", "event": "died"}
FEDAVG_VARIANTS = ["fedsgd", "fedprox", "qfedavg", "scaffold", "fednova", "fedavgm", "fedadagrad", "fedadam", "fedyogi"]
GOSSIP = ["d_psgd", "exact_diffusion", "d2", "push_sum", "gosgd"]


def tables(protocol, learner=None, settings=None, **others):
    plan = {"protocol": {"name": protocol, **(settings or {})}, **others}
    return plan if learner is None else {**plan, "learner": {"name": learner}}


PLANS = [
    tables("boosting", "boosted_trees", **SECURE, target="cost", preparation={"task": "regression"}),
    *(tables("fedavg", learner, **BY_TIME) for learner in ("softmax", "linear", "mlp")),
    *(tables("fedavg", learner, **PRIVATE) for learner in ("softmax", "linear", "mlp")),
    *(tables(protocol, "softmax", **TABLE) for protocol in (*FEDAVG_VARIANTS, *GOSSIP, "pfedme")),
    *(tables("cross_site", learner, **TABLE) for learner in ("softmax", "linear", "mlp")),
    tables("fedavg", "softmax", {"evaluation": {"compare": {}}}, **TABLE),
    tables("fedavg", "softmax", {"attribution": {}}, **TABLE),
    tables("fedavg", "softmax", {"cohort": 100}, privacy={"epsilon": 3.0}),
    tables("fedgkt", "mlp", **TABLE),
    tables("boosting", "boosted_trees", **BY_TIME, **SECURE),
    tables("boosting", "boosted_trees", **PRIVATE, **SECURE),
    *(
        {
            **tables("boosting", None, {"bagging": True}, **TABLE),
            "learner": {"name": name, "params": {"objective": objective}},
        }
        for name, objective in [("xgboost", "binary:logistic"), ("lightgbm", "binary")]
    ),
    tables("analysis", None, {"query": SURVIVAL}, **SECURE),
    tables("analysis", None, {"query": {"name": "study", "analyses": {"curve": SURVIVAL}}}, **SECURE),
    tables(
        "analysis",
        None,
        {
            "query": {"name": "histogram", "column": "age", "edges": [0, 50, 99]},
            "record_level_dp": {"epsilon": 1.0, "delta": 1e-6},
        },
        **SECURE,
    ),
    tables("fleet", "softmax", {"population": "phones", "rounds": 4, "cohort": 200}, privacy={"epsilon": 8.0}),
    {
        **tables("fleet", None, {"population": "phones", "rounds": 8, "cohort": 200}),
        "learner": {"name": "torch", "model": "torch.nn:Identity"},
    },
    tables(
        "boosting", "boosted_trees", {"propose_trees": False}, target="days", preparation={"event": "died"}, **SECURE
    ),
    tables("fleet_statistics", None, {"population": "phones", "cohort": 200, "means": {"age": [0.0, 99.0]}}),
    tables("choco", "softmax", {"codec": {"name": "top_k", "fraction": 0.5}, "gamma": 0.5}, **TABLE),
    tables("one_shot", "softmax", **TABLE),
    tables("hierarchical", "softmax", {"edges": {"north": ["a", "b", "c"], "south": ["d", "e", "f"]}}),
    tables("fedavg", "softmax"),
    {**tables("fedavg"), "learner": {"name": "torch", "model": "torch.nn:Identity"}},
    *(tables(protocol, **others) for protocol in ("secureboost", "mpc_regression") for others in ({}, NUMERIC_GUEST)),
    tables("mpc_regression", None, {"bands": 4, "scorecard": {"pdo": 40}}),
    tables("mpc_regression", None, {"bands": 4, "encryption": "112-bit"}),
    tables("split_learning"),
    tables("psi", None, {"split": {"test": 0.2}}),
]


def get_setting(component, keys):
    return functools.reduce(getattr, keys, component)


def find_field(component, keys):
    return type(get_setting(component, keys[:-1])).__dataclass_fields__[keys[-1]]


def list_paths(row):
    return [*row.values, *row.same_as]


@functools.cache
def read_parts(index, *, with_defaults):
    """Return the components of a plan before they are adapted to each other."""
    text = to_toml(PLANS[index])
    if not with_defaults:
        return parse_file(text, {}, "plan", None).fields
    plan, _ = parse(text, {})
    return {part: plan.get_original(part) for part in ("protocol", "learner", "privacy")}


def list_cases():
    cases = []
    for row in DEFAULTS.rows:
        if row.part != "aggregation":  # tests/plan/test_defaults.py has the stages
            cases += [(row.part, name, path) for name in row.names or [""] for path in list_paths(row)]
    return list(dict.fromkeys(cases))


def find_plan(part, name, path):
    """Return a plan in which the table changes a setting, that setting's keys, and its class's default."""
    row = DEFAULTS.rows[0]._replace(names=(name,) if name else ())
    for index, plan in enumerate(PLANS):
        if part not in plan or (name and plan[part]["name"] != name):
            continue

        given = read_parts(index, with_defaults=False)[part]
        assert names_component(row, given)
        keys = tuple(path.split("."))
        filled = read_parts(index, with_defaults=True)[part]
        if has_setting(given, keys) and get_setting(filled, keys) != get_setting(given, keys):
            return plan, keys, get_setting(given, keys)
    raise LookupError(f"the table changes {path} of {name or part} in none of the plans")


def state_in_python(component, table, keys, value):
    """Return the component as a program would construct it from the settings in its table, and one more."""
    key, *inner_keys = keys
    if inner_keys:
        value = state_in_python(get_setting(component, [key]), table.get(key, {}), inner_keys, value)
    if isinstance(component, dict):
        return {**component, key: value}

    given = {setting: getattr(component, setting) for setting in table if setting != "name"}
    return type(component)(**{**given, key: value})


def state_in_table(table, keys, value):
    key, *inner_keys = keys
    return {**table, key: state_in_table(table.get(key, {}), inner_keys, value) if inner_keys else schema.write(value)}


@pytest.mark.parametrize(("part", "name", "path"), list_cases())
def test_stated_class_default_wins_in_python_and_in_a_file(part, name, path):
    plan_tables, keys, default = find_plan(part, name, path)
    fields = parse_file(to_toml(plan_tables), {}, "plan", None).fields

    stated_part = state_in_python(fields[part], plan_tables[part], keys, default)
    from_python = hs.Plan(**{**fields, part: stated_part})
    stated_table = state_in_table(plan_tables[part], keys, default)
    from_file, _ = parse(to_toml({**plan_tables, part: stated_table}), {})

    assert from_python.to_toml() == from_file.to_toml()
    assert from_python.digest == from_file.digest
    if default is not None:  # None leaves a setting open
        assert get_setting(from_python.get_original(part), keys) == default


@pytest.mark.parametrize(
    ("setting", "default", "table"),
    [
        ("require_same_classes", False, {"deployment": {"require_same_classes": False}}),
        ("checkpoints", {}, {"checkpoints": {}}),
    ],
)
def test_stated_field_of_the_plan_wins(setting, default, table):
    learner = {"name": "pretrained", "base": "hf:facebook/dinov2-small"}
    open_tables = {"protocol": "fedavg", "learner": learner}
    assert getattr(parse(to_toml(open_tables), {})[0], setting) != default

    from_file, _ = parse(to_toml(open_tables | table), {})
    pretrained = hs.learners.Pretrained(base=learner["base"])
    from_python = hs.Plan(hs.FedAvg(), pretrained, **{setting: default})
    assert getattr(from_file, setting) == getattr(from_python, setting) == default


@pytest.mark.parametrize(
    "make",
    [
        lambda: hs.FederatedGBDT(rounds=100),
        lambda: dataclasses.replace(hs.FederatedGBDT(), rounds=100),
        lambda: dataclasses.replace(hs.FederatedGBDT(), refit=False, rounds=100),
        lambda: dataclasses.replace(hs.FederatedGBDT(rounds=100), refit=False),
        lambda: copy.deepcopy(hs.FederatedGBDT(rounds=100)),
        lambda: pickle.loads(pickle.dumps(hs.FederatedGBDT(rounds=100))),
    ],
)
def test_record_follows_each_way_to_make_a_component(make):
    plan = hs.Plan(make(), hs.learners.BoostedTrees(), hs.secure_sum(), target="ill")
    assert (plan.protocol.rounds, plan.protocol.propose_trees) == (100, True)


def test_record_survives_the_copy_of_a_class_with_slots():
    for learner in (hs.learners.Softmax(batch_size=32), hs.learners.Softmax(epochs=1)):
        for duplicate in (copy.copy(learner), pickle.loads(pickle.dumps(learner))):
            assert duplicate == learner
            assert (
                is_stated(duplicate, "batch_size") == is_stated(learner, "batch_size") != is_stated(learner, "epochs")
            )


def test_a_keyword_and_a_position_state_a_setting():
    assert is_stated(PrivacyBudget(3.0, 1e-5, "client"), "unit")
    assert is_stated(hs.learners.BoostedTrees(max_depth=6), "max_depth")
    assert is_stated(dataclasses.replace(hs.learners.BoostedTrees(), max_depth=6), "max_depth")


@pytest.mark.parametrize("name", registry.BUILT_IN["protocols"])
def test_record_is_no_field_of_a_protocol(name):
    kind = registry.find("protocols", name)
    kind.__new__(kind)
    assert [field.name for field in dataclasses.fields(kind) if "stated" in field.name] == []
    assert [parameter for parameter in inspect.signature(kind).parameters if "stated" in parameter] == []


def test_subclass_of_another_package_works_without_a_record():
    hs.FedAvg()

    @dataclasses.dataclass(frozen=True)
    class Cooled(type(hs.learners.BoostedTrees())):
        cooling: float = 0.5

    learner = dataclasses.replace(Cooled(max_depth=3), cooling=0.1)
    assert (learner.max_depth, learner.cooling) == (3, 0.1)
    assert is_stated(learner, "max_depth")
    assert not is_stated(learner, "learning_rate")
    assert json.dumps(dataclasses.asdict(hs.learners.BoostedTrees(max_depth=3)))


@pytest.mark.parametrize("setting", ["quorum", "deadline"])
def test_hub_sees_a_stated_setting_that_it_would_otherwise_adapt(setting):
    default = get_default(hs.FedAvg.__dataclass_fields__[setting])
    texts = [
        read_source(hs.Plan(hs.FedAvg(cohort=10, **stated), hs.learners.Softmax()), [], print).text
        for stated in ({}, {setting: default})
    ]
    assert [tomllib.loads(text)["protocol"].get(setting) for text in texts] == [None, default]


def make_sites(count):
    rng = np.random.default_rng(0)
    frames = {}
    for site in range(count):
        table = pd.DataFrame(rng.normal(size=(200, 2)).round(2), columns=["age", "pulse"])
        frames[f"site-{site}"] = table.assign(ill=(3 * table.age * table.pulse > rng.logistic(size=200)).astype(int))
    return hs.data.load(frames)


def plan_trees(rounds=10, **settings):
    learner = hs.learners.BoostedTrees(**settings)
    return hs.Plan(hs.FederatedGBDT(rounds=rounds), learner, hs.secure_sum(), target="ill")


@pytest.mark.parametrize(
    ("sites", "settings", "note"),
    [
        (3, {"learning_rate": 0.5}, "learning_rate: each of the 6 trees of a round uses 0.333"),
        (5, {}, "learning_rate: each of the 8 trees of a round uses 0.25"),
        (3, {"min_samples_leaf": 2}, "min_samples_leaf: 2 is raised to 10"),
        (3, {}, ""),
    ],
)
def test_limit_on_a_value_is_reported_before_round_1(sites, settings, note):
    first = hs.simulate(plan_trees(rounds=1, **settings), make_sites(sites), progress=False).history[0]
    assert first.round == 0
    assert note in first.note if note else first.note == ""


def test_threads_that_create_the_first_instances_of_a_class_adapt_it_once(monkeypatch):
    @dataclasses.dataclass
    class Component(stated_settings.RecordsSettings):
        __module__ = "hansa.example"
        rate: float = 0.1
        depth: int = 3
        rounds: int = 10

    adapt_class = stated_settings._adapt_class

    def adapt_slowly(kind):
        time.sleep(0.1)  # the other thread arrives meanwhile
        adapt_class(kind)

    monkeypatch.setattr(stated_settings, "_adapt_class", adapt_slowly)
    with ThreadPoolExecutor(2) as pool:
        components = list(pool.map(Component, [0.2, 0.3]))

    for component in components:
        assert stated_settings.get_stated_names(dataclasses.replace(component, depth=4)) == ("rate", "depth")
