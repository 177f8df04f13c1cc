"""For each registered protocol, the shortest plan that a user could write. A new protocol joins through the registry."""

from dataclasses import dataclass, field

from hansa.config import registry
from hansa.config.toml import to_toml
from tests.generated.protocols.recipes import get_family
from tests.generated.usefulness.tasks import GUEST, HOST, SITES

WITHOUT_DEFAULTS = {
    "evaluate": "it trains nothing, and hansa evaluate writes its plan",
    "driver": "the user's function decides what is trained; tests/generated/test_differential.py runs FedAvg with it",
    "flower": "a Flower app brings its own settings; tests/driver/flower compares its results with Flower's",
    "fleet": "it needs devices; tests/fleet trains a model with them",
    "fleet_statistics": "it needs devices; tests/fleet computes statistics with them",
}
NAMES = [name for name in registry.names("protocols") if name not in WITHOUT_DEFAULTS]


@dataclass(frozen=True)
class Choices:
    """What only the user can decide.

    Args:
        settings: the protocol's settings that have no default.
        learner: the model.
        model: the protocol whose run is the plan's input.
        guest_data: the guest's table.
    """

    settings: dict = field(default_factory=dict)
    learner: dict = field(default_factory=lambda: {"name": "softmax"})
    model: str = ""
    guest_data: str = "customers"


MLP = {"name": "mlp"}
MODELS = "tests.generated.usefulness.models"
LORA = {"name": "torch", "model": f"{MODELS}:Adapted"}
CHOICES = {
    **{name: Choices(learner=MLP) for name in ("fedper", "fedrep", "fedbabu", "lg_fedavg", "moon", "fedgkt")},
    **{name: Choices(learner=LORA) for name in ("rolora", "hetlora")},
    **{name: Choices({"scale": 2.0}, LORA | {"model": f"{MODELS}:make_mergeable"}) for name in ("fedex_lora", "flora")},
    **{
        name: Choices(model="mpc_regression", guest_data="applicants")
        for name in ("joint_prediction", "online_prediction", "prediction_service")
    },
    "fedbn": Choices(learner={"name": "torch", "model": f"{MODELS}:make_normalized"}),
    "boosting": Choices(learner={"name": "boosted_trees"}),
    "hierarchical": Choices({"edges": 2}),
    "choco": Choices({"codec": {"name": "quantize"}, "gamma": 0.5}),
    "analysis": Choices({"query": {"name": "statistics", "columns": ["x20"]}}),
}


def get_choices(name):
    return CHOICES.get(name, Choices())


def list_sites(name):
    return [GUEST, HOST] if get_family(name) == "vertical" else list(SITES)


def write_plan(folder, name, model=""):
    """Write a plan for both ``hansa simulate`` and ``hansa submit``; ``model`` names the run of its input."""
    choices = get_choices(name)
    tables = {
        "name": name.replace("_", "-"),
        "protocol": {"name": name, **choices.settings},
    }
    if model:
        tables["inputs"] = {"model": f"run:{model}"}

    if get_family(name) == "vertical":
        tables |= _describe_vertical_data(choices)
    else:
        tables |= {"data": {"source": "csv:sites/*.csv"}, "deployment": {"data": "digits"}}

    if get_family(name) not in ("vertical", "analytics"):
        tables |= {"target": "digit", "learner": choices.learner, "preparation": {"task": "classification"}}
    if name in ("fedmd", "feddf", "one_shot"):
        tables |= {"simulation": {"public": "csv:public.csv"}, "deployment": {"data": "digits-and-public"}}

    path = folder / f"{name}.toml"
    path.write_text(to_toml(tables))
    return path


def _describe_vertical_data(choices):
    is_training = choices.guest_data == "customers"
    guest = "csv:loans.csv?ids=customer&target=default" if is_training else "csv:applicants.csv?ids=customer"
    roles = {"guest": {"nodes": [GUEST], "data": choices.guest_data}, "host": {"nodes": [HOST], "data": "customers"}}
    return {
        "data": {"roles": {"guest": guest, "host": {HOST: "csv:accounts.csv?ids=customer"}}},
        "deployment": {"roles": roles},
    }
