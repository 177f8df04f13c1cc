"""At their defaults, the distillation protocols beat training alone, and end in models that predict."""

import numpy as np
import pandas as pd
import pytest

import hansa as hs
from hansa.core.examples import Examples
from hansa.core.rng import Key
from hansa.core.tensor import softmax
from hansa.distillation import Distillation, FedDF, FedGKT, FedMD, OneShot
from hansa.distillation.training import distil
from hansa.errors import ConfigError
from hansa.learners import MLP, Softmax
from tests.distillation.blobs import blobs, simulate

ROUNDS = 10


def load_digits():
    """Return the parties' rows, the public rows and the test rows."""
    digits = hs.data.load("sklearn:digits")
    parts = np.split(np.random.default_rng(0).permutation(len(digits.y)), [1000, 1300])
    return [(digits.x[rows], digits.y[rows]) for rows in parts]


def load_public():
    return load_digits()[1]


@pytest.mark.slow
@pytest.mark.grid(cover=["protocol", "learner"])
@pytest.mark.parametrize("learner", [Softmax(classes=10), MLP(classes=10)], ids=["softmax", "mlp"])
@pytest.mark.parametrize(
    "protocol",
    [OneShot(), FedDF(rounds=ROUNDS), FedMD(rounds=ROUNDS), FedGKT(rounds=ROUNDS)],
    ids=lambda protocol: type(protocol).__name__,
)
def test_defaults_beat_training_alone(protocol, learner):
    (x, y), _, test = load_digits()
    shards = np.split(np.arange(1000), [500, 750, 900, 960])

    def federate(parts):
        return hs.data.from_function(lambda i: (x[parts[i]], y[parts[i]]), parties=len(parts), central_test=test)

    local = hs.Plan(hs.FedAvg(rounds=ROUNDS, cohort=1), learner)
    alone = [hs.simulate(local, federate([rows])).metrics["test_accuracy"] for rows in shards]

    data = federate(shards)
    public = {} if isinstance(protocol, FedGKT) else {"public": f"python:{__name__}:load_public"}
    run = hs.simulate(hs.Plan(protocol, learner), data, **public)
    if isinstance(protocol, FedMD):
        accuracy = np.mean([learner.evaluate(run.personal(name), Examples(*test))["accuracy"] for name in data.names])
    else:
        accuracy = run.metrics["test_accuracy"]
    assert accuracy > np.mean(alone) + 0.1


@pytest.mark.slow
def test_early_stopping_reaches_a_teacher_that_the_student_can_represent():
    rng = np.random.default_rng(0)
    x, new_rows = rng.normal(size=(2, 200, 3)).astype(np.float32)
    weights = rng.normal(size=(3, 4))
    learner = Softmax(classes=4)
    start = learner.init(Key.root(0), Examples(x, np.zeros(200, np.int64)))

    student = distil(Distillation(epochs="auto"), learner, start, x, x @ weights, Key.root(0))
    np.testing.assert_allclose(softmax(learner.predict(student, new_rows)), softmax(new_rows @ weights), atol=0.03)


def test_early_stopping_keeps_a_student_that_training_only_harms():
    x = np.random.default_rng(0).normal(size=(400, 3)).astype(np.float32)
    learner = Softmax(classes=2)
    start = learner.init(Key.root(0), Examples(x, np.zeros(400, np.int64)))
    logits = learner.predict(start, x) + 0.01 * x[:, :2] ** 2

    settings = Distillation(epochs="auto", optimizer=hs.Adam(5.0))
    assert distil(settings, learner, start, x, logits, Key.root(0)).equals(start)


@pytest.mark.parametrize("settings", [Distillation(epochs=4), Distillation(optimizer=hs.SGD(0.1))])
def test_one_shot_keeps_chosen_settings(settings):
    assert OneShot(distillation=settings).method.distillation == settings


def test_each_party_predicts_with_its_own_architecture(tmp_path):
    examples = blobs(120).all_rows
    frame = pd.DataFrame({"a": examples.x[:, 0], "b": examples.x[:, 1], "kind": examples.y})
    frame.to_csv(tmp_path / "rows.csv", index=False)
    data = hs.data.load(f"csv:{tmp_path}/rows.csv", target="kind").partition(hs.data.IID(), parties=2)

    own = MLP(hidden=(5,), activation="tanh")
    protocol = FedMD(rounds=1, synthetic_examples=20, learners={"client-1": own})
    run = simulate(protocol, data=data, learner=MLP(hidden=(5,)), folder=tmp_path / "run")

    saved = hs.read_run(tmp_path / "run")
    saved.artifact(party="client-1").save(tmp_path / "own.safetensors")
    expected = softmax(own.predict(run.personal("client-1"), examples.x))[:, 0]
    for model in (
        run.artifact(party="client-1"),
        saved.artifact(party="client-1"),
        hs.read_model(tmp_path / "own.safetensors"),
    ):
        np.testing.assert_allclose(next(iter(model.predict_proba(frame).values())), expected, atol=1e-5)

    with pytest.raises(ConfigError, match="--party"):
        saved.artifact()
