"""An algorithm that asks for more than it declares is stopped, so that a learner cannot silently ignore the request."""

from dataclasses import dataclass

import pytest

import hansa as hs
from hansa.core.capabilities import Capabilities, Feature
from hansa.core.learner import LocalWork
from hansa.core.params import Params
from hansa.errors import ConfigError
from hansa.horizontal.engine.algorithm import Algorithm, ClientRound, Pass, fedavg_step
from hansa.horizontal.engine.hook_guards import guard_work
from hansa.horizontal.engine.server import Synchronous
from hansa.simulation.simulate import try_simulate
from hansa.testing import LeastSquares, regression

LOCAL = ClientRound(1, Params.of({}), {}, {})
OFFERED = LocalWork(1, epochs=2)
MISSING = LocalWork(1, proximal=0.1)


@dataclass(frozen=True)
class OnlyEpochs:
    init = LeastSquares().init
    fit = LeastSquares().fit
    evaluate = LeastSquares().evaluate

    def capabilities(self):
        return Capabilities(features={Feature.EPOCHS})


def guard(**hooks):
    return guard_work(Algorithm(fedavg_step, **hooks), OnlyEpochs())


@pytest.mark.parametrize(
    ("hook", "wrap"),
    [("work", lambda work: work), ("tune", lambda work: work), ("passes", lambda work: [Pass(OFFERED), Pass(work)])],
)
def test_each_hook_is_checked(hook, wrap):
    assert getattr(guard(**{hook: lambda local: wrap(OFFERED)}), hook)(LOCAL) == wrap(OFFERED)

    with pytest.raises(ConfigError, match=r"a proximal term.*OnlyEpochs"):
        getattr(guard(**{hook: lambda local: wrap(MISSING)}), hook)(LOCAL)


def test_work_for_the_algorithms_own_fit_is_not_checked():
    own_fit = LeastSquares().fit
    assert guard(work=lambda local: MISSING, fit=own_fit).work(LOCAL) == MISSING
    assert guard(passes=lambda local: [Pass(MISSING, fit=own_fit)]).passes(LOCAL)[0].work == MISSING

    # Fine-tuning always goes to the learner.
    with pytest.raises(ConfigError, match="a proximal term"):
        guard(tune=lambda local: MISSING, fit=own_fit).tune(LOCAL)


def test_default_hooks_stay_recognizable():
    guarded = guard()
    assert guarded.has_default_work and guarded.trains_plainly and guarded.tune is None


@dataclass(frozen=True, kw_only=True)
class UndeclaredProx(Synchronous):
    def algorithm(self, learner):
        return Algorithm(fedavg_step, work=lambda local: LocalWork(local.round, proximal=0.1))


def test_run_fails_instead_of_training_without_the_term():
    protocol = UndeclaredProx(rounds=1, cohort=2)
    hs.simulate(hs.Plan(protocol, LeastSquares()), regression((6, 9)))

    run = try_simulate(hs.Plan(protocol, OnlyEpochs()), regression((6, 9)))
    assert run.status == "failed"
    assert "a proximal term" in run.cause
