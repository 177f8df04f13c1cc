"""Scripts and model files that treat a Keras model as a torch module. A process has one backend, so these get their own."""

import importlib.util
import os
import subprocess
import sys
from pathlib import Path

import pytest
from safetensors.numpy import save_file

import hansa as hs
from hansa import client
from tests.learners.script.in_thread import simulate_script

pytestmark = pytest.mark.slow

BOTH = hs.FedAvg(rounds=2, cohort=2, quorum=1.0)


def build():
    import keras

    inputs = keras.Input((1,))
    return keras.Model(inputs, keras.layers.BatchNormalization(name="norm")(inputs))


def train(folder, style, initial=None, inputs=None):
    models = {"a": build(), "b": build()}

    def script(party):
        model = models[party]
        for task in iter(client.receive, None) if style == "receive" else client.rounds(model):
            if style == "receive":
                model.load_state_dict(task.params, strict=False)
            for weight in model.weights:
                weight.assign(weight + (1 if party == "a" else 3))
            client.send(model.state_dict() if style == "state_dict" else model, examples=1)

    run = simulate_script(script, BOTH, initial, folder, parties=models, inputs=inputs).raise_if_failed()
    return sorted(run.params.flat)


def check_styles(folder):
    former = {name: value.detach().numpy() for name, value in build().named_parameters() if value.requires_grad}
    inputs = {"model": folder / "former.safetensors"}
    save_file(former, inputs["model"])
    for style in ("rounds", "receive", "state_dict"):
        assert train(folder / style, style, inputs=inputs) == [4, 5]
    assert train(folder / "with initial", "rounds", build, inputs) == [4, 5]

    assert train(folder / "current", "state_dict", build) == [4, 4, 5, 5]
    with pytest.raises(TypeError, match="load_state_dict"):
        train(folder / "unloaded", "receive", build)


@pytest.mark.skipif(sys.platform == "win32", reason="scripts need POSIX")
@pytest.mark.skipif(not all(map(importlib.util.find_spec, ("keras", "torch"))), reason="needs Keras and PyTorch")
def test_torch_names_fit_a_keras_model(tmp_path):
    command = [sys.executable, "-m", "tests.learners.script.test_keras_on_torch", tmp_path]
    environment = {**os.environ, "KERAS_BACKEND": "torch"}
    result = subprocess.run(
        command, env=environment, cwd=Path(__file__).parents[3], capture_output=True, text=True, check=False
    )

    assert result.returncode == 0, result.stderr
    assert "lacks its moving statistics" in result.stderr


if __name__ == "__main__":
    check_styles(Path(sys.argv[1]))
