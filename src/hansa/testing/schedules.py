"""Hypothesis strategies for fault injection and device heterogeneity. Needs the ``testing`` extra.

>>> from hypothesis import given, settings
>>> @settings(max_examples=5)
... @given(faults(["client-0", "client-1"]), devices(["client-0"]), seeds())
... def every_schedule(plan: FaultPlan, fleet: Devices, seed: int) -> None:
...     assert {crash.party for crash in plan.crashes} <= {"client-0", "client-1"} and fleet.named and seed >= 0
>>> every_schedule()
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from hansa.errors import MissingExtra
from hansa.simulation.engine.network import Crash, Device, Devices, FaultPlan, NetworkPartition

try:
    from hypothesis import HealthCheck, given, settings
    from hypothesis import strategies as st
    from hypothesis.strategies import SearchStrategy
except ModuleNotFoundError as error:
    raise MissingExtra("hansa.testing.schedules", "testing") from error

__all__ = ["devices", "faults", "seeds", "try_each"]


def faults(parties: Sequence[str], seconds: float = 30.0) -> SearchStrategy[FaultPlan]:
    """Generate fault plans with dropped, duplicated and delayed messages, crashes and network partitions.

    Args:
        parties: the parties that may crash or be partitioned; omit any that the run cannot do without. If empty, only
            message faults are generated.
        seconds: the maximum delay, which should exceed the protocol's timeout. Crashes and partitions occur within
            ``2 * seconds``.
    """
    names = st.sampled_from(list(parties)) if parties else st.nothing()
    delays = st.floats(0.0, seconds)
    times = st.floats(0.0, 2 * seconds)
    partitions = st.builds(
        lambda group, ends: NetworkPartition(tuple(sorted(group)), min(ends), max(ends)),
        st.sets(names, min_size=min(1, len(parties))),
        st.tuples(times, times),
    )

    return st.builds(
        FaultPlan,
        drop=st.sampled_from([0.0, 0.05, 0.3, 0.9, 1.0]),
        duplicate=st.sampled_from([0.0, 0.3, 1.0]),
        delay=st.tuples(delays, delays).map(lambda ends: (min(ends), max(ends))),
        crashes=st.lists(st.builds(Crash, names, times, st.none() | delays), max_size=4).map(tuple),
        partitions=st.lists(partitions, max_size=1).map(tuple),
    )


def devices(parties: Sequence[str]) -> SearchStrategy[Devices]:
    """Generate device fleets with an independent speed and latency for each of ``parties``."""
    device = st.builds(Device, examples_per_second=st.floats(0.5, 1e4), latency=st.floats(0.0, 2.0))
    return st.fixed_dictionaries(dict.fromkeys(parties, device)).map(lambda named: Devices(named=named))


def seeds() -> SearchStrategy[int]:
    """Generate plan seeds."""
    return st.integers(0, 2**32 - 1)


def try_each[T](strategy: SearchStrategy[T], test: Callable[[T], None], examples: int = 100) -> None:
    """Run ``test`` on up to ``examples`` generated values; on failure, raise the error of the shrunk counterexample."""
    # Without time limits, so that a busy machine does not fail the test.
    untimed = settings(max_examples=examples, deadline=None, suppress_health_check=[HealthCheck.too_slow])
    untimed(given(strategy)(test))()
