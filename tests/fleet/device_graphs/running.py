"""Run an exported graph as a device does."""

import numpy as np
import onnxruntime

from hansa.core.examples import Examples
from hansa.core.params import Params
from hansa.core.rng import Key
from hansa.device.task import GraphInterface


def make_feeds(interface: GraphInterface, params: Params, data: Examples, noise=None) -> dict[str, np.ndarray]:
    indices = np.arange(interface.rows)
    is_example = indices < len(data)
    feeds = {
        "parameters": params.flat[: params.layout.trained].astype(np.float32),
        "x": data.x[indices * is_example].astype(interface.x.dtype),
        "y": data.y[indices * is_example].astype(interface.y.dtype),
        "weight": is_example.astype(np.float32),
    }
    return feeds if noise is None else {**feeds, "noise": noise.astype(np.float32)}


def run_graph(graph: bytes, feeds: dict[str, np.ndarray]) -> dict[str, np.ndarray]:
    options = onnxruntime.SessionOptions()
    options.intra_op_num_threads = 1
    session = onnxruntime.InferenceSession(graph, options)
    names = [output.name for output in session.get_outputs()]
    return dict(zip(names, session.run(names, feeds), strict=True))


def move(params: Params) -> Params:
    """Return other trainable parameters than those with which a model was exported."""
    step = 0.1 * Key.root(7).generator().standard_normal(params.size)
    step[params.layout.trained :] = 0
    return params + step
