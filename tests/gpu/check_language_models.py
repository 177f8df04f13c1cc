"""LoRA on a tiny Llama with random weights, in the learners ``Torch`` and ``HuggingFace``."""

from functools import partial

import numpy as np
import pytest
import torch

import hansa as hs
from hansa.learners import DPSGDConfig, LoRA, Torch
from tests.gpu.device import IS_EMULATED, assert_repeats, assert_same_on_both
from tests.gpu.runs import DP_SGD_ROUNDS, simulate, summarize

TOKENS = np.random.default_rng(0).integers(3, 16, (12, 6))
SECURE_SUM = hs.clip(10.0) | hs.secure_sum()


@pytest.fixture(autouse=True)
def require_libraries():
    """Import them only in the processes that run these tests, because it takes many seconds."""
    pytest.importorskip("transformers")
    pytest.importorskip("peft")


def make_llama():
    from transformers import LlamaConfig, LlamaForCausalLM

    torch.manual_seed(0)
    sizes = {"hidden_size": 16, "intermediate_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2}
    return LlamaForCausalLM(LlamaConfig(vocab_size=16, pad_token_id=0, initializer_range=0.2, **sizes))


def train_lora(folder, device, lora, rounds=2, **settings):
    next_tokens = np.roll(TOKENS, -1, 1)
    data = hs.data.from_parties({f"p{party}": (TOKENS[party::3], next_tokens[party::3]) for party in range(3)})
    model = LoRA(base=f"hf:{folder}", rank=2, alpha=2, target_modules=("all-linear",), **lora)
    learner = Torch(model=model, optimizer=hs.SGD(0.1), batch_size=2, device=device, **settings)
    return summarize(simulate(hs.FedAvg(rounds=rounds, cohort=3), learner, data, aggregation=SECURE_SUM))


@pytest.mark.parametrize(
    ("lora", "settings"),
    [
        pytest.param({}, {}, id="plain"),
        pytest.param({"gradient_checkpointing": True}, {}, id="checkpointing", marks=pytest.mark.real_gpu),
        pytest.param(
            {}, {"dp_sgd": DPSGDConfig(1.0), "rounds": DP_SGD_ROUNDS}, id="dp_sgd", marks=pytest.mark.real_gpu
        ),
    ],
)
def test_lora(lora, settings, tmp_path):
    make_llama().save_pretrained(tmp_path)
    assert_same_on_both(lambda device: train_lora(tmp_path, device, lora, **settings))


@pytest.mark.real_gpu
def test_lora_on_a_bfloat16_base(tmp_path):
    make_llama().bfloat16().save_pretrained(tmp_path)
    assert_same_on_both(lambda device: train_lora(tmp_path, device, {}), tolerance=5e-3)


@pytest.mark.real_gpu
def test_lora_with_dropout_repeats(tmp_path):
    make_llama().save_pretrained(tmp_path)
    assert_repeats(lambda device: train_lora(tmp_path, device, {"dropout": 0.2}))


def make_adapted_llama():
    import peft

    return peft.get_peft_model(make_llama(), peft.LoraConfig(task_type="CAUSAL_LM", r=2))


def make_trainer(model, folder, first_row, use_cpu):
    from transformers import Trainer, TrainingArguments

    rows = [{"input_ids": row, "labels": row} for row in TOKENS[first_row : first_row + 4].tolist()]
    arguments = TrainingArguments(
        str(folder),
        num_train_epochs=1,
        per_device_train_batch_size=2,
        learning_rate=0.01,
        optim="adamw_torch",
        adam_epsilon=1e-3,  # so that Adam does not amplify the rounding errors of tiny gradients
        save_strategy="no",
        report_to=[],
        disable_tqdm=True,
        dataloader_pin_memory=not use_cpu,
        use_cpu=use_cpu,
    )
    return Trainer(model, arguments, train_dataset=rows, eval_dataset=rows)


def test_hugging_face_trains_on_the_device_that_its_trainer_selects(monkeypatch, tmp_path):
    import accelerate
    import transformers

    def compute(device):
        if IS_EMULATED:  # these libraries do not know it
            selected = property(lambda arguments: arguments._setup_devices and torch.device(device))
            monkeypatch.setattr(transformers.TrainingArguments, "device", selected)
            monkeypatch.setattr(accelerate.Accelerator, "device", torch.device(device))

        trainer = partial(make_trainer, use_cpu=IS_EMULATED or device == "cpu")
        learner = hs.learners.HuggingFace(model=make_adapted_llama, trainer=trainer)
        data = hs.data.local({f"p{party}": {"folder": tmp_path, "first_row": 4 * party} for party in range(2)})
        return summarize(simulate(hs.FedProx(rounds=2, cohort=2, mu=0.1), learner, data))

    assert_same_on_both(compute)
