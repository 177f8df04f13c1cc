"""``check_algorithm`` passes a correct algorithm, and says how to correct each deliberate fault."""

from dataclasses import dataclass, replace

import numpy as np
import pytest

import hansa as hs
from hansa.algorithms import Algorithm, Feature, LocalWork, Pass, Requirements, Synchronous, fedavg_step
from hansa.errors import ConfigError
from hansa.testing import LeastSquares, check_algorithm, regression

DATA = regression((9, 14))


def make_protocol(declaration, make_hooks):
    @dataclass(frozen=True, kw_only=True)
    class Custom(Synchronous):
        def requirements(self):
            return declaration

        def algorithm(self, learner):
            return Algorithm(fedavg_step, **make_hooks(learner))

    return Custom(rounds=2, cohort=2)


def check(declaration, make_hooks):
    check_algorithm(make_protocol(declaration, make_hooks), [LeastSquares()], data=DATA)


def request(**fields):
    return lambda learner: {"work": lambda local: LocalWork(local.round, **fields)}


@pytest.mark.slow
def test_correct_algorithm_passes():
    check(Requirements(features={Feature.EPOCHS}, overrides={"epochs": 3}), request(epochs=3))


@pytest.mark.slow
def test_override_in_a_pass_that_is_not_sent_needs_no_declaration():
    def make_hooks(learner):
        return {"passes": lambda local: [Pass(LocalWork(1, epochs=4), sends=False), Pass(LocalWork(local.round))]}

    check(Requirements(features={Feature.EPOCHS}), make_hooks)


def test_forgotten_round_is_named():
    protocol = make_protocol(Requirements(), lambda learner: {"work": lambda local: LocalWork()})
    with pytest.raises(AssertionError, match=r"optimizer\.schedule.*LocalWork\(round=local\.round\)"):
        check_algorithm(protocol, [LeastSquares()], data=DATA, workers=2)


def test_undeclared_request_is_found():
    with pytest.raises(AssertionError, match=r"a proximal term.*Requirements\.features"):
        check(Requirements(), request(proximal=0.1))


def test_undeclared_request_from_an_own_fit_is_found():
    def make_hooks(learner):
        return {"fit": lambda params, data, work, rng: learner.fit(params, data, LocalWork(work.round, 0.1), rng)}

    with pytest.raises(AssertionError, match=r"Feature\.PROXIMAL_TERM"):
        check(Requirements(), make_hooks)


def test_hidden_override_is_found():
    with pytest.raises(AssertionError, match=r"Add \{'epochs': 3\} to Requirements\.overrides"):
        check(Requirements(features={Feature.EPOCHS}), request(epochs=3))


@pytest.mark.parametrize("fields", [{}, {"epochs": 4}])
def test_override_that_is_only_declared_is_found(fields):
    with pytest.raises(AssertionError, match="declares that it trains with epochs = 3"):
        check(Requirements(features={Feature.EPOCHS}, overrides={"epochs": 3}), request(**fields))


def test_own_loop_that_drops_a_setting_is_found():
    def make_hooks(learner):
        return {"fit": replace(learner, optimizer=replace(learner.optimizer, momentum=0.0)).fit}

    with pytest.raises(AssertionError, match=r"ignores the setting optimizer\.momentum"):
        check(Requirements(), make_hooks)


def test_work_without_the_round_drops_the_schedule():
    with pytest.raises(AssertionError, match=r"ignores the setting optimizer\.schedule"):
        check(Requirements(), lambda learner: {"work": lambda local: LocalWork()})


@pytest.mark.slow
def test_offsets_hidden_in_the_weights_are_found():
    def work(local):
        shifted = local.params.replaced(local.params.flat.copy())
        bias = shifted[shifted.layout.names[-1]]
        bias[np.bincount(local.data.y, minlength=len(bias)) == 0] -= 1e4
        return LocalWork(local.round, initial_params=shifted.flat)

    protocol = make_protocol(Requirements(features={Feature.INITIAL_PARAMS}), lambda learner: {"work": work})
    with pytest.raises(AssertionError, match="weight decay"):
        check_algorithm(protocol)


def test_learner_class_is_restored_after_a_failure():
    before = dict(vars(LeastSquares))
    with pytest.raises(AssertionError):
        check(Requirements(), request(proximal=0.1))
    assert dict(vars(LeastSquares)) == before


def test_learner_that_the_algorithm_rejects_is_an_error_of_the_caller():
    with pytest.raises(ConfigError, match="loss term"):
        check(Requirements(features={Feature.LOSS_TERM}), request())


@pytest.mark.slow
def test_default_learners_and_data():
    check_algorithm(hs.FedProx(rounds=2, cohort=5, mu=0.1))
