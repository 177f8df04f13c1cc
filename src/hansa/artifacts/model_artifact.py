"""The model artifact: weights with the signature, preprocessor and lineage that give them their meaning.

The *signature* describes the model's input columns and output classes. Its *recipe* is the preprocessor as plain data:
how a table's columns are encoded and standardized. If each party standardized its own data, the recipe has an entry
``parties``, and a party must be chosen.

Prediction and every export read a :class:`ModelArtifact`, which comes from a run folder, simulated or fetched
(:meth:`hansa.artifacts.saved_run.SavedRun.artifact`), or from a single model file (:func:`read_model`).
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field, replace
from functools import cached_property
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, final

from msgspec import structs

from hansa.artifacts import model_file, prediction
from hansa.artifacts.prediction import Prediction, Predictions, Predictor
from hansa.artifacts.sklearn_hint import NotAnEstimator
from hansa.artifacts.unfinished_model import describe_mark, read_mark
from hansa.config import registry, schema
from hansa.config.extras import Need, require
from hansa.core.chat_scores import ChatComparison
from hansa.core.encoded_tensors import decode_tensors
from hansa.core.learner import Learner, SupportsNativeModel, has_local_statistics
from hansa.core.model.bends import append_bends, name_bends
from hansa.core.model.scaling import Scaling, remove_scaling
from hansa.core.params import Params
from hansa.core.protocol import get_protocol_facts
from hansa.core.services import Service
from hansa.core.tensor import Array
from hansa.data import FederatedData
from hansa.data.preprocessor import allow_empty_cells
from hansa.data.readers import inference_rows
from hansa.data.signature.affine import Affine, add_scaling, list_columns
from hansa.data.signature.signature import UNKNOWN, Signature, describe
from hansa.errors import ConfigError, DataError
from hansa.migrations.stored_plan import upgrade_learner
from hansa.plan import Plan

if TYPE_CHECKING:
    from hansa.learners.boosting.gradient_boosting import Trees

TO_SKLEARN: Final[Service[Callable[[ModelArtifact, Iterable[Any] | None, bool], Any]]] = Service(
    "hansa.artifacts.sklearn_estimator"
)
"""Builds the estimator of :meth:`ModelArtifact.to_sklearn`."""

ANSWER_PROMPTS: Final[Service[Callable[[ModelArtifact, Path, Plan | None, bool], Predictions]]] = Service(
    "hansa.artifacts.chat_prediction"
)
"""Returns a language model's answers to a file of prompts."""
SCORE_CHAT_FILE: Final[Service[Callable[[ModelArtifact, Path, Plan | None], ChatComparison]]] = Service(
    "hansa.artifacts.chat_prediction"
)
"""Returns the scores of a language model and its base on a file of chats."""

_TRUSTED_CODE: Final = ("sklearn.linear_model:*",)
"""What the learner in a model file may import without ``trust_code``."""


@final
@dataclass(frozen=True, repr=False)
class ModelArtifact(NotAnEstimator):
    """A trained model that is ready for a raw table.

    Args:
        learner, params: the model.
        signature: its columns, classes and preprocessor.
        source: the run folder or file that it was read from.
        party: the party whose standardization applies, if the run standardized per party.
        variant: ``"global"``, ``"best"`` (the global model of the best round) or ``"personal"``.
        notice: what its user must know, such as that the run also has personalized models; empty if nothing.
        metadata: the model file's entries for the lineage, the learner and the owner of a personalized model.
        plan_digest: the digest of the run's plan; empty if unknown.
    """

    learner: Learner
    params: Params
    signature: Signature
    source: Path
    party: str = ""
    variant: str = "global"
    notice: str = ""
    metadata: Mapping[str, str] = field(default_factory=dict)
    plan_digest: str = ""

    _conversion = "model.to_sklearn()"

    def __getstate__(self) -> dict[str, Any]:
        # The predictor holds functions that cannot be pickled, and is rebuilt on first use.
        return {name: value for name, value in vars(self).items() if name != "predictor"}

    def __repr__(self) -> str:
        return f"<ModelArtifact {self.source}: {self.variant} model of {self.params.size:,} parameters>"

    @property
    def recipe(self) -> Mapping[str, Any]:
        """The preprocessor for :attr:`party`; empty if the model takes no table.

        Raises:
            ConfigError: the model needs a preprocessor that is not recorded here.
            DataError: the run standardized per party, and :attr:`party` is missing or unknown.
        """
        if self.signature.withheld:
            raise ConfigError(
                f"{self.source} has no preprocessing recipe: {self.signature.withheld}. Use the simulated run's folder,"
                " or on a node, name the site's dataset with --data"
            )
        return inference_rows.get_party_recipe(self.signature.recipe, self.party)

    @property
    def input_names(self) -> list[str]:
        """The names of the inputs of :meth:`model`: ``signature.features``, followed by the model's bends."""
        features = self.signature.features
        return [*features, *name_bends(features, self.params.layout.bends)] if features else []

    def model(self) -> Any:
        """Return the native model (PyTorch module, scikit-learn estimator), or else its arrays by name.

        It takes the features of :meth:`transform`, and its outputs follow ``signature.output_names``.
        """
        learner = self.learner
        if isinstance(learner, SupportsNativeModel):
            return learner.to_native(self.params)
        return decode_tensors(remove_scaling(learner, self.params))

    def transform(self, table: Any, *, scale: bool = True, strict: bool = False) -> Array:
        """Return a table's features, in the order of :attr:`input_names`, without rows that ``missing=drop`` skips.

        Args:
            table: a file or a data frame with the training columns.
            scale: if False, return the table's own numbers with encoded categories, as an exported model takes them.
                They have no bends.
            strict: as for :meth:`predict`.
        """
        recipe = self._require_recipe()
        dtype = self.signature.dtype
        if self.params.layout.scaling:
            recipe = add_scaling(recipe, Scaling.of(self.params))
            dtype = self.params.layout.dtype
        if not scale:
            recipe = _remove_scales(recipe)

        needs_float64 = not scale or dtype == "float64"
        may_skip = self.recipe.get("reading", {}).get("missing") in ("drop", "mean")
        _, features, _ = inference_rows.read(
            _to_source(table), recipe, float64=needs_float64, strict=strict, may_skip=may_skip
        )
        return append_bends(features, self.params.layout.bends) if scale else features

    @cached_property
    def predictor(self) -> Predictor:
        """The decoded model and preprocessor, which all predictions share."""
        signature = structs.replace(self.signature, recipe=dict(self._require_recipe()))
        return Predictor(self.source, self.learner, self.params, signature.to_dict())

    def predict(self, table: Any, *, strict: bool = False, threshold: float | None = None) -> list[Prediction]:
        """Return a class name or regression values for each row of a table; None for a row that the model cannot read.

        Args:
            table: a file, a data frame, a dictionary of columns, one row as a dictionary, or a list of such rows.
                A model of images also takes one image or a folder, whose files :meth:`infer` names.
            strict: refuse an unknown category or a first empty cell. Otherwise it is treated as in training, with a
                warning.
            threshold: for two classes, predict ``signature.classes[1]`` where its probability is at least this. A
                multi-label model predicts each target whose probability is at least this, by default 0.5.
        """
        if self.signature.preparation:
            return self.infer(table, strict=strict, threshold=threshold).values

        rows = self.predictor.encode(table, strict=strict)
        values, _ = self.predictor.predict(rows, threshold=threshold)
        return values

    def predict_proba(self, table: Any, *, strict: bool = False) -> Mapping[str, list[float | None]]:
        """Return each row's class probabilities by class name, or those of a multi-label model by target."""
        if self.signature.preparation:
            return self.infer(table, with_probabilities=True, strict=strict).probabilities

        rows = self.predictor.encode(table, strict=strict)
        _, by_class = self.predictor.predict(rows, with_probabilities=True)
        return by_class

    def infer(
        self, table: Any, *, with_probabilities: bool = False, strict: bool = False, threshold: float | None = None
    ) -> Predictions:
        """Return the table with its predictions; see :meth:`predict`."""
        if self.signature.preparation:
            from hansa.artifacts.lazy_prediction import infer_lazily  # few models need it

            return infer_lazily(
                self.source,
                self.learner,
                self.params,
                self.signature,
                _to_source(table),
                with_probabilities=with_probabilities,
                strict=strict,
                threshold=threshold,
            )

        return self.predictor.infer(table, with_probabilities=with_probabilities, strict=strict, threshold=threshold)

    def to_sklearn(self, *, labels: Iterable[Any] | None = None, strict: bool = False) -> Any:
        """Return the model as a fitted scikit-learn classifier or regressor that takes raw data frames.

        Its ``fit`` trains nothing, and a clone keeps the model, as with scikit-learn's ``FrozenEstimator``.

        Args:
            labels: your target column, whose type and spelling the estimator then uses, or a dictionary from each class
                name to your label. By default, labels are integers, booleans or strings, as ``pandas.read_csv`` reads
                the class names.
            strict: as for :meth:`predict`.

        Raises:
            ConfigError: the model takes no table.
            DataError: the labels do not match the model's classes.
        """
        require("to_sklearn", [Need("sklearn")])
        build_estimator = TO_SKLEARN.load()
        return build_estimator(self, labels, strict)

    def with_data(self, data: FederatedData, party: str = "") -> ModelArtifact:
        """Return the model with the preprocessor of a party's training data; ``party`` names it among several.

        Raises:
            DataError: the data has other columns, classes or scales than the model was trained on.
        """
        signature = describe(data)
        if self.signature.digest not in ("", signature.digest):  # A model without a digest accepts any data.
            raise DataError(
                f"the dataset is not encoded as the training data of {self.source} was: its columns, categories, classes,"
                " their order or their scales differ; name a dataset with the columns and options of the training data"
            )

        return replace(self, signature=signature, party=party if "parties" in signature.recipe else "")

    def save(self, path: Path) -> None:
        """Write a model file that :func:`read_model` opens by itself."""
        # Of a standardization per party, the file holds only the chosen party's, or none.
        signature = self.signature
        is_standardized_per_party = "parties" in signature.recipe
        if is_standardized_per_party and self.party:
            signature = structs.replace(signature, recipe=dict(self.recipe))
        elif is_standardized_per_party:
            signature = signature.without_statistics()

        metadata = {**self.metadata, **model_file.serialize_signature(signature)}
        model_file.write(path, self.params, self.learner, metadata=metadata)

    @property
    def inference_recipe(self) -> Mapping[str, Any]:
        """The preprocessor as :meth:`predict` applies it, which unlike :attr:`recipe` accepts new empty cells."""
        return self._require_recipe()

    def _require_recipe(self) -> Mapping[str, Any]:
        """Return the recipe for new rows, which may have empty cells where the training rows had none."""
        recipe = self.recipe
        if not recipe:
            raise prediction.make_no_recipe_error(self.source)

        trees = decode_trees(self.learner, self.params)
        keeps_gaps = recipe.get("reading", {}).get("missing") == "keep"
        if keeps_gaps and trees is not None:
            is_complete = trees.find_complete_features()
        elif keeps_gaps and self.params.layout.scaling and Scaling.of(self.params).has_gaps.size:
            is_complete = Scaling.of(self.params).has_gaps == 0
        else:
            return allow_empty_cells(recipe, accepts_nan=trees is not None)

        numeric = [column for column in list_columns(recipe) if not column.categories]
        return {**recipe, "complete": [column.name for column in numeric if is_complete[column.start]]}


def decode_trees(learner: Learner, params: Params) -> Trees | None:
    """Return a model's trees; None for a model of another kind."""
    from hansa.learners.boosting.external_trees import GrowsTrees  # it imports all of gradient boosting

    return learner.form.trees(params) if isinstance(learner, GrowsTrees) else None


def get_party_learner(plan: Plan, party: str) -> Learner:
    """Return the learner of a party's own model. A protocol such as FedMD can override the plan's in ``learners``."""
    return get_protocol_facts(plan.protocol).party_learners.get(party, plan.learner)


def is_self_contained(plan: Plan, params: Params) -> bool:
    """Return whether a global model predicts by itself, with no layers or running statistics left at the parties."""
    learner = plan.learner
    is_partial = plan.protocol.list_personal_layers(learner, params.layout) or has_local_statistics(learner, params)
    takes_other_inputs = bool(get_protocol_facts(plan.protocol).model_inputs)
    return not (is_partial or takes_other_inputs)


def require_example_inputs(plan: Plan | None) -> None:
    """Check that a plan's model takes the parties' examples. A protocol whose model does not sets ``model_inputs``.

    Raises:
        ConfigError: it takes something else, so its predictions for a table would be meaningless.
    """
    if plan is None:
        return

    inputs = get_protocol_facts(plan.protocol).model_inputs
    if inputs:
        raise ConfigError(
            f"the model of {type(plan.protocol).__name__} takes {inputs}, so it cannot predict from a table; use"
            " run.model() on those, or train with fedmd or feddf"
        )


def _to_source(table: Any) -> Any:
    return Path(table) if isinstance(table, str) else table


def _remove_scales(recipe: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return a preprocessing recipe that encodes the columns in the same way, but does not standardize them."""
    if not Affine.of(recipe).scales:
        return recipe

    # A standardization is either declared for single columns in the codebook, or fitted and stored at the top level.
    reading = recipe.get("reading", {})
    codebook = {
        name: {key: value for key, value in code.items() if key not in ("mean", "deviation")}
        for name, code in reading.get("codebook", {}).items()
    }
    unscaled = {key: value for key, value in recipe.items() if key not in ("mean", "deviation", "scale")}
    return unscaled | {"reading": {**reading, "codebook": codebook}}


def read_model(file: str | Path, learner: Learner | None = None, *, trust_code: bool = False) -> ModelArtifact:
    """Read a model file by itself, such as a copy of a run's ``model.safetensors``.

    Args:
        file: the model file.
        learner: overrides the learner that the file names.
        trust_code: import the code that the file's learner names, such as a PyTorch model's factory.

    Raises:
        ConfigError: the file is no Hansa model, or names no learner, or one that needs ``trust_code``.
    """
    path = Path(file)
    if not path.is_file():
        raise ConfigError(f"the model file {path} does not exist")

    params = model_file.read(path)
    metadata = model_file.read_metadata(path)
    signature = model_file.read_signature(path) or UNKNOWN
    transform = signature.preparation.get("test_transform") or signature.preparation.get("transform", "")
    if ":" in transform and not trust_code:
        raise ConfigError(
            f"the images of {path} need {transform!r}; to import that code, pass --trust-code (trust_code=True)"
        )

    learner = learner or _build_learner(path, metadata.get(model_file.LEARNER, ""), trust_code)
    variant = "personal" if model_file.PARTY in metadata else "global"

    return ModelArtifact(
        learner,
        params,
        signature,
        path,
        variant=variant,
        notice=describe_mark(read_mark(path)),
        metadata=model_file.select_facts(metadata),
    )


def _build_learner(path: Path, settings: str, trust_code: bool) -> Learner:
    """Build the learner that a model file names; ``settings`` is its ``[learner]`` table as JSON.

    Building a learner imports the code that it names, and the file may come from anyone, so that needs ``trust_code``.
    """
    if not settings:
        raise ConfigError(
            f"{path} names no learner: it was written without one, as when some of its layers stay with the sites; use its"
            " run folder instead"
        )

    try:
        table = upgrade_learner(json.loads(settings))
    except ValueError, RecursionError:
        raise ConfigError(f"{path} is not a valid Hansa model file: its learner is damaged") from None

    untrusted = [name for name in _list_references(table) if not registry.is_listed(name, _TRUSTED_CODE)]
    if untrusted and not trust_code:
        raise ConfigError(
            f"the learner of {path} needs {untrusted[0]!r}; to import that code, pass --trust-code (trust_code=True)"
        )

    errors: list[str] = []
    learner: Learner = schema.read(Learner, table, "learner", lambda _, message: errors.append(message))
    if errors:
        raise ConfigError(f"the learner of {path} cannot be built: {'; '.join(errors)}")
    return learner


def _list_references(value: Any) -> list[str]:
    """Return the strings in a learner's settings that may name code, as ``package.module:Name`` or ``hf:NAME``."""
    if isinstance(value, str):
        return [value] if ":" in value else []
    if isinstance(value, dict):
        value = list(value.values())

    references = []
    if isinstance(value, list):
        for item in value:
            references += _list_references(item)
    return references
