"""Export a scikit-learn estimator with skops, whose files, unlike pickles, execute no code when loaded."""

from __future__ import annotations

import sys
from collections.abc import Mapping
from typing import Any

import numpy as np

from hansa.core.learner import Learner, SupportsNativeModel
from hansa.core.model.scaling import Scaling
from hansa.core.params import Params
from hansa.data.signature.affine import Affine, add_scaling
from hansa.errors import ConfigError, MissingExtra


def to_skops(learner: Learner, params: Params, recipe: Mapping[str, Any] | None = None) -> bytes:
    """Serialize a model as a skops file, from which ``skops.io.load`` restores the estimator.

    *Guarantee*: the file contains only types that skops trusts by default.

    >>> import hansa as hs
    >>> from hansa.core.rng import Key
    >>> data = hs.data.load("sklearn:iris").partition(hs.data.IID(), parties=3).central_test
    >>> learner = hs.learners.Sklearn("sklearn.linear_model:LogisticRegression")
    >>> import skops.io
    >>> skops.io.loads(to_skops(learner, learner.init(Key.root(0), data)))
    LogisticRegression()

    Args:
        learner, params: the model.
        recipe: the tabular preprocessing recipe from the run folder. If it imputes or scales features, the export is a
            pipeline that includes these steps.

    Raises:
        MissingExtra: the ``export`` extra is not installed.
        ConfigError: the model is not a scikit-learn estimator, or contains untrusted types.
    """
    try:
        from skops import io
    except ImportError:
        raise MissingExtra("a skops file", "export") from None

    estimator = learner.to_native(params) if isinstance(learner, SupportsNativeModel) else None
    sklearn = sys.modules.get("sklearn.base")
    if sklearn is None or not isinstance(estimator, sklearn.BaseEstimator):
        raise ConfigError(
            f"skops export needs a scikit-learn estimator, but {type(learner).__name__} has none; use .onnx or .safetensors"
        )

    if params.layout.scaling:
        recipe = add_scaling(recipe or {}, Scaling.of(params))

    # The imputer replaces every NaN, so it would invent a zero for a column that has no fill. Without it, NaN is an error.
    affine = Affine.of({**(recipe or {}), "imputes_partly": False})

    content: bytes = io.dumps(_prepend_preprocessing(estimator, affine))
    untrusted = io.get_untrusted_types(data=content)
    if untrusted:
        raise ConfigError(f"the estimator contains types that skops does not trust, such as {untrusted[0]}; use .onnx")
    return content


def _prepend_preprocessing(estimator: Any, affine: Affine) -> Any:
    """Wrap the estimator in a pipeline with the imputation and the scaling, if there are any."""
    from sklearn.impute import KNNImputer
    from sklearn.pipeline import Pipeline
    from sklearn.preprocessing import StandardScaler

    steps: list[tuple[str, Any]] = []
    if affine.imputes:
        # With one row to copy from, this imputes constants. SimpleImputer holds a dtype, which skops does not trust.
        steps.append(("impute", KNNImputer(n_neighbors=1).fit(np.nan_to_num(affine.fill)[None])))

    if affine.scales:
        scaler = StandardScaler()
        ones = np.ones(estimator.n_features_in_)
        scaler.scale_ = affine.deviation * ones
        scaler.mean_ = affine.mean * ones
        scaler.var_ = scaler.scale_**2
        scaler.n_features_in_ = len(ones)
        steps.append(("scale", scaler))

    return Pipeline([*steps, ("model", estimator)]) if steps else estimator
