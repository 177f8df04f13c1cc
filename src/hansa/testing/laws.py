"""Protocol conformance checks: each runs a plan and raises ``AssertionError`` if an invariant is violated.

Four cover the protocol itself:

1. :func:`equals_oracle`: the result matches a centralized reference computation on the pooled data.
2. :func:`survives_dropouts`: the run tolerates the declared number of dropouts, and one more causes an expected
   error.
3. :func:`discloses_only`: each role receives only the declared contents.
4. :func:`never_deadlocks`: the run terminates under randomized fault schedules.

The simulator and the deployment runtime rely on five more: :func:`resumes_identically`, :func:`survives_state_loss`,
:func:`survives_replay`, :func:`survives_network_partitions` and :func:`runs_over_a_network`.

Each takes a plan and the data, and returns the fault-free run. All but the last pass extra keyword arguments to
:func:`hansa.simulate`.
"""

from __future__ import annotations

import math
import os
import shutil
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, Final, TypeAlias, final

import numpy as np

from hansa.aggregation import mean
from hansa.artifacts.records import RoundRecord, RunEnd, RunInfo
from hansa.artifacts.round_timing import RoundTiming
from hansa.core.message import Message
from hansa.core.patterns.progress import REPORTS
from hansa.core.platforms import require_posix
from hansa.core.protocol import OBSERVER, Progress
from hansa.core.tensor import Array
from hansa.core.update import Update
from hansa.data import FederatedData
from hansa.errors import DeadlineExpired, HansaError, MissingExtra, PartyFailed, QuorumNotReached
from hansa.plan import Plan
from hansa.privacy.extra_tensors import find_payload
from hansa.simulation.engine.network import Device, Devices, FaultPlan, NetworkPartition
from hansa.simulation.run import Run
from hansa.simulation.simulate import try_simulate
from hansa.testing.contents import arrays, numbers, results
from hansa.testing.interception import Effect, Timeline, attempted_anew
from hansa.testing.journal_replay import with_replay_checks

__all__ = [
    "MISSED",
    "TOLERANCE",
    "discloses_only",
    "equals_oracle",
    "fails_with_named_error",
    "never_deadlocks",
    "outcome",
    "resumes_identically",
    "runs_over_a_network",
    "survives_dropouts",
    "survives_network_partitions",
    "survives_replay",
    "survives_state_loss",
]

Data: TypeAlias = FederatedData | Mapping[str, FederatedData]
"""The dataset of the only data-owning role, or one dataset per such role, keyed by role name."""
Errors: TypeAlias = tuple[type[HansaError], ...]

TOLERANCE: Final = 1e-9
"""Absolute tolerance for float64 rounding differences caused by summation order, over a few hundred steps."""
MISSED: Final[Errors] = (QuorumNotReached, DeadlineExpired)
"""The errors expected when too many parties drop out."""
_SESSION_MESSAGES = frozenset(("SessionKey", "SessionRoster", "RenewKeys", "Remasked"))
_SECAGG_CONTROL = frozenset(
    ("Keys", "KeyRoster", "Shares", "Delivery", "Survivors", "Witnessed", "Witnesses", "Opened", "Excused")
)
_COLLINEAR_COSINE: Final = 1 - 1e-9
"""The absolute cosine similarity above which two vectors count as multiples of each other."""
_TMPFS: Final = Path("/dev/shm")  # noqa: S108 - only the parent of a private temporary directory


def equals_oracle(
    plan: Plan,
    data: Data,
    expected: Array | Mapping[str, Array],
    *,
    atol: float = TOLERANCE,
    **settings: Any,
) -> Run:
    """Check that a run's result matches an oracle: a centralized reference computation on the pooled data.

    >>> import hansa as hs
    >>> from hansa.core.rng import Key
    >>> from hansa.testing import LeastSquares, laws, regression
    >>> data, learner = regression((6, 9, 8, 7)), LeastSquares()
    >>> x, y = (np.concatenate(parts) for parts in zip(*data.arrays))
    >>> w = learner.init(Key.root(0).child("server/init"), data.example).flat
    >>> for _ in range(3):
    ...     w = w - 0.05 * x.T @ (x @ w - y) / len(y)
    >>> run = laws.equals_oracle(hs.Plan(hs.FedSGD(rounds=3, cohort=4), learner), data, w)

    Args:
        plan, data, settings: see :func:`hansa.simulate`.
        expected: the :func:`outcome` of the only party that returns a result, or outcomes keyed by party name.
        atol: the absolute tolerance per element.
    """
    run = _require_completed(_simulate(plan, data, **settings))
    if not isinstance(expected, Mapping):
        _require(
            len(run.results) == 1, f"{', '.join(run.results)} all return results; pass the expected ones by party name"
        )
        expected = dict.fromkeys(run.results, expected)

    for name, vector in expected.items():
        np.testing.assert_allclose(outcome(run, name), vector, rtol=0, atol=atol, err_msg=f"the outcome of {name}")

    return run


def outcome(run: Run, party: str) -> Array:
    """Concatenate the arrays in a party's result, or in its last saved state if it has no result, into one vector."""
    value = run.results.get(party)
    parts = arrays(run.states.get(party) if value is None else value)
    _require(parts, f"{party} returned no array and saved none")
    return np.concatenate([array.ravel() for array in parts])


def survives_dropouts(
    plan: Plan,
    data: Data,
    most: int,
    right: Callable[[Run], object],
    *,
    errors: Errors = MISSED,
    **settings: Any,
) -> Run:
    """Check that a protocol tolerates ``most`` dropouts and fails with an expected error at ``most + 1``.

    The run is repeated for each message sent by a multi-party role. Just before that message, its sender and the next
    parties in roster order drop out. With ``most`` dropouts the run must complete. With one more it must either fail with
    one of ``errors`` that names a dropped party, or complete because those parties were no longer needed. No run may
    return a wrong result.

    >>> import hansa as hs
    >>> from hansa.testing import LeastSquares, laws, regression
    >>> plan = hs.Plan(hs.FedAvg(rounds=1, cohort=4, quorum=0.5), LeastSquares())
    >>> def right(run: hs.Run) -> None:
    ...     assert run.metrics["contributors"] >= 2
    >>> run = laws.survives_dropouts(plan, regression((6, 9, 8, 7)), 2, right)

    Args:
        plan, data, settings: see :func:`hansa.simulate`. Protocol timeouts should be at least one second.
        most: the protocol's declared dropout tolerance.
        right: raises if a completed run has a wrong result. All views are recorded, so it can check who contributed.
        errors: the errors allowed beyond the dropout tolerance.
    """
    rosters = _rosters(plan, data)
    candidates = _list_dropout_candidates(rosters)
    settings |= {
        "record": tuple(name for names in rosters.values() for name in names),
        # Distinct latencies give messages distinct timestamps, so a dropout can fall between any two.
        "devices": Devices(named={name: Device(latency=0.01 + 0.001 * index) for index, name in enumerate(candidates)}),
    }
    baseline = _require_completed(_simulate(plan, data, **settings))
    right(baseline)

    aborts = 0
    dropout_points = [entry for entry in baseline.log.entries if entry.sender in candidates]
    for entry in dropout_points:
        index = candidates.index(entry.sender)
        for count in (most, most + 1):
            dropped = [candidates[(index + step) % len(candidates)] for step in range(count)]

            # A dropout is simulated by a partition that isolates the party from then on.
            dropouts = FaultPlan(partitions=tuple(NetworkPartition((name,), entry.time, math.inf) for name in dropped))
            run = _simulate(plan, data, faults=dropouts, **settings)
            if run.error is None:
                right(run)
                continue

            context = f"with {', '.join(dropped)} dropping out at the {entry.kind} of {entry.sender},"
            _require(count > most, f"{context} the run aborts: {run.error}")
            _require(isinstance(run.error, errors), f"{context} the run fails with the unexpected {run.error!r}")
            _require(
                any(name in str(run.error) for name in dropped), f"{context} the error names none of them: {run.error}"
            )
            aborts += 1

    _require(aborts, f"the run also tolerates {most + 1} dropouts, so {most} is not its threshold")
    return baseline


def discloses_only(
    plan: Plan,
    data: Data,
    received: Mapping[str, Collection[type[Message]]],
    *,
    single_updates: Collection[str] = (),
    **settings: Any,
) -> Run:
    """Check what a run's messages disclose, by both type and content.

    *Guarantees*: each role received exactly the message types declared for it. No message, including those to the
    observer, contained a raw value from any party's examples. No role outside ``single_updates`` received a vector
    collinear with another party's update.

    Integers are ignored, so use data with distinctive float values, such as :func:`~hansa.testing.regression`.

    >>> import hansa as hs
    >>> from hansa.aggregation import Contribution
    >>> from hansa.horizontal import EvaluateTask, SiteEvaluation, TrainTask
    >>> from hansa.testing import LeastSquares, laws, regression
    >>> plan, data = hs.Plan(hs.FedAvg(rounds=2, cohort=4), LeastSquares()), regression((6, 9, 8, 7))
    >>> declared = {"server": {Contribution, SiteEvaluation}, "client": {TrainTask, EvaluateTask}}
    >>> run = laws.discloses_only(plan, data, declared, single_updates={"server"})
    >>> run = laws.discloses_only(plan, data, declared)
    Traceback (most recent call last):
    AssertionError: the Contribution of client-0 for server holds the update of client-0

    Args:
        plan, data, settings: see :func:`hansa.simulate`.
        received: the message types that each role receives.
        single_updates: the roles allowed to see individual updates.
    """
    timeline = Timeline()
    run = _require_completed(_simulate(replace(plan, protocol=timeline.watch(plan.protocol)), data, **settings))

    role_of = {name: role for role, names in _rosters(plan, data).items() for name in names}
    role_of[OBSERVER] = OBSERVER
    sent = [effect for effect in timeline.effects if effect.kind == "sent"]
    _assert_declared_types(sent, role_of, received)

    owners = _index_example_values(data)
    updates = [
        (effect.party, effect.value.delta.array)
        for effect in timeline.effects
        if effect.kind == "computed" and isinstance(effect.value, Update)
    ]
    for effect in sent:
        _assert_no_example_leak(effect, owners)

        recipient = effect.other
        if role_of[recipient] not in {*single_updates, OBSERVER}:
            updates_of_others = [(owner, update) for owner, update in updates if owner != recipient]
            _assert_no_update_leak(effect, updates_of_others)

    return run


def _assert_declared_types(
    sent: Sequence[Effect], role_of: Mapping[str, str], received: Mapping[str, Collection[type[Message]]]
) -> None:
    """Check that each role received exactly its declared message types, and the observer only progress reports."""
    reports = {kind.__name__ for kind in REPORTS}
    for role in dict.fromkeys(role_of.values()):
        observed = {type(effect.value).__name__ for effect in sent if role_of[effect.other] == role}
        if role == OBSERVER:  # it may receive any reports, and need not receive all kinds
            declared = observed & reports
        else:
            declared = {kind.__name__ for kind in received.get(role, ())}

        # A secure sum chooses its variant from the roster, so declaring SecAgg's key exchange covers a session too.
        if declared & {"Keys", "KeyRoster"}:
            optional = _SESSION_MESSAGES | _SECAGG_CONTROL if observed & _SESSION_MESSAGES else _SESSION_MESSAGES
            observed -= optional
            declared -= optional

        _require(observed == declared, f"{role} received {sorted(observed)}, but declares {sorted(declared)}")


def _index_example_values(data: Data) -> dict[float, str]:
    """Map each non-integer value in the examples, and its float32 rounding, to the party that owns it."""
    populations = data.values() if isinstance(data, Mapping) else (data,)
    owners: dict[float, str] = {}
    for population in populations:
        for index, name in enumerate(population.names):
            shard = population.shard(index)
            values = numbers([[part.x, part.y if part.labelled else None] for part in (shard.train, shard.test)])
            rounded = {float(np.float32(number)) for number in values}
            owners |= dict.fromkeys(values | rounded, name)

    _require(owners, "the examples hold only integers, which cannot be distinguished from counts")
    return owners


def _assert_no_example_leak(effect: Effect, owners: Mapping[float, str]) -> None:
    """Check that a message holds none of the example values in ``owners``."""
    leaked = owners.keys() & numbers(effect.value)
    if leaked:
        number = next(iter(leaked))
        raise AssertionError(
            f"{_describe_message(effect)} holds {number!r}, a raw value from {owners[number]}'s examples"
        )


def _assert_no_update_leak(effect: Effect, updates: Sequence[tuple[str, Array]]) -> None:
    """Check that no update-sized block of a message's arrays is collinear with one of ``updates``."""
    for array in arrays(effect.value):
        # Masked vectors are unsigned words, but the plaintext values are signed.
        signed = array.view(f"i{array.itemsize}") if array.dtype.kind == "u" else array
        flat = signed.ravel().astype(np.float64)
        for owner, update in updates:
            size = update.size
            norm = float(np.linalg.norm(update))
            for start in range(0, flat.size - size + 1, size):
                block = flat[start : start + size]
                threshold = _COLLINEAR_COSINE * float(np.linalg.norm(block)) * norm
                # The threshold is 0 if either vector is zero, and so has no direction.
                if threshold > 0 and abs(float(block @ update)) > threshold:
                    raise AssertionError(f"{_describe_message(effect)} holds the update of {owner}")


def _describe_message(effect: Effect) -> str:
    return f"the {type(effect.value).__name__} of {effect.party} for {effect.other}"


def never_deadlocks(
    plan: Plan,
    data: Data,
    *,
    errors: Errors = MISSED,
    right: Callable[[Run], object] | None = None,
    within: float = math.inf,
    seconds: float = 30.0,
    examples: int = 40,
    **settings: Any,
) -> Run:
    """Check that a run completes or fails with an expected error under random faults. Needs the ``testing`` extra.

    Hypothesis generates the fault plans (see :func:`hansa.testing.schedules.faults`) and shrinks any failing one.

    >>> import hansa as hs
    >>> from hansa.testing import LeastSquares, laws, regression
    >>> plan = hs.Plan(hs.FedAvg(rounds=2, cohort=4, deadline=10.0), LeastSquares())
    >>> run = laws.never_deadlocks(plan, regression((6, 9, 8, 7)), within=60.0, examples=5)

    Args:
        plan, data, settings: see :func:`hansa.simulate`.
        errors: the allowed errors.
        right: raises if a completed run has a wrong result.
        within: the maximum duration of a run, in virtual seconds.
        seconds: the maximum message delay; should exceed the protocol's timeout.
        examples: the number of fault schedules to try.
    """
    from hansa.testing import schedules

    def check_termination(fault_plan: FaultPlan) -> None:
        run = _simulate(plan, data, faults=fault_plan, **settings)
        fails_with_named_error(run, *errors)
        _require(run.time <= within, f"the run took {run.time:g} virtual seconds, above the limit of {within:g}")
        if run.error is None and right is not None:
            right(run)

    baseline = _require_completed(_simulate(plan, data, **settings))
    candidates = _list_dropout_candidates(_rosters(plan, data))
    schedules.try_each(schedules.faults(candidates, seconds), check_termination, examples)
    return baseline


def fails_with_named_error(run: Run, *errors: type[HansaError]) -> None:
    """Check that a run completed or failed with one of ``errors``, and that no program raised anything unexpected."""
    _require(run.error is None or isinstance(run.error, errors), f"the run ended with {run.error!r}")
    for failure in run.failures:
        is_expected = isinstance(failure.error, (*errors, PartyFailed))
        _require(is_expected, f"{failure.party} failed:\n{failure.traceback}")


def resumes_identically(plan: Plan, data: Data, **settings: Any) -> Run:
    """Check that resuming from any checkpoint gives bit-identical results and the same round records and traffic.

    >>> import hansa as hs
    >>> from hansa.testing import LeastSquares, laws, regression
    >>> plan = hs.Plan(hs.FedAvg(rounds=3, cohort=4), LeastSquares())
    >>> run = laws.resumes_identically(plan, regression((6, 9, 8, 7)))

    Args:
        plan, data, settings: see :func:`hansa.simulate`. The protocol must report its rounds, since reports trigger
            checkpoints.
    """
    with _temporary_folder() as folder:
        snapshots = _FolderSnapshots(folder)
        baseline = _require_completed(_simulate(plan, data, folder=folder / "whole", trackers=[snapshots], **settings))
        _require(snapshots.copies, "the run wrote no checkpoint between its first and last round")

        for snapshot in snapshots.copies:
            resumed = _require_completed(_simulate(plan, data, folder=snapshot, resume=True, **settings))
            context = f"interrupted before the report of round {snapshot.name} and resumed"
            _assert_identical(baseline, resumed, context)
            expected = [_strip_wall_clock(record) for record in baseline.history]
            actual = [_strip_wall_clock(record) for record in resumed.history]
            _require(expected == actual, f"{context}, the round records differ")
            _require(baseline.traffic == resumed.traffic, f"{context}, the messages differ")
    return baseline


def _simulate(plan: Plan, data: Data, **settings: Any) -> Run:
    """Return the run, even if it has failed. The laws compare runs, so its noise must follow from a seed."""
    return try_simulate(_with_plain_default(plan), data, **{"seed": plan.seed, "progress": False, **settings})


def _with_plain_default(plan: Plan) -> Plan:
    """Return a plan that names no aggregation with the plain mean, so that a secure sum cannot blur its protocol's faults."""
    averages_updates = "learner" in plan.protocol.uses and not plan.protocol.sums
    if not (plan.has_default_aggregation and averages_updates):
        return plan
    return replace(plan, aggregation=mean())


def _strip_wall_clock(record: RoundRecord) -> RoundRecord:
    """Strip the wall-clock timings from a record, keeping the virtual ones."""
    return replace(record, seconds=0.0, pace=RoundTiming(answers=record.pace.answers))


@final
class _FolderSnapshots:
    """A tracker that snapshots the run folder at each round report, while it still holds the previous checkpoint.

    The run must write to ``folder / "whole"``. Each copy is named after the reported round.
    """

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.copies: list[Path] = []

    def begin(self, info: RunInfo) -> None:
        return None

    def round(self, record: RoundRecord) -> None:
        if (self.folder / "whole" / "checkpoint.bin").exists():
            copy = self.folder / f"copy-{len(self.copies)}" / str(record.round)  # a round may have several reports
            self.copies.append(copy)
            shutil.copytree(self.folder / "whole", copy)

    def end(self, end: RunEnd) -> None:
        return None


def survives_state_loss(plan: Plan, data: Data, **settings: Any) -> Run:
    """Check that no program relies on unsaved state: restarting it after every save must not change the run.

    >>> import hansa as hs
    >>> from hansa.testing import LeastSquares, laws, regression
    >>> plan = hs.Plan(hs.FedAvg(rounds=3, cohort=4), LeastSquares())
    >>> run = laws.survives_state_loss(plan, regression((6, 9, 8, 7)))

    Args:
        plan, data, settings: see :func:`hansa.simulate`.
    """
    settings |= {"digest": True}
    baseline = _require_completed(_simulate(plan, data, amnesia=False, **settings))
    restarted = _require_completed(_simulate(plan, data, amnesia=True, **settings))

    context = "restarted at each save"
    _assert_identical(baseline, restarted, context)
    _require(baseline.log.digest() == restarted.log.digest(), f"{context}, the messages differ")

    return baseline


def survives_replay(plan: Plan, data: Data, **settings: Any) -> Run:
    """Check that a worker can recover at any point: replaying a journal must give the same messages and states.

    This detects a function passed to ``compute`` that has side effects or unrecorded randomness, since a replay takes
    some values from the journal and recomputes the others.

    >>> import hansa as hs
    >>> from hansa.testing import LeastSquares, laws, regression
    >>> plan = hs.Plan(hs.FedAvg(rounds=2, cohort=2), LeastSquares())
    >>> run = laws.survives_replay(plan, regression((6, 9)))

    Args:
        plan, data, settings: see :func:`hansa.simulate`.
    """
    divergences: list[str] = []
    run = _simulate(with_replay_checks(plan, divergences), data, **settings)
    _require(not divergences, "\n".join(dict.fromkeys(divergences)))
    return _require_completed(run)


def survives_network_partitions(
    plan: Plan,
    data: Data,
    *,
    cuts: Sequence[int] | None = None,
    rtol: float = 1e-5,
    atol: float = 1e-6,
    **settings: Any,
) -> Run:
    """Check that a run interrupted after any party's save gives the same result when retried.

    At the interruption, some parties have saved a step and others have not. In-flight messages are lost.

    >>> import hansa as hs
    >>> from hansa.testing import LeastSquares, laws, regression
    >>> plan = hs.Plan(hs.FedAvg(rounds=2, cohort=2), LeastSquares())
    >>> run = laws.survives_network_partitions(plan, regression((6, 9)))

    Args:
        plan, data, settings: see :func:`hansa.simulate`.
        cuts: the interruption points, each as the number of preceding saves; None tries them all.
        rtol, atol: elementwise tolerances, since some protocols draw fresh randomness on a retry.
    """
    timeline = Timeline()
    baseline = _require_completed(_simulate(replace(plan, protocol=timeline.watch(plan.protocol)), data, **settings))
    saves = [effect for effect in timeline.effects if effect.kind == "saved"]

    for cut in cuts or range(1, len(saves) + 1):
        last_states = {effect.party: effect.value for effect in saves[:cut]}
        protocol = attempted_anew(plan.protocol, last_states)
        retry = _require_completed(_simulate(replace(plan, protocol=protocol), data, **settings))

        context = f"interrupted after save {cut} of {len(saves)}, by {saves[cut - 1].party}"
        for name, result in baseline.results.items():
            if result is not None:
                actual = results(retry.results[name])
                expected = results(result)
                np.testing.assert_allclose(
                    actual, expected, rtol=rtol, atol=atol, err_msg=f"{context}: the result of {name}"
                )

    return baseline


def runs_over_a_network(
    plan: Plan,
    data: Data,
    *,
    server: str = "hub",
    earlier: Plan | None = None,
    asked: Mapping[str, Sequence[Message]] | None = None,
    rtol: float = 1e-5,
    atol: float = 1e-6,
) -> Run:
    """Check that a plan gives the same result over a network as in simulation. Needs the ``site`` extra.

    The hub and one node per party run in this process. The plan is sent as TOML, so its protocol, learner and stages must
    be registered as entry points. A hub enrols at most ten nodes a minute from one address, so use ten parties or fewer.

    If the clients send no model updates, the result is only the initial model, so each round's metrics are compared too.

    >>> import hansa as hs
    >>> from hansa.testing import laws, regression
    >>> plan = hs.Plan(hs.FedAvg(rounds=1, cohort=2), hs.learners.Linear())
    >>> run = laws.runs_over_a_network(plan, regression((6, 9)))

    Args:
        plan, data: see :func:`hansa.simulate`.
        server: where the role without data runs: ``"hub"`` or a party name.
        earlier: the plan of the run that ``plan`` takes as input; it runs first, on the same data.
        asked: owner requests by party; each party's last response is compared as its result.
        rtol, atol: elementwise tolerances, since the simulator's batched training may round differently.
    """
    require_posix("an in-process federation")
    try:
        from hansa.testing import loopback
    except ModuleNotFoundError as error:
        raise MissingExtra("an in-process federation", "site") from error

    earlier_run = None if earlier is None else _require_completed(_simulate(earlier, data))
    inputs = None if earlier_run is None else dict.fromkeys(plan.inputs, earlier_run)
    run = _require_completed(_simulate(plan, data, inputs=inputs, asked=asked))

    # For each party that was asked, the deployment needs the requests and the class with which to decode the response.
    responses = {party: answers[-1] for party, answers in run.answers.items()}
    requests = asked or {}
    exchanges = {party: (requests[party], type(response)) for party, response in responses.items()}
    reports: list[Progress] = []
    with _temporary_folder() as folder:
        deployed = loopback.run(
            _with_plain_default(plan), data, folder, server, earlier, exchanges, reports=reports, checker=run.checker
        )

    expected = {name: result for name, result in run.results.items() if result is not None} | responses
    _require(
        deployed.keys() == expected.keys(),
        f"the deployment has results of {sorted(deployed)}, but the simulation of {sorted(expected)}",
    )

    for name, result in expected.items():
        deployed_values = results(deployed[name])
        simulated_values = results(result)
        _require(simulated_values.size, f"the result of {name} holds no number, so nothing was compared")
        np.testing.assert_allclose(
            deployed_values, simulated_values, rtol=rtol, atol=atol, err_msg=f"the result of {name}"
        )

    payload = find_payload(plan.protocol.roles(plan.learner, plan.aggregation))
    if payload is not None and not payload.has_model:
        for record, report in zip(run.history, reports, strict=True):
            for name, value in report.metrics.items():
                where = f"{name} in round {report.round}"
                np.testing.assert_allclose(value, record.metrics[name], rtol=rtol, atol=atol, err_msg=where)

    return run


def _require_completed(run: Run) -> Run:
    """Return the run after checking that it did not fail, and that no party's program raised."""
    run.raise_if_failed()
    if run.failures:
        failure = run.failures[0]
        raise AssertionError(f"{failure.party} failed:\n{failure.traceback}")
    return run


def _require(condition: object, message: str) -> None:
    """Raise ``AssertionError(message)`` unless ``condition`` is true. Unlike ``assert``, this survives ``python -O``."""
    if not condition:
        raise AssertionError(message)


def _assert_identical(expected: Run, actual: Run, context: str) -> None:
    """Check that all parties ended with the same arrays in their results and states, bit for bit."""
    for before, after in ((expected.results, actual.results), (expected.states, actual.states)):
        _require(before.keys() == after.keys(), f"{context}, a different set of parties has results or states")
        for name, value in before.items():
            is_identical = _array_bytes(value) == _array_bytes(after[name])
            _require(is_identical, f"{context}, the final result or state of {name} differs")


def _array_bytes(value: object) -> list[tuple[str, bytes]]:
    """Return the dtype and the bytes of each array in ``value``."""
    return [(array.dtype.str, array.tobytes()) for array in arrays(value)]


def _rosters(plan: Plan, data: Data) -> dict[str, Sequence[str]]:
    """Return the parties' names by role."""
    roles = plan.protocol.roles(plan.learner, plan.aggregation)
    populations = data if isinstance(data, Mapping) else dict.fromkeys(roles, data)
    several = {name for name, role in roles.items() if role.multi_party and role.owns_data}
    return {name: list(populations[name].names) if name in several else [name] for name in roles}


def _list_dropout_candidates(rosters: Mapping[str, Sequence[str]]) -> list[str]:
    """Return the parties of all multi-party roles, which are the candidates for dropout."""
    return [name for names in rosters.values() if len(names) > 1 for name in names]


@contextmanager
def _temporary_folder() -> Iterator[Path]:
    """Yield a temporary directory, on tmpfs if available, because every save blocks on disk I/O."""
    with TemporaryDirectory(dir=_TMPFS if os.access(_TMPFS, os.W_OK) else None) as name:
        yield Path(name)
