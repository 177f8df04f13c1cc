"""Imputation and standardization as a fixed input layer of a model.

Sites agree on these statistics once a run has started, when their tables are already encoded. So the statistics are part of
the model, in :attr:`~hansa.core.params.Layout.scaling`, and follow it into every message, checkpoint and file. The learner
applies them, which lets all other code pair the model with unscaled examples.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable
from dataclasses import replace
from functools import wraps
from typing import Any, Final, NamedTuple

import numpy as np
from msgspec import structs

from hansa.core.examples import Examples, LocalData
from hansa.core.introspection import get_signature
from hansa.core.params import Params
from hansa.core.tensor import Array
from hansa.core.update import Update
from hansa.errors import DataError

FLEET_SCALING_REMEDY: Final = (
    "set scales that are stored with the model: a mean and a std for each column in the codebook, or the data"
    ' option standardize = "global", which a simulation allows only without DP'
)
"""What a fleet does about raw features. Its devices cannot agree on scales, and each has too few rows for its own."""

UNSCALED: Final = (0.0, 1.0)
"""The mean and standard deviation that leave a value as it is."""
_TRAINING_METHODS: Final = ("fit", "fit_many", "gradient", "gradients")


class ScalingRequest(NamedTuple):
    """What a plan asks its sites to agree on before round 1.

    Args:
        standardizes, imputes: whether the features' scales, and their fill values, come from the training rows.
        target: the public mean and standard deviation of a regression target, if the plan has them.
    """

    standardizes: bool = False
    imputes: bool = False
    target: tuple[float, float] = UNSCALED

    @property
    def reads_rows(self) -> bool:
        """Whether the sites disclose moments of their rows."""
        return self.standardizes or self.imputes


class Scaling(NamedTuple):
    """The map ``(where(isnan(x), fill, x) - mean) / std`` of the features, and the scale of a regression target.

    Args:
        mean, std, fill: float64, shape (features,); empty if only the target is scaled. An infinite ``std`` hides a feature.
        target: the mean and standard deviation by which the target is standardized for training.
        has_gaps: 1 for each feature that is missing in some training row, and otherwise 0.
    """

    mean: Array = np.zeros(0)
    std: Array = np.zeros(0)
    fill: Array = np.zeros(0)
    target: tuple[float, float] = UNSCALED
    has_gaps: Array = np.zeros(0)

    @staticmethod
    def of(params: Params) -> Scaling:
        """Return the scaling of a model that has one."""
        values = np.frombuffer(params.layout.scaling, "<f8")
        mean, std, fill, has_gaps = values[2:].reshape(4, -1)
        return Scaling(mean, std, fill, (values.item(0), values.item(1)), has_gaps)

    def attach(self, params: Params) -> Params:
        """Return a model with this scaling."""
        values = np.concatenate([self.target, self.mean, self.std, self.fill, self.has_gaps])
        return params.with_scaling(values.astype("<f8").tobytes())

    def apply(self, inputs: Any, dtype: np.dtype[Any]) -> Any:
        """Scale an array of features, some examples, or a sequence of examples.

        Raises:
            DataError: they have another number of features.
        """
        if isinstance(inputs, Examples):
            return self._apply_to_examples(inputs, dtype)
        if not isinstance(inputs, np.ndarray):
            return [self.apply(examples, dtype) for examples in inputs]
        if not self.mean.size or not len(inputs):
            return inputs
        if inputs.shape[1:] != self.mean.shape:
            raise DataError(f"the model scales {self.mean.size} features, but an example has shape {inputs.shape[1:]}")

        scaled = np.where(np.isnan(inputs), self.fill, inputs)
        scaled -= self.mean
        scaled /= self.std
        return scaled.astype(dtype, copy=False)

    def invert(self, scaled: Array) -> Array:
        """Return the features that :meth:`apply` maps to ``scaled``. A hidden feature gets its mean."""
        if not self.mean.size:
            return scaled
        return self.mean + scaled * np.where(np.isinf(self.std), 0.0, self.std)

    def _apply_to_examples(self, examples: Examples, dtype: np.dtype[Any]) -> Examples:
        if not len(examples):  # only their arrays' shapes and classes are of use
            return fill_gaps(examples)

        y = examples.y
        if y.dtype.kind == "f" or self.target != UNSCALED:
            mean, std = self.target
            y = ((y - mean) / std).astype(dtype)

        scaled = Examples(self.apply(examples.x, dtype), y, weights=examples.weights, persons=examples.persons)
        scaled.site = site = examples.site
        if site is not None and site.held_out is not None:
            scaled.site = replace(site, held_out=self.apply(site.held_out, dtype))
        return scaled.with_public_size(examples.public_size)


def fill_gaps(example: Examples) -> Examples:
    """Return examples with 0 for each missing feature, from which to build a model that has no scaling yet."""
    if isinstance(example, LocalData) or len(example.shape) != 1 or example.base[0].dtype.kind != "f":
        return example

    # The base array may be a memory map of all parties' rows, which a copy would bring into memory.
    base = example.base[0]
    if base.dtype == np.float32 and isinstance(base, np.ndarray) and np.isfinite(base.sum(dtype=np.float64)):
        return example

    filled = example.read_by(lambda x, _: np.nan_to_num(x).astype(np.float32, copy=False))
    filled.site = example.site
    return filled


def remove_scaling(learner: Any, params: Params) -> Params:
    """Return the model that takes scaled features, and predicts in the target's own units."""
    if not params.layout.scaling:
        return params

    target = Scaling.of(params).target
    bare = params.with_scaling(b"")
    return bare if target == UNSCALED else learner.rescale_outputs(bare, *target)


def applies_scaling[T: type](learner_class: T) -> T:
    """Make each public method of a learner that takes ``params`` apply their scaling to its examples or features.

    A learner whose regression targets may be scaled too defines ``rescale_outputs(params, mean, std)``.
    """
    for name, method in list(vars(learner_class).items()):
        if inspect.isfunction(method) and not name.startswith("_") and "params" in get_signature(method).parameters:
            setattr(learner_class, name, _wrap_method(method))

    learner_class.applies_scaling = True  # type: ignore[attr-defined]
    return learner_class


def _wrap_method(method: Callable[..., Any]) -> Callable[..., Any]:
    """Return a method that passes on a model without its scaling, so that calls between methods scale only once."""
    names = list(get_signature(method).parameters)
    position = names.index("params")

    @wraps(method)
    def call(*args: Any, **kwargs: Any) -> Any:
        params = args[position] if args[position:] else kwargs.get("params")
        model = params if type(params) is Params else next(iter(params or ()), None)
        if model is None or not model.layout.scaling:
            return method(*args, **kwargs)
        return _call_scaled(method, model, dict(zip(names, args, strict=False)) | kwargs)

    return call


def _call_scaled(method: Callable[..., Any], model: Params, arguments: dict[str, Any]) -> Any:
    """Call a learner's method. Training sees a standardized target, and everything else the target's own units."""
    scaling = Scaling.of(model)
    if method.__name__ not in _TRAINING_METHODS:
        arguments["params"] = remove_scaling(arguments["self"], model)
        scaling = scaling._replace(target=UNSCALED)
    elif arguments["params"] is model:
        arguments["params"] = model.with_scaling(b"")
    else:
        arguments["params"] = [params.with_scaling(b"") for params in arguments["params"]]

    for name in arguments.keys() & {"x", "data", "datas"}:
        arguments[name] = scaling.apply(arguments[name], model.flat.dtype)
    if "example" in arguments:
        arguments["example"] = fill_gaps(arguments["example"])

    result = method(**arguments)
    if method.__name__ == "fit":
        return _restore_loss(result, scaling)
    if method.__name__ == "fit_many":
        return [_restore_loss(update, scaling) for update in result]
    return scaling.attach(result) if isinstance(result, Params) else result


def _restore_loss(update: Update, scaling: Scaling) -> Update:
    """Return an update whose squared error is in the target's own units."""
    _, std = scaling.target
    if std == 1 or "loss" not in update.scalars:
        return update
    return structs.replace(update, scalars={**update.scalars, "loss": update.scalars["loss"] * std**2})
