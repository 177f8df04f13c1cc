"""A model's two ONNX graphs on their way from the submitter to the server, as the plan's input ``graphs``."""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

import msgspec
import numpy as np

from hansa.core.initial_model import GRAPHS
from hansa.core.tensor import Array
from hansa.device.task import Blob, GraphInterface, Graphs
from hansa.errors import ConfigError


class GraphFiles(NamedTuple):
    """The serialized training and inference graphs of a model, and how to call them."""

    training: bytes
    inference: bytes
    interface: GraphInterface

    def describe(self) -> Graphs:
        """Return the references by which a device downloads the graphs."""
        return Graphs(Blob.of(self.training), Blob.of(self.inference), self.interface)

    def to_tensors(self) -> dict[str, Array]:
        """Return the graphs as tensors of bytes. A hub accepts only safetensors files as a plan's inputs."""
        contents = {
            "training": self.training,
            "inference": self.inference,
            "interface": msgspec.json.encode(self.interface),
        }
        return {name: np.frombuffer(content, np.uint8) for name, content in contents.items()}

    @staticmethod
    def from_tensors(tensors: Mapping[str, Array]) -> GraphFiles:
        """Invert :meth:`to_tensors`. The bytes may have been converted to another numeric type.

        Raises:
            ConfigError: the tensors hold no graphs.
        """
        contents = {name: tensor.astype(np.uint8).tobytes() for name, tensor in tensors.items()}
        try:
            interface = msgspec.json.decode(contents["interface"], type=GraphInterface)
            return GraphFiles(contents["training"], contents["inference"], interface)
        except (KeyError, msgspec.DecodeError):
            raise ConfigError(
                f"[inputs] {GRAPHS}: the file holds no graphs for devices; remove the input, which hansa submit adds"
            ) from None
