"""A pinned model runs no code from a model hub. The hub here is an empty one on the loopback interface."""

import inspect
import os
import subprocess
import sys
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest

from hansa.learners.torch.model.hub_kernels import LOADERS, VARIABLE

pytestmark = [pytest.mark.slow, pytest.mark.essential]

# The block lasts as long as its process, so each test starts one. The first line decides what was imported earlier.
LOAD_MODELS = """
import os, pathlib, sys
import torch
import hansa as hs

for folder in sorted(pathlib.Path(sys.argv[1]).iterdir()):
    model = hs.learners.LoRA(base=f"hf:{folder}", target_modules=["all-linear"])()
    assert model(torch.ones(1, 4, dtype=torch.int64)).isfinite().all()
    assert os.environ["USE_HUB_KERNELS"] == "YES" or not any(vars(part).get("_use_kernels") for part in model.modules())
"""

# These fetch their kernels at import, or only on a GPU.
ASK_FOR_KERNELS = """
import kernels
import transformers.models.bark.modeling_bark
from transformers.models.mra.modeling_mra import load_cuda_kernels as mra
from transformers.models.rwkv.modeling_rwkv import load_wkv_cuda_kernel as rwkv
from transformers.models.yoso.modeling_yoso import load_cuda_kernels as yoso

layer = kernels.LayerRepository("kernels-community/activation", layer_name="Silu", version=1)
function = kernels.FuncRepository("kernels-community/activation", func_name="silu", version=1)
for fetch in [mra, yoso, lambda: rwkv(8), layer.load, function.load, lambda: get_kernel("a/b", version=1)]:
    try:
        fetch()
    except ImportError as error:
        assert "USE_HUB_KERNELS=YES" in str(error), error
    else:
        raise AssertionError(fetch)
"""
GET_KERNEL = "from kernels import get_kernel\n"
EARLIER_IMPORTS = GET_KERNEL + "import transformers.modeling_utils, transformers.integrations.hub_kernels\n"


@pytest.fixture(scope="module")
def models(tmp_path_factory):
    """Return a folder with tiny language models."""
    transformers = pytest.importorskip("transformers")
    sizes = {"vocab_size": 64, "hidden_size": 16, "intermediate_size": 16, "bos_token_id": 0, "eos_token_id": 0}
    configs = [
        transformers.GPTNeoConfig(num_layers=1, num_heads=2, attention_types=[[["global"], 1]], **sizes),
        transformers.LlamaConfig(num_hidden_layers=1, num_attention_heads=2, **sizes),
        transformers.RwkvConfig(num_hidden_layers=2, **sizes),
    ]

    folder = tmp_path_factory.mktemp("models")
    for config in configs:
        transformers.AutoModelForCausalLM.from_config(config).save_pretrained(folder / config.model_type)
    return folder


@pytest.fixture
def list_requests(models, tmp_path):
    """Return a function that runs code in a new process, and returns the paths that this has asked the hub for."""
    paths = []

    class EmptyHub(BaseHTTPRequestHandler):
        def do_GET(self):
            paths.append(self.path)
            self.send_error(404)

        do_HEAD = do_POST = do_GET  # noqa: N815

        def log_message(self, *_):
            pass

    def run(code, **variables):
        unset = (VARIABLE, "HF_HUB_OFFLINE", "TRANSFORMERS_OFFLINE", "HF_TOKEN", "HF_HUB_CACHE")
        environment = {
            name: value for name, value in os.environ.items() if name not in unset and "proxy" not in name.lower()
        }
        environment |= {"HF_ENDPOINT": f"http://127.0.0.1:{hub.server_port}", "HF_HOME": str(tmp_path), **variables}

        command = [sys.executable, "-c", code, models]
        process = subprocess.run(command, env=environment, cwd=tmp_path, capture_output=True, text=True, check=False)
        assert process.returncode == 0, process.stderr
        return paths

    with ThreadingHTTPServer(("127.0.0.1", 0), EmptyHub) as hub:
        threading.Thread(target=hub.serve_forever, daemon=True).start()
        yield run
        hub.shutdown()


@pytest.mark.parametrize(
    ("before", "after"), [("", GET_KERNEL), (EARLIER_IMPORTS, "")], ids=["new process", "imported earlier"]
)
def test_language_models_ask_the_hub_for_nothing(list_requests, before, after):
    assert list_requests(before + LOAD_MODELS + after + ASK_FOR_KERNELS) == []


def test_backbone_asks_the_hub_for_nothing(list_requests):
    code = """
import pathlib, sys
import pytest
from hansa.errors import ConfigError
from hansa.learners.torch.backbones.loading import load_encoder

with pytest.raises(ConfigError):  # it has no tokenizer
    load_encoder("neo", pathlib.Path(sys.argv[1], "gpt_neo"), "cpu", False).encode(["a"])
import transformers.models.gpt_neo.modeling_gpt_neo
"""
    assert list_requests(code) == []


def test_user_may_allow_the_kernels(list_requests):
    assert any("kernels-community" in path for path in list_requests(LOAD_MODELS, **{VARIABLE: "YES"}))


def test_own_module_of_that_name_is_left_alone(list_requests, tmp_path):
    (tmp_path / "kernels.py").write_text("def get_kernel():\n    return 'rbf'\n")
    code = """
from hansa.learners.torch.model.hub_kernels import disable_hub_kernels
import kernels
disable_hub_kernels()
assert kernels.get_kernel() == "rbf"
"""
    assert list_requests(code) == []


def test_package_has_no_unknown_function():
    """A new function may be another way to load a kernel."""
    kernels = pytest.importorskip("kernels")
    describing = {"get_kernel_variants", "get_kernelized_layers", "get_loaded_kernels", "has_kernel", "get_kernel_dep"}
    marking = {"register_kernel_mapping", "replace_kernel_forward_from_hub", "use_kernel_mapping"}
    decorators = {"use_kernel_forward_from_hub", "use_kernel_func_from_hub", "use_kernelized_func"}
    through_repositories = {"kernelize"}

    functions = {name for name in kernels.__all__ if inspect.isfunction(getattr(kernels, name))}
    assert functions - describing - marking - decorators - through_repositories == set(LOADERS)
