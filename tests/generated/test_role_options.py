"""The nodes of a vertical run make the examples of its simulation, for every vertical protocol and table option.

Each node binds only its file. The simulation reads the options in the role's source, and a node takes them from the plan.
"""

import itertools
from dataclasses import replace

import numpy as np
import pandas as pd
import pytest

import hansa as hs
from hansa.config import registry
from hansa.config.source_options import USES, Use
from hansa.config.toml import to_toml
from hansa.deployment.wire import api
from hansa.deployment.worker.data.binding import Binding
from hansa.deployment.worker.data.loading import load_serialized
from hansa.deployment.worker.setup import add_plan_entries
from hansa.errors import ConfigError, DataError
from hansa.simulation.parties import assign_for_plan
from hansa.simulation.plan_data import load_role_data
from hansa.simulation.simulate import try_simulate
from hansa.vertical.engine.preprocessing import fit_preprocessor
from tests.deployment.federation import ANYTHING, drive
from tests.deployment.table_sites import fetch_run, start_sites
from tests.generated.stable import name_if_stable

pytestmark = pytest.mark.filterwarnings("ignore::UserWarning")

PROTOCOLS = [
    name for name in registry.names("protocols") if "hansa.vertical" in registry.find("protocols", name).__module__
]
CASES = {
    "ids": {"ids": "loan,grade"},
    "target": {"target": "cost"},
    "person": {"person": "family"},
    "drop": {"drop": "region,cost"},
    "encode": {"encode": "grade"},
    "categories": {"categories": "ordinal"},
    "drop_first": {"drop_first": "true"},
    "missing": {"missing": "drop"},
    "standardize": {"standardize": "global"},
    "task": {"task": "regression"},
    "threshold": {"target": "cost", "threshold": 3},
    "positive_class": {"positive_class": 0},
    "features": {"features": "region,cost"},
    "event": {"target": "cost", "event": "default"},
    "event_value": {"target": "cost", "event": "grade", "event_value": "2"},
    "horizon": {"target": "cost", "event": "default", "horizon": 3},
    "competing_value": {"target": "cost", "event": "grade", "event_value": "2", "competing_value": "3", "horizon": 3},
    "exposure": {"target": "grade", "exposure": "cost"},
    "split_by": {"split_by": "group:family"},
    "weight": {"weight": "cost"},
}
ONLY_IN_BINDINGS = ("party", "codebook", "study")
PARTIES = {"guest": "guest", "host": "shop"}
ROWS = 120


def make_table(role, has_gaps=False):
    rng = np.random.default_rng(len(role))
    table = pd.DataFrame(
        {
            "loan": [f"{row:04}" for row in range(ROWS)],
            "family": np.arange(ROWS) // 3,
            "income": rng.normal(5, 1, ROWS).round(3),
            "region": rng.choice(["north", "south", "west"], ROWS),
            "grade": rng.integers(1, 4, ROWS),
            "cost": rng.uniform(1, 5, ROWS).round(2),
        }
    )
    table["default"] = (table.income + rng.normal(size=ROWS) > 5).astype(int)
    if has_gaps:
        table.loc[rng.random(ROWS) < 0.2, ["income", "region"]] = np.nan
    return table


def write_plan(folder, protocol="psi", guest=None, host=None, has_gaps=False, **tables):
    """Write both tables, and return a plan with these options in the roles' sources."""
    stated = {"guest": {"target": "default", **(guest or {})}, "host": host or {}}
    roles = {}
    for role, options in stated.items():
        make_table(role, has_gaps).to_csv(folder / f"{role}.csv", index=False)
        query = "&".join(f"{option}={value}" for option, value in {"ids": "loan", **options}.items())
        roles[role] = {PARTIES[role]: f"csv:{role}.csv?{query}"}

    (folder / "plan.toml").write_text(to_toml({"protocol": protocol, "data": {"roles": roles}, **tables}))
    return hs.Plan.load(folder / "plan.toml")


def load_at_node(folder, plan, role, party="", **owners_options):
    binding = Binding(f"csv:{folder / role}.csv", options=owners_options)
    return load_serialized(add_plan_entries({**binding.plain(), "@party": (role, party or PARTIES[role])}, plan), True)


def describe(shard):
    """Return all that a vertical protocol reads of a party's data."""
    dataset = shard.dataset
    fitted = fit_preprocessor(shard)
    arrays = [shard.train.x, dataset.y, dataset.ids.tolist(), dataset.weights, dataset.persons, dict(dataset.columns)]
    return [*arrays, shard.features, shard.codes, shard.classes, dataset.split_by, fitted and fitted.recipe]


def simulate_data(plan):
    return {role: describe(data.shard(0)) for role, data in assign_for_plan(plan, load_role_data(plan)).items()}


def test_cases_cover_the_declared_options():
    declared = {option for option, use in USES["csv"].items() if use is not Use.OWNER}
    assert declared == {*CASES, *ONLY_IN_BINDINGS}


@pytest.mark.essential(cover=[lambda protocol: name_if_stable("protocols", protocol)])
@pytest.mark.grid(cover=["protocol", "option"])
@pytest.mark.parametrize(
    ("protocol", "option"),
    [
        pytest.param(protocol, option, marks=() if protocol == "mpc_regression" else pytest.mark.slow)
        for protocol, option in itertools.product(PROTOCOLS, CASES)
    ],
)
def test_nodes_make_the_examples_of_the_simulation(tmp_path, protocol, option):
    plan = write_plan(tmp_path, protocol, CASES[option], CASES[option], has_gaps=True)
    for role, simulated in simulate_data(plan).items():
        np.testing.assert_equal(describe(load_at_node(tmp_path, plan, role)), simulated)
        if option != "ids":
            bound = load_at_node(tmp_path, plan, role, ids="loan")
            np.testing.assert_equal(describe(bound), simulated)


@pytest.mark.parametrize("option", sorted(CASES.keys() - {"ids", "target", "person", "features"}))
def test_preparation_equals_the_option_in_the_source(tmp_path, option):
    preparation = dict(CASES[option])
    target = preparation.pop("target", "default")
    shared = CASES[option] if option in ("drop", "encode", "categories", "drop_first", "missing", "standardize") else {}
    common = {"has_gaps": True}
    expected = simulate_data(write_plan(tmp_path, "mpc_regression", CASES[option], shared, **common))

    plan = write_plan(tmp_path, "mpc_regression", {"target": target}, preparation=preparation, **common)
    np.testing.assert_equal(simulate_data(plan), expected)
    np.testing.assert_equal({role: describe(load_at_node(tmp_path, plan, role)) for role in PARTIES}, expected)

    frames = {
        "guest": hs.data.load(f"csv:{tmp_path}/guest.csv", ids="loan", target=target),
        "host": hs.data.load(f"csv:{tmp_path}/host.csv", ids="loan"),
    }
    passed = assign_for_plan(plan, frames)
    np.testing.assert_equal({role: describe(data.shard(0)) for role, data in passed.items()}, expected)


@pytest.mark.parametrize("option", ["ids", "target", "weight", "event", "exposure", "split_by"])
@pytest.mark.parametrize("hiding", [{"drop": "cost"}, {"person": "cost"}, {"columns": {"loan": "loan"}}])
def test_plan_cannot_name_a_hidden_column(tmp_path, option, hiding):
    plan = write_plan(tmp_path, "mpc_regression", host={option: "time:COST" if option == "split_by" else "COST"})
    with pytest.raises(DataError, match="column 'COST'"):
        load_at_node(tmp_path, plan, "host", **hiding)


@pytest.mark.parametrize(
    ("stated", "own", "words"),
    [
        ({"ids": "loan,grade"}, {"ids": "loan"}, "offered with ids=loan"),
        ({"ids": "cost"}, {"ids": "loan"}, "offered with ids=loan"),
        ({"person": "loan"}, {"person": "family"}, "offered with person=family"),
        ({"ids": "loan,default"}, {}, "names the outcome"),
        ({"split_by": "column:default"}, {}, "names the outcome"),
    ],
)
def test_plan_cannot_weaken_the_binding(tmp_path, stated, own, words):
    with pytest.raises(DataError, match=words):
        load_at_node(tmp_path, write_plan(tmp_path, guest=stated), "guest", **own)


def test_replaced_and_hidden_columns_become_no_features(tmp_path):
    plan = write_plan(tmp_path, "mpc_regression", {"drop": "region", "split_by": "random"})
    own = {"target": "cost", "threshold": 3, "split_by": "group:family", "drop": "grade"}
    shard = load_at_node(tmp_path, plan, "guest", **own)
    assert shard.features == ("income",)
    assert shard.train.y.tolist() == make_table("guest").default.tolist()


def test_node_with_another_name_needs_unambiguous_options(tmp_path):
    plan = write_plan(tmp_path, host={"drop": "cost"})
    assert "cost" not in load_at_node(tmp_path, plan, "host", "telecom").features

    hosts = {**plan.data.roles["host"], "bureau": "csv:host.csv?ids=loan"}
    plan = replace(plan, data=replace(plan.data, roles={**plan.data.roles, "host": hosts}))
    assert "cost" in load_at_node(tmp_path, plan, "host", "bureau").features
    with pytest.raises(ConfigError, match="none for 'telecom'"):
        load_at_node(tmp_path, plan, "host", "telecom")


def test_column_that_no_party_has_is_a_mistake(tmp_path):
    with pytest.raises(DataError, match="no site has the column 'costs'"):
        simulate_data(write_plan(tmp_path, preparation={"drop": ["costs"]}))


@pytest.mark.parametrize("protocol", ["mpc_regression", "secureboost"])
def test_rows_without_a_target_are_left_out(tmp_path, protocol):
    plan = write_plan(tmp_path, protocol, {"target": "income", "drop": "cost"}, has_gaps=True)
    with pytest.warns(UserWarning, match="without a value of the target"):
        shard = load_at_node(tmp_path, plan, "guest")
    assert shard.train.ids.tolist() == make_table("guest", True).dropna().loan.tolist()
    assert "cost" not in shard.features


@pytest.mark.slow
@pytest.mark.parametrize(("missing", "woe_encode"), [("mean", False), ("keep", True)])
def test_automatic_gaps_give_the_predictions_of_the_explicit_setting(tmp_path, missing, woe_encode):
    def predict(options):
        def run(protocol, options, **inputs):
            names = {name: f"run:{name}" for name in inputs}
            plan = write_plan(tmp_path, protocol, options, options, True, inputs=names)
            return hs.simulate(plan, inputs=inputs, progress=False)

        selection = run({"name": "feature_selection", "security_level": "toy", "woe_encode": woe_encode}, options)
        model = run({"name": "mpc_regression", "epochs": 3}, options, columns=selection)
        return run("joint_prediction", {}, model=model).results["guest"].table()["prediction"]

    predictions = predict({})
    assert len(predictions) == ROWS
    np.testing.assert_allclose(predictions, predict({"missing": missing}), atol=1e-3)


def submit(folder, plan, policy, guest=None, host=None):
    """Return the ended run's view, its metrics, and the definitions that each owner was shown."""
    options = {"bank": ("guest", guest), "shop": ("host", host)}
    bindings = {node: Binding(f"csv:{folder / role}.csv", options=own or {}) for node, (role, own) in options.items()}
    roles = {role: api.RolePlacement((node,)) for node, (role, _) in options.items()}

    async def scenario():
        async with start_sites(folder, bindings, policy=policy) as fed:
            run = await fed.submit(plan.to_toml(), roles=roles)
            view = await fed.end(run)
            if view.status != "completed":
                return view, {}, {}

            shown = {name: node.runs.described(run).summary.definitions for name, node in fed.nodes.items()}
            return view, hs.read_run(await fetch_run(fed, run, folder / "fetched")).metrics, shown

    return drive(scenario())


@pytest.mark.slow
def test_nodes_that_bind_only_files_reach_the_metrics_of_the_simulation(tmp_path):
    guest = {"weight": "cost", "drop": "grade"}
    protocol = {"name": "secureboost", "security_level": "toy", "trees": {"rounds": 2, "max_depth": 2}}
    plan = write_plan(tmp_path, protocol, guest, CASES["person"], True)
    view, metrics, shown = submit(tmp_path, plan, replace(ANYTHING, expressions="any"))

    assert view.status == "completed", view.cause
    assert metrics == pytest.approx(try_simulate(plan, progress=False).metrics)
    assert [item.text for item in shown["bank"].items] == ["ids = loan", "target = default", "weight = cost"]
    assert shown["shop"].columns == ("loan", "family")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("host", "refused"), [({"drop": "cost"}, "ids"), ({"ids": "loan"}, "drop"), ({"ids": "loan", "drop": "cost"}, "")]
)
def test_hosts_ids_and_dropped_columns_need_consent_unless_the_binding_has_them(tmp_path, host, refused):
    plan = write_plan(tmp_path, host={"drop": "cost"})
    guest = {"ids": "loan", "target": "default"}
    view, _, _ = submit(tmp_path, plan, replace(ANYTHING, expressions="none"), guest, host)

    assert (view.status == "completed") == (not refused)
    assert not refused or f"differ from the binding's ({refused})" in view.cause


def test_owners_name_for_the_id_stands_for_the_plans(tmp_path):
    plan = write_plan(tmp_path, host={"ids": "number"})
    with pytest.warns(UserWarning, match="ids=loan, on which the run matches"):
        assert load_at_node(tmp_path, plan, "host", ids="loan").train.ids[1] == "0001"


@pytest.mark.slow
@pytest.mark.parametrize("option", ONLY_IN_BINDINGS)
def test_option_that_no_node_applies_is_refused(tmp_path, option):
    plan = write_plan(tmp_path, host={option: "region"})
    view, _, _ = submit(tmp_path, plan, replace(ANYTHING, expressions="any"))
    assert f"the option {option} in [data.roles] would not take effect" in view.cause
