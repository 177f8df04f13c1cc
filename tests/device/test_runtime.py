from pathlib import Path

import numpy as np
import pytest
from onnx import helper, numpy_helper
from onnx.external_data_helper import set_external_data

from hansa.device.failures import ComputationFailed, RuntimeUnavailable
from hansa.device.runtime import Graph
from tests.device.linear_model import make_graphs, serialize


def test_graph_cannot_read_a_file_of_the_app(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    values = np.arange(64, dtype=np.float32)
    (tmp_path / "readings.bin").write_bytes(values.tobytes())
    monkeypatch.chdir(tmp_path)

    constant = numpy_helper.from_array(values, "constant")
    nodes = [helper.make_node("Identity", ["constant"], ["output"])]
    assert (
        Graph(serialize(nodes, {}, {"output": [64]}, (constant,)), 1).run(["output"], {})[0].tolist() == values.tolist()
    )

    set_external_data(constant, "readings.bin")
    constant.ClearField("raw_data")
    with pytest.raises(RuntimeUnavailable):
        Graph(serialize(nodes, {}, {"output": [64]}, (constant,)), 1)


def test_failing_graph_raises_the_sdks_error() -> None:
    inputs = dict.fromkeys(("parameters", "x", "y", "weight"), np.zeros(3, np.float32))
    with pytest.raises(ComputationFailed):
        Graph(make_graphs().inference, 1).run(["loss"], inputs)
