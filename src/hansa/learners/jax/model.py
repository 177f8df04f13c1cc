"""Resolution of a user's JAX model into pure ``init`` and ``apply`` functions, and flattening of its parameters."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import lru_cache, partial
from typing import Any, Final, NamedTuple, Protocol, TypeAlias, final, runtime_checkable

import jax
import numpy as np

from hansa.config import registry
from hansa.config.extras import extra_of
from hansa.core.params import Layout, Params
from hansa.core.rng import Key
from hansa.core.tensor import Array
from hansa.errors import ConfigError, MissingExtra
from hansa.learners.jax.keras import KerasAdapter, Stateless

Function: TypeAlias = Callable[..., Any]

_VIEW_PRIMITIVES: Final = frozenset(
    {"reshape", "squeeze", "broadcast_in_dim", "transpose", "slice", "gather", "convert_element_type", "copy"}
)
"""JAX primitives that only move or cast values."""


@runtime_checkable
class Module(Protocol):
    """An object with two pure functions, such as a Flax Linen module."""

    def init(self, rngs: Any, x: Any) -> Any:
        """Return variables for a batch like ``x``."""
        ...

    def apply(self, variables: Any, x: Any) -> Any:
        """Return the outputs for a batch ``x``."""
        ...


ModelSpec: TypeAlias = str | tuple[str | Function, str | Function] | Callable[[], Any]


@final
@dataclass(frozen=True, eq=False)
class Model:
    """A model as pure functions. It hashes by identity, so it can key the compilation cache.

    Args:
        name: its name in errors.
        init: ``(key, x) -> variables``.
        apply: ``(variables, x) -> outputs``.
        restore: converts variables to the library's native object.
        training: default keyword arguments of ``apply`` in training.
        keras: the adapter, for a Keras model.
    """

    name: str
    init: Function
    apply: Function
    restore: Function = lambda variables: variables
    training: tuple[tuple[str, Any], ...] = ()
    keras: KerasAdapter | None = None

    def call(self, variables: Any, x: Any, **kwargs: Any) -> tuple[Any, Any, Sequence[Any]]:
        """Return the outputs, the variables with updated statistics, and the auxiliary losses."""
        if self.keras is not None:
            return self.keras.call(variables, x, **kwargs)

        collections = _list_collections(variables)
        if not collections:
            return self.apply(variables, x, **kwargs), variables, ()

        output, updated = self.apply(variables, x, mutable=collections, **kwargs)
        return output, {**variables, **updated}, ()


def _list_collections(variables: Any) -> list[str]:
    """Return the Flax collections other than ``params``, such as ``batch_stats``."""
    if isinstance(variables, Mapping) and "params" in variables:
        return sorted(variables.keys() - {"params"})
    return []


@final
@dataclass(frozen=True)
class Form:
    """The mapping between a model's variable pytree and a flat vector.

    Args:
        tree: the pytree structure.
        layout: the names and shapes of the leaves, with the statistics last.
        output: the model's output shape for one example.
        leaves: the names in the pytree's order.
        is_batchwise: whether training needs :mod:`hansa.learners.jax.batchwise`.
    """

    tree: Any
    layout: Layout
    output: tuple[int, ...]
    leaves: tuple[str, ...]
    is_batchwise: bool

    def variables(self, flat: Any) -> Any:
        """Unflatten a NumPy or JAX vector into the variable pytree."""
        tensors = self.layout.views(flat)
        return jax.tree_util.tree_unflatten(self.tree, [tensors[name] for name in self.leaves])

    def flatten(self, variables: Any) -> Any:
        """Flatten the variable pytree into a JAX vector."""
        tensors = dict(zip(self.leaves, jax.tree_util.tree_leaves(variables), strict=True))
        return jax.numpy.concatenate([tensors[name].ravel() for name in self.layout.names])


def resolve(spec: ModelSpec) -> Model:
    """Resolve a learner's ``model`` setting.

    Raises:
        ConfigError: it does not specify a model.
    """
    candidate = _import_if_named(spec)
    if isinstance(candidate, tuple | list) and len(candidate) == 2:
        init, apply = map(_import_if_named, candidate)
        if callable(init) and callable(apply):
            return Model(getattr(apply, "__qualname__", "apply"), init, apply)

    if isinstance(candidate, Stateless) or (isinstance(candidate, Module) and not isinstance(spec, str | type)):
        # A plan can store a factory's import path, but not an instance.
        raise ConfigError(f"Jax.model is an instance of {type(candidate).__name__}; pass a factory function instead")

    is_factory = callable(candidate) and (isinstance(candidate, type) or not isinstance(candidate, Module))
    if is_factory:
        make = candidate
        try:
            candidate = candidate()
        except TypeError as error:
            raise ConfigError(f"Jax.model {spec!r} must be callable with no arguments ({error})") from error

        if isinstance(candidate, tuple):
            return resolve(candidate)

        if isinstance(candidate, Stateless):
            adapter = KerasAdapter(make)
            return Model(
                name=type(candidate).__name__,
                init=adapter.init,
                apply=adapter.apply,
                restore=adapter.restore,
                training=(("training", True),),
                keras=adapter,
            )

    if not isinstance(candidate, Module):
        raise ConfigError(
            f"Jax.model must be a factory of a Flax Linen module or a Keras model, a pair of functions (init, apply), or"
            f" 'package.module:Name', not {spec!r}"
        )

    return Model(type(candidate).__name__, candidate.init, candidate.apply)


def _import_if_named(value: Any) -> Any:
    return import_object(value) if isinstance(value, str) else value


def import_object(name: str) -> Any:
    """Return the object that ``"package.module:Name"`` names.

    Raises:
        ConfigError: the name has another form, or names no object.
    """
    module, colon, attribute = name.partition(":")
    if not (colon and module and attribute):
        raise ConfigError(f"Jax.model {name!r} must have the form 'package.module:Name'")

    try:
        return getattr(registry.module_of(name), attribute)
    except (ImportError, AttributeError) as error:
        extra = extra_of(error)
        if extra:
            raise MissingExtra(f"Jax.model {name!r}", extra) from error
        raise ConfigError(
            f"Jax.model {name!r} cannot be imported ({error}); put its file beside the plan, or install it"
        ) from error


def init_params(model: Model, rng: Key, x: Array) -> Params:
    """Return fresh parameters from ``rng``, for examples like those of ``x``."""
    structure = infer_structure(model, x.shape[1:], x.dtype)
    init = jax.jit(partial(model.init, to_jax_keys([rng])[0]))
    leaves = jax.tree_util.tree_leaves(init(np.zeros((1, *x.shape[1:]), x.dtype)))
    tensors = dict(zip(structure.leaves, map(np.asarray, leaves), strict=True))
    layout = structure.layout

    return Params(Params.of(tensors, list(layout.buffers), layout.dtype).flat, layout)


@lru_cache(maxsize=64)
def infer_structure(model: Model, shape: tuple[int, ...], dtype: Any) -> Form:
    """Infer the model's :class:`Form` for this input shape and dtype by abstract evaluation.

    Raises:
        ConfigError: the model rejects such inputs, or its variables are not all of one floating-point dtype.
    """
    x = jax.ShapeDtypeStruct((1, *shape), dtype)  # type: ignore[no-untyped-call]
    variables = _eval_shape(model, shape, partial(model.init, to_jax_keys([Key.root(0)])[0]), x)
    if _list_collections(variables) and not _is_immutable(model, variables, x):
        raise ConfigError(
            f"Jax.model {model.name} updates its statistics in evaluation; give it an argument such as train=False that"
            " selects use_running_average, and set training = {'train': True}"
        )

    output = _eval_shape(model, shape, model.apply, variables, x)
    if not isinstance(output, jax.ShapeDtypeStruct) or output.shape[:1] != (1,):
        description = f"shape {output.shape}" if isinstance(output, jax.ShapeDtypeStruct) else type(output).__name__
        raise ConfigError(
            f"Jax.model {model.name} must return one array with one row per example, got {description} for a batch of 1;"
            " return only the loss's input"
        )

    leaves, tree = jax.tree_util.tree_flatten_with_path(variables)
    dtypes = {str(leaf.dtype) for _, leaf in leaves}
    if len(dtypes) != 1 or not dtypes <= {"float32", "float64"}:
        raise ConfigError(
            f"the parameters of Jax.model {model.name} are {' and '.join(sorted(dtypes)) or 'none'}; all must be float32, or all"
            " float64"
        )

    names = tuple(_leaf_name(model, path) for path, _ in leaves)
    shapes = {name: leaf.shape for name, (_, leaf) in zip(names, leaves, strict=True)}
    adapter = model.keras
    if adapter is None:
        collections = _list_collections(variables)
        statistics = frozenset(name for name in names if name.partition(".")[0] in collections)
        has_terms = False
    else:
        statistics = adapter.list_statistics()
        has_terms = adapter.has_constraints() or _has_auxiliary_losses(adapter, variables, x)

    ordered = tuple(sorted(names, key=lambda name: name in statistics))  # stable, with the statistics last
    layout = Layout(
        names=ordered,
        shapes=tuple(map(shapes.__getitem__, ordered)),
        dtype=dtypes.pop(),
        buffers=statistics,
        frozen=adapter.fingerprint if adapter else b"",
    )

    return Form(
        tree=tree, layout=layout, output=output.shape[1:], leaves=names, is_batchwise=has_terms or bool(statistics)
    )


def _has_auxiliary_losses(adapter: KerasAdapter, variables: Any, x: Any) -> bool:
    _, _, losses = jax.eval_shape(partial(adapter.call, training=True), variables, x)
    return bool(losses)


def _is_immutable(model: Model, variables: Any, x: Any) -> bool:
    """Return whether ``apply`` runs without mutable collections, given that ``init`` accepted ``x``."""
    try:
        jax.eval_shape(model.apply, variables, x)
    except Exception:  # Flax's own error, which this package does not import
        return False
    return True


def last_activation(model: Model, shape: tuple[int, ...], dtype: Any) -> str:
    """Return ``"softmax"`` or ``"sigmoid"`` if the model's jaxpr ends in one, else an empty string."""
    structure = infer_structure(model, shape, dtype)
    x = jax.ShapeDtypeStruct((1, *shape), dtype)  # type: ignore[no-untyped-call]
    flat = jax.ShapeDtypeStruct((structure.layout.size,), structure.layout.dtype)  # type: ignore[no-untyped-call]
    traced = jax.make_jaxpr(lambda flat, x: model.apply(structure.variables(flat), x))(flat, x)
    return _activation(traced.jaxpr, index=0)


class _Source(NamedTuple):
    """A jaxpr's value before any reshapes, and what produces it. An input has no primitive and no equation."""

    value: Any
    primitive: str
    equation: Any


def _activation(jaxpr: Any, index: int) -> str:
    """Return the activation that produces output ``index`` of a jaxpr."""
    producers = {id(value): equation for equation in jaxpr.eqns for value in equation.outvars}

    def find_source(value: Any) -> _Source:
        equation = producers.get(id(value))
        while equation is not None and equation.primitive.name in _VIEW_PRIMITIVES:
            value = equation.invars[0]
            equation = producers.get(id(value))
        return _Source(value, "" if equation is None else equation.primitive.name, equation)

    output = find_source(jaxpr.outvars[index])
    if output.equation is None:
        return ""
    if output.primitive == "logistic":
        return "sigmoid"

    if output.primitive == "div":  # a softmax is exp(z) / sum(exp(z)), with the same exp(z)
        numerator, denominator = map(find_source, output.equation.invars)
        if numerator.primitive != "exp" or denominator.primitive != "reduce_sum":
            return ""
        summand = find_source(denominator.equation.invars[0])
        return "softmax" if summand.value is numerator.value else ""

    # The output may come from a nested function, such as a jitted one.
    inner = output.equation.params.get("jaxpr") or output.equation.params.get("call_jaxpr")
    if inner is None:
        return ""
    inner_index = [id(variable) for variable in output.equation.outvars].index(id(output.value))
    return _activation(getattr(inner, "jaxpr", inner), inner_index)


def _eval_shape(model: Model, shape: tuple[int, ...], function: Function, *arguments: Any) -> Any:
    """Return the shapes of a function's results."""
    try:
        return jax.eval_shape(function, *arguments)
    except ConfigError:
        raise
    except Exception as error:
        raise ConfigError(
            f"Jax.model {model.name} does not accept inputs of shape {shape} ({str(error).strip().splitlines()[0]})"
        ) from error


def _leaf_name(model: Model, path: tuple[Any, ...]) -> str:
    """Return the name of an array in nested dictionaries and lists: ``params.Dense_0.kernel``, ``layers[0].w``."""
    name = ""
    for part in path:
        if isinstance(part, jax.tree_util.SequenceKey):
            name += f"[{part.idx}]"
        elif isinstance(part, jax.tree_util.DictKey) and isinstance(part.key, str) and not set(part.key) & set(".[]"):
            name += f".{part.key}"
        else:
            raise ConfigError(
                f"the variables of Jax.model {model.name} must be nested dicts, lists and tuples; unsupported pytree key {part}"
            )

    return name.removeprefix(".")


def unflatten_names(tensors: Mapping[str, Array]) -> Any:
    """Return arrays by their names as nested dictionaries and lists.

    >>> unflatten_names({"scale": 2, "layers[0].w": 3, "layers[1].w": 4})
    {'scale': 2, 'layers': [{'w': 3}, {'w': 4}]}
    """
    groups: dict[str, dict[str, Any]] = {}
    for name, value in tensors.items():
        first, rest = re.fullmatch(r"(\[\d+\]|[^.\[]*)\.?(.*)", name).groups()  # type: ignore[union-attr]
        groups.setdefault(first, {})[rest] = value

    tree = {}
    for first, children in groups.items():
        is_leaf = "" in children
        tree[first] = children[""] if is_leaf else unflatten_names(children)

    is_list = all(first.startswith("[") for first in tree)
    return list(tree.values()) if is_list else tree


def to_jax_keys(rngs: Sequence[Key]) -> jax.Array:
    """Return a JAX PRNG key for each of ``rngs``."""
    data = np.frombuffer(b"".join([rng.digest[:8] for rng in rngs]), np.uint32).reshape(-1, 2)
    return jax.random.wrap_key_data(jax.numpy.asarray(data), impl="threefry2x32")


def features(x: Array, layout: Layout) -> Array:
    """Cast floating-point features to the parameters' dtype; leave integers unchanged."""
    return x.astype(layout.dtype, copy=False) if x.dtype.kind == "f" else x
