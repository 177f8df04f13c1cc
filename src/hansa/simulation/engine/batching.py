"""Batching of compute calls: matching calls from many parties become one vectorized call to the learner.

Calls to ``learner.fit`` or ``learner.evaluate`` on the same parameters are collected and passed to ``fit_many`` or
``evaluate_many``. So are calls to an algorithm's own trainer if it implements
:class:`~hansa.core.learner.SupportsBatchFit`. A batch closes when it has ``learner.clients_per_batch`` calls, or when its first
result is due on the virtual clock. Batch boundaries depend only on call order, so results do not depend on the number
of workers.

A party's call becomes a :class:`Job` in :meth:`Batching.submit`, and nothing is computed until the scheduler asks for its
:meth:`Batching.result`. A :class:`Batch` is first *open* and collects jobs. It is then *closed*, which may start it on a
worker, and finally *done*, once its outcomes have been computed here or fetched. Any other function is called on its
own: in this process, or on a worker if its first call was slow.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from operator import is_not
from time import perf_counter, time_ns
from types import FunctionType
from typing import Any, Final, Protocol, TypeAlias, final

import numpy as np

from hansa.core.examples import Examples
from hansa.core.learner import BatchLearner, Learner, LocalWork, SupportsBatchFit
from hansa.core.params import Params
from hansa.core.rng import Key
from hansa.core.tensor import AcceleratorRows, Dense, Tensor
from hansa.core.update import Update
from hansa.errors import WorkerLost
from hansa.simulation.engine.placement import MIN_OFFLOAD_SECONDS, Placement

MAX_BATCH_SIZE: Final = 512
"""The maximum number of calls per batch, chosen so that a worker's response always fits in a pipe buffer."""

BatchCallback: TypeAlias = Callable[[str, int, int, int], None]
"""Takes the name of a method or function, the number of calls, and the start and the end in nanoseconds."""


@final
class Job:
    """One party's compute call and, once it has run, its outcome."""

    __slots__ = ("arguments", "batch", "deferred", "function", "outcome")

    def __init__(self, function: Callable[..., Any], arguments: tuple[Any, ...], batch: Batch | None = None) -> None:
        self.function = function
        self.arguments = arguments
        self.batch = batch

        # Whether to deliver this result only after the messages that the results of the previous, full batch trigger.
        self.deferred = False

        # For a batched call, its result or exception once the batch is done. For an unbatched call that was offloaded
        # to a worker, a callable that blocks for the result.
        self.outcome: Any = None


@final
class Batch:
    """Calls to one learner method on the same parameters, executed together.

    Args:
        learner: the object whose method is called.
        name: the method's name.
        params: the parameters.
        capacity: the number of calls at which the batch is full.

    Attributes:
        jobs: the parties' calls, in submission order; empty for a batch of a vectorized round.
        calls: once it is closed, each call's arguments after the parameters.
        outcomes: once it has run, each call's result or exception, unless ``jobs`` hold them.
        seconds: the time that it took in a worker.
        closed: whether the batch accepts no more calls.
        done: whether it has run.
        ticket: its id in the worker pool, if it was submitted there.
    """

    __slots__ = (
        "calls",
        "capacity",
        "closed",
        "done",
        "jobs",
        "learner",
        "name",
        "outcomes",
        "params",
        "seconds",
        "ticket",
    )

    def __init__(self, learner: SupportsBatchFit, name: str, params: Params, capacity: int) -> None:
        self.learner = learner
        self.name = name
        self.params = params
        self.capacity = capacity
        self.jobs: list[Job] = []
        self.calls: list[tuple[Any, ...]] = []
        self.outcomes: list[Any] = []
        self.seconds = 0.0
        self.closed = False
        self.done = False
        self.ticket: int | None = None

    @property
    def key(self) -> tuple[int, str, int]:
        """The (learner id, method name, parameters id) that all calls in the batch share."""
        return id(self.learner), self.name, id(self.params)


class Pool(Protocol):
    """Worker processes that run batches."""

    def submit(self, batch: Batch) -> bool:
        """Start a batch; return False if it cannot be sent to a worker and must run locally."""
        ...

    def finish(self, batch: Batch) -> list[Any]:
        """Wait for a batch and return each job's result or exception."""
        ...

    def call(self, function: Callable[..., Any], arguments: tuple[Any, ...]) -> Callable[[], Any]:
        """Start a call to a pure function and return a callable that blocks for its result."""
        ...


@final
class Batching:
    """Collects a run's compute calls into batches and executes them locally or in a pool.

    Args:
        learner: the plan's learner, whose ``fit`` and ``evaluate`` are batched.
        pool: worker processes, or None to run everything in this process.
        detach: return each update as a standalone vector rather than a row of its batch. This is needed when a snapshot
            can fall between computing and summing updates, because the two forms round differently when summed.
        on_batch: called after each batch or unbatched call, like :meth:`hansa.artifacts.records.BatchTracker.batch`; None
            disables timing.
        placement: decides which batches go to the pool; None sends all.
    """

    def __init__(
        self,
        learner: Learner,
        pool: Pool | None = None,
        detach: bool = False,
        on_batch: BatchCallback | None = None,
        *,
        placement: Placement | None = None,
    ) -> None:
        self.learner = learner
        self.batched = learner if isinstance(learner, BatchLearner) else None
        self.pool = pool
        self.detach = detach
        self.on_batch = on_batch
        self.placement = placement

        # Open batches, keyed by learner, method and model.
        self.open_batches: dict[tuple[int, str, int], Batch] = {}

        # Whether each class implements SupportsBatchFit.
        self._supports_batch_fit: dict[type, bool] = {}

        # Pure functions classified by the duration of their first call, and the calls awaiting that measurement.
        self._slow_functions: set[Callable[..., Any]] = set()
        self._fast_functions: set[Callable[..., Any]] = set()
        self._untimed_jobs: list[Job] = []

        # The most recent full batch, until its first result is consumed.
        self._undelivered_batch: Batch | None = None

        # The jobs of `submit_early` that no program has asked for yet, by the key of their training.
        self._early_jobs: dict[Key, Job] = {}

    def submit(self, function: Callable[..., Any], arguments: tuple[Any, ...]) -> Job:
        """Queue a call and return its job, without waiting for it to run."""
        is_learner_method = getattr(function, "__self__", None) is self.learner  # the usual case, without a call
        learner = self.batched if is_learner_method else self._find_batch_trainer(function)
        if learner is None:
            job = Job(function, arguments)
            # Workers look functions up by name, which works only for module-level functions.
            if self.pool is not None and isinstance(function, FunctionType) and "." not in function.__qualname__:
                self._offload(job, self.pool)
            return job

        if self._early_jobs and is_learner_method and function.__name__ == "fit":
            early_job = self._claim_early(*arguments)
            if early_job is not None:
                return early_job

        params = arguments[0]
        batch = self.open_batches.get((id(learner), function.__name__, id(params)))
        if batch is None:
            batch = Batch(learner, function.__name__, params, _get_capacity(learner, params))
            self.open_batches[batch.key] = batch

        job = Job(function, arguments, batch)
        previous = self._undelivered_batch  # if it holds the same kind of calls, this job comes after it
        if previous is not None and previous.params is params and previous.name == batch.name:
            job.deferred = True

        batch.jobs.append(job)

        # Dispatch a full batch immediately, so that workers start before the whole cohort has been invited.
        if len(batch.jobs) >= batch.capacity:
            self._close_batch(batch, is_alone=False)
            self._undelivered_batch = batch

        return job

    def submit_cohort(
        self, params: Params, examples: Sequence[Examples], works: Sequence[LocalWork], keys: Sequence[Key]
    ) -> deque[Batch]:
        """Start the batches that :meth:`submit` would form of these calls to the learner's ``fit``."""
        assert self.batched is not None
        calls: list[tuple[Any, ...]] = list(zip(examples, works, keys, strict=True))
        capacity = _get_capacity(self.batched, params)
        batches = deque[Batch]()
        for start in range(0, len(calls), capacity):
            batch = Batch(self.batched, "fit", params, capacity)
            batch.calls = calls[start : start + capacity]
            batch.closed = True
            self._dispatch(batch, is_alone=len(calls) <= capacity)
            batches.append(batch)

        return batches

    def submit_early(
        self, params: Params, examples: Sequence[Examples], works: Sequence[LocalWork], keys: Sequence[Key]
    ) -> list[Job]:
        """Start batches of calls to the learner's ``fit`` that programs are expected to make, and return their jobs.

        :meth:`submit` returns one of these jobs to the program that makes its call. All works must be ``plain``.
        """
        assert self.batched is not None
        fit = self.batched.fit
        jobs = []
        for batch in self.submit_cohort(params, examples, works, keys):
            batch.jobs = [Job(fit, (params, *call), batch) for call in batch.calls]
            jobs += batch.jobs

        self._early_jobs.update(zip(keys, jobs, strict=True))
        return jobs

    def _claim_early(self, params: Params, examples: Examples, work: LocalWork, key: Key) -> Job | None:
        """Return the job of :meth:`submit_early` for this call, if there is one.

        A key belongs to one party's training in one round, so it also identifies the examples.
        """
        job = self._early_jobs.get(key)
        if job is None:
            return None

        early_params, _, early_work, _ = job.arguments
        is_same_call = early_params is params and work.plain and early_work == work
        return self._early_jobs.pop(key) if is_same_call else None

    def forget_early(self, job: Job) -> None:
        """Release a job of :meth:`submit_early` whose result was used without a call to :meth:`submit`."""
        *_, key = job.arguments
        self._early_jobs.pop(key, None)

    def discard_early(self) -> None:
        """Release the jobs of :meth:`submit_early` that no program has asked for."""
        for job in self._early_jobs.values():
            batch = job.batch
            assert batch is not None
            if batch.ticket is not None and not batch.done:  # the pool holds a batch until it is finished
                self.take_outcomes(batch)
            job.batch = None  # the reference cycle would keep the model alive until the next garbage collection

        self._early_jobs.clear()

    def take_outcomes(self, batch: Batch) -> list[Any]:
        """Run a batch of :meth:`submit_cohort`, and return what :meth:`result` would return or raise for each call."""
        try:
            self.run(batch)
        except WorkerLost:
            raise
        except Exception as error:
            if batch.done:  # The calls have their outcomes, and only `on_batch` raised.
                return [error, *batch.outcomes[1:]]
            return [error] * len(batch.calls)
        return batch.outcomes

    def _find_batch_trainer(self, function: Callable[..., Any]) -> SupportsBatchFit | None:
        """Return the algorithm's trainer that can batch ``function``, or None if it cannot be batched."""
        owner = getattr(function, "__self__", None)
        if owner is None:
            return None

        if type(owner) not in self._supports_batch_fit:  # isinstance on a runtime protocol is slow
            self._supports_batch_fit[type(owner)] = isinstance(owner, SupportsBatchFit)

        if self._supports_batch_fit[type(owner)] and function.__name__ == "fit":
            return owner
        return None

    def result(self, job: Job) -> Any:
        """Return the result of a call, or raise its exception; run the call first if it has not run."""
        batch = job.batch
        if batch is None:
            if self.on_batch is None:
                return self._call(job)
            return self._call_and_report(job, self.on_batch)

        if not batch.done:
            self.run(batch)
        if batch is self._undelivered_batch:
            self._undelivered_batch = None

        outcome = job.outcome
        if isinstance(outcome, Exception):
            raise outcome
        return outcome

    def jobs(self) -> list[Job]:
        """Return the jobs of all open batches, in order."""
        return [job for batch in self.open_batches.values() for job in batch.jobs]

    def set_outcome(self, job: Job, outcome: Any) -> None:
        """Set a job's outcome, such as one restored from a snapshot, without running the call."""
        batch = job.batch
        assert batch is not None

        if not batch.closed:
            batch.jobs.remove(job)
            if not batch.jobs:
                del self.open_batches[batch.key]

        # A finished batch of its own makes result() return the outcome.
        job.batch = Batch(batch.learner, batch.name, batch.params, 1)
        job.batch.closed = True
        job.batch.done = True
        job.outcome = outcome

    def run(self, batch: Batch) -> None:
        """Run a batch, if it has not run."""
        if batch.done:
            return

        if not batch.closed:
            follows_full_batch = batch.jobs[0].deferred
            self._close_batch(batch, is_alone=not follows_full_batch)

        start = time_ns()
        count = len(batch.calls)

        if batch.ticket is not None and self.pool is not None:
            outcomes = self.pool.finish(batch)
        else:
            outcomes = run_batch(batch.learner, batch.name, batch.params, batch.calls)
            batch.seconds = (time_ns() - start) / 1e9

        if len(outcomes) != count:
            raise ValueError(f"{batch.name}_many returned {len(outcomes)} results for {count} parties")

        if self.placement is not None and batch.learner is self.batched:
            self.placement.record(batch.name, count, batch.seconds)
        if self.detach:
            outcomes = [_detach_update(outcome) if isinstance(outcome, Update) else outcome for outcome in outcomes]

        for job, outcome in zip(batch.jobs, outcomes, strict=False):
            job.outcome = outcome

        # A batch of `submit_cohort` has no jobs, and holds its outcomes itself.
        batch.outcomes = [] if batch.jobs else outcomes

        # Break the job-batch reference cycle, which would keep the model alive until the next garbage collection.
        batch.jobs = []
        batch.calls = []
        batch.done = True
        if self.on_batch is not None:
            self.on_batch(batch.name, count, start, time_ns())

    def _offload(self, job: Job, pool: Pool) -> None:
        """Offload a call to a slow function; defer a call to an untimed function until its first call has been timed."""
        if job.function in self._slow_functions:
            job.outcome = pool.call(job.function, job.arguments)
        elif job.function not in self._fast_functions:
            self._untimed_jobs.append(job)

    def _call(self, job: Job) -> Any:
        """Return the result of a pure function. Timing decides only where it runs, never its result."""
        if job.outcome is not None:  # it was offloaded, and this waits for the worker
            return job.outcome()
        if self.pool is None or job not in self._untimed_jobs:
            return job.function(*job.arguments)

        start = perf_counter()
        try:
            return job.function(*job.arguments)
        finally:
            self._record_duration(job, perf_counter() - start, self.pool)

    def _record_duration(self, job: Job, seconds: float, pool: Pool) -> None:
        """Classify a job's function as slow or fast, and reconsider the other calls that awaited a measurement."""
        if seconds > MIN_OFFLOAD_SECONDS:
            self._slow_functions.add(job.function)
        else:
            self._fast_functions.add(job.function)

        untimed = self._untimed_jobs
        self._untimed_jobs = []
        for pending in untimed:
            if pending is not job:
                self._offload(pending, pool)

    def _call_and_report(self, job: Job, on_batch: BatchCallback) -> Any:
        """Like :meth:`_call`, and report the call's duration as that of a batch of one."""
        start = time_ns()
        try:
            return self._call(job)
        finally:
            function = getattr(job.function, "func", job.function)  # A partial has no name of its own.
            on_batch(function.__name__, 1, start, time_ns())

    def _close_batch(self, batch: Batch, is_alone: bool) -> None:
        """Accept no more calls into a batch, and start it on a worker if that pays off."""
        batch.calls = [job.arguments[1:] for job in batch.jobs]
        batch.closed = True
        del self.open_batches[batch.key]
        self._dispatch(batch, is_alone)

    def _dispatch(self, batch: Batch, is_alone: bool) -> None:
        """Submit a closed batch to the pool, or leave it to :meth:`run`. ``is_alone`` says that no other overlaps it."""
        if self.pool is None or batch.learner is not self.batched:  # workers hold only the plan's learner
            return
        if self.placement is None or self.placement.should_offload(batch.name, len(batch.calls), is_alone):
            self.pool.submit(batch)


def _get_capacity(learner: SupportsBatchFit, params: Params) -> int:
    """Return the number of calls at which a batch is full."""
    return min(MAX_BATCH_SIZE, max(1, learner.clients_per_batch(params)))


def run_batch(learner: SupportsBatchFit, name: str, params: Params, calls: list[tuple[Any, ...]]) -> list[Any]:
    """Run one batch and return, for each call, its result or the exception that it raises when run alone."""
    try:
        # A call holds the arguments after the parameters: the examples and, for `fit`, the work and the key.
        examples: list[Examples] = [call[0] for call in calls]
        if name == "evaluate":
            assert isinstance(learner, BatchLearner)
            return list(learner.evaluate_many(params, examples))

        works = _intern_works([call[1] for call in calls])
        keys = [call[2] for call in calls]
        return _stack_updates(learner.fit_many(params, examples, works, keys))
    except Exception as error:
        if len(calls) == 1:
            return [error]
        return _run_separately(learner, name, params, calls)


def _run_separately(learner: SupportsBatchFit, name: str, params: Params, calls: list[tuple[Any, ...]]) -> list[Any]:
    """Run each call of a failed batch alone, so that the parties other than the failing one still finish the round."""
    outcomes = [outcome for call in calls for outcome in run_batch(learner, name, params, [call])]
    if name != "fit":
        return outcomes

    # The updates that succeeded must again be the rows of one batch.
    restacked = iter(_stack_updates([outcome for outcome in outcomes if isinstance(outcome, Update)]))
    return [next(restacked) if isinstance(outcome, Update) else outcome for outcome in outcomes]


def _detach_update(update: Update) -> Update:
    """Return the update as a vector of its own, which no longer refers to the rows of its batch."""
    return Update(Tensor(update.delta.array), update.weight, update.scalars)


def _intern_works(works: list[LocalWork]) -> list[LocalWork]:
    """Intern equal :class:`LocalWork` values, so that the learner plans each distinct one only once."""
    are_one_object = not any(map(is_not, works, works[1:], strict=False))
    if are_one_object:
        return works
    interned: dict[LocalWork, LocalWork] = {}
    return [interned.setdefault(work, work) if work.plain else work for work in works]


def _stack_updates(updates: Sequence[Update]) -> list[Update]:
    """Stack updates as the rows of one batch, in order, so that local and worker sums are bit-identical."""
    if not updates:
        return []

    deltas = [update.delta for update in updates]
    rows = deltas[0].rows
    if rows is not None and rows.count == len(updates):
        # Nothing is copied if the updates already are the unscaled rows of one batch, in order.
        indices = [delta.index for delta in deltas if delta.rows is rows and delta.scale == 1.0]
        if indices == list(range(len(deltas))):
            return list(updates)

    accelerator_rows = next((delta.rows for delta in deltas if isinstance(delta.rows, AcceleratorRows)), None)
    if accelerator_rows is None:
        rows = Dense(np.stack([delta.array for delta in deltas]))
    else:
        rows = accelerator_rows.stack(deltas)
    return [Update(Tensor(None, rows, index), update.weight, update.scalars) for index, update in enumerate(updates)]
