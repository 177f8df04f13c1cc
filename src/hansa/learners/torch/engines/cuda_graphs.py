"""Records a function's kernels as a CUDA graph, which one call then launches.

Python needs longer to launch the kernels of a small training step than a GPU needs to run them. A replay runs the same
kernels on the same memory, with the same random numbers as an ordinary call, so it changes only speed.
"""

from __future__ import annotations

import gc
import random  # noqa: TID251 - only to see whether a function draws from it
import warnings
from collections.abc import Callable, Hashable, Iterator
from contextlib import contextmanager
from typing import Any, Final, final

import numpy as np
import torch

from hansa.client.torch_internals import clear_cublas_workspaces
from hansa.learners.torch.model.module import CachedModule
from hansa.learners.torch.model.outer_state import describe_outer_state

_MAX_GRAPHS: Final = 64
"""The limit on a recorder's graphs. Calls with further keys stay ordinary ones."""


@final
class NotRecordableError(RuntimeError):
    """A function does something on the host that a replay would leave out."""


def can_record(device: torch.device) -> bool:
    """Return whether steps are recorded on a device. AMD's cards are called ``cuda`` too, but none has been tested."""
    return device.type == "cuda" and torch.version.hip is None


def get_recordings(cached: CachedModule, key: Hashable) -> list[Any]:
    """Return the list in which a module keeps its recordings for ``key``.

    A graph holds the values that ``forward`` has read from global variables, so the list is emptied if one has changed.
    """
    variables = describe_outer_state(cached.module) if cached.runs_user_code else []
    recorded_variables, recordings = cached.steps.get(key, lambda: (variables, list[Any]()))
    if variables != recorded_variables:
        recorded_variables[:] = variables
        recordings.clear()

    return recordings


@final
class Recorder:
    """A stream with its own graphs and random generator, so that its work can run beside that of other recorders.

    Its graphs share their memory for intermediate results, because they never run at the same time.

    Attributes:
        stream: the stream, which must be the current one during :meth:`run`.
    """

    def __init__(self, device: torch.device) -> None:
        self.stream = torch.cuda.Stream(device)  # type: ignore[no-untyped-call]
        self._generator = torch.Generator(self.stream.device)
        self._pool = torch.cuda.graph_pool_handle()
        self._graphs: dict[Hashable, torch.cuda.CUDAGraph] = {}
        self._warmed_up: set[Hashable] = set()

    def seed(self, number: int) -> None:
        """Seed the generator from which the functions draw on the device."""
        self._generator.manual_seed(number)

    def run(self, key: Hashable, function: Callable[[], None]) -> None:
        """Call ``function``, or replay it. All calls with one ``key`` must read and write the same tensors.

        The first call with a key is an ordinary one, in which the libraries choose their kernels. The second is recorded.

        Raises:
            NotRecordableError: it draws random numbers on the host.
            RuntimeError: it waits for the device, as it does to read a tensor's value.
        """
        if key not in self._graphs and (key not in self._warmed_up or len(self._graphs) == _MAX_GRAPHS):
            with self._use_own_generator(), _forbid_host_effects():
                function()
            self._warmed_up.add(key)
            return

        if key not in self._graphs:
            self._graphs[key] = self._record(function)
        self._graphs[key].replay()

    def clear(self) -> None:
        """Free the graphs and their memory. The stream must be idle."""
        self._graphs.clear()
        self._pool = torch.cuda.graph_pool_handle()

    def _record(self, function: Callable[[], None]) -> torch.cuda.CUDAGraph:
        # A graph cannot reuse the memory that ordinary calls have left in PyTorch's cache. Emptying that takes time.
        device = self.stream.device
        free_bytes, _ = torch.cuda.mem_get_info(device)
        if torch.cuda.memory_reserved(device) > free_bytes:
            torch.cuda.empty_cache()

        graph = torch.cuda.CUDAGraph()
        with self._use_own_generator(), _pause_garbage_collection(), _use_new_workspaces():
            graph.capture_begin(self._pool, capture_error_mode="thread_local")
            try:
                function()
            finally:
                graph.capture_end()

        return graph

    @contextmanager
    def _use_own_generator(self) -> Iterator[None]:
        """Let the device's default generator draw from this recorder's state, to which a graph then stays bound."""
        default = torch.cuda.default_generators[self.stream.device.index]
        previous = default.graphsafe_get_state()
        default.graphsafe_set_state(self._generator)
        try:
            yield
        finally:
            default.graphsafe_set_state(previous)


@contextmanager
def _forbid_host_effects() -> Iterator[None]:
    """Raise an error for what cannot be recorded. It is found here because a failed recording may leave CUDA unusable."""
    states = _describe_host_generators()
    mode = torch.cuda.get_sync_debug_mode()
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", "Synchronization debug mode is a prototype")
        torch.cuda.set_sync_debug_mode("error")

    try:
        yield
    finally:
        torch.cuda.set_sync_debug_mode(mode)

    if _describe_host_generators() != states:
        raise NotRecordableError("it draws random numbers on the CPU")


def _describe_host_generators() -> tuple[object, ...]:
    _, numpy_words, *numpy_position = np.random.get_state()  # noqa: NPY002
    return torch.get_rng_state().numpy().tobytes(), np.asarray(numpy_words).tobytes(), numpy_position, random.getstate()


@contextmanager
def _pause_garbage_collection() -> Iterator[None]:
    """Keep the collector from freeing another graph during a recording, which CUDA forbids."""
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        if was_enabled:
            gc.enable()


@contextmanager
def _use_new_workspaces() -> Iterator[None]:
    """Make cuBLAS take its workspace from the graph's own memory, since PyTorch may free any other before a replay."""
    clear_cublas_workspaces()
    try:
        yield
    finally:
        clear_cublas_workspaces()
