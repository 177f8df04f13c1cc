"""A small plan for each registered protocol, and for the stages and backends that add messages or roles.

A new protocol joins through the registry. ``get_recipe`` fails for it until its required settings have values here.
"""

import dataclasses
from dataclasses import dataclass, field
from functools import cache

import numpy as np

import hansa as hs
from hansa import plan as plans
from hansa.cli.local.simulate import TABLES
from hansa.config import registry
from hansa.core.protocol import PredictionRequest
from hansa.simulation.plan_data import load_role_data
from tests.generated import small_driver
from tests.generated.pairwise_components import write_table

NODES = ("north", "south", "west")
"""In a vertical plan the first is the guest, and the others are hosts."""
TIMEOUT = 900.0
"""No round may time out while a killed machine restarts."""

SGD = {"name": "sgd", "learning_rate": 0.1}
SOFTMAX = {"name": "softmax", "batch_size": 8, "optimizer": SGD}
MLP = SOFTMAX | {"name": "mlp", "hidden": [4]}
LORA = {"name": "torch", "model": "tests.horizontal.lora_model:Adapted", "batch_size": 8, "optimizer": SGD}
BATCH_NORM = LORA | {"model": "tests.generated.protocols.batch_norm_model:make_model", "drop_last": True}
TREES = {"rounds": 3, "max_depth": 3, "max_bins": 8, "min_samples_leaf": 2}
REQUESTS = [PredictionRequest(1, [["p10"]]), PredictionRequest(2, [["p11"], ["p12"]])]
"""What the guest's owner asks a prediction service."""
CLIP = {"name": "clip", "clip_norm": 2.0}
EXACT_SUM = ({"name": "clip", "clip_norm": 1.0}, {"name": "secure_sum"})
EVALUATED = {"evaluation": {"parties_every": 1}}


@dataclass(frozen=True)
class Recipe:
    """What a plan sets beyond the defaults.

    Args:
        protocol: the protocol's name and settings.
        learner, aggregation: the plan's tables.
        nodes: how many nodes take part.
        deployment: the ``[deployment]`` table.
        model: the recipe of the run that makes the plan's input.
        input: the name of that input.
        guest_data: the guest's table; by default new applicants if the plan has an input, and else its training table.
        tolerance: the absolute tolerance of the comparison with the simulation; None if the result is random.
    """

    protocol: dict
    learner: dict = field(default_factory=SOFTMAX.copy)
    aggregation: tuple = ()
    nodes: int = 2
    deployment: dict = field(default_factory=dict)
    model: str = ""
    input: str = "model"
    guest_data: str = ""
    tolerance: float | None = 1e-5

    @property
    def is_vertical(self):
        return get_family(self.protocol["name"]) == "vertical"


def _set(name, settings=(), **fields):
    return Recipe({"name": name, **dict(settings)}, **fields)


def _sum(stage, settings=(), **fields):
    return _set(
        "fedavg", aggregation=(CLIP, {"name": stage, **dict(settings)}), **{"nodes": 3, "tolerance": 1e-3} | fields
    )


SPECIAL = {
    **{name: _set(name, learner=MLP) for name in ("fedper", "fedrep", "fedbabu", "lg_fedavg", "moon", "fedgkt")},
    **{name: _set(name, {"scale": 1.5}, learner=LORA) for name in ("fedex_lora", "flora")},
    **{name: _set(name, learner=LORA) for name in ("rolora", "hetlora")},
    **{name: _set(name, {"synthetic_examples": 9}) for name in ("fedmd", "feddf", "one_shot")},
    **{name: _set(name, {"local_steps": 2}) for name in ("perfedavg", "pfedme")},
    "fleet": _set("fleet", {"population": "phones", "min_separation": 1}),
    "fleet_statistics": _set("fleet_statistics", {"population": "phones", "means": {"target": [0.0, 2.0]}}),
    "driver": _set("driver", {"main": small_driver.REFERENCE}),
    "fedbn": _set("fedbn", learner=BATCH_NORM),
    "gosgd": _set("gosgd", tolerance=None),  # a peer mixes whatever has arrived
    "boosting": _set(
        "boosting", {"reveal_histograms": True}, learner={"name": "boosted_trees", "max_depth": 2, "max_bins": 8}
    ),
    "analysis": _set("analysis", {"query": {"name": "statistics", "columns": ["a", "b"]}}),
    "psi": _set("psi", {"method": "kkrt"}),
    "secureboost": _set("secureboost", {"trees": TREES, "scheme": "oblivious_transfer"}),
    "split_learning": _set(
        "split_learning", {"epochs": 2, "batch_size": 1000, "label_defense": "none"}, tolerance=1e-4
    ),
    "vertical_regression": _set("vertical_regression", {"epochs": 3}, tolerance=1e-2),  # the guest noises its targets
    "mpc_regression": _set("mpc_regression", {"epochs": 3}, tolerance=1e-2),
    "transfer_learning": _set("transfer_learning", tolerance=1e-3),
    "feature_selection": _set("feature_selection", {"align": {"split": {"test": 0.0}}}),
    "joint_prediction": _set("joint_prediction", model="secureboost"),
    "online_prediction": _set("online_prediction", model="secureboost"),
    "prediction_service": _set("prediction_service", model="secureboost"),
}
VARIANTS = {
    "secure_sum": _sum("secure_sum"),
    "encrypted_sum": _sum("encrypted_sum", {"scheme": "paillier"}),
    "rlwe_sum": _sum("encrypted_sum", {"scheme": "rlwe"}),
    "verifiable_sum": _sum("verifiable_sum"),
    "two_server_sum": _sum(
        "two_server_sum", deployment={"roles": {"client": {"nodes": list(NODES)}, "second_server": {"nodes": ["west"]}}}
    ),
    "gaussian": _set(
        "fedavg",
        aggregation=(CLIP, {"name": "mean", "weights": "uniform"}, {"name": "gaussian", "noise_multiplier": 1.0}),
        tolerance=None,
    ),
    "top_k": _set("fedavg", aggregation=({"name": "top_k", "fraction": 0.5}, {"name": "mean"})),
    "median": _set("fedavg", aggregation=({"name": "median"},), nodes=3),
    "shapley": _set("fedavg", {"attribution": {"method": "shapley"}}),
    "retraining": _set("fedavg", {"attribution": {"method": "retraining", "seeds": 1, "min_coalition": 2}}, nodes=3),
    "secureboost_retraining": _set(  # the test rows follow the secret order of the alignment, so the values vary
        "secureboost",
        {"trees": TREES, "test": 0.3, "attribution": {"method": "retraining", "seeds": 1}},
        tolerance=None,
    ),
    "server_on_node": _set("fedavg", deployment={"server": "north"}),
    "analysis_on_node": dataclasses.replace(SPECIAL["analysis"], deployment={"server": "north"}),
    "psi_ecdh": _set("psi", {"method": "ecdh"}, nodes=3),
    "secureboost_he": _set("secureboost", {"trees": TREES, "scheme": "okamoto-uchiyama"}),
    "secureboost_label_dp": _set(
        "secureboost", {"trees": TREES | {"rounds": 6}, "label_epsilon": 3.0, "bin_noise": 0.2}, tolerance=None
    ),
    "mpc_ridge": _set("mpc_regression", {"epochs": 3, "ridge": 1.0}, tolerance=1e-2),
    "mpc_without_dealer": _set("mpc_regression", {"epochs": 2, "encryption": "toy"}, tolerance=1e-2),
    "mpc_by_transfer": _set(
        "mpc_regression",
        {"epochs": 3, "encryption": "112-bit", "bands": 4, "ridge": 1.0, "oblivious_transfer": True},
        tolerance=2e-2,
    ),
}
OPTIONS = {
    "baselines": _set("fedavg", {"evaluation": {"compare": {"models": ["global", "finetuned", "prior", "local"]}}}),
    "boosting_bagging": dataclasses.replace(
        SPECIAL["boosting"], protocol={"name": "boosting", "bagging": True, "reveal_histograms": True}
    ),
    "secureboost_noise": _set(
        "secureboost",
        {"trees": TREES | {"top_rate": 0.3, "other_rate": 0.3}, "bin_noise": 0.5, "label_epsilon": 3.0, "test": 0.2},
        nodes=3,
    ),
    "split_learning_noise": _set(
        "split_learning",
        {
            "epochs": 2,
            "batch_size": 32,
            "pipeline_depth": 1,
            "embedding_clip_norm": 1.0,
            "noise_multiplier": 0.5,
            "test": 0.2,
        },
    ),
    "split_learning_sum": _set("split_learning", {"epochs": 2, "secure_sum": True}, nodes=3),
    "regression_two_hosts": _set("vertical_regression", {"epochs": 2, "test": 0.2, "label_epsilon": 3.0}, nodes=3),
    "mpc_noise": _set("mpc_regression", {"epochs": 30, "test": 0.2, "label_epsilon": 3.0}, nodes=3),
    "split_learning_labels": _set("split_learning", {"epochs": 2, "label_epsilon": 3.0}),
    "selection_noise": _set("feature_selection", {"label_epsilon": 3.0, "woe_encode": True}),
    "transfer_noise": _set("transfer_learning", {"label_epsilon": 3.0}),
    "split_prediction": _set("joint_prediction", model="split_learning"),
    "regression_prediction": _set("joint_prediction", model="regression_two_hosts", nodes=3),
    "boosting_noise": dataclasses.replace(
        SPECIAL["boosting"],
        protocol={"name": "boosting", "rounds": 1, "record_level_dp": {"epsilon": 5.0}, "ranges": [[-3.0, 3.0]] * 4},
        aggregation=EXACT_SUM,
        nodes=3,
    ),
    "analysis_noise": _set(
        "analysis",
        {"query": {"name": "histogram", "column": "a", "edges": [-1.0, 0.0, 1.0]}, "record_level_dp": {"epsilon": 5.0}},
        aggregation=EXACT_SUM,
        nodes=3,
    ),
    **{
        f"analysis_{query['name']}": _set("analysis", {"query": query}, aggregation=EXACT_SUM, nodes=3)
        for query in (
            {"name": "quantiles", "columns": ["a"]},
            {"name": "kmeans", "columns": ["a", "b"], "clusters": 2, "low": [-3.0, -3.0], "high": [3.0, 3.0]},
        )
    },
    "fedavg_evaluated_in_sum": _set("fedavg", EVALUATED, aggregation=EXACT_SUM, nodes=3, tolerance=1e-3),
    "boosting_evaluated_in_sum": dataclasses.replace(
        SPECIAL["boosting"], protocol={"name": "boosting", **EVALUATED}, aggregation=EXACT_SUM, nodes=3
    ),
    "boosting_proposed": dataclasses.replace(
        SPECIAL["boosting"],
        protocol={"name": "boosting", "propose_trees": True, "rounds": 6},
        learner={"name": "boosted_trees", "max_depth": 2, "max_bins": 8, "min_samples_leaf": 10},
        aggregation=EXACT_SUM,
        nodes=3,
    ),
    "analysis_checked": _set(
        "analysis", {"query": {"name": "regression", "formula": "a ~ b + c"}}, aggregation=EXACT_SUM, nodes=3
    ),
    "driver_sums": _set("driver", {"main": small_driver.REFERENCE, "visibility": "sums"}, nodes=3),
    "unbalanced_query": _set("psi", model="unbalanced_psi", input="ids"),
    "scorecard": _set("mpc_regression", {"epochs": 3, "bands": 4, "scorecard": {"bad_class": "yes"}}, tolerance=2.0),
    "woe_selection": _set("feature_selection", {"woe_encode": True, "bins": 4, "align": {"split": {"test": 0.0}}}),
    "woe_regression": _set(
        "mpc_regression", {"epochs": 3}, model="woe_selection", input="columns", guest_data="columns", tolerance=1e-2
    ),
}
"""Settings with computations of their own, which only the replay test runs."""
NAMES = [name for name in (*registry.names("protocols"), *VARIANTS) if name != "flower"]
"""The protocol ``flower`` has no recipe, because it needs a whole app; ``tests/driver/flower`` has some."""
DEPLOYED_ELSEWHERE = ("fleet", "fleet_statistics", "driver")
"""A fleet needs devices and a driver needs a coordinator, so their own tests run them over a network."""


def get_family(protocol):
    return registry.names("protocols")[protocol].partition(":")[0].split(".")[1]


def get_recipe(name):
    """Return a recipe with values for its protocol's required settings, and for those that make it small and exact."""
    recipe = VARIANTS.get(name) or OPTIONS.get(name) or SPECIAL.get(name) or _set(name)
    fields = {field.name: field for field in dataclasses.fields(registry.find("protocols", recipe.protocol["name"]))}
    small = {
        "rounds": 3, "cohort": recipe.nodes, "concurrency": recipe.nodes, "buffer_size": recipe.nodes, "quorum": 1.0,
        "deadline": TIMEOUT, "security_level": "toy", "test": 0.0,  # which rows are held out depends on the secret order of PSI
    }  # fmt: skip
    if "encryption" in fields:  # that setting decides whether there are any keys
        del small["security_level"]
    values = {
        "mu": 0.1,
        "server_learning_rate": 0.1,
        "codec": {"name": "quantize", "bits": 8},
        "gamma": 1.0,
        "edges": 1,
    }
    required = [key for key, field in fields.items() if field.default is field.default_factory is dataclasses.MISSING]
    settings = {key: value for key, value in small.items() if key in fields}
    settings |= {key: value for key, value in values.items() if key in required} | recipe.protocol
    assert set(required) <= set(settings), f"{name} has required settings without a value: add a recipe"
    return dataclasses.replace(recipe, protocol=settings)


def write_tables(folder):
    """Write the horizontal tables ``rows2.csv`` and ``rows3.csv``, a vertical table per node, and ``new.csv``."""
    rng = np.random.default_rng(0)
    x = rng.normal(size=(96, 6)).round(3)
    features = dict(zip("abcd", x.T, strict=False))
    classes = np.array(["high", "low", "mid"])[x[:, :3].argmax(axis=1)]
    for count in (2, 3):
        write_table(folder / f"rows{count}.csv", features | {"y": classes, "site": np.resize(NODES[:count], len(x))})
    write_table(folder / "new.csv", {name: column[:5] for name, column in features.items()})
    ids, sick = np.array([f"p{row}" for row in range(len(x))]), np.where(x[:, :4].sum(axis=1) > 0, "yes", "no")
    for node, rows, columns in (
        ("north", np.arange(90), {"a": x[:, 0], "b": x[:, 1], "sick": sick}),
        ("south", np.arange(4, 96)[::-1], {"c": x[:, 2], "d": x[:, 3]}),
        ("west", np.arange(2, 94), {"e": x[:, 4], "f": x[:, 5]}),
    ):
        write_table(folder / f"{node}.csv", {name: column[rows] for name, column in ({"id": ids} | columns).items()})
    write_table(folder / "applicants.csv", {"id": ids[10:16], "a": -x[10:16, 0], "b": x[10:16, 1]})


def get_bindings(folder, machine):
    """Return a machine's ``[data]`` tables. The hub has the parties' test rows, as a simulated server does."""
    bindings = {
        f"rows{count}": {
            "source": f"csv:{folder}/rows{count}.csv?target=y&party=site",
            "partition": {"name": "by_column", "column": "site"},
            "party": machine if machine in NODES[:count] else NODES[0],
        }
        for count in (2, 3)
    }
    if machine in NODES:
        target = "&target=sick" if machine == NODES[0] else ""
        bindings["columns"] = {"source": f"csv:{folder}/{machine}.csv?ids=id{target}"}
    if machine == NODES[0]:
        bindings["applicants"] = {"source": f"csv:{folder}/applicants.csv?ids=id"}
    return bindings


def load_plan(folder, name, model=""):
    """Return a recipe's plan and its simulated data."""
    plan = plans.load(write_plan(folder, name, model), TABLES)[0]
    return plan, load_role_data(plan)


def simulate_inputs(folder, name):
    """Run the recipes on which a recipe builds, and return its inputs."""
    recipe = get_recipe(name)
    return {recipe.input: simulate_recipe(folder, recipe.model)} if recipe.model else {}


@cache
def simulate_recipe(folder, name):
    plan, data = load_plan(folder, name, get_recipe(name).model)
    return hs.simulate(plan, data, inputs=simulate_inputs(folder, name), progress=False)


def write_plan(folder, name, model=""):
    """Write a plan that both ``hansa simulate`` and ``hansa submit`` accept; ``model`` names the run of its input."""
    recipe = get_recipe(name)
    nodes, uses = list(NODES[: recipe.nodes]), registry.find("protocols", recipe.protocol["name"]).uses
    tables = {"name": name, "seed": 7, "protocol": recipe.protocol}
    if recipe.protocol["name"] != "fleet_statistics" and (isinstance(uses, property) or "learner" in uses):
        tables["learner"] = recipe.learner
    if recipe.aggregation:
        tables["aggregation"] = list(recipe.aggregation)
    if model:
        tables["inputs"] = {recipe.input: f"run:{model}"}
    if recipe.is_vertical:
        guest_data = recipe.guest_data or ("applicants" if model else "columns")
        hosts = {node: get_bindings(folder, node)["columns"]["source"] for node in nodes[1:]}
        tables["data"] = {"roles": {"guest": get_bindings(folder, nodes[0])[guest_data]["source"], "host": hosts}}
        roles = {"guest": {"nodes": nodes[:1], "data": guest_data}, "host": {"nodes": nodes[1:], "data": "columns"}}
        tables["deployment"] = {"roles": roles}
    else:
        data = f"rows{recipe.nodes}"
        tables["data"] = {"source": get_bindings(folder, nodes[0])[data]["source"]}
        tables["deployment"] = {"data": data, "parties": nodes} | recipe.deployment
    path = folder / f"{name}.toml"
    path.write_text(plans.to_toml(tables))
    return path
