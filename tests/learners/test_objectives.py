"""Local objective terms: the algebra of addition, and each paper's gradient."""

from __future__ import annotations

from collections.abc import Callable

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from hansa.core.examples import Examples
from hansa.core.learner import LocalWork
from hansa.core.rng import Key
from hansa.errors import ConfigError
from hansa.learners.numpy import Linear
from hansa.learners.objectives import Term, control_variate, dynamic_regularizer, proximal
from hansa.learners.optimizers import SGD

# Integer-valued floats add exactly, so the algebraic laws hold without tolerance.
terms = st.builds(
    Term,
    st.integers(0, 1000).map(float),
    st.one_of(st.none(), st.lists(st.integers(-1000, 1000), min_size=3, max_size=3).map(lambda v: np.array(v, float))),
)


def terms_equal(left: Term, right: Term) -> bool:
    if left.linear is None or right.linear is None:
        return left.proximal == right.proximal and left.linear is right.linear
    return left.proximal == right.proximal and np.array_equal(left.linear, right.linear)


@given(terms, terms, terms)
def test_addition_is_a_commutative_monoid(a: Term, b: Term, c: Term) -> None:
    assert terms_equal(a + b, b + a)
    assert terms_equal((a + b) + c, a + (b + c))
    assert terms_equal(a + Term(), a)
    assert terms_equal(Term() + a, a)


@given(terms, terms)
def test_applying_sum_equals_applying_each_term(a: Term, b: Term) -> None:
    work = LocalWork(round=4, epochs=2, lr_scale=0.5)
    once, twice = (a + b).apply(work), b.apply(a.apply(work))
    assert terms_equal(Term(once.proximal, once.gradient_correction), Term(twice.proximal, twice.gradient_correction))
    assert (once.round, once.epochs, once.lr_scale) == (4, 2, 0.5)


@given(terms)
def test_work_equals_apply_on_fresh_work(a: Term) -> None:
    work = a.work(round=2, steps=3, full_batch=True)
    applied = a.apply(LocalWork(round=2, steps=3, full_batch=True))
    assert terms_equal(
        Term(work.proximal, work.gradient_correction), Term(applied.proximal, applied.gradient_correction)
    )
    assert (work.round, work.steps, work.full_batch) == (2, 3, True)


def test_addition_does_not_mutate_operands() -> None:
    linear = np.ones(3)
    a, b = Term(linear=linear), Term(linear=np.full(3, 2.0))
    a + b
    a.apply(b.work())
    assert linear.tolist() == [1.0] * 3 and b.linear is not None and b.linear.tolist() == [2.0] * 3


@pytest.mark.parametrize("engine", ["book", "batched"])
def test_steps_match_fedprox_scaffold_and_feddyn_gradients(engine: str) -> None:
    g = np.random.default_rng(0)
    data = Examples(g.normal(size=(6, 2)), g.normal(size=6))
    learner = Linear(SGD(0.1), dtype="float64", engine=engine)  # type: ignore[arg-type]
    start = learner.init(Key.root(0), data) + g.normal(size=3)
    c, c_i, history = (g.normal(size=3) for _ in range(3))

    def loss_gradient(w: np.ndarray) -> np.ndarray:
        error = data.x @ w[:2] + w[2] - data.y
        return np.append(2 * data.x.T @ error / 6, 2 * error.mean())

    gradients: dict[Term, Callable[[np.ndarray], np.ndarray]] = {
        proximal(0.7): lambda w: loss_gradient(w) + 0.7 * (w - start.flat),
        control_variate(c, c_i): lambda w: loss_gradient(w) - c_i + c,
        dynamic_regularizer(0.3, history): lambda w: loss_gradient(w) - history + 0.3 * (w - start.flat),
    }
    for term, gradient in gradients.items():
        w = start.flat.copy()
        for _ in range(4):
            w = w - 0.1 * gradient(w)
        update = learner.fit(start, data, term.work(steps=4, full_batch=True), Key.root(0))
        np.testing.assert_allclose(update.delta.array, w - start.flat, rtol=1e-9)


def test_invalid_terms_are_rejected() -> None:
    with pytest.raises(ConfigError, match=r"proximal\.mu"):
        proximal(-0.1)
    with pytest.raises(ConfigError, match=r"dynamic_regularizer\.alpha"):
        dynamic_regularizer(0.0, np.zeros(2))
    with pytest.raises(ConfigError, match="control variate shape mismatch"):
        control_variate(np.zeros(2), np.zeros(3))
    with pytest.raises(ConfigError, match="linear term shape mismatch"):
        Term(linear=np.zeros(2)) + Term(linear=np.zeros(1))
