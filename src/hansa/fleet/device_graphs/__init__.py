"""Export a learner's model as the two ONNX graphs with which devices train and evaluate it.

ONNX has no backward operators, so the training graph spells the backward pass out in ordinary ones. Any ONNX runtime
can then train the model. :class:`~hansa.device.task.GraphInterface` describes the graphs' inputs and outputs.
"""

from __future__ import annotations

from hansa.fleet.device_graphs.entry import export_graphs as export_graphs

__all__ = ["export_graphs"]
