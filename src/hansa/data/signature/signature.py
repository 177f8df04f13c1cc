"""The signature of a model: its input columns, their preprocessing, and its classes."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any, Final, final

import msgspec
import numpy as np
from msgspec import structs

from hansa.core.examples import LocalData
from hansa.core.table.spelling import fold
from hansa.data.federated import FederatedData
from hansa.data.signature.digests import digest_codes, digest_encoding, digest_names
from hansa.errors import DataError, join_names


@final
class Signature(msgspec.Struct, frozen=True, omit_defaults=True):
    """What a model reads and predicts. It is plain data, stored in ``features.json`` and in model files.

    Args:
        classes: the class names, in the order of the model's outputs; empty for regression.
        shape: the shape of one example's features; empty if unknown.
        features: the feature names; a one-hot feature is named ``COLUMN=CATEGORY``.
        recipe: the preprocessor; see :mod:`hansa.data.readers.inference_rows`. Empty if the data was no table, or if
            the preprocessor is withheld.
        dtype: the dtype of the features.
        codes: as :attr:`hansa.data.FederatedData.codes`.
        digest: see :func:`hansa.data.signature.digests.digest_encoding`; empty if unknown.
        withheld: why the preprocessor is missing although the model needs one; otherwise empty.
        preparation: the scheme and the options with which a source turns an image or a text into an input; empty if unknown.
        targets: for a multi-label model, the names of its outputs, which are the plan's ``targets``. It has no classes.
    """

    classes: list[Any]
    shape: list[int]
    features: list[str]
    recipe: dict[str, Any]
    dtype: str = "float32"
    codes: list[str] = []
    digest: str = ""
    withheld: str = ""
    preparation: dict[str, str] = {}
    targets: list[str] = []

    @property
    def output_names(self) -> list[Any]:
        """The names of a classifier's outputs: its classes, or the targets of a multi-label model."""
        return self.targets or self.classes

    def require_targets(self, targets: Sequence[str]) -> None:
        """Check that a multi-label model has a plan's ``targets``. Its outputs are matched by position.

        Raises:
            DataError: it has other ones, or the same ones in another order.
        """
        if self.targets and list(map(fold, self.targets)) != list(map(fold, targets)):
            listed = join_names(map(repr, self.targets))
            raise DataError(f"the model has the targets {listed}; list the same ones in the plan, in that order")

    def to_dict(self) -> dict[str, Any]:
        """Return the signature as JSON-compatible data."""
        return dict(msgspec.to_builtins(self))

    def without_statistics(self) -> Signature:
        """Return the signature without its preprocessor if that holds means or deviations of the training rows."""
        reading = self.recipe.get("reading", {})
        declared = self.recipe.get("declared_fills", ())
        imputes = any("fill" in code and name not in declared for name, code in reading.get("codebook", {}).items())
        standardizes = "mean" in self.recipe or "parties" in self.recipe
        if not (imputes or standardizes):
            return self

        option = "standardize" if standardizes else "missing=mean"
        return structs.replace(self, recipe={}, withheld=f"the statistics of {option} stay with the parties")


UNKNOWN: Final = Signature(classes=[], shape=[], features=[], recipe={})
"""The signature of a model about which nothing is recorded."""


def describe(data: FederatedData) -> Signature:
    """Return the signature of a model that is trained on ``data``."""
    if data.read_table is not None:
        with suppress(DataError):  # random transforms or varying lengths make it no table
            data = data.read_table()

    example = data.example
    classes = list(data.classes)
    features = list(data.features)
    if isinstance(example, LocalData):
        return Signature(
            classes=classes, shape=list(example.shape), features=features, recipe={}, preparation=dict(data.preparation)
        )

    digest = digest_encoding(digest_names(features, classes), digest_codes(data.codes), data.standardize)
    dtype = np.dtype(example.x.dtype).name

    return Signature(
        classes=classes,
        shape=list(example.shape),
        features=features,
        recipe=dict(data.recipe),
        dtype=dtype,
        codes=list(data.codes),
        digest=digest,
        targets=list(data.origin.study.targets),
    )


def parse_signature(content: Mapping[str, Any]) -> Signature:
    """Return the signature in plain data, in which any field may be missing.

    Raises:
        msgspec.ValidationError: a field has another type.
    """
    return msgspec.convert({**UNKNOWN.to_dict(), **content}, Signature)
