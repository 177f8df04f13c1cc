"""PyTorch's private names occur in one module, and training survives their loss."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

import hansa

SOURCE = Path(hansa.__file__).parent
INTERNALS = SOURCE / "client/torch_internals.py"

PROGRAM = r"""
import re, sys, types
from functools import partial

# Load the module with each name that matches the pattern misspelled.
path, pattern, *engines = sys.argv[1:]
source, count = re.subn(rf'"([\w.:]*{pattern}[\w.:]*)"', r'"\1_gone"', open(path).read())
assert count
internals = sys.modules["hansa.client.torch_internals"] = types.ModuleType("internals")
exec(source, vars(internals))

import pytest
from torch import nn
from hansa.client.models.pytorch import TorchView
from hansa.errors import ConfigError
from hansa.fleet.device_graphs.pytorch.model import export_torch
from hansa.core.learner import LocalWork
from hansa.core.rng import Key
from hansa.learners.optimizers import AdamW
from hansa.learners.torch import Torch
from tests.learners.torch_cohorts import check_against_reference, deep, make_cohort
from tests.learners.composed_models import check_engines, make_model

assert check_engines(partial(make_model, ["tanh"]), [10, 7, 4, 11]) == {"auto", "sequential", *engines}
stateful = partial(make_model, ["running norm", "averaged", "counted", "dropout"], "gradient", "layer")
check_engines(stateful, [10, 7])
assert list(TorchView(stateful()).get_tree()) == list(stateful().state_dict())
assert internals.tree_leaves([1, {"a": (2, 3)}]) == [1, 2, 3]

learner = Torch(model=deep, optimizer=AdamW(0.02), batch_size=10)
check_against_reference(learner, LocalWork())
if not engines:
    data = make_cohort()[3]
    with pytest.raises(ConfigError, match="lacks torch"):
        export_torch(learner, learner.init(Key.root(0), data), data, prefix=False, is_scaled=False, warn=print)
"""


def test_no_other_module_uses_a_private_name():
    private = re.compile(
        r"(?<![\w.])(torch|nn)(\.\w+)*(\.| import )_[A-Za-z]"
        r"|(?<!self)\._(version|parameters|buffers|modules|schema|\w+ward_hooks)\b"
    )
    sources = {path: path.read_text(encoding="utf-8") for path in SOURCE.rglob("*.py")}
    assert [path for path, text in sources.items() if "torch" in text and private.search(text)] == [INTERNALS]


@pytest.mark.slow
@pytest.mark.parametrize(("pattern", "engines"), [("_", []), ("functorch", ["layerwise"])])
def test_training_equals_a_plain_loop_without_private_names(pattern, engines):
    pytest.importorskip("torch")
    pytest.importorskip("onnx")
    command = [sys.executable, "-c", PROGRAM, str(INTERNALS), pattern, *engines]
    subprocess.run(command, cwd=Path(__file__).parents[2], check=True, timeout=600)
