"""New nodes whose owners offer bare JSONL files train the adapter of the tutorial's simulation."""

import numpy as np
import pytest
from safetensors.numpy import load_file

from docs.tools.replay.reader import open_page
from tests.docs.pages import DOCS
from tests.docs.tutorials import follow_to_the_end, skip_without_base_model

pytestmark = pytest.mark.slow


def read_learned_values(folder):
    """Return an adapter's B matrices as one vector. They start at 0, whereas A starts at the same values in any run."""
    tensors = load_file(folder / "adapter_model.safetensors")
    return np.concatenate([tensor.ravel() for name, tensor in sorted(tensors.items()) if "lora_B" in name])


def test_nodes_train_the_simulated_adapter(tmp_path):
    skip_without_base_model()

    with open_page(DOCS / "train/language-models.md", tmp_path) as reader:
        follow_to_the_end(reader)

    # Adam magnifies the rounding of gradients that are close to zero, so single values may differ by a whole step.
    simulated = read_learned_values(reader.folder / "adapter")
    on_nodes = read_learned_values(reader.folder / "fetched-adapter")
    assert np.linalg.norm(on_nodes - simulated) < 0.01 * np.linalg.norm(simulated)
