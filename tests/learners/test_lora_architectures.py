"""LoRA on current architectures, dtypes and quantized bases, against peft and transformers."""

import numpy as np
import pytest

pytest.importorskip("torch")
pytest.importorskip("peft")
import peft
import torch
import transformers

from hansa.errors import ConfigError
from hansa.learners import DPSGDConfig, LoRA
from tests.learners.transformer_bases import TOKENS, make_base, train

pytestmark = pytest.mark.slow


def compute_logits(model):
    with torch.no_grad():
        return model.eval()(input_ids=torch.from_numpy(TOKENS)).logits.float().movedim(-1, 1).numpy()


@pytest.mark.parametrize(
    ("name", "classes"),
    [
        *[(name, 0) for name in ("llama", "qwen", "phi", "gemma")],
        *[(name, 3) for name in ("llama", "gemma", "bert_mlm", "distilbert", "modernbert", "roberta")],
        ("bert_classifier", 3),
        ("roberta_classifier", 2),
        ("roberta_classifier", 3),
    ],
)
def test_default_targets_train_and_export_with_equal_outputs(name, classes, tmp_path):
    make_base(name).save_pretrained(tmp_path / "base")
    run = train(LoRA(base=f"hf:{tmp_path / 'base'}", classes=classes, rank=2, freeze_a=name == "qwen"), classes)
    assert all(
        value.any() for key, value in run.params.tensors().items() if "lora_B" in key
    )  # none is in a dead branch
    assert all(".lora_" in key or ".modules_to_save." in key for key in run.params.layout.names)
    expected = run.plan.learner.predict(run.params, TOKENS)
    task, settings = ("SequenceClassification", {"num_labels": classes}) if classes else ("CausalLM", {})
    settings |= {"ignore_mismatched_sizes": True} if name.endswith("classifier") else {}
    adapted = getattr(peft, f"AutoPeftModelFor{task}").from_pretrained(run.save_pretrained(tmp_path / "a"), **settings)
    adapted.config.get_text_config().pad_token_id = 0
    np.testing.assert_allclose(compute_logits(adapted), expected, atol=1e-5)
    merged = getattr(transformers, f"AutoModelFor{task}").from_pretrained(
        run.save_pretrained(tmp_path / "m", merge=True)
    )
    np.testing.assert_allclose(compute_logits(merged), expected, atol=1e-4)


@pytest.mark.parametrize("name", ["bert_classifier", "roberta_classifier"])
def test_head_with_the_same_classes_starts_at_its_pretrained_values(name, tmp_path):
    base = make_base(name)
    base.save_pretrained(tmp_path)
    module = LoRA(base=f"hf:{tmp_path}", classes=2)()
    np.testing.assert_allclose(compute_logits(module.model), compute_logits(base), atol=1e-6)
    assert any(p.requires_grad for key, p in module.named_parameters() if "classifier" in key)


def test_bidirectional_base_needs_classes(tmp_path):
    make_base("distilbert").save_pretrained(tmp_path)
    with pytest.raises(ConfigError, match=r"set LoRA\.classes"):
        LoRA(base=f"hf:{tmp_path}")()


def test_weights_that_contradict_the_config_are_rejected(tmp_path):
    base = make_base("llama")
    base.save_pretrained(tmp_path)
    base.config.intermediate_size = 32
    base.config.save_pretrained(tmp_path)
    with pytest.raises(ConfigError, match="is missing or has another shape"):
        LoRA(base=f"hf:{tmp_path}")()


def test_dropout_acts_and_checkpointing_changes_nothing(tmp_path):
    for folder, p in (("plain", 0.0), ("dropout", 0.5)):
        make_base("bert", hidden_dropout_prob=p, attention_probs_dropout_prob=p).save_pretrained(tmp_path / folder)

    def fit(folder, **settings):
        return train(LoRA(base=f"hf:{tmp_path / folder}", classes=3, **settings), 3).params.flat

    plain, dropped = fit("plain"), fit("dropout")
    assert np.abs(dropped - plain).max() > 1e-3
    assert np.abs(fit("plain", dropout=0.5) - plain).max() > 1e-3
    np.testing.assert_allclose(fit("dropout", gradient_checkpointing=True), dropped, atol=1e-6)
    module, calls = LoRA(base=f"hf:{tmp_path / 'plain'}", classes=3, gradient_checkpointing=True)(), []
    module.model.get_base_model().bert.encoder.layer[0].intermediate.register_forward_pre_hook(
        lambda *_: calls.append(1)
    )
    module(torch.from_numpy(TOKENS)).sum().backward()
    assert len(calls) == 2


@pytest.mark.parametrize("private", [None, DPSGDConfig(noise_multiplier=1.0)], ids=["plain", "dp"])
@pytest.mark.parametrize(("name", "classes"), [("llama", 0), ("distilbert", 3)])
def test_base_keeps_its_dtype_and_adapters_are_float32(name, classes, private, tmp_path):
    make_base(name).to(torch.bfloat16).save_pretrained(tmp_path)
    run = train(
        LoRA(base=f"hf:{tmp_path}", classes=classes, gradient_checkpointing=not classes), classes, dp_sgd=private
    )
    dtypes = {(p.requires_grad, p.dtype) for p in run.model().parameters()}
    assert dtypes == {(True, torch.float32), (False, torch.bfloat16)}
    assert all(value.any() for key, value in run.params.tensors().items() if "lora_B" in key)
    assert {p.dtype for p in LoRA(base=f"hf:{tmp_path}", classes=classes, dtype="float32")().parameters()} == {
        torch.float32
    }


@pytest.mark.filterwarnings("ignore:MatMul8bitLt")
@pytest.mark.parametrize(("bits", "name", "classes"), [(8, "llama", 0), (4, "llama", 0), (4, "distilbert", 3)])
def test_quantized_base_trains(bits, name, classes, tmp_path):
    pytest.importorskip("bitsandbytes")
    make_base(name).save_pretrained(tmp_path / "base")
    settings = {"base": f"hf:{tmp_path / 'base'}", "classes": classes}
    run, exact = train(LoRA(**settings, quantized=bits), classes), train(LoRA(**settings), classes)
    assert any(p.dtype in (torch.int8, torch.uint8) for p in run.model().parameters())
    assert all(value.any() for key, value in run.params.tensors().items() if "lora_B" in key)
    assert run.metrics["train_loss"] == pytest.approx(exact.metrics["train_loss"], abs=0.05)
    logits = run.plan.learner.predict(run.params, TOKENS)
    np.testing.assert_allclose(compute_logits(run.model().model), logits, atol=1e-5)
    merged = run.save_pretrained(tmp_path / "merged", merge=True)
    kind = transformers.AutoModelForSequenceClassification if classes else transformers.AutoModelForCausalLM
    np.testing.assert_allclose(
        compute_logits(kind.from_pretrained(merged)), exact.plan.learner.predict(run.params, TOKENS), atol=1e-4
    )
