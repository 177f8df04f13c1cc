"""A small instance of each registered protocol that trains a learner, with a learner that suits it."""

from hansa.config import registry
from tests.generated.pairwise_components import build, list_fields
from tests.generated.small_learners import FEATURES, build_learner, make_batch_norm_network, make_dropout_network

ROUNDS = 3
PARTIES = 4
LORA = ("rolora", "fedex_lora", "flora", "hetlora")
SETTINGS = {
    "fedex_lora": {"scale": 1.5},
    "flora": {"scale": 1.5},
    "fleet": {"population": "phones", "differential_privacy": False},
    "fedbuff": {"concurrency": PARTIES, "buffer_size": 2},
    "fedgkt": {"width": FEATURES},  # the plan's learner is the server's model, which reads the clients' features
    "hierarchical": {"edges": 2, "cohort": 2},
    **{name: {"synthetic_examples": 12} for name in ("fedmd", "feddf", "one_shot")},
}


def list_horizontal_protocols():
    """Return the protocols whose parties hold different examples, and train a learner of any kind on them."""
    paths = registry.BUILT_IN["protocols"]
    others = ("hansa.vertical", "hansa.analytics", "hansa.fleet.protocols.analytics", "hansa.driver.flower")
    return [name for name, path in paths.items() if not path.startswith(others) and name != "evaluate"]


def build_protocol(name, parties=PARTIES, **changes):
    fields = list_fields("protocols", name)
    small = {setting: value for setting, value in {"rounds": ROUNDS, "cohort": parties}.items() if setting in fields}
    return build("protocols", name, **small | SETTINGS.get(name, {}) | changes)


def build_torch_learner(protocol):
    """Return a ``Torch`` learner with the layers that a protocol needs, and otherwise with dropout."""
    if protocol in LORA:
        return build_learner("torch", model="tests.horizontal.lora_model:Adapted")
    return build_learner("torch", model=make_batch_norm_network if protocol == "fedbn" else make_dropout_network)


def build_cheapest_learner(protocol):
    if protocol in (*LORA, "fedbn"):
        return build_torch_learner(protocol)
    return build_learner("boosted_trees" if protocol == "boosting" else "mlp")
