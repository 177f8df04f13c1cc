"""Running out of memory is reported as that, with what to reduce, wherever it happens."""

import importlib
import mmap
import sys

import numpy as np
import pyarrow as pa
import pytest

import hansa as hs
from hansa.cli import main
from hansa.core.out_of_memory import REMEDY, is_out_of_memory
from hansa.deployment.hub.authentication import describe_internal_error
from hansa.deployment.worker.inline import InlineWorkers
from hansa.learners import Softmax
from hansa.simulation.simulate import try_simulate
from hansa.testing import LeastSquares, regression
from tests.deployment.federation import TWO, drive, federation

TOO_MANY = 1 << 55  # more bytes than any address space has, so these allocations fail at once
FEDAVG = 'protocol = { name = "fedavg", rounds = 1, cohort = 1 }\nlearner = { name = "softmax" }\n'


def allocate_with_numpy(*_, **__):
    np.empty(TOO_MANY)


def allocate_with_torch(*_, **__):
    importlib.import_module("torch").empty(TOO_MANY)


def allocate_with_jax():
    importlib.import_module("jax.numpy").zeros(TOO_MANY).block_until_ready()


@pytest.mark.parametrize(
    "allocate",
    [
        pytest.param(lambda: bytearray(TOO_MANY), id="python"),
        pytest.param(allocate_with_numpy, id="numpy"),
        pytest.param(lambda: pa.allocate_buffer(TOO_MANY), id="arrow"),
        pytest.param(
            lambda: mmap.mmap(-1, TOO_MANY),
            id="mmap",
            marks=pytest.mark.skipif(sys.platform == "win32", reason="it has no ENOMEM"),
        ),
        pytest.param(allocate_with_torch, id="torch", marks=pytest.mark.slow),
        pytest.param(allocate_with_jax, id="jax", marks=pytest.mark.slow),
    ],
)
def test_command_names_the_cause_without_a_traceback(monkeypatch, capsys, allocate):
    monkeypatch.setattr("hansa.cli.app._run", lambda _: allocate())
    with pytest.raises(SystemExit) as end:
        main([])

    message = " ".join(capsys.readouterr().err.split())
    assert end.value.code == 1
    assert message.startswith("hansa: out of memory") and REMEDY in message


def test_other_errors_are_not_taken_for_it():
    cyclic = RuntimeError("an illegal memory access was encountered")
    cyclic.__cause__ = cyclic

    assert not is_out_of_memory(cyclic)
    assert REMEDY not in describe_internal_error(cyclic)
    assert REMEDY in describe_internal_error(MemoryError())


@pytest.mark.slow
@pytest.mark.parametrize("allocate", [allocate_with_numpy, allocate_with_torch])
@pytest.mark.parametrize(
    ("target", "settings"),
    [
        ("hansa.testing.LeastSquares.fit", {}),
        ("hansa.testing.LeastSquares.fit", {"on_failure": "stop"}),
        ("hansa.aggregation.weighted_mean.WeightedMean.collect", {}),
    ],
    ids=["client", "stop", "server"],
)
def test_simulation_says_what_to_reduce(monkeypatch, allocate, target, settings):
    monkeypatch.setattr(target, allocate)
    plan = hs.Plan(hs.FedAvg(rounds=1, cohort=2), LeastSquares(), hs.mean())
    run = try_simulate(plan, regression((6, 9)), **settings)

    assert run.status == "failed"
    assert "out of memory" in str(run.error) and REMEDY in str(run.error)


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="the workers must inherit the patch")
@pytest.mark.parametrize("allocate", [allocate_with_numpy, allocate_with_torch])
def test_worker_of_a_simulation_says_what_to_reduce(monkeypatch, allocate):
    monkeypatch.setattr(Softmax, "fit_many", allocate)
    data = hs.data.from_function(lambda _: (np.eye(4), np.arange(4) % 2), parties=4)
    run = try_simulate(hs.Plan(hs.FedAvg(rounds=1, cohort=4), Softmax(classes=2)), data, workers=2)

    assert "in a worker process" in run.failures[0].traceback
    assert "out of memory" in str(run.error) and REMEDY in str(run.error)


@pytest.mark.slow
@pytest.mark.parametrize("allocate", [allocate_with_numpy, allocate_with_torch])
@pytest.mark.parametrize("step", ["loading", "training"])
def test_submitter_learns_the_cause_but_no_size(tmp_path, monkeypatch, allocate, step):
    async def scenario():
        async with federation(tmp_path, TWO, start=[]) as fed:
            if step == "loading":
                fed.workers["node-0"] = InlineWorkers(allocate)
            else:
                monkeypatch.setattr(Softmax, "fit", allocate)
            await fed.start_node("node-0")
            run = await fed.submit(FEDAVG, parties=("node-0",), least=1)

            view = await fed.end(run)
            assert "out of memory" in view.cause
            assert REMEDY in view.cause + view.remedy
            assert "allocate" not in repr((view, await fed.events(run)))

    drive(scenario())
