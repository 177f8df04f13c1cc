"""A user's own algorithm, stage, aggregation, rule, protocol and learner, with the member names of 0.3.0.

Each member is checked by its effect, because Hansa would silently ignore an override whose name it no longer reads.
"""

import dataclasses
from collections import Counter
from dataclasses import dataclass

import msgspec
import numpy as np

import hansa as hs
from hansa.aggregation import ClientStage
from hansa.aggregation.robust import Combined, Comparison, Rule
from hansa.core.examples import Examples
from hansa.core.learner import (
    BatchLearner,
    LocalWork,
    SupportsDP,
    SupportsFreezing,
    SupportsNativeModel,
    SupportsNotes,
    SupportsOutputScale,
    SupportsRepresentations,
    SupportsUnsharedTensors,
)
from hansa.core.params import Params
from hansa.core.party import broadcast
from hansa.core.patterns.phase import gather
from hansa.core.protocol import Aggregation, Numbered, Protocol, Role
from hansa.core.rng import Key
from hansa.core.tensor import Tensor
from hansa.core.terms import Terms
from hansa.core.update import Mean, Update
from hansa.errors import ConfigError
from hansa.horizontal import Algorithm, Synchronous
from hansa.horizontal.engine.algorithm import Pass
from hansa.testing import LeastSquares, regression
from support.tables import write_table

data = regression((6, 9, 8, 7))
iris = hs.data.load("sklearn:iris").partition(hs.data.IID(), parties=4, seed=0)
calls = Counter()


def simulate(protocol, learner, aggregation=None, data=data):
    return hs.simulate(hs.Plan(protocol, learner, aggregation or hs.mean()), data).raise_if_failed()


def error_of(action):
    try:
        action()
    except ConfigError as error:
        return str(error)
    raise AssertionError("an invalid plan was accepted")


fedavg = hs.FedAvg(rounds=3, cohort=4)
baseline = simulate(fedavg, LeastSquares())


# An algorithm.


@dataclass(frozen=True, kw_only=True)
class Counting(Synchronous):
    def algorithm(self, learner):
        def step(params, slots, mean, round, share):
            assert share == 1.0
            return params.flat + mean.delta, {"count": slots["count"] + 1}

        def work(local):
            assert local.shared["count"][0] == local.round - 1
            assert local.own.get("seen", [0])[0] == local.round - 1
            assert len(local.losses) == 1
            zeros = np.zeros_like(local.params.flat)
            return LocalWork(round=local.round, learning_rate=0.5, linear=zeros, start=local.params.flat, trains=None)

        def report(local, update):
            assert np.any(local.changes["main"])
            calls["report"] += 1
            return update, {"seen": np.full_like(local.params.flat, local.round)}

        def record(name):
            def list_layers(layout):
                calls[name] += 1
                return frozenset()

            return list_layers

        return Algorithm(
            step=step,
            slots=lambda params: {"count": np.zeros_like(params.flat)},
            shared=("count",),
            passes=lambda local: [Pass(work(local), name="main")],
            report=report,
            judges=lambda local: [local.params.flat],
            layers=record("layers"),
            still=record("still"),
            width=1,
            confirmed=True,
            apart=False,
        )


def softmax(learning_rate):
    return hs.learners.Softmax(optimizer=hs.SGD(learning_rate))


counted = simulate(Counting(rounds=3, cohort=4), softmax(0.2), data=iris)
halved = simulate(fedavg, softmax(0.1), data=iris)
np.testing.assert_allclose(counted.params.flat, halved.params.flat, atol=1e-5)
assert calls["report"] == 12 and calls["layers"] and calls["still"], calls

algorithm = dataclasses.replace(Counting(rounds=3, cohort=4).algorithm(None), confirmed=False, apart=True, width=2)
assert (algorithm.confirmed, algorithm.apart, algorithm.width, algorithm.shared) == (False, True, 2, ("count",))
assert all(map(callable, (algorithm.step, algorithm.slots, algorithm.judges, algorithm.layers, algorithm.still)))

work = LocalWork(learning_rate=0.5, linear=np.ones(2), start=np.zeros(2), trains=frozenset({"w"}))
assert (work.learning_rate, work.linear.sum(), work.start.sum(), work.trains) == (0.5, 2, 0, {"w"})
assert msgspec.structs.replace(work, round=2).learning_rate == 0.5


# A client stage.


@dataclass(frozen=True)
class Remembering(ClientStage[Update, Update]):
    needs = "it counts the rounds of each client"

    @property
    def remembers(self):
        return True

    def on_client(self, value, turn, memory):
        seen = memory["seen"].array[0] if memory else 0
        assert seen == turn.occasion.round - 1
        calls["stage"] += 1
        return value, {"seen": Tensor(np.array([seen + 1.0]))}


staged = simulate(fedavg, LeastSquares(), Remembering() | hs.mean())
np.testing.assert_allclose(staged.params.flat, baseline.params.flat, atol=1e-6)
assert calls["stage"] == 12, calls
assert Remembering.needs in error_of(lambda: hs.Plan(fedavg, LeastSquares(), hs.top_k(0.5) | Remembering() | hs.mean()))
assert isinstance(hs.clip(1.0).needs, str)


# An aggregation.

MEAN = hs.mean()


@dataclass(frozen=True)
class Wrapped(Aggregation[Update, Mean[Update]]):
    secret: bool = False

    messages = MEAN.messages
    answers = MEAN.answers

    @property
    def hides(self):
        return self.secret

    @property
    def remembers(self):
        return True

    @property
    def simultaneous(self):
        return True

    def tell(self, memory):
        return {"setting": Tensor(np.array([7.0]))}

    async def contribute(self, me, to, occasion, value, memory):
        assert [tensor.array[0] for tensor in occasion.told.values()] == [7.0]
        assert bool(memory) == (occasion.round > 1)
        await MEAN.contribute(me, to, occasion=occasion, value=value, memory={})
        return {"sent": Tensor(np.ones(1))}

    async def collect(self, me, gathering, memory):
        calls["collect"] += 1
        return await MEAN.collect(me, gathering=gathering, memory=memory)


wrapped = simulate(fedavg, LeastSquares(), Wrapped())
np.testing.assert_allclose(wrapped.params.flat, baseline.params.flat, atol=1e-6)
assert calls["collect"] == 3, calls
error_of(lambda: hs.Plan(hs.FedBuff(rounds=3, concurrency=4, buffer=2), LeastSquares(), Wrapped()))

assert (hs.clip(1.0) | Wrapped(secret=True)).hides and not (hs.clip(1.0) | Wrapped()).hides
assert (hs.clip(1.0) | Wrapped()).remembers and (hs.clip(1.0) | Wrapped()).simultaneous
assert hs.secure_sum().hides and hs.secure_sum().simultaneous and not MEAN.remembers and not MEAN.tell({})


# A robust rule.


@dataclass(frozen=True)
class Median(Rule[Update]):
    tolerated: int = 1

    effect = "takes the median of each coordinate"

    def faulty(self, contributions):
        return self.tolerated

    def least(self, faulty):
        return 2 * faulty + 1

    def combine(self, vectors, given):
        assert isinstance(given, Comparison) and given.faulty == self.tolerated
        count = len(given.parties)
        same = vectors.chosen(range(count)).mixed(np.eye(count))
        return Combined(np.median(same.at(np.arange(vectors.size)), axis=0))


everyone = hs.FedAvg(rounds=3, cohort=4, quorum=1.0)
own_median = simulate(everyone, LeastSquares(), Median())
np.testing.assert_allclose(own_median.params.flat, simulate(everyone, LeastSquares(), hs.median()).params.flat, atol=1e-5)
error_of(lambda: hs.Plan(everyone, LeastSquares(), Median(tolerated=2)))
assert (hs.trimmed_mean(2).faulty(10), hs.trimmed_mean(2).least(2)) == (2, 5)


# A protocol.


class Ask(Numbered, frozen=True):
    tag = "own-classes.ask/1"
    discloses = "that the count is wanted"


class Count(Numbered, frozen=True):
    tag = "own-classes.count/1"
    discloses = "one party's number of examples"
    count: int


@dataclass(frozen=True)
class CountExamples(Protocol):
    def terms(self):
        return Terms(rounds=1, wait=10.0, drawing="all", needs=2)

    def roles(self, learner, aggregation):
        async def server(me):
            names = me.roster["client"]
            counts = {}
            await broadcast(me, names, Ask(1))
            await gather(me, Count, names, round=1, until=me.now() + 10.0, take=counts.__setitem__)
            return Params.of({"total": np.array(sum(one.count for one in counts.values()))}, dtype="float64")

        async def client(me):
            sender, ask = await me.recv(Ask, within=None)
            await me.send(sender, Count(ask.round, len(me.data.train)))

        return {
            "server": Role(server, {Count: ("client",)}, starts=True, result=Params, vouched=("client",)),
            "client": Role(client, {Ask: ("server",)}, invitations=(Ask,), several=True, owns=True, apart=("server",)),
        }


assert simulate(CountExamples(), LeastSquares()).params.flat.tolist() == [30.0]

roles = CountExamples().roles(None, None)
assert roles["client"].several and roles["client"].owns and roles["client"].apart == ("server",)
assert roles["server"].vouched == ("client",)
assert not dataclasses.replace(roles["client"], owns=False).owns

terms = hs.FedAvg(rounds=3, cohort=4, deadline=9.0).terms()
parties = [f"party-{number}" for number in range(10)]
assert (terms.wait, terms.drawing, terms.wanted(parties), terms.fewest(parties)) == (9.0, "uniform", 4, 2)
assert CountExamples().terms().needs == 2


# A learner.

SOFTMAX = softmax(0.1)


@dataclass(frozen=True)
class Delegating:
    private: None = None

    def init(self, rng, example):
        return SOFTMAX.init(rng, example)

    def fit(self, params, data, work, rng):
        assert (work.learning_rate, work.linear, work.start, work.trains) == (1.0, None, None, None)
        return SOFTMAX.fit(params, data, work, rng)

    def fit_many(self, params, datas, works, rngs):
        calls[f"batch of {len(datas)}"] += 1
        return SOFTMAX.fit_many(params, datas, works, rngs)

    def evaluate(self, params, data):
        return SOFTMAX.evaluate(params, data)

    def evaluate_many(self, params, datas):
        return SOFTMAX.evaluate_many(params, datas)

    def predict(self, params, x):
        return SOFTMAX.predict(params, x)

    def chunk(self, params):
        return 2

    def restored(self, params):
        return "the native model"

    def whole(self, params, example):
        calls["whole"] += 1
        return params

    def complete(self, params):
        return {name: params[name] for name in params.layout.names}

    def remark(self, params, example):
        calls["remark"] += 1
        return ""

    def scale(self, params, x):
        calls["scale"] += 1
        return "logits"

    def release(self, examples):
        return None

    def represent(self, params, x):
        return x

    def pulled(self, params, x, slope):
        calls["pulled"] += 1
        return np.zeros_like(params.flat)

    def gradient(self, params, data):
        return SOFTMAX.gradient(params, data)

    def gradients(self, params, datas):
        return SOFTMAX.gradients(params, datas)

    optimizer = SOFTMAX.optimizer
    batch_size = SOFTMAX.batch_size
    epochs = SOFTMAX.epochs


interfaces = (
    BatchLearner,
    SupportsDP,
    SupportsFreezing,
    SupportsNativeModel,
    SupportsNotes,
    SupportsOutputScale,
    SupportsRepresentations,
    SupportsUnsharedTensors,
)
assert [interface for interface in interfaces if not isinstance(Delegating(), interface)] == []

delegated = simulate(fedavg, Delegating(), data=iris)
np.testing.assert_allclose(delegated.params.flat, halved.params.flat, atol=1e-5)
assert delegated.model() == "the native model"
write_table("own_classes.csv", 40)
patients = hs.data.load("csv:own_classes.csv?target=ill").partition(hs.data.IID(), parties=4, seed=0)
artifact = simulate(fedavg, Delegating(), data=patients).artifact()
artifact.predict_proba("own_classes.csv")
simulate(hs.MOON(rounds=2, cohort=4), Delegating(), data=iris)
assert all(calls[name] for name in ("batch of 2", "whole", "remark", "scale", "pulled")), calls

# The same members of a built-in learner.
x = iris.central_test.x[:2]
mlp = hs.learners.MLP(hidden=(3,))
params = mlp.init(Key.root(0), iris.central_test)
assert mlp.scale(params, x) == "logits" and mlp.chunk(params) > 0 and mlp.release(10) is None
assert mlp.pulled(params, x, slope=np.ones((2, 3), np.float32)).shape == params.flat.shape

weighted = Examples(np.zeros((2, 1)), np.zeros(2), weights=np.array([1.0, 3.0]))
assert weighted.shares()[1] == 3 * weighted.shares()[0]
