"""Every protocol recovers by replay, whichever of its computed values the journal holds."""

import dataclasses
import secrets

import numpy as np
import pytest

import hansa as hs
from hansa.config import registry
from hansa.core.learner import TreeLearner
from hansa.core.message import Message
from hansa.core.protocol import OBSERVER, Progress, Protocol, Role
from hansa.core.terms import Terms
from hansa.horizontal.engine.sampling import RoundRobin
from hansa.testing import LeastSquares, laws, regression
from tests.generated.pairwise_components import PARTIES, build, build_pipeline, list_names, make_columns
from tests.generated.protocols.recipes import (
    NAMES,
    OPTIONS,
    REQUESTS,
    get_recipe,
    load_plan,
    simulate_inputs,
    write_tables,
)
from tests.generated.stable import stable_learner, stable_protocol, stable_stage

FAST = {"fedavg", "d_psgd", "analysis", "secureboost"}


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    path = tmp_path_factory.mktemp("tables")
    write_tables(path)
    return path


def select(names):
    return [pytest.param(name, marks=() if name in FAST else pytest.mark.slow) for name in names]


@pytest.mark.essential(cover=[stable_protocol])
@pytest.mark.parametrize("name", select([*NAMES, *OPTIONS]))
def test_protocol_survives_replay(name, folder):
    model = get_recipe(name).model
    plan, data = load_plan(folder, name, model)
    settings = {"inputs": simulate_inputs(folder, name)}
    if name == "prediction_service":
        settings["asked"] = {"guest": REQUESTS}
    laws.survives_replay(plan, data, **settings)


@pytest.mark.slow
@pytest.mark.essential(cover=[stable_stage])
@pytest.mark.parametrize("name", select(list_names("stages")))
def test_stage_survives_replay(name):
    data = regression([8] * PARTIES, names=[f"p{index}" for index in range(PARTIES)])
    sampling = {"sampling": RoundRobin()} if name == "dp_ftrl" else {}
    protocol = hs.FedAvg(rounds=2, cohort=PARTIES, quorum=1.0, **sampling)
    laws.survives_replay(hs.Plan(protocol, hs.learners.Linear(), build_pipeline(name)), data)


@pytest.mark.slow
@pytest.mark.essential(cover=[stable_learner])
@pytest.mark.parametrize("name", list_names("learners"))
def test_learner_survives_replay(name):
    columns = make_columns(rows=64)
    x = np.column_stack([columns[key] for key in "abcde"])
    data, learner = hs.data.arrays(x, columns["y"]).partition(hs.data.IID(), parties=2), build("learners", name)
    protocol = build("protocols", "fedavg", rounds=2, cohort=2)
    if isinstance(learner, TreeLearner):
        protocol = build("protocols", "boosting", rounds=2, bagging=name != "boosted_trees")
    laws.survives_replay(hs.Plan(protocol, learner), data)


@pytest.mark.slow
def test_secure_groups_survive_replay():
    aggregation = hs.clip(2.0) | hs.secure_groups(rule=hs.trimmed_mean(byzantine=1), groups=3, min_group_size=3)
    plan = hs.Plan(hs.FedAvg(rounds=1, cohort=9, quorum=1.0), hs.learners.Linear(), aggregation)
    laws.survives_replay(plan, regression([8] * 9))


def test_placement_by_latency_survives_replay():
    protocol = registry.find("protocols", "d_psgd")(rounds=1, placement="links")
    laws.survives_replay(hs.Plan(protocol, LeastSquares()), regression([4] * 5))


class Done(Message, frozen=True):
    tag = "test.replay-done/1"
    discloses = "nothing"


class Accumulator:
    total = 0.0

    def add(self, value):
        self.total += value
        return value

    def read(self):
        return self.total


async def read_side_effect(me):
    accumulator = Accumulator()
    await me.compute(accumulator.add, 1.0)
    return accumulator.total


async def compute_from_side_effect(me):
    accumulator = Accumulator()
    await me.compute(accumulator.add, 1.0)
    return await me.compute(accumulator.read)


async def draw_unrecorded(me):
    return await me.compute(lambda: float(secrets.randbits(50)))


@dataclasses.dataclass(frozen=True)
class Reporting(Protocol):
    """The server reports the value of a coroutine."""

    measure: object

    def terms(self):
        return Terms(1, None)

    def roles(self, learner, aggregation):
        async def server(me):
            if me.saved is None:
                await me.send(OBSERVER, Progress(1, {"value": await self.measure(me)}))
                await me.save(Done())

        async def client(me): ...

        return {
            "server": Role(server, {}, starts=True, saves=Done),
            "client": Role(client, {}, multi_party=True, owns_data=True),
        }


@pytest.mark.parametrize(
    ("measure", "cause"),
    [
        (read_side_effect, "all values from its journal"),
        (compute_from_side_effect, "the value of Accumulator.add from its journal"),
        (draw_unrecorded, "all values recomputed"),
    ],
)
def test_impure_computation_is_detected(measure, cause):
    with pytest.raises(AssertionError, match=f"replayed with {cause}, 'server' sends Progress .* other contents"):
        laws.survives_replay(hs.Plan(Reporting(measure), LeastSquares()), regression((6,)))
