"""LoRA: which parameters are trained and sent, and verification of the base model."""

from __future__ import annotations

import json
import shutil
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import numpy as np
import pytest

pytest.importorskip("torch")
import torch

import hansa as hs
from hansa.config.registry import importing_only
from hansa.core.examples import Examples
from hansa.core.learner import LocalWork
from hansa.core.rng import Key
from hansa.deployment.guard.policy import Policy
from hansa.deployment.wire.plan_summary import summary_of
from hansa.errors import ConfigError
from hansa.learners import Adam, DPSGDConfig, LoRA, Torch
from hansa.testing import laws

KEY = Key.root(1)
RNG = np.random.default_rng(0)
X = RNG.integers(3, 50, (24, 6))
CLASSES = Examples(X, X[:, 0] % 3)
NEXT = Examples(X, np.roll(X, -1, 1))
SIZES: dict[str, Any] = {"vocab_size": 50, "hidden_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2}
SIZES |= {"intermediate_size": 32, "max_position_embeddings": 16, "pad_token_id": 0}


@pytest.fixture(scope="module")
def bases(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    """Save small random transformers: the bidirectional ``bert`` and the causal ``llama``."""
    pytest.importorskip("peft")
    transformers: Any = pytest.importorskip("transformers")
    folder = tmp_path_factory.mktemp("bases")
    transformers.utils.logging.disable_progress_bar()
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(0)
        transformers.BertModel(transformers.BertConfig(**SIZES)).save_pretrained(folder / "bert")
        transformers.LlamaForCausalLM(transformers.LlamaConfig(**SIZES)).save_pretrained(folder / "llama")
    yield folder
    transformers.utils.logging.enable_progress_bar()


def make_learner(base: Path, **settings: Any) -> Torch:
    return Torch(model=LoRA(base=f"hf:{base}", rank=2, **settings), batch_size=5, optimizer=Adam(0.02))


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"base": "distilgpt2"}, "must be 'hf:'"),
        ({"base": "hf:"}, "must be 'hf:'"),
        ({"base": "hf:one", "freeze_a": True, "exchange_base_weights": True}, "mutually exclusive"),
        ({"rank": 0}, "rank must be an integer of at least 1"),
        ({"alpha": 0}, "alpha must be an integer of at least 1"),
        ({"classes": 1}, "at least 2, not 1"),
        ({"target_modules": "query"}, "LoRA.target_modules must be"),
    ],
)
def test_invalid_settings_are_rejected(settings: dict[str, Any], message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        LoRA(**{"base": "hf:distilgpt2", **settings})


def test_base_must_be_listed_in_policy() -> None:
    with importing_only(["hf:distilgpt2"]), pytest.raises(ConfigError, match="allowed_models does not allow 'hf:/etc'"):
        LoRA(base="hf:/etc")()
    with (
        importing_only(["hf:distilgpt2"]),
        pytest.raises(ConfigError, match="allowed_models does not allow 'hf:distilgpt2@refs/pr/1'"),
    ):
        LoRA(base="hf:distilgpt2@refs/pr/1")()  # anyone can open a pull request
    plan = hs.Plan(hs.FedAvg(rounds=1, cohort=2), Torch(model=LoRA(base="hf:/etc")))
    assert summary_of(plan).code == ("hf:/etc",)
    assert Policy(allowed_imports=("hf:/etc", "hf:*")).allowed_imports


@pytest.mark.slow
def test_only_adapters_and_the_new_head_are_trained(bases: Path) -> None:
    classifier, model = make_learner(bases / "bert", classes=3), make_learner(bases / "llama")
    half = make_learner(bases / "llama", freeze_a=True)
    names = classifier.init(KEY, CLASSES).layout.names
    assert all("lora_" in name or ".classifier." in name for name in names) and len(names) == 6
    assert all("lora_" in name for name in model.init(KEY, NEXT).layout.names)
    assert all("lora_B" in name for name in half.init(KEY, NEXT).layout.names)


@pytest.mark.slow
@pytest.mark.parametrize(("name", "data", "classes"), [("bert", CLASSES, 3), ("llama", NEXT, 0), ("llama", CLASSES, 3)])
def test_adapters_train_from_zero_and_match_merged_model(bases: Path, name: str, data: Examples, classes: int) -> None:
    lora_learner = make_learner(bases / name, classes=classes)
    start = lora_learner.init(KEY, data)
    trained = start + lora_learner.fit(start, data, LocalWork(epochs=4), KEY).delta.array
    assert lora_learner.evaluate(trained, data)["loss"] < lora_learner.evaluate(start, data)["loss"] - 0.01
    batched = lora_learner.fit_many(start, [data, data.subset(np.arange(7))], [LocalWork()] * 2, [KEY] * 2)
    assert np.array_equal(batched[0].delta.array, lora_learner.fit(start, data, LocalWork(), KEY).delta.array)
    tokens = torch.from_numpy(data.x)
    for params in (start, trained):
        adapted: Any = lora_learner.to_native(params)
        merged = adapted.model.merge_and_unload()
        with torch.no_grad():
            scores = merged(input_ids=tokens).logits.movedim(-1, 1).numpy()
        np.testing.assert_allclose(lora_learner.predict(params, data.x), scores, atol=1e-5)
    assert not any(values.any() for key, values in start.tensors().items() if "lora_B" in key)


def scale_weights(tensor: torch.Tensor) -> None:
    tensor.mul_(1.5)


def flip_one_bit(tensor: torch.Tensor) -> None:
    tensor.view(torch.int32)[0, 0] ^= 1


@pytest.mark.slow
@pytest.mark.parametrize("change", [scale_weights, flip_one_bit])
def test_mismatched_base_weights_are_rejected(
    bases: Path, tmp_path: Path, change: Callable[[torch.Tensor], None]
) -> None:
    import transformers

    other: Any = transformers.AutoModelForCausalLM.from_pretrained(bases / "llama")
    with torch.no_grad():
        change(other.model.layers[0].mlp.up_proj.weight)
    other.save_pretrained(tmp_path)
    params = make_learner(bases / "llama").init(KEY, NEXT)
    mismatched = make_learner(tmp_path)
    for call in (lambda: mismatched.fit(params, NEXT, LocalWork(), KEY), lambda: mismatched.evaluate(params, NEXT)):
        with pytest.raises(ConfigError, match="frozen parameter mismatch"):
            call()


@pytest.mark.slow
def test_base_config_is_verified_and_cannot_load_other_code_or_weights(bases: Path, tmp_path: Path) -> None:
    def copy_with_changes(name: str, file: str, **changes: object) -> Torch:
        folder = shutil.copytree(bases / "llama", tmp_path / name)
        content = json.loads((folder / file).read_text()) if (folder / file).exists() else {}
        (folder / file).write_text(json.dumps(content | changes))
        return make_learner(folder)

    params = make_learner(bases / "llama").init(KEY, NEXT)
    with pytest.raises(ConfigError, match="frozen parameter mismatch"):
        copy_with_changes("other", "config.json", rms_norm_eps=0.1).evaluate(params, NEXT)
    copy_with_changes("program", "config.json", attn_implementation="untrusted/kernel").init(KEY, NEXT)
    with pytest.raises(ConfigError, match="adapter checkpoint"):
        copy_with_changes("adapters", "adapter_config.json", base_model_name_or_path="/etc").init(KEY, NEXT)
    pickled = copy_with_changes("pickled", "config.json")
    (tmp_path / "pickled/model.safetensors").rename(tmp_path / "pickled/pytorch_model.bin")
    with pytest.raises(ConfigError, match="no safetensors weights"):
        pickled.init(KEY, NEXT)


@pytest.mark.slow
def test_invalid_base_raises_one_line_error(bases: Path, tmp_path: Path) -> None:
    for model, message in (
        (make_learner(tmp_path), "cannot be loaded"),
        (make_learner(bases / "bert"), "is bidirectional"),
        (make_learner(bases / "llama", target_modules=("nothing",)), "LoRA.target_modules do not match"),
    ):
        with pytest.raises(ConfigError, match=message) as raised:
            model.init(KEY, NEXT)
        assert "\n" not in str(raised.value)


@pytest.mark.slow
def test_padding_does_not_change_predictions(bases: Path) -> None:
    short, long = X[:, :4], np.concatenate([X[:, :4], np.zeros((24, 3), np.int64)], 1)
    for name in ("bert", "llama"):
        lora_learner = make_learner(bases / name, classes=3)
        params = lora_learner.init(KEY, CLASSES)
        np.testing.assert_allclose(lora_learner.predict(params, short), lora_learner.predict(params, long), atol=1e-6)
        assert np.isfinite(lora_learner.predict(params, np.zeros((2, 6), np.int64))).all()


def assert_saved_adapters_load_in_peft(run: Any, base: Path, folder: Path) -> None:
    import peft
    import transformers

    run.model().model.save_pretrained(folder)
    plain: Any = transformers.AutoModelForSequenceClassification.from_pretrained(base, num_labels=3)
    loaded: Any = peft.PeftModel.from_pretrained(plain, folder).eval()
    with torch.no_grad():
        scores = loaded(input_ids=torch.from_numpy(X)).logits.numpy()
    np.testing.assert_allclose(make_learner(base, classes=3).predict(run.params, X), scores, atol=1e-5)


@pytest.mark.slow
def test_adapters_work_with_secure_aggregation_and_dp(bases: Path, tmp_path: Path) -> None:
    data = hs.data.arrays(CLASSES.x, CLASSES.y).partition(hs.data.IID(), parties=3)
    protocol, secure_aggregation = hs.FedAvg(rounds=1, cohort=3), hs.clip(1.0) | hs.secure_sum()
    run = laws.runs_over_a_network(hs.Plan(protocol, make_learner(bases / "bert", classes=3), secure_aggregation), data)
    traffic = run.traffic["TrainTask"]
    assert run.params is not None
    assert traffic.nbytes / traffic.messages < (bases / "bert/model.safetensors").stat().st_size / 4
    assert_saved_adapters_load_in_peft(run, bases / "bert", tmp_path)
    noisy = hs.Plan(
        protocol, make_learner(bases / "bert", classes=3), secure_aggregation | hs.gaussian(noise_multiplier=1.0)
    )
    noisy_params = hs.simulate(noisy, data).params
    assert noisy_params is not None and not noisy_params.equals(run.params)


@pytest.mark.slow
@pytest.mark.filterwarnings("error:.*fan_in_fan_out")
def test_gpt2_runs_on_padded_rows_without_warnings(
    bases: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    import transformers

    config = transformers.GPT2Config(
        vocab_size=50, n_embd=16, n_layer=1, n_head=2, n_positions=16, bos_token_id=0, eos_token_id=0
    )
    base: Any = transformers.GPT2LMHeadModel(config).eval()
    base.save_pretrained(tmp_path)
    padded = torch.tensor([[7, 8, 9, 0, 0], [3, 4, 5, 6, 7]])
    expected = base(input_ids=padded).logits.movedim(-1, 1)

    # transformers logs each warning once per process, so an earlier test could hide this one from the log.
    logged: list[str] = []
    monkeypatch.setattr(transformers.modeling_utils.logger, "warning_once", logged.append)
    logits = LoRA(base=f"hf:{tmp_path}", rank=2)().eval()(padded)

    assert logged == []
    torch.testing.assert_close(logits, expected)
    LoRA(base=f"hf:{bases / 'llama'}", rank=2)()  # linear layers are not transposed


@pytest.mark.slow
def test_folding_protocols_work_and_need_linear_layers(bases: Path, tmp_path: Path) -> None:
    import transformers

    data = hs.data.arrays(CLASSES.x, CLASSES.y).partition(hs.data.IID(), parties=2)
    lora_learner = make_learner(bases / "bert", classes=3, exchange_base_weights=True)
    base: Any = transformers.BertModel.from_pretrained(bases / "bert")
    for protocol in (hs.FedExLoRA(rounds=1, cohort=2), hs.FLoRA(rounds=1, cohort=2, ranks={"client-0": 1})):
        run = laws.runs_over_a_network(hs.Plan(protocol, lora_learner, hs.powersgd(4) | hs.mean()), data)
        assert run.params is not None
        (name,) = (name for name in run.params.layout.names if name.endswith("query.base_layer.weight"))
        change = run.params[name] - base.encoder.layer[0].attention.self.query.weight.detach().numpy()
        assert 0 < np.abs(change).max() < 1
        model: Any = run.model()
        with pytest.raises(ConfigError, match="adapters alone are incomplete"):
            model.model.save_pretrained(tmp_path / "adapters")
        model.model.merge_and_unload().save_pretrained(tmp_path / "whole")
        loaded: Any = transformers.AutoModelForSequenceClassification.from_pretrained(tmp_path / "whole")
        with torch.no_grad():
            scores = loaded.eval()(input_ids=torch.from_numpy(X)).logits.numpy()
        np.testing.assert_allclose(lora_learner.predict(run.params, X), scores, atol=1e-5)
    small = make_learner(bases / "bert", classes=3)
    laws.runs_over_a_network(hs.Plan(hs.HetLoRA(rounds=1, cohort=2, ranks={"client-0": 1}), small), data)
    config = transformers.GPT2Config(
        vocab_size=50, n_embd=16, n_layer=1, n_head=2, n_positions=16, bos_token_id=0, eos_token_id=0
    )
    transformers.GPT2LMHeadModel(config).save_pretrained(tmp_path)
    with pytest.raises(ConfigError, match="has a Conv1D at"):
        make_learner(tmp_path, exchange_base_weights=True).init(KEY, NEXT)


@pytest.mark.slow
def test_dp_sgd_trains_adapters(bases: Path) -> None:
    private = DPSGDConfig(noise_multiplier=1.0)
    lora_learner = Torch(model=LoRA(base=f"hf:{bases / 'llama'}", rank=2), batch_size=5, dp_sgd=private)
    params = lora_learner.init(KEY, NEXT)
    assert lora_learner.fit(params, NEXT, LocalWork(), Key.of_secret(bytes(32))).delta.array.any()
