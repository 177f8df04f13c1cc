"""Removing the axes of length 1 from a function changes none of its results."""

from __future__ import annotations

from functools import partial
from typing import Any

import numpy as np
import pytest

pytest.importorskip("jax")
import jax
import jax.numpy as jnp
from jax import lax

from hansa.learners.jax.squeezing import call_squeezed

pytestmark = pytest.mark.slow


def broadcast_and_reduce(weight: Any, x: Any) -> Any:
    outer = x[:, :, None] * weight[None, :, :1] + jnp.float32(2) * jnp.ones((1, 1, 1))
    centered = outer - outer.mean((0, 2), keepdims=True).max(1)
    return jnp.where(outer > 2, jnp.clip(centered, -1, 1), jnp.arange(3.0)).transpose(2, 0, 1) + x.prod()


def contract(weight: Any, x: Any) -> Any:
    heads = jnp.einsum("bi,ij->bji", x, weight)[:, None]
    scores = jax.nn.softmax(jnp.einsum("bhqi,bhki->bhqk", heads, heads))
    return lax.reshape(scores, (1, 9), dimensions=(0, 1, 3, 2)) * (x[:, :1] @ weight[:1, :1])


def scan(weight: Any, x: Any) -> Any:
    def step(state: Any, row: Any) -> Any:
        state = jnp.tanh(state @ weight + row)
        return state, state[:, :1]

    state, outputs = lax.scan(step, x, weight[:, None, :], reverse=True)
    state, single = lax.scan(step, state, weight[:1])
    return state + outputs[:, 0, 0] + single[0]


def branch_and_index(weight: Any, x: Any) -> Any:
    hidden = lax.cond(weight[0, 0] > 0, jnp.sin, jnp.cos, x @ weight)
    hidden = jax.checkpoint(lambda hidden: jnp.cumsum(hidden @ weight, axis=1))(hidden)
    count = lax.while_loop(lambda count: count[0] < 3, lambda count: count + 1, jnp.zeros(1))
    return jnp.concatenate([jnp.sort(hidden), weight[jnp.argmax(x, axis=1)], x[:, :0]], axis=1) * count


@jax.custom_vjp
def reverse_gradient(x: Any) -> Any:
    return x


reverse_gradient.defvjp(lambda x: (x, None), lambda _, grad: (-grad,))


def use_custom_derivatives_and_keys(weight: Any, x: Any) -> Any:
    keys = jax.random.split(jax.random.key(0), 1)
    mask = jax.vmap(partial(jax.random.bernoulli, shape=(3,)))(keys)
    return reverse_gradient(jax.nn.relu(x @ weight)) + mask * lax.stop_gradient(x @ weight).astype(jnp.float16)


@pytest.mark.grid(cover=["model", "examples"])
@pytest.mark.parametrize(
    "model", [broadcast_and_reduce, contract, scan, branch_and_index, use_custom_derivatives_and_keys]
)
@pytest.mark.parametrize("examples", [1, 4])
def test_outputs_and_gradients_stay_the_same(model: Any, examples: int) -> None:
    def compute_loss(weight: Any, x: Any) -> Any:
        outputs = jax.vmap(partial(model, weight))(x)
        return jnp.sum(jnp.square(outputs)), outputs

    generator = np.random.default_rng(0)
    weight = generator.normal(size=(3, 3)).astype(np.float32)
    x = generator.normal(size=(examples, 1, 3)).astype(np.float32)
    differentiate = jax.value_and_grad(compute_loss, argnums=(0, 1), has_aux=True)

    expected = jax.jit(differentiate)(weight, x)
    actual = jax.jit(partial(call_squeezed, differentiate))(weight, x)
    jax.tree.map(partial(np.testing.assert_allclose, rtol=1e-5, atol=1e-5, strict=True), actual, expected)


@pytest.mark.parametrize("subscripts", ["bi,io->bo", "bi,oi->bo"])
@pytest.mark.parametrize(("examples", "is_transposed"), [(1, False), (10, True), (64, False)])
def test_the_weight_gradient_of_a_wide_layer(subscripts: str, examples: int, is_transposed: bool) -> None:
    def compute_loss(weight: Any, x: Any, grad_output: Any) -> Any:
        outputs = jax.vmap(lambda example: jnp.einsum(subscripts, example[None], weight)[0])(x)
        return jnp.sum(outputs * grad_output)

    x, grad_output = np.random.default_rng(0).normal(size=(2, examples, 256)).astype(np.float32)
    arguments = (np.zeros((256, 256), np.float32), x, grad_output)
    expected = x.T @ grad_output if "io" in subscripts else grad_output.T @ x

    differentiate = jax.jit(partial(call_squeezed, jax.grad(compute_loss)))
    np.testing.assert_allclose(differentiate(*arguments), expected, atol=1e-4)
    assert ("optimization_barrier" in differentiate.lower(*arguments).as_text()) == is_transposed
