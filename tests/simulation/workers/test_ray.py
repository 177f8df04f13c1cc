"""The Ray backend gives bit-identical results, survives the loss of a worker node, and reports an unusable cluster."""

from __future__ import annotations

import gc
import sys
from collections.abc import Callable, Iterator
from typing import Any

import pytest

import hansa as hs
from bench.simulation.ray_cluster import start_cluster
from hansa.errors import ConfigError, MissingExtra, WorkerLost
from hansa.learners import MLP, Softmax
from hansa.simulation.simulate import try_simulate
from tests.simulation.cases import CASES, CallbackTracker, federation, get_model_bytes

ray = pytest.importorskip("ray")


@pytest.fixture
def cluster() -> Iterator[Any]:
    """Yield a local cluster of two nodes with one CPU each."""
    # By default, Ray takes many seconds to detect a dead node.
    with start_cluster(
        health_check_initial_delay_ms=0, health_check_period_ms=200, health_check_failure_threshold=5
    ) as local_cluster:
        yield local_cluster


@pytest.mark.slow
def test_cluster_is_bit_identical_and_survives_node_loss_but_not_head_loss(
    cluster: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    def run(name: str, at_round_two: Callable[[], None] = lambda: None, learner: Any = None, **settings: Any) -> hs.Run:
        case = next(case for case in CASES if case.name == name)
        tracker = CallbackTracker(lambda record: at_round_two() if record.round == 2 else None)
        changes = {**case.changes, **settings}
        return try_simulate(case.plan(learner), federation(), seed=3, digest=True, trackers=[tracker], **changes)

    def not_pickled(self: Softmax, protocol: int) -> None:
        raise TypeError("cannot pickle this learner")

    monkeypatch.setattr(Softmax, "clients_per_batch", lambda self, params: 3)
    monkeypatch.setattr(Softmax, "__reduce_ex__", not_pickled)
    on = f"ray:{cluster.address}"

    def kill_machine() -> None:
        cluster.remove_node(next(iter(cluster.worker_nodes)), allow_graceful=False)

    serial, disturbed = run("faults").raise_if_failed(), run("faults", kill_machine, backend=on).raise_if_failed()
    assert disturbed.log.digest() == serial.log.digest() and get_model_bytes(disturbed) == get_model_bytes(serial)
    # Ray still counts the machine until it misses its heartbeats.
    cluster.wait_for_nodes(60)

    fit_many = Softmax.fit_many

    def collecting(self: Softmax, *arguments: Any) -> Any:
        gc.collect()
        return fit_many(self, *arguments)

    with monkeypatch.context() as patched:
        # A forked worker lacks Ray's threads, so it must not finalize the connections that the Ray run left behind.
        patched.setattr(Softmax, "fit_many", collecting)
        assert run("faults", workers=2).raise_if_failed().log.digest() == serial.log.digest()

    for width in (10_000, 100_000):  # a model sent in inline chunks, and one that goes through the object store
        network = MLP(hidden=(width,), batch_size=5)
        assert get_model_bytes(run("fedavg", learner=network, backend=on)) == get_model_bytes(
            run("fedavg", learner=network)
        )

    with pytest.raises(ConfigError, match="has 1 CPUs and 0 GPUs, too few for 2 workers"):
        run("fedavg", backend=on, workers=2)

    import hansa.simulation.workers.ray as workers

    def full(_: Any) -> None:
        raise ray.exceptions.ObjectStoreFullError

    with monkeypatch.context() as patched:
        patched.setattr(workers, "_OBJECT_STORE_MIN_BYTES", 0)
        assert "object store is full" in run("fedavg", lambda: patched.setattr(ray, "put", full), backend=on).cause
        with pytest.raises(ConfigError, match="object store is full"):
            run("fedavg", backend=on)

    monkeypatch.setattr(workers, "_HEALTH_CHECK_INTERVAL", 0.0)
    monkeypatch.setattr(workers, "_HEAD_TIMEOUT", 1.0)
    headless = run("fedavg", cluster.head_node.kill_gcs_server, backend=on)
    assert isinstance(headless.error, WorkerLost)
    assert "head node is down" in headless.cause


@pytest.mark.slow
def test_run_goes_on_with_the_workers_that_have_started(cluster: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    import hansa.simulation.workers.ray as workers

    on = f"ray:{cluster.address}"
    cluster.wait_for_nodes(60)
    with pytest.raises(ConfigError, match="must fit on one machine"):
        simulate_one_round(backend=on, threads=2)

    # Somebody else holds one of the two CPUs. Ray's own wait is replaced, so that the test does not last until its timeout.
    assert workers.join_cluster(cluster.address, 0)
    try:
        ray.get(ray.util.placement_group([{"CPU": 1}]).ready())
        wait = ray.wait

        def wait_for_the_first(references: list[Any], num_returns: int, timeout: float) -> Any:
            return wait(references, num_returns=1, timeout=timeout)

        monkeypatch.setattr(ray, "wait", wait_for_the_first)
        with pytest.warns(UserWarning, match="only 1 of 2 Ray workers"):
            crowded = simulate_one_round(backend=on).raise_if_failed()
    finally:
        ray.shutdown()

    assert get_model_bytes(crowded) == get_model_bytes(simulate_one_round())


@pytest.mark.parametrize(
    ("machines", "threads", "gpus", "expected"),
    [
        ([{"CPU": 3}, {"CPU": 3}], 2, 0, 2),
        ([{"CPU": 8, "GPU": 2}], 1, 0.4, 4),
        ([{"CPU": 16, "GPU": 1}], 1, 0.1, 10),
        ([{"CPU": 8}, {"CPU": 1, "GPU": 4}], 1, 1, 1),
        ([{"CPU": 8, "GPU": 3}, {"CPU": 8, "GPU": 3}], 1, 2, 2),
    ],
)
def test_capacity_is_counted_for_each_machine(monkeypatch, machines, threads, gpus, expected) -> None:
    from hansa.simulation.workers.ray import count_workers

    nodes = [{"Alive": True, "Resources": resources} for resources in machines]
    monkeypatch.setattr(ray, "nodes", lambda: [*nodes, {"Alive": False, "Resources": {"CPU": 64, "GPU": 8}}])
    assert count_workers(0, threads, gpus) == expected


def simulate_one_round(**settings: Any) -> hs.Run:
    return hs.simulate(hs.Plan(hs.FedAvg(rounds=1, cohort=4), Softmax()), federation(), **settings)


def test_unusable_cluster_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(ConfigError, match=r"no Ray cluster is reachable at '127\.0\.0\.1:1'; start one with"):
        simulate_one_round(backend="ray:127.0.0.1:1")

    def another_version(**_: Any) -> None:
        from ray._private.utils import check_version_info

        check_version_info({"ray_version": "2.9.0", "python_version": "3.9.1"}, "here")

    def wrong_token(**_: Any) -> None:
        raise ray.exceptions.AuthenticationError("the token is wrong")

    monkeypatch.setattr(ray, "init", wrong_token)
    with pytest.raises(ConfigError, match=r"cluster at 'auto' rejected this machine's token; copy ~/\.ray/auth_token"):
        simulate_one_round(backend="ray:auto")

    monkeypatch.setattr(ray, "init", another_version)
    with pytest.raises(
        ConfigError, match=r"has Ray 2\.9\.0 on Python 3\.9\.1, but this process has Ray 2\..*install the same"
    ):
        simulate_one_round(backend="ray")
    monkeypatch.setitem(sys.modules, "hansa.simulation.workers.ray", None)
    with pytest.raises(MissingExtra, match="the 'ray' extra"):
        simulate_one_round(backend="ray")


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"backend": "dask"}, "backend must be 'ray' or 'ray:ADDRESS', not 'dask'"),
        (
            {"backend": "ray:"},
            "backend must be 'ray' or 'ray:ADDRESS', not 'ray:'",
        ),  # as from "ray:$HEAD" where HEAD is not set
        ({"gpus": 0.5}, "gpus is for workers on Ray"),
        ({"backend": "ray", "gpus": -1.0}, "gpus must be 0 or more"),
    ],
)
def test_invalid_ray_settings_are_rejected(settings: dict[str, Any], message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        hs.Simulation(**settings)
