"""A pool worker and its request and response messages. It keeps the updates that it computes and sums them on request.

The updates of a batch are the *rows* of one matrix, which the worker keeps under the batch's id, its *ticket*.
:mod:`hansa.simulation.workers.pool` describes the side that sends the requests.
"""

from __future__ import annotations

import traceback
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from time import perf_counter
from typing import Any, Final, Protocol, final

import msgspec
import numpy as np

from hansa.core.examples import Examples, Shard
from hansa.core.learner import BatchLearner, LocalWork
from hansa.core.message import Message
from hansa.core.params import Params
from hansa.core.rng import Key
from hansa.core.tensor import Array, Rows, Tensor
from hansa.simulation.engine.batching import run_batch
from hansa.simulation.workers.serialization import import_by_name, pack, unpack


class Population(Protocol):
    """A source of the parties' examples."""

    def shard(self, party: int) -> Shard:
        """Return the data of one party."""
        ...


class Work(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The serializable form of :class:`~hansa.core.learner.LocalWork`, which must not have callables."""

    round: int
    proximal: float
    gradient_correction: Tensor | None
    epochs: int | None
    steps: int | None
    full_batch: bool
    lr_scale: float
    statistics: bool
    initial_params: Tensor | None
    trainable: list[str] | None
    traces_sgd: bool = False
    returns_model: bool = False
    reports_gradient: bool = False
    batch_size: int | None = None
    logit_offsets: Tensor | None = None
    batches_per_step: int | None = None


class Run(Message, frozen=True):
    """The request to run a batch.

    Args:
        ticket: the batch's id.
        name: the learner's method.
        slot: the slot of the shared model.
        refs: each call's examples, as the party's index and 0 for its training or 1 for its test set.
        works, keys: for training, each call's local work (or one for all) and RNG key.
    """

    tag = "hansa.pool.run/1"
    discloses = "nothing: it stays on the simulating machine"

    ticket: int
    name: str
    slot: int
    refs: list[tuple[int, int]]
    works: list[Work]
    keys: list[bytes]
    sites: list[tuple[str, int | None]] = []
    """Each call's state folder and evaluation round, if the learner uses sites."""
    scaling: bytes = b""


class Sum(Message, frozen=True):
    """A request for a weighted sum of a batch's rows."""

    tag = "hansa.pool.sum/1"
    discloses = "nothing: it stays on the simulating machine"

    ticket: int
    coefficients: Tensor


class Products(Message, frozen=True):
    """A request for the Gram matrix of a batch's rows."""

    tag = "hansa.pool.products/1"
    discloses = "nothing: it stays on the simulating machine"

    ticket: int


class Norms(Message, frozen=True):
    """A request for the norms of the first ``size`` elements of a batch's rows."""

    tag = "hansa.pool.norms/1"
    discloses = "nothing: it stays on the simulating machine"

    ticket: int
    size: int


class Forget(Message, frozen=True):
    """A batch's rows are no longer needed."""

    tag = "hansa.pool.forget/1"
    discloses = "nothing: it stays on the simulating machine"

    ticket: int


class Call(Message, frozen=True):
    """The request to call a function, with arguments that :mod:`hansa.simulation.workers.serialization` packed."""

    tag = "hansa.pool.call/1"
    discloses = "nothing: it stays on the simulating machine"

    module: str
    name: str
    arguments: Any


class Called(Message, frozen=True):
    """The result of a call. If it raised or its result cannot be serialized, the pool repeats it locally."""

    tag = "hansa.pool.called/1"
    discloses = "nothing: it stays on the simulating machine"

    returned: bool
    value: Any


class Failed(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The failure of one call of a batch. ``place`` is the call's index, and ``kind`` the exception's class name."""

    place: int
    kind: str
    text: str
    traceback: str


class Ran(Message, frozen=True):
    """The results of a batch, without the update vectors. Each call that succeeded has one result.

    Args:
        ticket: the batch's id.
        names: the names of all scalars or metrics in the results.
        scalars: their values, of shape (results, names).
        present: a mask of the same shape, which marks the values that exist.
        weights: each update's weight; empty after an evaluation.
        finite: whether each update is finite; empty after an evaluation.
        size: the number of elements in an update; 0 if the batch has no updates.
        failed: the calls that raised.
        seconds: the learner's run time.
    """

    tag = "hansa.pool.ran/2"
    discloses = "nothing: it stays on the simulating machine"

    ticket: int
    names: list[str]
    scalars: Tensor
    present: Tensor
    weights: Tensor
    finite: Tensor
    size: int
    failed: list[Failed]
    seconds: float


class Measured(Message, frozen=True):
    """The inner products or norms of a batch's rows."""

    tag = "hansa.pool.measured/1"
    discloses = "nothing: it stays on the simulating machine"

    values: Tensor


REQUESTS: Final = (Run, Sum, Products, Norms, Forget, Call)
"""The classes of a worker's requests."""


def serialize_works(works: Sequence[LocalWork]) -> list[Work]:
    """Convert local work to its serializable form, collapsed to one entry if all entries are equal."""
    first = works[0]
    # Only work without arrays is `plain`, and can be compared.
    all_equal = first.plain and all(work.plain and work == first for work in works[1:])
    if all_equal:
        works = works[:1]

    return [
        Work(
            round=work.round,
            proximal=work.proximal,
            gradient_correction=None if work.gradient_correction is None else Tensor(work.gradient_correction),
            epochs=work.epochs,
            steps=work.steps,
            full_batch=work.full_batch,
            lr_scale=work.lr_scale,
            statistics=work.statistics,
            initial_params=None if work.initial_params is None else Tensor(work.initial_params),
            trainable=None if work.trainable is None else sorted(work.trainable),
            traces_sgd=work.traces_sgd,
            returns_model=work.returns_model,
            reports_gradient=work.reports_gradient,
            batch_size=work.batch_size,
            logit_offsets=None if work.logit_offsets is None else Tensor(work.logit_offsets),
            batches_per_step=work.batches_per_step,
        )
        for work in works
    ]


def _deserialize_work(work: Work) -> LocalWork:
    """Convert one entry of :func:`serialize_works` back to local work."""
    return LocalWork(
        round=work.round,
        proximal=work.proximal,
        gradient_correction=None if work.gradient_correction is None else work.gradient_correction.array,
        epochs=work.epochs,
        steps=work.steps,
        full_batch=work.full_batch,
        lr_scale=work.lr_scale,
        statistics=work.statistics,
        initial_params=None if work.initial_params is None else work.initial_params.array,
        trainable=None if work.trainable is None else frozenset(work.trainable),
        traces_sgd=work.traces_sgd,
        returns_model=work.returns_model,
        reports_gradient=work.reports_gradient,
        batch_size=work.batch_size,
        logit_offsets=None if work.logit_offsets is None else work.logit_offsets.array,
        batches_per_step=work.batches_per_step,
    )


@final
class Worker:
    """The request handler of a worker, independent of the backend.

    Args:
        learner: trains and evaluates.
        data: the parties' examples.
        params: a template model that gives the layout and dtype.
    """

    def __init__(self, learner: BatchLearner, data: Population, params: Params) -> None:
        self.learner = learner
        self.data = data
        self.params = params
        self._rows_by_ticket: dict[int, Rows] = {}

    def answer(self, request: Message, model: Array | None = None) -> Message | Array | None:
        """Handle a request; return an array for :class:`Sum`, None for :class:`Forget`, and otherwise a message.

        Args:
            request: an instance of one of :data:`REQUESTS`.
            model: the model for a :class:`Run`; it must not be modified while the batch is held.
        """
        match request:
            case Run():
                assert model is not None
                return self._run(request, self.params.replaced(model).with_scaling(request.scaling))
            case Call():
                return _call(request)
            case Sum():
                return self._rows_by_ticket[request.ticket].weighted_sum(request.coefficients.array)
            case Products():
                return Measured(Tensor(self._rows_by_ticket[request.ticket].gram()))
            case Norms():
                return Measured(Tensor(self._rows_by_ticket[request.ticket].norms(request.size)))

        assert isinstance(request, Forget)
        self._rows_by_ticket.pop(request.ticket, None)
        return None

    def _run(self, request: Run, params: Params) -> Ran:
        """Run a batch, keep the rows of its updates, and return its other results."""
        calls = _build_calls(self.data, request)
        start = perf_counter()
        outcomes = run_batch(self.learner, request.name, params, calls)
        seconds = perf_counter() - start

        results, failed = _separate_failures(outcomes)
        is_training = request.name == "fit"
        names, scalars, present = _tabulate([update.scalars for update in results] if is_training else results)

        weights = np.zeros(0)
        finite = np.zeros(0, bool)
        size = 0
        if is_training and results:
            rows = results[0].delta.rows  # all updates of a batch share this matrix
            self._rows_by_ticket[request.ticket] = rows
            weights = np.array([update.weight for update in results])
            finite = rows.finite()
            size = rows.size

        return Ran(
            ticket=request.ticket,
            names=names,
            scalars=Tensor(scalars),
            present=Tensor(present),
            weights=Tensor(weights),
            finite=Tensor(finite),
            size=size,
            failed=failed,
            seconds=seconds,
        )


def _separate_failures(outcomes: Sequence[Any]) -> tuple[list[Any], list[Failed]]:
    """Return the results of the calls that succeeded, and a description of each that raised."""
    results = []
    failed = []
    for index, outcome in enumerate(outcomes):
        if isinstance(outcome, Exception):
            trace = "".join(traceback.format_exception(outcome))
            failed.append(Failed(place=index, kind=type(outcome).__name__, text=str(outcome), traceback=trace))
        else:
            results.append(outcome)
    return results, failed


def _tabulate(tables: Sequence[Mapping[str, float]]) -> tuple[list[str], Array, Array]:
    """Return the ``names``, ``scalars`` and ``present`` of :class:`Ran` for each result's scalars or metrics."""
    names = sorted({name for table in tables for name in table})
    shape = (len(tables), len(names))
    scalars = np.array([[table.get(name, 0.0) for name in names] for table in tables]).reshape(shape)
    present = np.array([[name in table for name in names] for table in tables], bool).reshape(shape)
    return names, scalars, present


def _build_calls(data: Population, request: Run) -> list[tuple[Any, ...]]:
    """Return the arguments of each call of a batch, without the model."""
    all_examples = [_resolve_examples(data.shard, ref) for ref in request.refs]
    for index, (folder, round) in enumerate(request.sites):
        site = all_examples[index].site
        if site is not None:
            all_examples[index] = all_examples[index].at(replace(site, folder=Path(folder), round=round))

    if request.name != "fit":
        return [(examples,) for examples in all_examples]

    works = [_deserialize_work(work) for work in request.works]
    if len(works) == 1:  # one entry stands for all calls
        works = works * len(all_examples)
    return list(zip(all_examples, works, map(Key, request.keys), strict=True))


def _call(request: Call) -> Called:
    """Run the requested function, and return its packed result or the fact that it failed."""
    try:
        function = import_by_name(request.module, request.name)
        return Called(returned=True, value=pack(function(*unpack(request.arguments))))
    except Exception:  # the pool repeats the call locally, which raises the error where the program sees it
        return Called(returned=False, value=None)


def _resolve_examples(shard: Callable[[int], Shard], ref: tuple[int, int]) -> Examples:
    """Return the examples that an entry of :attr:`Run.refs` refers to."""
    party, is_test = ref
    data = shard(party)
    return data.test if is_test else data.train
