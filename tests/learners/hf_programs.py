"""Tiny Hugging Face and TRL training programs for the tests, with random models."""

import tempfile

import datasets
import numpy as np
import peft
import tokenizers
import torch
import transformers
import trl

WORDS = ["[PAD]", "[EOS]", "[UNK]", *"abcdefghijklm"]


def make_tokenizer():
    tokenizer = tokenizers.Tokenizer(tokenizers.models.WordLevel({word: i for i, word in enumerate(WORDS)}, "[UNK]"))
    tokenizer.pre_tokenizer = tokenizers.pre_tokenizers.Whitespace()
    return transformers.PreTrainedTokenizerFast(
        tokenizer_object=tokenizer, pad_token="[PAD]", eos_token="[EOS]", unk_token="[UNK]"
    )


def make_texts(rows, seed=0):
    rng = np.random.default_rng(seed)
    return [" ".join(rng.choice(WORDS[3:], rng.integers(3, 7))) + " " for _ in range(rows)]


def make_llama(seed=0):
    torch.manual_seed(seed)
    sizes = {"hidden_size": 16, "intermediate_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2}
    tokens = {"vocab_size": len(WORDS), "pad_token_id": 0, "eos_token_id": 1, "bos_token_id": None}
    config = transformers.LlamaConfig(**sizes, **tokens, attention_dropout=0.1, initializer_range=0.3)
    return transformers.LlamaForCausalLM(config)


def add_adapters(base):
    torch.manual_seed(0)
    return peft.get_peft_model(base, peft.LoraConfig(task_type="CAUSAL_LM", r=2, lora_dropout=0.1))


def make_lora():
    return add_adapters(make_llama())


def make_bfloat16_lora():
    return add_adapters(make_llama().bfloat16())


def make_qlora():
    with tempfile.TemporaryDirectory() as folder:
        make_llama().save_pretrained(folder)
        quantization = transformers.BitsAndBytesConfig(load_in_8bit=True)
        return add_adapters(transformers.AutoModelForCausalLM.from_pretrained(folder, quantization_config=quantization))


def make_t5():
    torch.manual_seed(0)
    sizes = {"d_model": 8, "d_kv": 4, "d_ff": 8, "num_layers": 1, "num_heads": 2, "vocab_size": len(WORDS)}
    return transformers.T5ForConditionalGeneration(transformers.T5Config(**sizes, decoder_start_token_id=0))


def make_arguments(kind, folder, **settings):
    defaults = {
        "num_train_epochs": 1, "learning_rate": 0.01, "warmup_steps": 2, "per_device_train_batch_size": 2,
        "gradient_accumulation_steps": 2, "save_strategy": "no", "report_to": [], "disable_tqdm": True, "use_cpu": True,
        "bf16": False, "adam_epsilon": 1e-4,  # so that Adam does not amplify rounding errors of tiny gradients
    }  # fmt: skip
    return kind(str(folder), **defaults | settings)


def make_trainer(model, folder, rows=10, own_optimizer=False, **settings):
    tokenizer = make_tokenizer()
    optimizer = torch.optim.SGD(model.parameters(), 0.1, momentum=0.9) if own_optimizer else None
    return transformers.Trainer(
        model,
        make_arguments(transformers.TrainingArguments, folder, **settings),
        transformers.DataCollatorForLanguageModeling(tokenizer, mlm=False),
        train_dataset=[tokenizer(text) for text in make_texts(rows)],
        eval_dataset=[tokenizer(text) for text in make_texts(3, seed=1)],
        compute_metrics=lambda prediction: {"top_logit": float(prediction.predictions.max())},
        optimizers=(optimizer, optimizer and torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.8)),
    )


def make_peft_config(lora):
    return None if lora is None else peft.LoraConfig(task_type="CAUSAL_LM", **{"r": 2, "lora_dropout": 0.1} | lora)


def make_sft_trainer(model, folder, rows=10, lora=None, **settings):
    data = datasets.Dataset.from_dict({"text": make_texts(rows)})
    return trl.SFTTrainer(
        model, make_arguments(trl.SFTConfig, folder, **settings), train_dataset=data, eval_dataset=data,
        processing_class=make_tokenizer(), peft_config=make_peft_config(lora),
    )  # fmt: skip


def make_dpo_trainer(model, folder, rows=10, lora=None, **settings):
    columns = {name: make_texts(rows, seed) for seed, name in enumerate(("prompt", "chosen", "rejected"))}
    data = datasets.Dataset.from_dict(columns)
    return trl.DPOTrainer(
        model, args=make_arguments(trl.DPOConfig, folder, **settings), train_dataset=data, eval_dataset=data,
        processing_class=make_tokenizer(), peft_config=make_peft_config(lora),
    )  # fmt: skip


def make_seq2seq_trainer(model, folder, rows=10, **settings):
    tokenizer = make_tokenizer()
    data = [{"input_ids": (ids := tokenizer(text)["input_ids"]), "labels": ids[::-1]} for text in make_texts(rows)]
    return transformers.Seq2SeqTrainer(
        model,
        make_arguments(
            transformers.Seq2SeqTrainingArguments,
            folder,
            predict_with_generate=True,
            generation_max_length=4,
            **settings,
        ),
        transformers.DataCollatorForSeq2Seq(tokenizer, model),
        train_dataset=data,
        eval_dataset=data,
        compute_metrics=lambda prediction: {"length": float((prediction.predictions > 0).sum())},
    )


def make_resizing_trainer(model, folder):
    model.resize_token_embeddings(32, mean_resizing=False)
    return make_trainer(add_adapters(model), folder)
