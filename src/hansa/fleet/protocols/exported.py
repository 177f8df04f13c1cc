"""The model of a fleet's server: the plan's learner in a simulation, and its export in a deployment.

No machine of a deployed fleet runs the user's model code. ``hansa submit`` therefore exports the model, uploads it with
its ONNX graphs, and puts :class:`Exported` in the place of the plan's learner.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Any, NamedTuple, NoReturn, final

import msgspec
import numpy as np

from hansa.aggregation.buffers import require_constant_buffers
from hansa.config import validation
from hansa.config.schema import ASIDE
from hansa.core.capabilities import Capabilities, LearnerFacts
from hansa.core.examples import Examples
from hansa.core.initial_model import GRAPHS, UNTRAINED
from hansa.core.learner import Learner, LocalWork, Metrics, Scale
from hansa.core.params import Params
from hansa.core.party import Party
from hansa.core.rng import Key
from hansa.core.tensor import Array
from hansa.data.signature.affine import Affine
from hansa.device.graph_files import GraphFiles
from hansa.device.local_model import LocalModel, ModelGraphs
from hansa.errors import ConfigError
from hansa.fleet.protocols.local_training import describe_training
from hansa.learners.optimizers import Optimizer
from hansa.learners.training.layer_rates import check_layers, declare_frozen_tensors


class _Upload(NamedTuple):
    """The files of an export: the initial model with its frozen parameters, its unshared tensors, and its graphs."""

    model: Params
    unshared: Mapping[str, Array]
    graphs: ModelGraphs


@final
@dataclass(frozen=True, kw_only=True)
class Exported:
    """A model that was exported for devices, which train it with ONNX Runtime.

    Args:
        original: the ``[learner]`` table that it replaces. It stays plain data, until a fetched run builds the learner again.
        optimizer, batch_size, epochs, steps, drop_last, max_grad_norm, layer_lr_scales, unfreeze_at_round: the training
            settings of that learner.
        frozen_parameters: the number of tensors at the end of the initial model that are constants of the graphs.
        tied_weights: for each further name of a trained tensor in the model's state dict, the name under which it is trained.
        output_scale: the kind of the model's outputs.
        upload: the files that :meth:`with_files` has given it.
    """

    original: Mapping[str, Any] = field(hash=False)
    optimizer: Optimizer
    batch_size: int
    epochs: int = 1
    steps: int | None = None
    drop_last: bool = False
    max_grad_norm: float | None = None
    layer_lr_scales: Mapping[str, float] = field(default_factory=dict, hash=False)
    unfreeze_at_round: Mapping[str, int] = field(default_factory=dict, hash=False)
    frozen_parameters: int = 0
    tied_weights: Mapping[str, str] = field(default_factory=dict, hash=False)
    output_scale: Scale = "logits"
    upload: _Upload | None = field(default=None, compare=False, repr=False, metadata={ASIDE: True})

    def __post_init__(self) -> None:
        validation.count("Exported.batch_size", self.batch_size)
        validation.count("Exported.epochs", self.epochs)
        validation.count("Exported.frozen_parameters", self.frozen_parameters, least=0)
        if self.steps is not None:
            validation.count("Exported.steps", self.steps)
        check_layers(self.layer_lr_scales, self.unfreeze_at_round)

    def capabilities(self) -> Capabilities:
        """Return what the server needs to know of the devices' training."""
        return Capabilities(
            optimizer=self.optimizer.describe(),
            data_options=("missing",),
            frozen_tensors=declare_frozen_tensors(self.layer_lr_scales, self.unfreeze_at_round),
        )

    def facts(self) -> LearnerFacts:
        """Return the settings that others need to know."""
        return LearnerFacts(
            optimizer=self.optimizer,
            batch_size=self.batch_size,
            epochs=self.epochs,
            steps=self.steps,
            drop_last=self.drop_last,
            max_grad_norm=self.max_grad_norm,
            layer_lr_scales=self.layer_lr_scales,
            unfreeze_at_round=self.unfreeze_at_round,
        )

    def with_files(self, models: Mapping[str, Params], unshared: Mapping[str, Array]) -> Exported:
        """Return the learner with the plan's input files.

        Raises:
            ConfigError: they are not those of an export.
        """
        model = models.get("model", models.get(UNTRAINED))
        if model is None or GRAPHS not in models:
            _reject_use()

        graphs = ModelGraphs(GraphFiles.from_tensors(models[GRAPHS].tensors()))
        return replace(self, upload=_Upload(model, unshared, graphs))

    def get_upload(self) -> _Upload:
        """Return the files of the export.

        Raises:
            ConfigError: this machine does not have them.
        """
        if self.upload is None:
            _reject_use()
        return self.upload

    def init(self, rng: Key, example: Examples) -> Params:
        """Return the uploaded model without its frozen parameters."""
        model = self.get_upload().model
        n_kept = len(model.layout.names) - self.frozen_parameters
        names = model.layout.names[:n_kept]

        layout = replace(
            model.layout,
            names=names,
            shapes=model.layout.shapes[:n_kept],
            buffers=model.layout.buffers.intersection(names),
        )
        return Params(model.flat[: layout.size].copy(), layout)

    def fit(self, params: Params, data: Examples, work: LocalWork, rng: Key) -> NoReturn:
        """Raise ``ConfigError``, because only devices train."""
        _reject_use()

    def evaluate(self, params: Params, data: Examples) -> Metrics:
        """Return the inference graph's loss, and a classifier's accuracy."""
        return self._load(params).evaluate(self._undo_scaling(data.x), data.y)

    def predict(self, params: Params, x: Array) -> Array:
        """Return the inference graph's outputs."""
        return self._load(params).predict(self._undo_scaling(x))

    def output_type(self, params: Params, x: Array) -> Scale:
        """Return the kind of the outputs."""
        return self.output_scale

    def with_frozen(self, params: Params, example: Examples) -> Params:
        """Return ``params`` followed by the frozen parameters."""
        model = self.get_upload().model
        return Params(np.concatenate([params.flat, model.flat[params.size :]]), model.layout)

    def to_state_dict(self, params: Params) -> dict[str, Array]:
        """Return all tensors of the original learner's model with these parameters."""
        upload = self.get_upload()
        aliases = {alias: params[name] for alias, name in self.tied_weights.items()}
        return {**upload.unshared, **upload.model.tensors(), **params.tensors(), **aliases}

    def _undo_scaling(self, x: Array) -> Array:
        """Return a learner's features as a device has them. The prefix scales them again."""
        scaling = self.get_upload().graphs.files.data_scaling
        return Affine.of(msgspec.json.decode(scaling)).invert(x) if scaling else x

    def _load(self, params: Params) -> LocalModel:
        parameters = params.flat[: params.layout.trained].astype(np.float32)
        training = describe_training(self, params.layout, round=1)
        return LocalModel(self.get_upload().graphs, parameters, training, run="", round=0)


def _reject_use() -> NoReturn:
    raise ConfigError(
        "the learner 'exported' stands for files that hansa submit uploads with a fleet's plan; use the plan from which it"
        " was made, whose [learner] table is in [learner.original]"
    )


class ServerModel(NamedTuple):
    """The learner with which the server builds and evaluates the model, and its graphs, which a simulation lacks."""

    learner: Learner
    graphs: GraphFiles | None


def prepare_model(me: Party, learner: Learner) -> ServerModel:
    """Return the server's learner and graphs."""
    if isinstance(learner, Exported):
        return ServerModel(learner, learner.get_upload().graphs.files)
    return ServerModel(learner, None)


def inspect_model(me: Party, model: ServerModel, params: Params) -> bool:
    """Check that devices can train the model, and return whether it is a classifier.

    Raises:
        ConfigError: training changes its running statistics, which no clipping bounds.
    """
    if model.graphs is not None:  # the export has checked it
        return model.graphs.interface.is_classifier

    if params.layout.buffers:
        require_constant_buffers(me, model.learner, params, local=())
    return "accuracy" in model.learner.evaluate(params, me.data.test.make_placeholder())
