"""A model's ONNX graphs on their way from the submitter to the server, as the plan's input ``graphs``."""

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
    """The files of a model that no round changes, and how to call its graphs. A file that it does not need is empty.

    Args:
        training, inference, interface, prefix, frozen: see :class:`~hansa.device.task.Graphs`.
        data_scaling: the JSON of the means and deviations of the plan's data. Devices do not get it. The server's test set
            has been scaled by them, which it must undo before the prefix scales it.
    """

    training: bytes
    inference: bytes
    interface: GraphInterface
    prefix: bytes = b""
    frozen: bytes = b""
    data_scaling: bytes = b""

    @property
    def contents(self) -> list[bytes]:
        """The files that a device downloads."""
        return [content for content in (self.training, self.inference, self.prefix, self.frozen) if content]

    @staticmethod
    def assemble(graphs: Graphs, contents: Mapping[Blob, bytes]) -> GraphFiles:
        """Invert :meth:`describe`, given the content of each blob."""
        prefix, frozen = (b"" if blob is None else contents[blob] for blob in (graphs.prefix, graphs.frozen))
        return GraphFiles(contents[graphs.training], contents[graphs.inference], graphs.interface, prefix, frozen)

    def describe(self) -> Graphs:
        """Return the references by which a device downloads the graphs."""
        prefix, frozen = (Blob.of(content) if content else None for content in (self.prefix, self.frozen))
        return Graphs(Blob.of(self.training), Blob.of(self.inference), self.interface, prefix, frozen)

    def to_tensors(self) -> dict[str, Array]:
        """Return the graphs as tensors of bytes. A hub accepts only safetensors files as a plan's inputs."""
        contents = {**self._asdict(), "interface": msgspec.json.encode(self.interface)}
        return {name: np.frombuffer(content, np.uint8) for name, content in contents.items() if content}

    @staticmethod
    def from_tensors(tensors: Mapping[str, Array]) -> GraphFiles:
        """Invert :meth:`to_tensors`. The bytes may have been converted to another numeric type.

        Raises:
            ConfigError: the tensors hold no graphs.
        """
        contents = {name: tensor.astype(np.uint8).tobytes() for name, tensor in tensors.items()}
        try:
            interface = msgspec.json.decode(contents.pop("interface"), type=GraphInterface)
            return GraphFiles(interface=interface, **contents)
        except KeyError, TypeError, msgspec.DecodeError:
            raise ConfigError(
                f"[inputs] {GRAPHS}: the file holds no graphs for devices; remove the input, which hansa submit adds"
            ) from None
