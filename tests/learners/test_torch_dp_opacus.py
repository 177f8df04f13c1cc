"""DP-SGD on the models and losses that people train with Opacus, with Opacus as the second implementation."""

from __future__ import annotations

import copy

import numpy as np
import pytest
import torch
import torch.nn.functional as F
from torch import nn

import hansa as hs
from hansa.core.examples import Examples
from hansa.core.learner import LocalWork
from hansa.core.rng import Key
from hansa.learners import SGD, Adam, DPSGDConfig, LoRA, Torch
from hansa.privacy import PrivacyBudget

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore:Full backward hook is firing")]

SECRET = Key.of_secret(bytes(range(32)))
RNG = np.random.default_rng(0)
N = 10
VECTORS = RNG.normal(size=(N, 6)).astype(np.float32)
TOKENS = RNG.integers(1, 12, (N, 5))
LABELS = np.arange(N) % 3
PADDED = np.where(np.arange(5) < np.arange(N)[:, None] % 6, np.roll(TOKENS, -1, 1), -100)  # 0 to 5 labels
WEIGHTS = torch.tensor([0.2, 1.0, 4.0])


@pytest.fixture(scope="module")
def opacus():
    return pytest.importorskip("opacus")


def mlp(outputs=3):
    return nn.Sequential(nn.Linear(6, 5), nn.LayerNorm(5), nn.Tanh(), nn.Linear(5, outputs))


def cnn():
    return nn.Sequential(
        nn.Unflatten(1, (1, 2, 3)), nn.Conv2d(1, 4, 2, padding=1), nn.GroupNorm(2, 4), nn.ReLU(), nn.MaxPool2d(2),
        nn.Flatten(), nn.Linear(8, 3),
    )  # fmt: skip


class Squeezes(nn.Sequential):
    def forward(self, x):
        return super().forward(x).squeeze()


class Text(nn.Module):
    """Classify a text, or with ``next_token`` predict each next token."""

    def __init__(self, recurrent=None, next_token=False, **embedding):
        super().__init__()
        self.words, self.next_token = nn.Embedding(12, 4, **embedding), next_token
        self.recurrent = recurrent and recurrent(4, 4, num_layers=2, batch_first=True)
        self.head = nn.Linear(4, 12 if next_token else 3)

    def forward(self, tokens):
        states = self.words(tokens)
        if self.recurrent:
            states = self.recurrent(states)[0]
        if self.next_token:
            return self.head(states).movedim(-1, 1)
        return self.head(states.transpose(0, 1).mean(0).reshape(len(tokens), -1))


def cross_entropy(output, y, **settings):
    return F.cross_entropy(output, y, reduction="none", **settings)


def token_mean(output, y, **settings):
    return cross_entropy(output, y, **settings).sum(1) / (y != settings.get("ignore_index", -100)).sum(1).clamp(min=1)


def focal(output, y):
    losses = cross_entropy(output, y)
    return (1 - (-losses).exp()) ** 2 * losses


def assert_matches_opacus(opacus, learner, data, module, example_losses, engines=("auto", "sequential"), start=None):
    """Compare the sums of clipped gradients, with a clip norm that clips half of the examples."""
    wrapped = opacus.GradSampleModule(module.train(), loss_reduction="sum", strict=False)
    example_losses(wrapped(torch.from_numpy(data.x)), torch.from_numpy(data.y)).sum().backward()
    trained = {name: parameter for name, parameter in module.named_parameters() if parameter.requires_grad}
    bound = float(torch.cat([p.grad_sample.flatten(1) for p in trained.values()], 1).norm(dim=1).median())
    optimizer = opacus.optimizers.DPOptimizer(
        torch.optim.SGD(trained.values(), lr=1), noise_multiplier=0, max_grad_norm=bound, expected_batch_size=len(data)
    )
    optimizer.pre_step()
    expected = {name: parameter.grad.numpy() for name, parameter in trained.items()}
    for engine in engines:
        private = Torch(**learner, optimizer=SGD(1.0), engine=engine, dp_sgd=DPSGDConfig(1e-9, bound))
        params = start or private.init(Key.root(0), data)
        delta = params.layout.views(private.fit(params, data, LocalWork(), SECRET).delta.array)
        assert delta.keys() == expected.keys()
        for name, value in delta.items():
            np.testing.assert_allclose(-value, expected[name], atol=1e-4 * bound, err_msg=f"{engine}: {name}")


CASES = {
    "mlp": (mlp, VECTORS, LABELS, "cross_entropy", cross_entropy),
    "cnn": (cnn, VECTORS, LABELS, "cross_entropy", cross_entropy),
    "embedding": (Text, TOKENS, LABELS, "cross_entropy", cross_entropy),
    "sparse embedding": (lambda: Text(sparse=True), TOKENS, LABELS, "cross_entropy", cross_entropy),
    "padded labels": (lambda: Text(next_token=True), TOKENS, PADDED, "cross_entropy", token_mean),
    "own ignore_index": (
        lambda: Text(next_token=True), TOKENS, PADDED.clip(0), nn.CrossEntropyLoss(ignore_index=0, label_smoothing=0.1),
        lambda output, y: token_mean(output, y, ignore_index=0, label_smoothing=0.1),
    ),
    "summed tokens": (lambda: Text(next_token=True), TOKENS, PADDED, nn.CrossEntropyLoss(reduction="sum"), cross_entropy),
    "class weights": (
        mlp, VECTORS, LABELS, nn.CrossEntropyLoss(WEIGHTS), lambda output, y: cross_entropy(output, y, weight=WEIGHTS),
    ),
    "class weights in own loss": (
        mlp, VECTORS, LABELS, lambda output, y: F.nll_loss(output.log_softmax(1), y, WEIGHTS),
        lambda output, y: cross_entropy(output, y, weight=WEIGHTS),
    ),
    "focal loss": (mlp, VECTORS, LABELS, lambda output, y: focal(output, y).mean(), focal),
    "squeezed output": (
        lambda: Squeezes(*mlp(1)), VECTORS, VECTORS[:, 0], "mse", lambda output, y: (output - y).square(),
    ),
}  # fmt: skip


@pytest.mark.parametrize("case", CASES)
def test_clipped_gradients_match_opacus(opacus, case):
    model, x, y, loss, example_losses = CASES[case]
    torch.manual_seed(0)
    module = model()
    reference = copy.deepcopy(module)
    if isinstance(reference, Text):
        reference.words.sparse = False
    assert_matches_opacus(opacus, {"model": module, "loss": loss}, Examples(x, y), reference, example_losses)


@pytest.mark.parametrize("layer", ["RNN", "GRU", "LSTM"])
def test_recurrent_layers_match_opacus_replacements(opacus, layer):
    torch.manual_seed(0)
    module, reference = Text(getattr(nn, layer)), Text(getattr(opacus.layers, f"DP{layer}"))
    for name, parameter in reference.named_parameters():
        parameter.data.copy_(module.get_parameter(name))
    assert_matches_opacus(opacus, {"model": module}, Examples(TOKENS, LABELS), reference, cross_entropy)


@pytest.fixture(scope="module", params=["gpt2", "llama", "bert"])
def lora(request, tmp_path_factory):
    """Return LoRA on a tiny random transformer without dropout, its examples and their losses."""
    pytest.importorskip("peft")
    transformers = pytest.importorskip("transformers")
    sizes = {"vocab_size": 12, "hidden_size": 8, "num_hidden_layers": 1, "num_attention_heads": 2}
    sizes |= {
        "intermediate_size": 8,
        "max_position_embeddings": 8,
        "pad_token_id": 0,
        "bos_token_id": 0,
        "eos_token_id": 0,
    }
    config = transformers.AutoConfig.for_model(request.param, **sizes, initializer_range=0.5)
    config.update({name: 0.0 for name in vars(config) if "drop" in name})
    folder = tmp_path_factory.mktemp(request.param)
    torch.manual_seed(0)
    if request.param == "bert":
        transformers.BertModel(config).save_pretrained(folder)
        tokens = np.where(PADDED < 0, 0, TOKENS)
        return LoRA(base=f"hf:{folder}", rank=2, classes=3), Examples(tokens, LABELS), cross_entropy
    transformers.AutoModelForCausalLM.from_config(config).save_pretrained(folder)
    return LoRA(base=f"hf:{folder}", rank=2), Examples(TOKENS, PADDED), token_mean


def test_lora_matches_opacus(opacus, lora):
    model, data, example_losses = lora
    plain = Torch(model=model)
    start = plain.init(Key.root(0), data)
    start = type(start)(start.flat + RNG.normal(0, 0.1, start.size).astype(np.float32), start.layout)  # B starts at 0
    assert_matches_opacus(opacus, {"model": model}, data, plain.to_native(start), example_losses, start=start)


def test_lora_run_survives_empty_batches(lora):
    model, data, _ = lora
    learner = Torch(model=model, batch_size=1, optimizer=Adam(0.01), dp_sgd=DPSGDConfig(1.0))
    parties = hs.data.from_parties(dict.fromkeys("ab", (data.x, data.y)), test=0.0)
    run = hs.simulate(hs.Plan(hs.FedAvg(rounds=1, cohort=2), learner), parties, seed=0, progress=False)
    assert run.status == "completed" and not run.failures
    assert np.isfinite(run.params.flat).all()


@pytest.mark.parametrize("engine", ["auto", "sequential"])
@pytest.mark.parametrize("model", [lambda: Text(nn.GRU), Text, lambda: Text(sparse=True)])
def test_empty_batch_is_a_step_of_noise_alone(model, engine, monkeypatch):
    monkeypatch.setattr("hansa.privacy.dp_sgd.PrivateSteps.batch", lambda *_, rows: np.arange(0))
    learner = Torch(model=model, optimizer=SGD(1.0), batch_size=2, steps=1, engine=engine, dp_sgd=DPSGDConfig(3.0))
    start = learner.init(Key.root(0), data := Examples(TOKENS, LABELS))
    assert learner.fit(start, data, LocalWork(), SECRET).delta.array.std() == pytest.approx(3.0 / 2, rel=0.3)


@pytest.mark.parametrize(("examples", "batch_size", "rounds", "epsilon"), [(200, 20, 3, 2.0), (90, 4, 2, 6.0)])
def test_epsilon_matches_opacus(opacus, examples, batch_size, rounds, epsilon):
    x = RNG.normal(size=(examples, 6)).astype(np.float32)
    learner, privacy = (
        Torch(model=mlp, batch_size=batch_size),
        PrivacyBudget(epsilon=epsilon, delta=1e-5, unit="example"),
    )
    plan = hs.Plan(hs.FedAvg(rounds=rounds, cohort=1), learner, privacy=privacy)
    data = hs.data.from_parties({"clinic": (x, np.arange(examples) % 3)}, test=0.0)
    run = hs.simulate(plan, data, seed=0, progress=False)
    accountant = opacus.accountants.PRVAccountant()
    steps = rounds * -(-examples // batch_size)
    accountant.history = [(run.plan.learner.privacy_event(examples).multiplier, batch_size / examples, steps)]
    upper = accountant.get_epsilon(1e-5, eps_error=0.01)  # at most 2 * eps_error above the true value
    assert upper - 0.02 <= run.metrics["epsilon"] <= epsilon
    assert run.metrics["epsilon"] == pytest.approx(upper, rel=0.02)
