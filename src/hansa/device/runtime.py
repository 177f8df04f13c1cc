"""A model's graphs in onnxruntime. No other module of the SDK imports it."""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from typing import Any, Final, final

from hansa.core.tensor import Array
from hansa.device.failures import ComputationFailed, RuntimeUnavailable
from hansa.errors import MissingExtra

_LOG_ONLY_FATAL: Final = 4
"""The runtime's log would repeat each failure that it also raises."""


def import_onnxruntime() -> Any:
    """Import onnxruntime with its telemetry off, which its official builds otherwise send to their maker.

    Raises:
        MissingExtra: it is not installed.
    """
    # The variable acts only before the first import. If the app has imported the library earlier, the call does the rest.
    os.environ.setdefault("ORT_DISABLE_TELEMETRY", "1")
    try:
        import onnxruntime
    except ModuleNotFoundError as error:
        raise MissingExtra("running a model on a device", "device") from error

    onnxruntime.disable_telemetry_events()
    return onnxruntime


@final
class Graph:
    """A loaded ONNX graph. Several threads may run it at once.

    Args:
        content: the serialized graph.
        threads: the number of threads that one run may use.

    Raises:
        RuntimeUnavailable: onnxruntime cannot load it.
    """

    def __init__(self, content: bytes, threads: int) -> None:
        onnxruntime = import_onnxruntime()
        options = onnxruntime.SessionOptions()
        options.intra_op_num_threads = threads
        options.log_severity_level = _LOG_ONLY_FATAL
        options.add_session_config_entry("session.intra_op.allow_spinning", "0")

        # A graph may name files that hold its constants, which the runtime would read from the working directory.
        options.add_session_config_entry("session.model_external_initializers_file_folder_path", os.devnull)

        try:
            self._session = onnxruntime.InferenceSession(content, options, providers=["CPUExecutionProvider"])
        except Exception as error:  # the library's errors have no common base
            message = f"onnxruntime {onnxruntime.__version__} cannot load the model's graph ({error}); try a newer one"
            raise RuntimeUnavailable(message) from error

        self._input_names = [declared.name for declared in self._session.get_inputs()]

    def run(self, outputs: Sequence[str], inputs: Mapping[str, Array]) -> list[Array]:
        """Return the named outputs. Inputs that the graph does not declare are left out.

        Raises:
            ComputationFailed: the graph has failed, for example on an index beyond an embedding's table.
        """
        try:
            return list(self._session.run(outputs, {name: inputs[name] for name in self._input_names}))
        except Exception as error:
            raise ComputationFailed(f"the model's graph has failed; check the examples' values: {error}") from error
