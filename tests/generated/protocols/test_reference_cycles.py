"""No protocol leaves models or messages in reference cycles. The simulator seldom collects those, so they would pile up."""

import gc

import pytest

import hansa as hs
from hansa.core.message import Message
from hansa.core.params import Params
from hansa.core.protocol import Progress
from hansa.core.tensor import Tensor
from hansa.testing import LeastSquares, regression
from tests.generated.protocols.recipes import NAMES, REQUESTS, get_recipe, load_plan, simulate_inputs, write_tables


class GarbageTracker:
    """Lists the types of the run's large objects that only the cyclic collector frees, after each round."""

    def __init__(self):
        self.found = set()

    def begin(self, info):
        gc.collect()
        # Finalizers and threads can release more objects of earlier tests during the run. Freezing hides those, and
        # spares each round a scan of all imported libraries.
        gc.freeze()

    def round(self, record):
        gc.set_debug(gc.DEBUG_SAVEALL)
        try:
            gc.collect()
            self.found |= {
                type(item).__name__ for item in gc.garbage if issubclass(type(item), Params | Tensor | Message)
            }
        finally:
            gc.set_debug(0)
            gc.garbage.clear()

    def end(self, end):
        pass


@pytest.mark.parametrize("is_earlier", [False, True])
def test_tracker_finds_only_cycles_of_the_run(is_earlier):
    def make_cycle():
        cycle = [Progress(1, {"loss": 0.0})]
        cycle.append(cycle)
        return cycle

    tracker, cycle = GarbageTracker(), make_cycle() if is_earlier else None
    tracker.begin(None)
    cycle = cycle or make_cycle()
    del cycle
    tracker.round(None)
    assert tracker.found == (set() if is_earlier else {"Progress"})


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    path = tmp_path_factory.mktemp("tables")
    write_tables(path)
    return path


@pytest.mark.slow
@pytest.mark.parametrize("name", NAMES)
def test_protocol_leaves_no_cycles(name, folder):
    model, tracker = get_recipe(name).model, GarbageTracker()
    plan, data = load_plan(folder, name, model)
    settings = {"inputs": simulate_inputs(folder, name)}
    if name == "prediction_service":
        settings["asked"] = {"guest": REQUESTS}
    hs.simulate(plan, data, trackers=[tracker], progress=False, **settings)
    assert not tracker.found


@pytest.mark.parametrize("lossy", [False, True])
@pytest.mark.parametrize(
    "plan",
    [
        hs.Plan(hs.decentralized.DecentralizedSGD(rounds=4), LeastSquares()),
        hs.Plan(hs.FedAvg(rounds=4, cohort=6, quorum=0.2), LeastSquares(), hs.mean()),
        hs.Plan(hs.FedAvg(rounds=4, cohort=6, missed_quorum="skip"), LeastSquares()),
    ],
    ids=["d_psgd", "mean", "secure_sum"],
)
def test_timeouts_leave_no_cycles(plan, lossy):
    tracker, settings = GarbageTracker(), {"faults": hs.simulation.FaultPlan(drop=0.1)} if lossy else {}
    hs.simulate(plan, regression([4] * 6), trackers=[tracker], progress=False, **settings)
    assert not tracker.found
