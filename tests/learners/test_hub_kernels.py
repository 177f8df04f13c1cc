"""A pinned model runs no code from a model hub."""

import os
from importlib import import_module

import pytest

import hansa as hs
from hansa.learners.torch.model.hub_kernels import VARIABLE, disable_hub_kernels

pytestmark = [pytest.mark.slow, pytest.mark.essential]


@pytest.fixture
def hub_kernels(monkeypatch):
    """Return the library's module as it is in a new process, but with a download that only notes its kernel."""
    pytest.importorskip("transformers")
    module = import_module("transformers.integrations.hub_kernels")

    monkeypatch.setattr(module, "get_kernel_hub", lambda name: f"downloaded {name}")
    monkeypatch.setenv(VARIABLE, "")  # so that the variable is restored
    monkeypatch.delenv(VARIABLE)
    return module


def test_loading_a_model_switches_the_kernels_off(hub_kernels, tmp_path):
    import transformers

    sizes = {"hidden_size": 16, "intermediate_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2}
    transformers.LlamaForCausalLM(transformers.LlamaConfig(vocab_size=64, **sizes)).save_pretrained(tmp_path)
    model = hs.learners.LoRA(base=f"hf:{tmp_path}")()

    assert os.environ[VARIABLE] == "NO"
    assert not any(vars(part).get("_use_kernels") for part in model.modules())
    with pytest.raises(ImportError, match=VARIABLE):
        hub_kernels.get_kernel_hub("kernels-community/rwkv")


def test_user_may_allow_the_kernels(hub_kernels, monkeypatch):
    monkeypatch.setenv(VARIABLE, "YES")
    disable_hub_kernels()
    assert hub_kernels.get_kernel_hub("rwkv") == "downloaded rwkv"
