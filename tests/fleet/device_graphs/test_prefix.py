"""With a prefix, a device computes what the learner does, downloads frozen weights once, and encodes an example once."""

from collections import Counter
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import onnx
import pytest
import torch
from torch import nn

from hansa.core.examples import Examples
from hansa.core.learner import LocalWork
from hansa.core.model.scaling import Scaling
from hansa.core.rng import Key
from hansa.device.failures import ComputationFailed
from hansa.device.local_model import LocalModel, ModelGraphs
from hansa.device.runtime import Graph
from hansa.fleet.device_graphs import export_graphs
from hansa.fleet.protocols.local_training import describe_training
from hansa.learners import MLP, Linear, Softmax, Torch
from tests.fleet.device_graphs.encoders import SentenceClassifier, WordClassifier, draw_sentences, make_bert
from tests.fleet.device_graphs.models import CASES, RANDOM_CASES, Custom, classify, with_loss
from tests.fleet.device_graphs.running import make_feeds, run_graph

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore:LSTM with projections")]

KEY = Key.root(3)
SENTENCES = draw_sentences(11)
NUMBERS = Examples(np.random.default_rng(0).normal(size=(11, 40)).astype(np.float32), np.arange(11) % 3)


def export(learner, examples, params=None, **options):
    params = params or learner.init(Key.root(0), examples)
    files = export_graphs(learner, params, examples, **{"prefix": True, **options})
    training = describe_training(learner, params.layout, 1)
    parameters = params.flat[: params.layout.trained].astype(np.float32)
    return params, LocalModel(ModelGraphs(files), parameters, training, "run", 0)


def assert_equal_to_learner(learner, params, model, examples, raw=None):
    x = examples.x if raw is None else raw
    expected = learner.fit(params, examples, LocalWork(round=1), KEY).delta.array[: params.layout.trained]
    update = model.fine_tune(x, examples.y, shuffle_key=KEY.digest).parameters - model.parameters
    assert np.linalg.norm(expected) > 1e-3
    np.testing.assert_allclose(update, expected, atol=1e-3 * np.abs(expected).max())

    for rows in (slice(None), slice(2, 3)):
        outputs = learner.predict(params, examples.x[rows])
        np.testing.assert_allclose(model.predict(x[rows]).reshape(outputs.shape), outputs, rtol=1e-3, atol=1e-4)
        metrics = learner.evaluate(params, Examples(examples.x[rows], examples.y[rows]))
        for name, value in model.evaluate(x[rows], examples.y[rows]).items():
            assert value == pytest.approx(metrics[name], rel=1e-3, abs=1e-5)


def freeze(*layers):
    return nn.Sequential(*layers).requires_grad_(False).eval()


def add_to_input(self, x):
    return self.head(torch.cat([self.base(x).relu_() * self.gain, x], 1))


def detach_trained(self, x):
    """No gradient reaches the frozen layer's argument, although it changes with the training."""
    hidden = self.first(x)
    return self.base(hidden.detach()) + hidden


def read_stashed(self, x):
    """The encoder's result is not all that the model takes from it."""
    stash = []
    with self.base[0].register_forward_hook(lambda _layer, _arguments, output: stash.append(output)):
        return self.head(self.base(x)) + stash[0][:, :3]


def make_spectrum():
    """The tracer has no rule for an FFT."""
    spectrum = Custom(lambda self, x: torch.fft.rfft(x * self.window).abs())
    spectrum.register_buffer("window", torch.hann_window(40), persistent=False)
    return classify(spectrum)


# Each has the width of its prefix's output, and whether large frozen weights remain outside the prefix.
ENCODERS = {
    "words": (WordClassifier, SENTENCES, 16, True),
    "bert": (lambda: SentenceClassifier(make_bert().eval()), SENTENCES, 32, False),
    "spectrum": (make_spectrum, NUMBERS, 21, False),
    "skip connection": (
        lambda: Custom(
            add_to_input, base=freeze(nn.Linear(40, 30)), gain=nn.Parameter(torch.ones(30)), head=nn.Linear(70, 3)
        ),
        NUMBERS,
        30,
        False,
    ),
    "detached": (
        lambda: classify(Custom(detach_trained, first=nn.Linear(40, 40), base=freeze(nn.Linear(40, 40)))),
        NUMBERS,
        0,
        True,
    ),
    "stashed": (
        lambda: Custom(read_stashed, base=freeze(nn.Linear(40, 40), nn.Tanh()), head=nn.Linear(40, 3)),
        NUMBERS,
        0,
        True,
    ),
}


@pytest.mark.parametrize("name", ENCODERS)
def test_a_frozen_encoder_travels_once(name):
    make_model, examples, width, has_frozen = ENCODERS[name]
    learner = Torch(model=make_model, batch_size=4, epochs=2)
    warnings = []
    params, model = export(learner, examples, warn=warnings.append)
    files = model.graphs.files

    assert_equal_to_learner(learner, params, model, examples)
    assert (model.graphs.encode(examples.x).shape[1] if files.prefix else 0) == width
    assert len(warnings) == (name == "stashed")
    assert bool(files.frozen) == has_frozen
    assert files.describe().protocol == 2

    frozen_bytes = sum(tensor.nbytes for tensor in learner.to_native(params).parameters() if not tensor.requires_grad)
    assert len(files.frozen) <= frozen_bytes
    for graph in (files.training, files.inference):
        assert all(np.prod(tensor.dims) < 1024 for tensor in onnx.load_from_string(graph).graph.initializer)


@pytest.mark.parametrize("prefix", [False, True])
def test_an_encoder_with_dropout_keeps_it(prefix):
    learner = Torch(model=lambda: SentenceClassifier(make_bert()), batch_size=4)
    params, model = export(learner, SENTENCES, prefix=prefix)

    assert model.interface.noise_size > 0
    assert model.graphs.files.describe().protocol == 1 + prefix
    np.testing.assert_allclose(model.predict(SENTENCES.x), learner.predict(params, SENTENCES.x), atol=1e-5)


def test_only_the_traced_code_is_told_that_it_is_compiled():
    answers, kept_functions = set(), []

    def forward(self, x):
        kept_functions.append(torch.compiler.is_compiling)  # as a module does that is first imported here
        with ThreadPoolExecutor(1) as other_thread:
            answers.add((torch.compiler.is_compiling(), other_thread.submit(torch.compiler.is_compiling).result()))
        return self.head(x)

    original = torch.compiler.is_compiling
    export(Torch(model=lambda: Custom(forward, head=nn.Linear(40, 3)), batch_size=4), NUMBERS)

    assert answers == {(False, False), (True, False)}  # the model also runs outside the trace
    assert not any(is_compiling() for is_compiling in kept_functions)
    assert torch.compiler.is_compiling is original


@pytest.fixture(scope="module")
def words():
    return export(Torch(model=WordClassifier, batch_size=4, epochs=3), SENTENCES)[1]


def test_the_prefix_outlasts_a_change_of_the_head(words):
    def make_other():
        return Custom(
            lambda self, x: self.head((self.table(x) * (x > 0)[..., None]).mean(1)),
            head=nn.Sequential(nn.Dropout(), nn.Linear(16, 5)),
            table=WordClassifier().words,
        )

    _, other = export(Torch(model=make_other, batch_size=7), SENTENCES)

    assert other.graphs.files.prefix == words.graphs.files.prefix
    assert b".py" not in words.graphs.files.prefix


def test_the_prefix_runs_once_per_example(words, monkeypatch):
    rows = Counter()
    run = Graph.run

    def count_rows(graph, outputs, inputs):
        rows[outputs[0]] += len(inputs["x"])
        return run(graph, outputs, inputs)

    monkeypatch.setattr(Graph, "run", count_rows)
    examples = draw_sentences(11, seed=1)
    words.evaluate(examples.x, examples.y)
    words.fine_tune(examples.x, examples.y)
    assert rows["encoded"] == 11

    words.predict(examples.x[:1])
    assert rows["encoded"] == 12


@pytest.mark.parametrize("token", [-1, 200])
def test_a_token_beyond_the_vocabulary_fails_the_computation(words, token):
    with pytest.raises(ComputationFailed):
        words.predict(np.full_like(SENTENCES.x, token))


@pytest.mark.parametrize("learner", [MLP(batch_size=4), Torch(model=lambda: nn.Linear(40, 3), batch_size=4)])
def test_one_example_does_not_compute_the_padding(learner):
    params, model = export(learner, NUMBERS)
    feeds = make_feeds(model.interface, params, NUMBERS.subset(np.arange(1)))
    feeds["x"][1:] = np.nan  # it would reach the output's other rows and, through its weight of 0, the loss

    results = run_graph(model.graphs.files.inference, {**feeds, **read_frozen(model)})
    assert np.isfinite(results["output"]).all()
    assert np.isfinite(results["loss"])


def read_frozen(model):
    frozen = model.graphs.files.frozen
    return {"frozen": np.frombuffer(frozen, "<f4")} if frozen else {}


@pytest.mark.parametrize("name", [*CASES, *RANDOM_CASES])
def test_every_supported_model_predicts_one_example(name):
    case = (CASES | RANDOM_CASES)[name]
    learner, examples = case.make_learner(), case.draw(1)
    params, model = export(learner, case.draw(2))

    np.testing.assert_allclose(model.predict(examples.x), learner.predict(params, examples.x), rtol=1e-3, atol=1e-4)
    loss = model.evaluate(examples.x, examples.y)["loss"]
    assert loss == pytest.approx(learner.evaluate(params, examples)["loss"], rel=1e-3, abs=1e-5, nan_ok=True)


def test_a_loss_that_needs_several_examples_still_predicts_one():
    case = with_loss(lambda output, target: (output[1] - target[0]).square().mean(), "values")
    learner, examples = case.make_learner(), case.draw(2)
    params, model = export(learner, examples)

    np.testing.assert_allclose(model.predict(examples.x[:1]), learner.predict(params, examples.x[:1]), atol=1e-5)


SCALED_LEARNERS = {
    "softmax": Softmax(batch_size=4),
    "linear": Linear(batch_size=4),
    "torch": Torch(model=lambda: classify(nn.Linear(40, 5), nn.Tanh()), batch_size=4),
    "encoder": Torch(model=ENCODERS["skip connection"][0], batch_size=4),
}


@pytest.mark.parametrize(("offset", "dtype"), [(30.0, "float32"), (1.7e9, "float64")])
@pytest.mark.parametrize("name", SCALED_LEARNERS)
def test_a_device_takes_raw_values(name, offset, dtype):
    learner = SCALED_LEARNERS[name]
    examples = Examples(NUMBERS.x, NUMBERS.y / 3) if name == "linear" else NUMBERS
    mean, deviation = offset + np.arange(40), np.linspace(1.0, 9.0, 40)
    params, model = export(learner, examples, recipe={"mean": mean.tolist(), "deviation": deviation.tolist()})

    assert (model.interface.x.dtype, model.interface.applies_scaling) == (dtype, True)
    assert_equal_to_learner(learner, params, model, examples, raw=examples.x * deviation + mean)


def test_a_model_from_sites_keeps_its_own_imputation_and_scaling():
    learner = Softmax(batch_size=4)
    scaling = Scaling(np.full(40, 0.5), np.full(40, 2.0), np.full(40, 0.7), has_gaps=np.ones(40))
    params = scaling.attach(learner.init(Key.root(0), NUMBERS) + 0.01 * np.arange(123))
    codebook = {f"column {index}": {} for index in range(40)}
    _, model = export(learner, NUMBERS, params, recipe={"columns": list(codebook), "reading": {"codebook": codebook}})

    assert_equal_to_learner(learner, params, model, Examples(np.where(NUMBERS.x > 1, np.nan, NUMBERS.x), NUMBERS.y))
