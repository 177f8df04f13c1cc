"""A trained model as a fitted scikit-learn estimator that reads raw tables; see :meth:`ModelArtifact.to_sklearn`."""

from __future__ import annotations

import copy
import re
import warnings
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Self, final

import numpy as np
from sklearn.base import BaseEstimator, ClassifierMixin, RegressorMixin
from sklearn.utils.metaestimators import available_if

from hansa.artifacts.model_artifact import TO_SKLEARN, ModelArtifact
from hansa.core.tensor import Array
from hansa.data.readers.categorical_columns import build_matcher, label_declared
from hansa.data.readers.cells.typed import format_cell
from hansa.data.readers.derived.variables import list_input_columns
from hansa.data.readers.records import to_python
from hansa.data.readers.value_format import ValueFormat
from hansa.errors import ConfigError, DataError


class _FittedEstimator(BaseEstimator):  # type: ignore[misc]
    """What classifiers and regressors share. As with ``FrozenEstimator``, neither ``fit`` nor ``clone`` resets the model."""

    def __init__(self, model: ModelArtifact, *, strict: bool = False) -> None:
        self.model = model
        self.strict = strict

    def __sklearn_is_fitted__(self) -> bool:
        return True

    def __sklearn_clone__(self) -> Self:
        return copy.copy(self)

    def __sklearn_tags__(self) -> Any:
        tags = super().__sklearn_tags__()
        tags.input_tags.allow_nan = True
        tags.input_tags.categorical = True
        tags.input_tags.string = True
        return tags

    @property
    def feature_names_in_(self) -> Array:
        """The columns that the model reads, in the order that an array must have."""
        return np.array(list_input_columns(self.model.recipe), object)

    @property
    def n_features_in_(self) -> int:
        """The number of columns that the model reads."""
        return len(self.feature_names_in_)

    def fit(self, X: Any, y: Any = None, sample_weight: Any = None) -> Self:
        """Return the estimator unchanged, since only a federation trains the model."""
        return self

    def _apply(self, table: Any) -> tuple[Array, Array]:
        """Return the features and the model's output. scikit-learn needs a result for each row, so none is skipped."""
        is_nested_list = isinstance(table, list | tuple) and not any(isinstance(row, Mapping) for row in table)
        if isinstance(table, np.ndarray) or is_nested_list:
            table = self._name_columns(np.asarray(table, object))

        predictor = self.model.predictor
        x = predictor.encode(table, strict=self.strict, may_skip=False).x
        return x, predictor.compute_output(x)

    def _name_columns(self, array: Array) -> list[dict[str, Any]]:
        names = self.feature_names_in_.tolist()
        if array.ndim != 2 or array.shape[1] != len(names):
            raise DataError(f"X has the shape {array.shape}, but needs the columns {names}; or pass a pandas frame")

        # Some of scikit-learn's functions turn a polars frame into an array, so its user may not expect this.
        warnings.warn(f"X does not have valid feature names, so its columns are read as {names}", stacklevel=4)
        return [dict(zip(names, row, strict=True)) for row in array.tolist()]


@final
class FederatedRegressor(RegressorMixin, _FittedEstimator):  # type: ignore[misc]
    """A trained regression model."""

    def predict(self, X: Any) -> Array:
        """Return the predictions in the target's unit, shape (rows,) or (rows, targets)."""
        _, output = self._apply(X)
        values = output.reshape(len(output), -1).astype(np.float64)
        return values[:, 0] if values.shape[1] == 1 else values


@final
class FederatedClassifier(ClassifierMixin, _FittedEstimator):  # type: ignore[misc]
    """A trained classifier. ``labels`` has the label of each class, in the order of the model's outputs."""

    def __init__(self, model: ModelArtifact, labels: Sequence[Any], *, strict: bool = False) -> None:
        super().__init__(model, strict=strict)
        self.labels = labels

    @property
    def classes_(self) -> Array:
        """The labels. scikit-learn's metrics assume that they are sorted, which the model's classes need not be."""
        return np.sort(self._label_array)

    @property
    def _label_array(self) -> Array:
        return np.array(self.labels, object if isinstance(self.labels[0], str) else None)

    def fit(self, X: Any, y: Any = None, sample_weight: Any = None) -> Self:
        """Check that the model knows the labels in ``y``, and return the estimator unchanged."""
        if y is not None:
            self._require_known(y)
        return self

    def score(self, X: Any, y: Any, sample_weight: Any = None) -> float:
        """Return the accuracy, after checking that the model knows the labels in ``y``."""
        self._require_known(y)
        return float(super().score(X, y, sample_weight))

    def _require_known(self, y: Any) -> None:
        for label in _list_distinct(y):
            if label not in self.labels:
                raise DataError(
                    f"y holds {label!r}, but the estimator's classes are {self.classes_.tolist()}; if your table"
                    " spells them in another way, use to_sklearn(labels=y)"
                )

    def predict(self, X: Any) -> Array:
        """Return the most likely label of each row, shape (rows,)."""
        labels: Array = self._label_array[self.model.predictor.choose_classes(*self._apply(X))]
        return labels

    @available_if(lambda self: self.model.predictor.output_scale in ("logits", "probabilities"))  # type: ignore[untyped-decorator]
    def predict_proba(self, X: Any) -> Array:
        """Return the probabilities in the order of :attr:`classes_`, shape (rows, classes)."""
        probabilities = self.model.predictor.compute_probabilities(*self._apply(X))
        return probabilities[:, np.argsort(self._label_array)]

    @available_if(lambda self: self.model.predictor.output_scale == "scores")  # type: ignore[untyped-decorator]
    def decision_function(self, X: Any) -> Array:
        """Return the margins of a model without probabilities; for two classes, the second one's, shape (rows,)."""
        _, output = self._apply(X)
        scores = output.reshape(len(output), -1).astype(np.float64)
        if scores.shape[1] == 1:
            scores = np.hstack([np.zeros_like(scores), scores])

        scores = scores[:, np.argsort(self._label_array)]
        return scores[:, 1] - scores[:, 0] if len(self.labels) == 2 else scores


def _list_distinct(labels: Iterable[Any]) -> list[Any]:
    """Return the distinct labels of a column as Python values, without missing ones."""
    values = np.asarray(labels if hasattr(labels, "__array__") else list(labels), object).ravel()
    distinct = dict.fromkeys(map(to_python, values))
    return [label for label in distinct if label is not None]


def _infer_labels(classes: Sequence[str]) -> list[Any]:
    """Convert class names to the values that ``pandas.read_csv`` gives for them, unless that would merge two."""
    labels: list[Any] = list(classes)
    if all(name.lower() in ("true", "false") for name in classes):
        labels = [name.lower() == "true" for name in classes]
    elif all(re.fullmatch(r"[-+]?[0-9]{1,18}", name) for name in classes):
        labels = [int(name) for name in classes]

    return labels if len(set(labels)) == len(classes) else list(classes)


def _match_labels(classes: Sequence[str], labels: Iterable[Any]) -> dict[str, Any]:
    """Return the label that spells each class, by the rules that match the sites' spellings in training."""
    match = build_matcher(classes, ValueFormat())
    names = dict(zip(label_declared(classes, ValueFormat()), classes, strict=True))

    by_class: dict[str, Any] = {}
    for label in _list_distinct(labels):
        name = names.get(match(format_cell(label)) or "")
        if name is None:
            raise DataError(
                f"the label {label!r} is none of the model's classes {list(classes)}; pass labels as a dictionary from"
                " each class to your label"
            )
        if name in by_class:
            raise DataError(f"the labels {by_class[name]!r} and {label!r} both mean {name!r}; use one spelling")
        by_class[name] = label

    # A rare class may not occur in the user's table.
    are_strings = any(isinstance(label, str) for label in by_class.values())
    defaults = classes if are_strings else _infer_labels(classes)
    return dict(zip(classes, defaults, strict=True)) | by_class


def to_sklearn(model: ModelArtifact, labels: Iterable[Any] | None, strict: bool) -> Any:
    """Return a model's estimator; see :meth:`ModelArtifact.to_sklearn`."""
    if model.predictor.is_multilabel:
        raise ConfigError(f"{model.source} has several targets, for which there is no estimator; use its predict_proba")
    if not model.predictor.is_classifier:
        if labels is not None:
            raise ConfigError(f"{model.source} is a regression model, so it takes no labels")
        return FederatedRegressor(model, strict=strict)

    classes = [str(name) for name in model.signature.classes]
    if isinstance(labels, Mapping):
        by_class = dict(labels)
    else:
        by_class = _match_labels(classes, () if labels is None else labels)

    has_one_type = len({isinstance(label, str) for label in by_class.values()}) == 1
    if set(by_class) != set(classes) or len(set(by_class.values())) != len(classes) or not has_one_type:
        raise DataError(f"labels must give each of the classes {classes} its own label, all of one type")

    return FederatedClassifier(model, tuple(by_class[name] for name in classes), strict=strict)


TO_SKLEARN.provide(to_sklearn)
