"""An override changes one setting of the plan with its defaults filled in, and never guesses another protocol."""

import dataclasses
import warnings
from pathlib import Path

import numpy as np
import pandas as pd
import pytest

from hansa.artifacts.plan_text import apply_overrides
from hansa.config import schema
from hansa.config.toml import tables_of
from hansa.core.pipeline import stages
from hansa.errors import ConfigError
from hansa.plan import parse, to_toml
from hansa.plan.overrides import Override, override_settings
from hansa.starter.draft import draft_from_tables

TABLE = {"target": "ill", "preparation": {"task": "classification"}}
PLANS = {
    "arrays": {"protocol": "fedavg", "learner": "softmax"},
    "table": {**TABLE, "protocol": "fedavg", "learner": "mlp"},
    "private": {**TABLE, "protocol": "fedavg", "learner": "softmax", "privacy": {"epsilon": 3.0}},
    "named optimizer": {**TABLE, "protocol": "fedavg", "learner": {"name": "softmax", "optimizer": "adam"}},
    "distillation": {**TABLE, "protocol": "fedgkt", "learner": "mlp"},
    "secureboost": {"protocol": "secureboost"},
    "split learning": {"protocol": "split_learning"},
}


def read(tables, *changes):
    tables = tables_of(to_toml(tables))
    apply_overrides(tables, changes, Path())
    return parse(to_toml(tables), {}, folder=Path())[0]


def flatten(table, prefix):
    """Return each setting of nested tables by its path."""
    if not isinstance(table, dict):
        return {prefix: table}
    return {path: value for key, item in table.items() for path, value in flatten(item, f"{prefix}.{key}").items()}


def list_settings(plan):
    parts = ["protocol", *(["learner"] if "learner" in plan.protocol.uses else [])]
    written = {part: schema.write(plan.get_original(part), True) for part in parts}
    return {path: value for part, table in written.items() for path, value in flatten(table, part).items()}


@pytest.mark.parametrize("name", PLANS)
def test_each_nested_setting_can_be_set_to_the_value_that_it_has_without_changing_another(name):
    before = list_settings(read(PLANS[name]))
    nested = {path: value for path, value in before.items() if path.count(".") > 1 and not path.endswith(".name")}
    nested = {path: value for path, value in nested.items() if value is not None}
    assert len(nested) > 10

    for path, value in nested.items():
        tables = tables_of(to_toml(PLANS[name]))
        override_settings(tables, [Override(path, value)], None)
        assert list_settings(parse(to_toml(tables), {})[0]) == before, path


@pytest.mark.parametrize(
    ("name", "changes"),
    [
        ("arrays", {"learner.optimizer.learning_rate": 0.7}),
        ("table", {"learner.optimizer.learning_rate": 0.7, "learner.optimizer.schedule.floor": 0.5}),
        ("private", {"learner.dp_sgd.max_grad_norm": 2.0, "learner.optimizer.schedule.total": 5}),
        ("distillation", {"protocol.distillation.optimizer.weight_decay": 0.5}),
        ("split learning", {"protocol.bottom.optimizer.learning_rate": 0.7, "protocol.optimizer.schedule.total": 9}),
    ],
)
def test_override_changes_only_its_own_setting(name, changes):
    changed = read(PLANS[name], *(f"{path}={value}" for path, value in changes.items()))
    assert list_settings(changed) == list_settings(read(PLANS[name])) | changes


@pytest.mark.parametrize("order", [1, -1])
def test_new_name_brings_its_own_defaults_in_any_order(order):
    changes = ["learner.optimizer.name=adam", "learner.optimizer.learning_rate=0.5"][::order]
    optimizer = read(PLANS["table"], *changes).learner.optimizer
    assert optimizer == type(optimizer)(learning_rate=0.5)


def test_override_reaches_a_head_and_a_bundled_model(tmp_path):
    pretrained = {"name": "pretrained", "base": "hf:facebook/dinov2-small"}
    images = {"protocol": "fedavg", "learner": pretrained, "data": {"source": "folder:a"}}
    optimizer = read(images).learner.optimizer
    changed = read(images, "learner.head.optimizer.learning_rate=0.7").learner.optimizer
    assert changed == dataclasses.replace(optimizer, learning_rate=0.7)

    (tmp_path / "net.py").write_text("")
    bundled = {"code": str(tmp_path), "protocol": "fedavg", "learner": {"name": "torch", "model": "net:Net"}}
    text = read(bundled, "learner.optimizer.learning_rate=0.7").to_toml()
    assert tables_of(text)["learner"]["optimizer"] == {"name": "sgd", "learning_rate": 0.7}


def make_people():
    rng = np.random.default_rng(0)
    people = pd.DataFrame(rng.normal(size=(2000, 3)).round(2), columns=["income", "bill", "rent"])
    people["customer"] = [f"C{number}" for number in range(2000)]
    return people.assign(bad=(people.bill - people.income > rng.logistic(size=2000)).astype(int))


def draft_vertical(folder, hosts=("bill",), **options):
    people = make_people()
    people.to_csv(folder / "bank.csv", columns=["customer", "income", "bad"], index=False)
    for host in hosts:
        people.to_csv(folder / f"{host}s.csv", columns=["customer", host], index=False)
    files = [folder / "bank.csv", *(folder / f"{host}s.csv" for host in hosts)]
    return tables_of(draft_from_tables(files, "bad", folder, **options).to_toml())


def draft_private(**options):
    frame = make_people().drop(columns="customer")
    return tables_of(draft_from_tables([frame, frame], "bad", Path(), private=True, **options).to_toml())


def test_setting_of_trees_does_not_change_the_model_of_a_starter(tmp_path):
    with pytest.raises(ConfigError, match="max_depth"):
        read(draft_private(), "learner.max_depth=3")
    with pytest.raises(ConfigError, match="trees"):
        read(draft_vertical(tmp_path), "protocol.trees.rounds=2")


def test_overrides_can_name_another_model(tmp_path):
    secureboost = read(draft_vertical(tmp_path), 'protocol={name="secureboost"}', "protocol.trees.rounds=2")
    assert secureboost.protocol.trees.rounds == 2

    trees = read(draft_private(), "protocol.name=boosting", "learner.name=boosted_trees", "learner.max_depth=3")
    assert trees.learner.max_depth == 3


def test_only_a_model_that_the_starter_chose_gets_the_mark():
    assert draft_private()["starter"] is True
    assert "starter" not in draft_private(model="linear")


def test_mark_is_not_part_of_the_plan(tmp_path):
    tables = draft_vertical(tmp_path)
    assert read({"starter": True, **tables}).digest == read(tables).digest


def test_security_level_sets_the_keys_of_a_scorecard(tmp_path):
    tables = draft_vertical(tmp_path)
    with warnings.catch_warnings(action="error"):
        plan = read(tables, "protocol.security_level=128-bit")
    assert (plan.protocol.encryption, plan.protocol.bands) == ("128-bit", tables["protocol"]["bands"])
    assert plan.digest == read(tables, "protocol.encryption=128-bit").digest


def test_security_level_without_keys_is_rejected(tmp_path):
    tables = draft_vertical(tmp_path, hosts=("bill", "rent"))
    with pytest.raises(ConfigError, match="security_level has no effect"):
        read(tables, "protocol.security_level=128-bit")


def test_stage_of_a_default_aggregation_gets_the_value():
    plan = read(PLANS["arrays"], "aggregation[0].clip_norm=2.0", "aggregation[1].weights=uniform")

    clip, secure_sum = stages(plan.aggregation)
    assert (clip.clip_norm, secure_sum.weights) == (2.0, "uniform")


@pytest.mark.parametrize("change", ["weights=uniform", "max_weight=100"])
def test_default_sum_with_other_weights_needs_a_clip_norm(change):
    """The default clip norm would be the fixed-point range, in which every update rounds to zero."""
    with pytest.raises(ConfigError, match=r"lower clip_norm from 1e\+12"):
        read(PLANS["arrays"], f"aggregation[1].{change}")
