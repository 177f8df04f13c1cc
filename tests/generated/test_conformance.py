"""``check_learner`` and ``check_algorithm`` over the registry. ``tests/testing`` shows that both can fail."""

import numpy as np
import pytest

import hansa as hs
from hansa.config import registry
from hansa.core.capabilities import Feature
from hansa.learners.script.process import ScriptProcess
from hansa.testing import LeastSquares, check_algorithm, check_learner, regression
from hansa.testing.feature_checks import FEATURE_CHECKS
from tests.generated.pairwise_components import list_fields
from tests.generated.small_learners import (
    LEARNING_RATE,
    build_learner,
    get_task,
    list_programs,
    make_data,
    make_lightning_module,
)
from tests.generated.small_protocols import (
    LORA,
    PARTIES,
    build_protocol,
    build_torch_learner,
    list_horizontal_protocols,
)
from tests.generated.stable import stable_learner, stable_protocol

MOMENTUM = hs.SGD(LEARNING_RATE, momentum=0.5)
NEGLIGIBLE_NOISE = hs.learners.DPSGDConfig(noise_multiplier=1e-12, max_grad_norm=100.0)
VARIANTS = {
    "plain": {},
    "momentum": {"optimizer": MOMENTUM},
    "kept_momentum": {"optimizer": MOMENTUM, "keep_optimizer": True},
    "dp_sgd": {"dp_sgd": NEGLIGIBLE_NOISE, "epochs": 3},
}
"""The settings that change a learner's declaration. Each applies to the learners that have its fields."""
ENGINES = {
    "torch": ("auto", "batched", "layerwise"),
    "mlp": ("book",),
}


def list_learner_cases():
    for name in registry.BUILT_IN["learners"]:
        fields = list_fields("learners", name).keys()
        yield from ((name, variant) for variant, settings in VARIANTS.items() if settings.keys() <= fields)
        yield from ((name, engine) for engine in ENGINES.get(name, ()))

    yield "pretrained", "dp_sgd"


def build_variant(name, variant):
    if (name, variant) == ("pretrained", "dp_sgd"):
        return build_learner(name, head=build_learner("softmax", **VARIANTS[variant]))
    if name == "script":  # it declares what a patched trainer can do, and rejects the answer of a script that does less
        return build_learner(name, program="lightning", initial=make_lightning_module)
    return build_learner(name, **VARIANTS.get(variant, {"engine": variant}))


def compute_quadratic_gradient(params, examples):
    """The gradient of the Flower app's loss, ``||w - 1||^2 / 2``."""
    return params.flat - 1


def compute_linear_gradient(params, examples):
    """The gradient of the mean squared error of an affine model."""
    weight_name, bias_name = params.layout.names
    residuals = examples.x @ params[weight_name].ravel() + params[bias_name] - examples.y
    return 2 * np.append(examples.x.T @ residuals, residuals.sum()) / len(examples)


CLOSED_FORMS = {"flower": compute_quadratic_gradient, "linear": compute_linear_gradient}
LEARNER_CASES = list(list_learner_cases())


def keep_script_running(monkeypatch):
    """Let one process of a script without state do all trainings of a check.

    Each training repeats round 1, and a repeated round restarts the script. Importing Lightning that often would take
    ten minutes.
    """
    has_never_trained = property(lambda self: 0, lambda self, round: None)
    monkeypatch.setattr(ScriptProcess, "last_round", has_never_trained, raising=False)


def test_every_feature_has_a_check():
    assert set(FEATURE_CHECKS) == set(Feature)


@pytest.mark.slow(except_for=["linear-kept_momentum", "linear-plain", "softmax-dp_sgd"])
@pytest.mark.essential(cover=[stable_learner])
@pytest.mark.parametrize(("name", "variant"), LEARNER_CASES)
def test_learner_does_what_it_declares(name, variant, monkeypatch):
    # Trainers collect garbage several times per call, which takes minutes in total on a test worker's large heap.
    monkeypatch.setattr("gc.collect", lambda *_: 0)
    if name == "script":
        keep_script_running(monkeypatch)

    check_learner(
        build_variant(name, variant),
        make_data(task=get_task(name)),
        learning_rate=LEARNING_RATE,
        gradient=CLOSED_FORMS.get(name),
        programs=list_programs(),
    )


def make_affine_layer():
    from torch import nn

    return nn.Linear(4, 1)


@pytest.mark.slow
def test_torch_equals_the_closed_form_on_a_quadratic_loss():
    learner = build_learner("torch", model=make_affine_layer, loss="mse")
    check_learner(learner, make_data(task="numbers"), gradient=compute_linear_gradient)


@pytest.mark.parametrize("momentum", [0.0, 0.5])
def test_least_squares_equals_the_closed_form(momentum):
    def gradient(params, examples):
        return examples.x.T @ (examples.x @ params.flat - examples.y) / len(examples)

    check_learner(LeastSquares(hs.SGD(0.05, momentum)), regression((11,)), gradient=gradient, tolerance=1e-6)


def list_algorithm_cases():
    for name in list_horizontal_protocols():
        if name == "boosting":
            yield name, "boosted_trees"
            continue

        yield name, "torch"
        if name not in (*LORA, "fedbn"):
            yield name, "mlp"


ALGORITHM_CASES = list(list_algorithm_cases())


@pytest.mark.slow
@pytest.mark.essential(cover=[stable_protocol])
@pytest.mark.parametrize(("name", "learner"), ALGORITHM_CASES)
def test_algorithm_declares_what_it_does(name, learner):
    built = build_torch_learner(name) if learner == "torch" else build_learner(learner)
    check_algorithm(build_protocol(name), [built], data=make_data(PARTIES, get_task(learner)))
