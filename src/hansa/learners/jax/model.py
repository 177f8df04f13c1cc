"""Resolution of a user's JAX model into pure ``init`` and ``apply`` functions, and flattening of its parameters.

:func:`resolve` turns each accepted kind of model (Flax Linen, Keras, or a pair of functions) into a :class:`Model`.
Such a model keeps its variables in a pytree, whereas Hansa exchanges one flat vector. :func:`infer_structure` finds the
:class:`Form` that converts between the two, without computing any values.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import lru_cache, partial
from typing import Any, Protocol, TypeAlias, final, runtime_checkable

import jax
import numpy as np

from hansa.client.state import choose_roles
from hansa.client.tensors import ModelTensor
from hansa.config import registry
from hansa.config.extras import extra_of
from hansa.core.encoded_tensors import decode, encode, encode_tensors, mark_encoded
from hansa.core.params import Layout, Params
from hansa.core.rng import Key
from hansa.core.tensor import Array
from hansa.errors import ConfigError, MissingExtra
from hansa.learners.jax.keras import KerasAdapter, Stateless

Function: TypeAlias = Callable[..., Any]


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
        is_batchwise: whether training must pass whole batches without padding through the model, because it has
            statistics, auxiliary losses or constraints.
    """

    tree: Any
    layout: Layout
    output: tuple[int, ...]
    leaves: tuple[str, ...]
    is_batchwise: bool

    def variables(self, flat: Any) -> Any:
        """Unflatten a NumPy or JAX vector into the variable pytree."""
        return self.to_variables(self.layout.views(flat))

    def to_variables(self, tensors: Mapping[str, Any]) -> Any:
        """Return the variable pytree of the tensors with the layout's names."""
        decoded = {name: decode(tensors[name], dtype, jax.numpy) for name, dtype in self.layout.encoded.items()}
        return jax.tree_util.tree_unflatten(self.tree, [decoded.get(name, tensors[name]) for name in self.leaves])

    def to_tensors(self, variables: Any) -> dict[str, Any]:
        """Return the leaves of the variable pytree by the layout's names."""
        tensors = dict(zip(self.leaves, jax.tree_util.tree_leaves(variables), strict=True))
        return tensors | {name: encode(tensors[name], self.layout.dtype, jax.numpy) for name in self.layout.encoded}

    def flatten(self, tensors: Mapping[str, Any]) -> Any:
        """Flatten named tensors into a JAX vector, with zeros for any that are missing, such as a gradient's statistics."""
        parts = []
        for name, shape in zip(self.layout.names, self.layout.shapes, strict=True):
            tensor = tensors[name] if name in tensors else jax.numpy.zeros(shape, self.layout.dtype)
            parts.append(tensor.ravel())
        return jax.numpy.concatenate(parts)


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

    # A plan can store a factory's import path, but not an instance.
    is_unnamed_instance = isinstance(candidate, Module) and not isinstance(spec, str | type)
    if is_unnamed_instance or isinstance(candidate, Stateless):
        raise ConfigError(f"Jax.model is an instance of {type(candidate).__name__}; pass a factory function instead")

    # A module's class has ``init`` and ``apply`` too, but it is a factory, whereas a callable instance is not.
    is_factory = isinstance(candidate, type) or (callable(candidate) and not isinstance(candidate, Module))
    if is_factory:
        factory = candidate
        try:
            candidate = factory()
        except TypeError as error:
            raise ConfigError(f"Jax.model {spec!r} must be callable with no arguments ({error})") from error

        if isinstance(candidate, tuple):
            return resolve(candidate)
        if isinstance(candidate, Stateless):
            return _adapt_keras(type(candidate).__name__, factory)

    if not isinstance(candidate, Module):
        raise ConfigError(
            f"Jax.model must be a factory of a Flax Linen module or a Keras model, a pair of functions (init, apply), or"
            f" 'package.module:Name', not {spec!r}"
        )

    return Model(type(candidate).__name__, candidate.init, candidate.apply)


def _adapt_keras(name: str, factory: Callable[[], Any]) -> Model:
    """Return the Keras model that ``factory`` builds as pure functions."""
    adapter = KerasAdapter(factory)
    return Model(
        name=name,
        init=adapter.init,
        apply=adapter.apply,
        restore=adapter.restore,
        training=(("training", True),),
        keras=adapter,
    )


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
    variables = init(np.zeros((1, *x.shape[1:]), x.dtype))

    leaves = jax.tree_util.tree_leaves(variables)
    tensors = dict(zip(structure.leaves, map(np.asarray, leaves), strict=True))
    return encode_tensors(structure.layout, tensors)


def describe_array(shape: tuple[int, ...], dtype: Any) -> jax.ShapeDtypeStruct:
    """Return a stand-in for tracing, with the type that JAX gives such an array: float64 is float32 unless it is enabled."""
    return jax.ShapeDtypeStruct(shape, jax.dtypes.canonicalize_dtype(dtype))  # type: ignore[no-untyped-call]


@lru_cache(maxsize=64)
def infer_structure(model: Model, shape: tuple[int, ...], dtype: Any) -> Form:
    """Infer the model's :class:`Form` for this input shape and dtype by abstract evaluation.

    Raises:
        ConfigError: the model rejects such inputs, or its variables are not all of one floating-point dtype.
    """
    x = describe_array((1, *shape), dtype)
    variables = _eval_shape(model, shape, partial(model.init, to_jax_keys([Key.root(0)])[0]), x)
    if _list_collections(variables) and not _is_immutable(model, variables, x):
        raise ConfigError(
            f"Jax.model {model.name} updates its statistics in evaluation; give it an argument such as train=False that"
            " selects use_running_average, and set training = {'train': True}"
        )

    output = _eval_shape(model, shape, model.apply, variables, x)
    _check_output(model, output)
    leaves, tree = jax.tree_util.tree_flatten_with_path(variables)

    names = tuple(_leaf_name(model, path) for path, _ in leaves)
    shapes = {name: leaf.shape for name, (_, leaf) in zip(names, leaves, strict=True)}

    adapter = model.keras
    if adapter is None:
        collections = _list_collections(variables)
        statistics = frozenset(name for name in names if name.partition(".")[0] in collections)
        has_constraints_or_losses = False
    else:
        statistics = adapter.list_statistics()
        has_constraints_or_losses = adapter.has_constraints() or _has_auxiliary_losses(adapter, variables, x)

    floats = [
        leaf for name, (_, leaf) in zip(names, leaves, strict=True) if name not in statistics or leaf.dtype.kind == "f"
    ]
    params_dtype = _get_common_dtype(model, floats)

    ordered = tuple(sorted(names, key=lambda name: name in statistics))  # stable, with the statistics last
    layout = Layout(
        names=ordered,
        shapes=tuple(shapes[name] for name in ordered),
        dtype=params_dtype,
        buffers=statistics,
        frozen=adapter.fingerprint if adapter else b"",
    )

    if not all(map(_is_batch_statistic, statistics)):
        layout = _mark_encoded(model, layout, names, np.zeros((1, *shape), dtype))

    is_batchwise = has_constraints_or_losses or bool(statistics)
    return Form(tree=tree, layout=layout, output=output.shape[1:], leaves=names, is_batchwise=is_batchwise)


def _is_batch_statistic(name: str) -> bool:
    return name.startswith("batch_stats.") or name.endswith((".moving_mean", ".moving_variance"))


def _mark_encoded(model: Model, layout: Layout, names: Sequence[str], x: Array) -> Layout:
    """Return the layout with its encoded tensors, which only their initial values show.

    Raises:
        ConfigError: a variable does not fit into the flat vector.
    """
    variables = jax.jit(partial(model.init, to_jax_keys([Key.root(0)])[0]))(x)
    tensors = dict(zip(names, map(np.asarray, jax.tree_util.tree_leaves(variables)), strict=True))

    declared = {
        name: ModelTensor(tensors[name], "statistic" if name in layout.buffers else "trainable") for name in names
    }
    for name, role in choose_roles(declared).items():
        if role == "counter":
            raise ConfigError(
                f"the variable {name!r} of Jax.model {model.name} cannot be exchanged: only integers up to 2^24 can, and"
                " at most as many as the model has parameters; if it is constant, compute it in the model's code"
            )

    return mark_encoded(layout, tensors)


def _check_output(model: Model, output: Any) -> None:
    """Check that the model's abstract output for a batch of one example is a single array with one row."""
    is_array = isinstance(output, jax.ShapeDtypeStruct)
    if is_array and output.shape[:1] == (1,):
        return

    description = f"shape {output.shape}" if is_array else type(output).__name__
    raise ConfigError(
        f"Jax.model {model.name} must return one array with one row per example, got {description} for a batch of 1;"
        " return only the loss's input"
    )


def _get_common_dtype(model: Model, leaves: Sequence[Any]) -> str:
    """Return the dtype of the model's variables, which one flat vector must hold."""
    dtypes = {str(leaf.dtype) for leaf in leaves}
    if len(dtypes) != 1 or not dtypes <= {"float32", "float64"}:
        listed = " and ".join(sorted(dtypes)) or "none"
        raise ConfigError(f"the parameters of Jax.model {model.name} are {listed}; all must be float32, or all float64")
    return dtypes.pop()


def _has_auxiliary_losses(adapter: KerasAdapter, variables: Any, x: Any) -> bool:
    """Return whether a Keras model adds losses of its own in training, such as those of regularizers."""
    _, _, losses = jax.eval_shape(partial(adapter.call, training=True), variables, x)
    return bool(losses)


def _is_immutable(model: Model, variables: Any, x: Any) -> bool:
    """Return whether ``apply`` runs without mutable collections, given that ``init`` accepted ``x``."""
    try:
        jax.eval_shape(model.apply, variables, x)
    except Exception:  # Flax's own error, which this package does not import
        return False
    return True


def _eval_shape(model: Model, shape: tuple[int, ...], function: Function, *arguments: Any) -> Any:
    """Return the shapes of a function's results; report any failure as the model's rejection of this input shape."""
    try:
        return jax.eval_shape(function, *arguments)
    except ConfigError:
        raise
    except Exception as error:
        reason = str(error).strip().splitlines()[0]
        raise ConfigError(f"Jax.model {model.name} does not accept inputs of shape {shape} ({reason})") from error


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
    # Group the names by their first component, which is an index such as "[0]" or a key.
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
    return wrap_keys(to_key_data(rngs))


def to_key_data(rngs: Sequence[Key]) -> Array:
    """Return the data of a JAX PRNG key for each of ``rngs``, shape (keys, 2)."""
    # A threefry key is two 32-bit words, which are taken from the start of each digest.
    return np.frombuffer(b"".join([rng.digest[:8] for rng in rngs]), np.uint32).reshape(-1, 2)


def wrap_keys(data: Any) -> jax.Array:
    """Return the JAX PRNG keys with the data from :func:`to_key_data`."""
    return jax.random.wrap_key_data(jax.numpy.asarray(data), impl="threefry2x32")


def features(x: Array, layout: Layout) -> Array:
    """Cast floating-point features to the parameters' dtype; leave integers unchanged."""
    return x.astype(layout.dtype, copy=False) if x.dtype.kind == "f" else x
