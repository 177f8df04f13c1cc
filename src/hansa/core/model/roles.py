"""Tensor roles: what a federation does with each tensor of a model.

    trainable   sent; clipped, compressed, noised and stepped by the server optimizer
    statistic   sent and averaged, but never clipped, compressed, noised or stepped: any other state of the model, such as
                BatchNorm's running variance, a flag or an index table
    frozen      a parameter that is not trained; never sent, since each party builds it
    constant    a buffer that training does not change; never sent
    counter     bookkeeping such as a random state, or a tensor that does not fit into the flat vector; never sent
    local       trained or estimated by each party for itself; updates omit it

A learner declares the roles from its framework, and its ``roles`` setting overrides them by name. The
:class:`~hansa.core.params.Layout` holds the trainable tensors, then the statistics. It also holds the initial values of
local tensors, which a client replaces by its own. The other three roles never enter it, so no stage can touch them.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from fnmatch import fnmatchcase
from typing import Final, Literal, Protocol, TypeAlias, final, get_args, runtime_checkable

from hansa.core.introspection import implements
from hansa.core.learner.optional import keeps_statistics
from hansa.core.params import Layout, Params
from hansa.errors import ConfigError, nearest

TensorRole: TypeAlias = Literal["trainable", "frozen", "statistic", "constant", "counter", "local"]
TENSOR_ROLES: Final[tuple[TensorRole, ...]] = get_args(TensorRole)
_FLOATS: Final = ("float64", "float32", "float16", "bfloat16")


@final
@dataclass(frozen=True)
class TensorSpec:
    """One tensor of a model.

    Args:
        name: its unique name.
        shape: its shape.
        dtype: the name of the dtype in which the model holds it, such as ``"bfloat16"`` or ``"int64"``.
        role: its role.
    """

    name: str
    shape: tuple[int, ...]
    dtype: str
    role: TensorRole

    @property
    def size(self) -> int:
        """Number of elements."""
        return math.prod(self.shape)


@runtime_checkable
class SupportsRoles(Protocol):
    """A learner that lists all tensors of its model, including those outside the layout."""

    def list_tensors(self, params: Params) -> Sequence[TensorSpec]:
        """Return the tensors of the model with these parameters, with the user's overrides applied."""
        ...


def check_roles(setting: str, patterns: Mapping[str, str]) -> None:
    """Check a learner's ``roles`` setting, which maps tensor names or glob patterns to roles.

    Raises:
        ConfigError: it is no mapping, or names an unknown role.
    """
    if not isinstance(patterns, Mapping):
        raise ConfigError(f"{setting} must map name patterns to roles, such as {{'head.*': 'local'}}, not {patterns!r}")
    for pattern, role in patterns.items():
        if role not in TENSOR_ROLES:
            raise ConfigError(f"{setting}[{pattern!r}]: unknown role {role!r}; {nearest(str(role), TENSOR_ROLES)}")


def match_role(name: str, patterns: Mapping[str, TensorRole]) -> TensorRole | None:
    """Return the role of the most specific pattern that matches ``name``; None if none matches.

    Specificity is the number of characters other than ``*``. Order cannot decide, because a plan's digest ignores it.

    >>> [match_role(name, {"*": "frozen", "head.*": "local"}) for name in ("body.weight", "head.bias")]
    ['frozen', 'local']

    Raises:
        ConfigError: two equally specific patterns disagree.
    """
    if name in patterns:
        return patterns[name]

    specificity = {pattern: len(pattern.replace("*", "")) for pattern in patterns if fnmatchcase(name, pattern)}
    if not specificity:
        return None

    highest = max(specificity.values())
    best = sorted(pattern for pattern in specificity if specificity[pattern] == highest)
    if len({patterns[pattern] for pattern in best}) > 1:
        raise ConfigError(f"roles: the patterns {best} give {name!r} different roles; list that tensor by its name")
    return patterns[best[0]]


def override_roles(specs: Iterable[TensorSpec], patterns: Mapping[str, TensorRole]) -> list[TensorSpec]:
    """Apply a learner's ``roles`` setting to the roles that its framework declares.

    A wildcard changes only the tensors that can take its role, so ``{"norm.*": "local"}`` leaves a counter a counter,
    and ``{"base.*": "trainable"}`` leaves statistics alone. ``"local"`` is not applied here: see :func:`list_local`.

    >>> specs = [TensorSpec("base.w", (2,), "float32", "trainable"), TensorSpec("base.n", (), "int64", "counter")]
    >>> [spec.role for spec in override_roles(specs, {"base.*": "frozen"})]
    ['frozen', 'counter']

    Raises:
        ConfigError: a pattern matches no tensor, or would make a tensor that is not floating-point trainable or a statistic.
    """
    specs = list(specs)
    names = [spec.name for spec in specs]
    for pattern in patterns:
        if not any(name == pattern or fnmatchcase(name, pattern) for name in names):
            raise ConfigError(f"roles: the model has no tensor {pattern!r}; {nearest(pattern, names)}")

    return [replace(spec, role=_choose_role(spec, patterns)) for spec in specs]


def _choose_role(spec: TensorSpec, patterns: Mapping[str, TensorRole]) -> TensorRole:
    """Return one tensor's role after the overrides. A pattern that is its exact name is stricter than a wildcard."""
    role = match_role(spec.name, patterns)
    if role is None or role == "local":
        return spec.role

    cannot_average = role in ("trainable", "statistic") and role != spec.role and spec.dtype not in _FLOATS
    if spec.name in patterns:
        if cannot_average:
            raise ConfigError(
                f"roles: {spec.name!r} is {spec.dtype}, so it cannot be averaged as a {role!r} tensor; remove its entry"
            )
        return role

    # A wildcard passes over the tensors that cannot take its role.
    cannot_train = role == "trainable" and spec.role != "frozen"  # only a frozen parameter can become trainable
    if cannot_average or cannot_train or spec.role == "counter":
        return spec.role
    return role


def make_layout(specs: Iterable[TensorSpec], frozen: bytes = b"") -> Layout:
    """Return the layout of the trainable tensors and statistics, in a dtype that represents all of them exactly.

    >>> layout = make_layout([TensorSpec("var", (2,), "float32", "statistic"), TensorSpec("w", (2,), "float16", "trainable")])
    >>> layout.names, layout.dtype
    (('w', 'var'), 'float32')

    Args:
        specs: the model's tensors, from :func:`override_roles`.
        frozen: as in :class:`~hansa.core.params.Layout`.

    Raises:
        ConfigError: nothing is trainable, or a trainable tensor is not floating-point.
    """
    specs = list(specs)
    trainable = [spec for spec in specs if spec.role == "trainable"]
    statistics = [spec for spec in specs if spec.role == "statistic"]
    if not trainable:
        raise ConfigError("the model has no parameters to train")

    for spec in trainable:
        if spec.dtype not in _FLOATS:
            raise ConfigError(f"the tensor {spec.name!r} is {spec.dtype}, so it cannot be trained; use a float dtype")

    exchanged = trainable + statistics
    dtypes = {spec.dtype for spec in exchanged}
    if len(dtypes) == 1:
        (dtype,) = dtypes
    elif "float64" in dtypes:
        dtype = "float64"
    else:
        dtype = "float32"

    names = tuple(spec.name for spec in exchanged)
    shapes = tuple(spec.shape for spec in exchanged)
    return Layout(names, shapes, dtype, frozenset(spec.name for spec in statistics), frozen)


class HasRolePatterns(Protocol):
    """A learner with the setting ``roles``."""

    @property
    def roles(self) -> Mapping[str, TensorRole]:
        """The role of the tensors that match each pattern."""
        ...


def has_local_tensors(learner: object) -> bool:
    """Return whether the learner's ``roles`` setting makes any tensor local."""
    if not implements(learner, HasRolePatterns):
        return False
    return isinstance(learner.roles, Mapping) and "local" in learner.roles.values()


def list_local(learner: object, layout: Layout) -> frozenset[str]:
    """Return the tensors of ``layout`` that the learner's ``roles`` setting makes local.

    Each party derives them from the plan, so a server cannot make a client send one.
    """
    if not (implements(learner, HasRolePatterns) and has_local_tensors(learner)):
        return frozenset()
    patterns = learner.roles
    return frozenset(name for name in layout.names if match_role(name, patterns) == "local")


def list_tensors(learner: object, params: Params) -> list[TensorSpec]:
    """Return a model's tensors with their roles; only those of the layout if the learner declares no others."""
    layout = params.layout
    local = list_local(learner, layout)
    if keeps_statistics(learner):
        local |= layout.buffers

    if isinstance(learner, SupportsRoles):
        specs = list(learner.list_tensors(params))
    else:
        specs = [
            TensorSpec(name, shape, layout.dtype, "statistic" if name in layout.buffers else "trainable")
            for name, shape in zip(layout.names, layout.shapes, strict=True)
        ]

    return [replace(spec, role="local") if spec.name in local else spec for spec in specs]
