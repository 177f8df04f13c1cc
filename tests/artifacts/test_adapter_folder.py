"""A script's exported adapter, against what ``peft`` saves at a site."""

import dataclasses
import json
import sys

import numpy as np
import pytest

import hansa as hs
from hansa import client
from hansa.artifacts import adapter_folder
from hansa.client.description import Description
from hansa.core.params import Params
from hansa.errors import ConfigError, HansaError
from tests.artifacts.adapters import assert_same_adapter
from tests.learners.script.in_thread import simulate_script

pytestmark = pytest.mark.skipif(sys.platform == "win32", reason="scripts need POSIX")
ROUNDS = hs.FedAvg(rounds=2, cohort=1)
TOKENS = [[1, 2, 3, 4], [5, 6, 7, 8]]


def make_base():
    import torch
    from transformers import LlamaConfig, LlamaForCausalLM

    torch.manual_seed(0)
    sizes = {"hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 1, "num_attention_heads": 2}
    return LlamaForCausalLM(LlamaConfig(vocab_size=16, **sizes))


def make_config(**settings):
    from peft import LoraConfig

    defaults = {"r": 2, "lora_alpha": 24, "task_type": "CAUSAL_LM", "target_modules": ["v_proj", "q_proj"]}
    return LoraConfig(**defaults | settings)


def adapt(name="default", **settings):
    from peft import get_peft_model

    return get_peft_model(make_base(), make_config(**settings), adapter_name=name)


def adapt_in_wrapper():
    import torch

    return torch.nn.ModuleDict({"policy": adapt()})


def adapt_in_place():
    model = make_base()
    model.add_adapter(make_config())
    return model


def adapt_with_frozen_reference():
    model = adapt()
    model.add_adapter("ref", make_config(lora_alpha=2))
    return model


def adapt_with_frozen_a():
    model = adapt()
    for name, parameter in model.named_parameters():
        parameter.requires_grad &= "lora_A" not in name
    return model


def adapt_with_trained_embeddings():
    model = adapt(target_modules=["q_proj", "embed_tokens", "lm_head"])
    model.get_input_embeddings().requires_grad_()
    model.get_output_embeddings().requires_grad_()
    return model


def adapt_with_buffers():
    import torch
    from peft import get_peft_model

    base = make_base()
    base.model.norm.register_buffer("order", torch.tensor([70_000, -3]))
    return get_peft_model(base, make_config(modules_to_save=["model.norm"]))


def find_transformer(model):
    return getattr(model, "policy", model)


def train_in_loop(model):
    import torch

    optimizer = torch.optim.Adam([parameter for parameter in model.parameters() if parameter.requires_grad], lr=0.05)
    for _ in client.rounds(model):
        optimizer.zero_grad()
        find_transformer(model)(torch.tensor(TOKENS), labels=torch.tensor(TOKENS)).loss.backward()
        optimizer.step()
        client.send(model, examples=2)


def train_with_trainer(model, folder):
    from transformers import Trainer, TrainingArguments

    settings = TrainingArguments(
        folder, max_steps=2, learning_rate=0.05, use_cpu=True, report_to=[], save_strategy="no"
    )
    trainer = Trainer(model, settings, train_dataset=[{"input_ids": row, "labels": row} for row in TOKENS])
    client.patch(trainer)
    trainer.train()


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:Setting `save_embedding_layers`")
@pytest.mark.parametrize(
    ("factory", "subfolder", "uses_trainer"),
    [
        pytest.param(adapt, "", False, id="loop"),
        pytest.param(lambda: adapt("notes", modules_to_save=["lm_head", "norm"]), "notes", True, id="trainer"),
        pytest.param(lambda: adapt("layers", modules_to_save=["lm_head"]), "layers", False, id="ambiguous-name"),
        pytest.param(lambda: adapt(use_dora=True, rank_pattern={"v_proj": 4}), "", False, id="dora"),
        pytest.param(lambda: adapt(trainable_token_indices=[1, 5]), "", False, id="tokens"),
        pytest.param(adapt_in_wrapper, "", False, id="wrapper"),
        pytest.param(adapt_in_place, "", False, id="add_adapter"),
        pytest.param(adapt_with_frozen_reference, "", False, id="reference"),
        pytest.param(adapt_with_frozen_a, "", False, id="frozen-a"),
        pytest.param(adapt_with_trained_embeddings, "", False, id="embeddings"),
    ],
)
def test_export_equals_the_adapter_that_a_site_saves(tmp_path, factory, subfolder, uses_trainer):
    import torch
    from peft import PeftModel

    model = factory()

    def script(party):
        train_with_trainer(model, tmp_path / "out") if uses_trainer else train_in_loop(model)

    run = simulate_script(script, ROUNDS, factory, tmp_path).raise_if_failed()
    exported = run.save_pretrained(tmp_path / "exported")
    transformer = find_transformer(model).eval()
    transformer.save_pretrained(tmp_path / "saved")
    assert_same_adapter(exported, tmp_path / "saved" / subfolder)

    loaded = PeftModel.from_pretrained(make_base(), exported)
    torch.testing.assert_close(loaded(torch.tensor(TOKENS)).logits, transformer(torch.tensor(TOKENS)).logits)


@pytest.mark.slow
def test_several_trained_adapters_have_the_folders_of_peft(tmp_path):
    def factory():
        model = adapt()
        model.add_adapter("second", make_config(lora_alpha=2))
        model.base_model.set_adapter(["default", "second"])
        return model

    model = factory()
    run = simulate_script(lambda _: train_in_loop(model), ROUNDS, factory, tmp_path).raise_if_failed()
    exported = run.save_pretrained(tmp_path / "exported")
    model.save_pretrained(tmp_path / "saved")
    for subfolder in ("", "second"):
        assert_same_adapter(exported / subfolder, tmp_path / "saved" / subfolder)


@pytest.mark.slow
def test_saved_module_keeps_its_integer_buffer(tmp_path):
    model = adapt_with_buffers()
    run = simulate_script(lambda _: train_in_loop(model), ROUNDS, adapt_with_buffers, tmp_path).raise_if_failed()
    model.save_pretrained(tmp_path / "saved")
    assert_same_adapter(run.save_pretrained(tmp_path / "exported"), tmp_path / "saved")


@pytest.mark.slow
def test_trained_layer_outside_the_adapter_is_not_dropped(tmp_path):
    def factory():
        model = adapt()
        model.base_model.model.model.norm.requires_grad_()
        return model

    run = simulate_script(lambda _: train_in_loop(factory()), ROUNDS, factory, tmp_path).raise_if_failed()
    with pytest.raises(ConfigError, match=r"norm\.weight.*modules_to_save"):
        run.save_pretrained(tmp_path / "exported")
    with pytest.raises(ConfigError, match="--format peft"):
        run.save_pretrained(tmp_path / "exported", merge=True)


@pytest.mark.slow
def test_script_that_scales_its_adapter_otherwise_fails(tmp_path):
    with pytest.raises(HansaError, match="another lora_alpha"):
        simulate_script(lambda _: train_in_loop(adapt(lora_alpha=8)), ROUNDS, adapt, tmp_path).raise_if_failed()


def make_params(adapters, buffers=()):
    params = Params.of({"w": np.ones(2, np.float32)} | {name: np.ones(1, np.float32) for name in buffers}, buffers)
    frozen = Description({"dict": [["w", "w"]]}, adapters=adapters).encode()
    return Params(params.flat, dataclasses.replace(params.layout, frozen=frozen))


def make_record(tensors=None, **config):
    return {"config": {"peft_type": "LORA", **config}, "tensors": tensors or {"saved": "w"}}


@pytest.mark.parametrize(
    ("adapters", "message"),
    [
        ({}, "records no"),
        (["default"], "damaged"),
        ({"default": {"config": [], "tensors": {}}}, "damaged"),
        ({"default": make_record(), "../outside": make_record()}, "cannot name a folder"),
        ({f"adapter{index}": make_record() for index in range(33)}, "limit"),
        ({"default": make_record(peft_type=None)}, "peft_type"),
        ({"default": make_record(notes="x" * 300_000)}, "exceeds"),
        ({"default": make_record(megatron_core="os")}, "megatron_core"),
        ({"default": make_record({"saved": "w", "other": "absent"})}, "needs 'other'"),
        ({"default": make_record({str(index): "w" for index in range(9)})}, "repeats"),
    ],
)
def test_invalid_record_writes_nothing(tmp_path, adapters, message):
    with pytest.raises(ConfigError, match=message):
        adapter_folder.write(tmp_path / "adapter", make_params(adapters))
    assert not list(tmp_path.iterdir())


def test_configuration_names_no_module_to_import_and_lost_buffers_are_named(tmp_path):
    record = make_record(auto_mapping={"parent_library": "os", "base_model_class": "system"})
    with pytest.warns(UserWarning, match="running_mean"):
        adapter_folder.write(tmp_path, make_params({"default": record}, ["running_mean"]))
    assert json.loads((tmp_path / "adapter_config.json").read_text())["auto_mapping"] is None


def test_description_has_only_the_fields_that_release_0_4_accepts():
    _, text = make_params({"default": make_record()}).layout.frozen.split(b"\n")
    fields = json.loads(text)
    assert fields.keys() == {"structure", "unsent", "is_torch", "seed"} and fields["is_torch"]
