"""The Ray backend: workers are actors on one or many machines, each with the learner and the data.

Requests are the same frames that forked workers receive. Each model is sent to a worker once, in chunks inlined with a
request, and sums return the same way. Large models go through Ray's object store, which copies them once per machine.
Ray processes trust each other and unpickle what they receive, so use only trusted networks.
"""

from __future__ import annotations

import copy
import math
import warnings
from collections import deque
from collections.abc import Collection, Mapping
from contextlib import ExitStack, closing, suppress
from http.client import HTTPConnection, HTTPException
from time import monotonic
from typing import Any, Final, final

import numpy as np
import ray
from ray.exceptions import ObjectStoreFullError, OutOfDiskError, RayError, RayTaskError
from threadpoolctl import threadpool_info

from hansa.config import schema
from hansa.core.learner import BatchLearner, Learner
from hansa.core.message import decode, encode
from hansa.core.params import Params
from hansa.core.tensor import Array
from hansa.core.threads import limit_threads
from hansa.data.federated import Origin, Packed
from hansa.errors import ConfigError, WorkerLost
from hansa.simulation.workers.backend import MODEL_SLOTS, Answer, Form, Workers, decode_answer
from hansa.simulation.workers.local_ray import loopback_only, make_head_check
from hansa.simulation.workers.worker import REQUESTS, Population, Run, Worker

_MAX_CHUNK_BYTES: Final = 100_000
"""The maximum chunk size: Ray's limit for values passed inline rather than through its object store."""
_OBJECT_STORE_MIN_BYTES: Final = 2_000_000
"""The model size from which the object store is faster than inline chunks."""
_START_TIMEOUT: Final = 120.0
"""The timeout, in seconds, for all workers to start."""
_HEALTH_CHECK_INTERVAL: Final = 10.0
"""Seconds between health checks of the head node. Ray would kill this process a minute after losing it."""
_HEAD_TIMEOUT: Final = 10.0
"""The timeout, in seconds, for a response from the head node."""
_STORE_FULL_ERRORS: Final = (ObjectStoreFullError, OutOfDiskError)
_STORE_FULL_MESSAGE: Final = "Ray's object store is full, and so is the disk that it spills to"
_STORE_FULL_HINT: Final = "free disk space in /tmp/ray, or start Ray with a larger --object-store-memory"


@final
class RayWorkers(Workers):
    """Workers as Ray actors, with one CPU per thread.

    Args:
        address: the address of a running cluster, or ``"auto"`` for this machine's cluster. Empty starts a local Ray
            instance for the duration of the run.
        count: the number of workers; 0 starts as many as the cluster's resources allow.
        learner: trains and evaluates.
        data: the parties' examples.
        params: a template model that gives the layout and dtype.
        threads: threads per worker.
        gpus: the fraction of a GPU per worker.

    Raises:
        ConfigError: the cluster is unreachable, too small or on another Ray or Python version, or the data cannot be
            serialized.
    """

    def __init__(
        self,
        address: str,
        count: int,
        learner: BatchLearner,
        data: Population,
        params: Params,
        threads: int = 1,
        gpus: float = 0.0,
    ) -> None:
        self._owns_ray = join_cluster(address, count * threads)

        self._actors: list[Any] = []
        try:
            requested_count = count_workers(count, threads, gpus)
            self._ping_head = make_head_check(ray.get_runtime_context().gcs_address, _HEAD_TIMEOUT)
            self._last_health_check = monotonic()

            self._chunks = _count_chunks(params)  # 0 if models go through the object store

            # The class and its arguments are kept so that a dead worker can be replaced.
            self._actor_class = ray.remote(num_cpus=threads, num_gpus=gpus, scheduling_strategy="SPREAD")(_Actor)
            self._arguments: tuple[Any, ...] = (_put(learner, _drop_origin(data)), params, threads)
            self._actors = [self._actor_class.remote(*self._arguments) for _ in range(requested_count)]
            self._actors = self._wait_for_start(self._actors)
            self.count = len(self._actors)

            # For each slot, its model as inline chunks or one object reference, and the workers that already have it.
            self._models: list[list[Any]] = [[]] * MODEL_SLOTS
            self._holders: list[set[int]] = [set() for _ in range(MODEL_SLOTS)]

            # For each worker, its outstanding responses in order. Each is a list with one object reference per chunk.
            self._responses: list[deque[Any]] = [deque() for _ in range(self.count)]

            # For each worker, the Forget requests that are piggybacked on its next request.
            self._deferred: list[list[bytes]] = [[] for _ in range(self.count)]
        except BaseException:
            self.close()
            raise

    def share(self, slot: int, model: Array) -> None:
        try:
            if self._chunks:
                self._models[slot] = np.array_split(model.copy(), self._chunks)
            else:
                self._models[slot] = [ray.put(model)]
        except _STORE_FULL_ERRORS:
            raise _make_store_full_error() from None
        self._holders[slot].clear()

    def send(self, worker: int, request: bytes, slot: int | None = None, answer: Form = "frame") -> None:
        if answer == "none":  # A request without a response is not worth a call of its own.
            self._deferred[worker].append(request)
            return

        frames = [*self._deferred[worker], request]
        self._deferred[worker] = []

        model: list[Any] = []
        if slot is not None and worker not in self._holders[slot]:
            model = self._models[slot]
            self._holders[slot].add(worker)

        method = self._actors[worker].answer
        if answer == "sum" and self._chunks > 1:
            method = method.options(num_returns=self._chunks)

        refs = method.remote(frames, *model)
        self._responses[worker].append(refs if isinstance(refs, list) else [refs])

    def receive(self, workers: Collection[int]) -> list[tuple[int, Answer | None]]:
        # A worker answers in order, so it is enough to wait for the first chunk of its oldest response.
        worker_by_ref = {}
        for worker in workers:
            oldest_response = self._responses[worker][0]
            worker_by_ref[oldest_response[0]] = worker
        ready: list[Any] = []
        while not ready:
            if monotonic() - self._last_health_check > _HEALTH_CHECK_INTERVAL:
                self._check_head()
            ready, _ = ray.wait(list(worker_by_ref), num_returns=1, timeout=_HEAD_TIMEOUT)

        ready_workers = [worker_by_ref[ref] for ref in ready]
        return [(worker, self._fetch_response(worker)) for worker in ready_workers]

    def _fetch_response(self, worker: int) -> Answer | None:
        """Return a worker's oldest outstanding response; None if the worker died. An error of its code is raised."""
        try:
            answer = ray.get(self._responses[worker].popleft())
        except _STORE_FULL_ERRORS:
            raise _make_store_full_error() from None
        except RayTaskError:
            raise
        except RayError:
            return None

        # Concatenation copies the data out of the object store, which the model may outlive.
        if isinstance(answer[0], np.ndarray):
            return np.concatenate(answer)
        return decode_answer(answer[0])

    def _check_head(self) -> None:
        """Check that the head node is alive."""
        try:
            self._ping_head()
        except RayError:
            self._actors = []  # actors die with the head node and are unreachable without it
            raise WorkerLost(
                "the Ray head node is down or unreachable",
                remedy="restart Ray; a run in a folder can be resumed",
            ) from None
        self._last_health_check = monotonic()

    def replace(self, worker: int) -> None:
        ray.kill(self._actors[worker])
        self._responses[worker].clear()
        self._deferred[worker].clear()
        for holders in self._holders:
            holders.discard(worker)

        # The worker's machine may be gone with its CPUs, so the replacement reserves none.
        self._actors[worker] = self._actor_class.options(num_cpus=0).remote(*self._arguments)
        try:
            self._wait_for_start([self._actors[worker]])
        except ConfigError as error:
            raise WorkerLost(f"a Ray worker died and could not be replaced: {error}") from None

    def _wait_for_start(self, actors: list[Any]) -> list[Any]:
        """Return the actors that start in time, and warn if their numerical backend differs from this process's.

        Others may hold a part of the cluster. Results do not depend on the number of workers, so the rest are given up.

        Raises:
            ConfigError: an actor fails to start, or none starts in time.
        """
        actor_by_probe = {actor.describe_numerics.remote(): actor for actor in actors}
        ready, waiting = ray.wait(list(actor_by_probe), num_returns=len(actors), timeout=_START_TIMEOUT)
        shortfall = (
            f"only {len(ready)} of {len(actors)} Ray workers started within {_START_TIMEOUT:.0f} s; see `ray status` "
            "for pending resources"
        )
        if not ready:
            raise ConfigError(shortfall)

        for probe in waiting:
            ray.kill(actor_by_probe.pop(probe))
        if waiting:
            warnings.warn(f"{shortfall}. The run goes on with those that have started", stacklevel=2)

        try:
            other_backends = set(ray.get(ready)) - {_describe_numerics()}
        except RayError as error:
            cause = str(error).strip().splitlines()[-1]
            raise ConfigError(
                f"a Ray worker cannot start: {cause}; all machines need the same packages, the plan's modules and its data"
            ) from None

        if other_backends:
            warnings.warn(
                f"Ray's workers use {', '.join(sorted(other_backends))}, but this process uses {_describe_numerics()}: "
                "results may not be bit-identical across runs",
                stacklevel=2,
            )

        return list(actor_by_probe.values())

    def close(self) -> None:
        with suppress(RayError):
            for actor in self._actors:
                ray.kill(actor)

        # Drop references now: garbage collection may be late, and they pin a connection, the model and the data.
        self._actors = []
        self._models = []
        self._responses = []
        self._arguments = ()
        self._ping_head = lambda: None
        if self._owns_ray:
            ray.shutdown()


class _Actor:
    """The Ray actor that wraps a :class:`Worker`."""

    def __init__(self, learner_and_data: tuple[Any, Population], params: Params, threads: int) -> None:
        learner, data = learner_and_data
        if isinstance(learner, Mapping):  # it could not be pickled, so _put() sent its plan table
            learner = schema.read(Learner, learner, "learner", _raise_config_error)

        self.worker = Worker(learner, data, params)
        self.models: dict[int, Array] = {}
        self.chunks = _count_chunks(params)
        self.limits = ExitStack()
        self.limits.enter_context(limit_threads(threads))

    def describe_numerics(self) -> str:
        """Describe this process's numerical backend."""
        return _describe_numerics()

    def answer(self, frames: list[bytes], *model: Array) -> Any:
        """Handle requests in order and return the last one's response: a sum as one or more arrays, otherwise a frame.

        Args:
            frames: the encoded requests.
            model: the chunks of the last request's model, unless this worker already has it.
        """
        for frame in frames[:-1]:
            self.worker.answer(decode(frame, REQUESTS))

        request = decode(frames[-1], REQUESTS)
        if model:
            assert isinstance(request, Run)
            self.models[request.slot] = np.concatenate(model)

        batch_model = self.models[request.slot] if isinstance(request, Run) else None
        answer = self.worker.answer(request, batch_model)
        assert answer is not None
        if not isinstance(answer, np.ndarray):
            return encode(answer)
        return np.array_split(answer, self.chunks) if self.chunks > 1 else answer


def _count_chunks(params: Params) -> int:
    """Return the number of inline chunks for a model, or 0 if it goes through the object store."""
    if params.flat.nbytes < _OBJECT_STORE_MIN_BYTES:
        return math.ceil(params.flat.nbytes / _MAX_CHUNK_BYTES)
    return 0


def _make_store_full_error() -> WorkerLost:
    return WorkerLost(_STORE_FULL_MESSAGE, remedy=f"{_STORE_FULL_HINT}; a run in a folder can be resumed")


def _raise_config_error(setting: str, message: str) -> None:
    raise ConfigError(f"{setting}: {message}")


def _describe_numerics() -> str:
    """Describe the NumPy version and CPU architecture, which determine floating-point rounding in sums."""
    kinds = sorted({str(library.get("architecture")) for library in threadpool_info() if "architecture" in library})
    return f"NumPy {np.__version__} ({', '.join(kinds)})"


def join_cluster(address: str, cpus: int) -> bool:
    """Connect to Ray unless this process is connected already, and return whether the caller must shut it down.

    Raises:
        ConfigError: the cluster is unreachable, or this process is connected to another.
    """
    if ray.is_initialized():
        _check_same_cluster(address)
        return False

    _connect(address, cpus)
    return True


def _connect(address: str, cpus: int) -> None:
    """Connect to a cluster, or start a local Ray instance.

    Raises:
        ConfigError: the cluster is unreachable or runs another version.
    """
    quiet: dict[str, Any] = {"log_to_driver": False, "logging_level": "ERROR"}
    try:
        if address not in ("", "auto"):
            # Probe first, because Ray retries an unreachable address for minutes.
            with closing(HTTPConnection(address, timeout=_HEAD_TIMEOUT)) as probe:
                probe.connect()

        if address:
            ray.init(address=address, **quiet)
        else:
            # Without address="local", Ray would join a cluster left behind by an earlier program. Workers never ask
            # for TPUs, and Ray would look up the type of any that it found in Google Cloud's metadata service.
            with loopback_only():
                ray.init(address="local", num_cpus=cpus or None, resources={"TPU": 0}, include_dashboard=False, **quiet)
    except (OSError, HTTPException) as error:
        if type(error).__name__ == "AuthenticationError":  # which older versions of Ray lack
            raise ConfigError(
                f"the Ray cluster at {address!r} rejected this machine's token; copy ~/.ray/auth_token from the head node"
            ) from None
        raise ConfigError(
            f"no Ray cluster is reachable at {address!r}; start one with `ray start --head`, or set backend='ray' to start Ray on this machine"
        ) from None
    except RuntimeError as error:
        if "Version mismatch" not in str(error):
            raise

        # Ray's error lists the cluster's versions, and then this process's.
        version_lines = [line for line in str(error).splitlines() if line.startswith(("    Ray:", "    Python:"))]
        versions = [line.split()[-1] for line in version_lines]
        raise ConfigError(
            "the cluster at {} has Ray {} on Python {}, but this process has Ray {} on Python {}; install the same versions".format(
                address, *versions
            )
        ) from None


def _check_same_cluster(address: str) -> None:
    """Check that ``address`` does not name another cluster than the one to which this process is connected."""
    current_address = ray.get_runtime_context().gcs_address
    if address not in ("", "auto", current_address):
        raise ConfigError(
            f"this process is connected to the Ray cluster at {current_address}, not {address}; call ray.shutdown() first"
        )


def count_workers(count: int, threads: int, gpus: float) -> int:
    """Return the number of workers to start.

    Raises:
        ConfigError: the cluster has too few CPUs or GPUs, so the actors would never be scheduled.
    """
    nodes = ray.nodes()  # type: ignore[no-untyped-call]
    machines = [node["Resources"] for node in nodes if node["Alive"]]
    capacity = sum(count_on_machine(resources, threads, gpus) for resources in machines)

    if capacity < max(count, 1):
        total_cpus = sum(resources.get("CPU", 0) for resources in machines)
        total_gpus = sum(resources.get("GPU", 0) for resources in machines)
        raise ConfigError(
            f"the Ray cluster has {total_cpus:g} CPUs and {total_gpus:g} GPUs, too few for {max(count, 1)} workers "
            f"with {threads} CPUs and {gpus:g} GPUs each. A worker must fit on one machine, so there is room for "
            f"{capacity}; use fewer workers or threads"
        )

    return count or capacity


def count_on_machine(resources: Mapping[str, float], threads: int, gpus: float) -> int:
    """Return how many workers fit on one machine. Ray never divides a worker's fraction between two GPUs."""
    by_cpus = int(resources.get("CPU", 0)) // threads
    if not gpus:
        return by_cpus

    n_gpus = int(resources.get("GPU", 0))
    by_gpus = n_gpus * int(1 / gpus) if gpus < 1 else int(n_gpus // gpus)
    return min(by_cpus, by_gpus)


def _drop_origin(data: Population) -> Population:
    """Return the data without its source table and unrounded features, which would triple what is sent."""
    if not isinstance(data, Packed):
        return data
    shards = copy.copy(data)
    shards.origin = Origin(examples=data.origin.examples)
    return shards


def _put(learner: BatchLearner, data: Population) -> Any:
    """Put the learner and data in the object store, from which each machine fetches them once.

    Raises:
        ConfigError: the data cannot be serialized, or the object store is full.
    """
    try:
        try:
            return ray.put((learner, data))
        except _STORE_FULL_ERRORS:
            raise
        except Exception:
            # A learner that cannot be pickled can still be sent as its plan table.
            return ray.put((schema.write(learner), data))
    except _STORE_FULL_ERRORS:
        raise ConfigError(f"{_STORE_FULL_MESSAGE}; {_STORE_FULL_HINT}") from None
    except Exception as error:
        raise ConfigError(
            f"the data cannot be sent to Ray's workers: {error}; use arrays, or a module-level function"
        ) from None
