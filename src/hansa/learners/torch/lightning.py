"""The PyTorch Lightning learner, which trains a module under a real ``Trainer`` (extra ``lightning``)."""

from __future__ import annotations

import warnings
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, Final, final

import torch
from msgspec.structs import replace
from torch import nn

from hansa.client.torch.lightning_round import EvaluationCallback, RoundCallback, make_callback
from hansa.config import validation
from hansa.config.settings import coerce_fields, read_settings
from hansa.core.capabilities import Capabilities, Feature, LearnerFacts, check_work
from hansa.core.examples import Examples, LocalData
from hansa.core.introspection import get_signature
from hansa.core.learner import LocalWork, Metrics, Scale
from hansa.core.learner.work import apply_start_value
from hansa.core.model.layers import LayerGroup
from hansa.core.model.roles import TensorRole, TensorSpec, check_roles, has_local_tensors
from hansa.core.model.scaling import applies_scaling
from hansa.core.params import Params
from hansa.core.rng import Key
from hansa.core.tensor import Array, Tensor
from hansa.core.update import Update
from hansa.errors import ConfigError, DataError
from hansa.learners.torch.fresh_module import FreshModuleLearner
from hansa.learners.torch.global_rng import forked, seed_from
from hansa.learners.torch.learner import Torch
from hansa.learners.torch.loop.batches import choose_batch_size, open_batches
from hansa.learners.torch.loop.local_module import build_module, list_norm_layers, load_module
from hansa.learners.torch.loop.local_work import (
    HOOKED_FEATURES,
    append_gradient,
    apply_work,
    make_idle_delta,
    summarize_steps,
)
from hansa.learners.torch.losses.named import infer_scale
from hansa.learners.torch.model.dataflow import find_batch_norm
from hansa.learners.torch.model.device import resolve_device
from hansa.learners.torch.model.exchange import compute_delta, read_params
from hansa.learners.torch.model.loading import ModelSpec, build, for_device, import_object, name_of, with_roles
from hansa.learners.torch.model.module import CachedModule, get_frozen_seed
from hansa.learners.torch.model.roles import list_module_tensors
from hansa.learners.torch.trainers import duck_typed
from hansa.learners.torch.trainers.continuation import Continuation
from hansa.learners.torch.trainers.lightning_layers import REMEDY, WithLateLayers, preserve_weights
from hansa.learners.torch.trainers.lightning_setup import (
    check_settings,
    embedded,
    find_package,
    make_trainer,
)
from hansa.learners.torch.trainers.party_data import call_with_options, make_array_loader, wrap_batch_list
from hansa.learners.torch.trainers.tensors import checksum_unexchanged

_MUTED: Final = (
    "log",
    "log_dict",
    *(f"on_validation{part}_{end}" for part in ("", "_epoch", "_batch") for end in ("start", "end")),
)


@final
@dataclass(frozen=True, kw_only=True)
@applies_scaling
class Lightning(FreshModuleLearner):
    """Train a ``LightningModule``, of ``lightning`` or ``pytorch_lightning``, under a real ``Trainer``.

    The run is one training of ``rounds * epochs`` epochs, whose weights are replaced by the global model in each round.
    Optimizers, schedulers, callbacks, ``current_epoch`` and ``global_step`` continue between rounds and through a crash,
    as does what ``on_save_checkpoint`` adds. That state never leaves the party. A party that missed rounds advances its
    schedulers past them. ``EarlyStopping`` ends only the party's current round.

    A party's batches come from ``data``, from its own loader, from arrays as ``(x, y)``, or from the module's
    ``train_dataloader``. If a scheduler or callback monitors a metric and there is no ``DataModule``, training validates
    on the party's test examples, or on its training examples if it has none.

    Evaluation reports what ``Trainer.validate`` logs. ``loss`` is the logged ``loss`` or ``val_loss``, else what
    ``validation_step`` returns, else the loss of ``training_step`` in evaluation mode.

    Without ``trainer`` and ``data``, a plain module with ``training_step`` and ``configure_optimizers`` needs no Lightning.
    None of its other hooks runs, except ``validation_step``, and its optimizer starts anew in each round.

    Args:
        model: a module class or zero-argument factory, its import path ``"package.module:Name"``, or an instance whose
            weights initialize training. It creates its layers in ``__init__``, ``setup`` or ``configure_model``. The
            server calls all three, so they must create the layers before they read any data.
        batch_size: examples per step, for arrays and for a ``Dataset``.
        epochs: local epochs.
        data: a ``LightningDataModule`` class or factory, or its import path; it is called with the party's options.
        trainer: arguments of the ``Trainer``, such as ``{"gradient_clip_val": 1.0}``, or a function that returns them,
            which a plan file needs for callbacks, loggers and paths. By default no file is written and nothing printed.
        device: as for :class:`Torch`.
        roles: as for :class:`Torch`.
        steps: optimizer steps per round, in place of ``epochs``. The party's own loader or stream continues in the next round
            where it stopped. The trainer's ``max_steps`` instead limits the whole run.

    Raises:
        ConfigError: a setting is invalid.
    """

    model: ModelSpec
    batch_size: int = 32
    epochs: int = 1
    data: str | Callable[..., Any] | None = None
    trainer: Mapping[str, Any] | str | Callable[[], Mapping[str, Any]] | None = field(default=None, hash=False)
    device: str = "auto"
    roles: Mapping[str, TensorRole] = field(default_factory=dict, hash=False)
    steps: int | None = None
    plain: Torch = field(init=False, repr=False, compare=False)

    def __post_init__(self) -> None:
        coerce_fields(self, "batch_size", "epochs", "device")
        validation.count("Lightning.batch_size", self.batch_size)
        validation.count("Lightning.epochs", self.epochs)
        if self.steps is not None:
            coerce_fields(self, "steps")
            validation.count("Lightning.steps", self.steps)
            if self.epochs != 1:
                raise ConfigError("Lightning.steps and Lightning.epochs both set the length of a round; remove one")

        if not (self.data is None or isinstance(self.data, str) or callable(self.data)):
            raise ConfigError("Lightning.data must be a DataModule class or factory, so that each party builds its own")

        if isinstance(self.trainer, Mapping):
            check_settings(self.trainer, from_function=False)
        elif not (self.trainer is None or isinstance(self.trainer, str) or callable(self.trainer)):
            raise ConfigError("Lightning.trainer must be a dict of Trainer arguments, or a function that returns one")

        check_roles("Lightning.roles", self.roles)

        model = with_roles(WithLateLayers(for_device(self.model, self.device), self.data), self.roles)
        object.__setattr__(self, "plain", Torch(model=model, batch_size=self.batch_size, device=self.device))

    def capabilities(self) -> Capabilities:
        """Return what the learner supports with its current settings."""
        # A DataModule builds its own batches, and evaluates on its own validation set, whichever examples it is given.
        features = HOOKED_FEATURES
        if self.data is None:
            features |= {Feature.BATCH_SIZE, Feature.FULL_BATCH, Feature.TRAINING_LOSS}

        return Capabilities(
            features=features,
            settings=read_settings(self, "batch_size", "epochs", "steps"),
            data_options=("missing", "event"),
            lazy_data="preferred",
            has_local_tensors=has_local_tensors(self),
        )

    def facts(self) -> LearnerFacts:
        """Return the settings that others need to know."""
        return LearnerFacts(
            list_devices=lambda: [self.device], batch_size=self.batch_size, epochs=self.epochs, steps=self.steps
        )

    def init(self, rng: Key, example: Examples) -> Params:
        """Return fresh parameters from ``rng``, or an instance's own values."""
        seed = seed_from(rng)
        module = build_module(self.plain.model, example.shape or None, seed)
        for name in ("training_step", "configure_optimizers"):
            if not callable(getattr(module, name, None)):
                raise ConfigError(f"Lightning.model {name_of(module)} has no {name}; for a plain module use Torch")

        if not list(module.parameters()):
            raise ConfigError(f"Lightning.model {name_of(module)} has no parameters to train; {REMEDY}")

        if self._runs_without_trainer(module):
            duck_typed.configure_optimizer(module)

        return read_params(module, seed)

    def list_tensors(self, params: Params) -> list[TensorSpec]:
        """Return the module's parameters and buffers with their roles."""
        return list_module_tensors(self.to_native(params), self.roles, params.layout)

    def find_layers(self, group: LayerGroup, params: Params, example: Examples) -> frozenset[str] | None:
        """Return the tensors of a layer group; None if that needs a forward pass, and Hansa cannot call the model."""
        if group == "batch_norm":
            return find_batch_norm(self._load(params, example)) & set(params.layout.names)
        return self._trace_layers(group, params, example)

    def list_running_statistics(self, params: Params, example: Examples) -> frozenset[str]:
        """Return the buffers that a forward pass in training mode changes; without one, those of normalization layers."""
        if not isinstance(example, LocalData):
            with suppress(ConfigError, NotImplementedError):
                return self.plain.list_running_statistics(params, example)
        layers = list_norm_layers(self._load(params, example))
        return frozenset(name for name in params.layout.buffers if name.rpartition(".")[0] in layers)

    def fit(self, params: Params, data: Examples, work: LocalWork, rng: Key) -> Update:
        """Train one party; a party without examples returns a zero update of weight 0."""
        check_work(self, work)
        params, work = apply_start_value(params, work)
        if work.epochs is None and work.steps is None:
            work = replace(work, steps=self.steps)

        epochs = self.epochs if work.epochs is None else work.epochs
        epochs_or_steps = epochs if work.steps is None else work.steps
        if not len(data) or not epochs_or_steps:
            return Update(Tensor(make_idle_delta(params, work)), float(len(data)), {"loss": 0.0, "steps": 0.0})

        continuation = Continuation(data, work)
        device = resolve_device("Lightning", self.device)
        module = self._load(params, data)
        exchanged = frozenset(params.layout.names)
        if self._runs_without_trainer(module):
            return duck_typed.fit(
                module, params, data, work, rng, batch_size=self.batch_size, epochs=epochs, device=device
            )

        package = find_package(module)
        checksums = checksum_unexchanged(module, exchanged)
        _load_local_tensors(module, continuation, exchanged)
        preserve_weights(module, exchanged)
        if not module.training:  # submodules that the constructor put in evaluation mode stay there, as in Lightning
            module.train()

        with torch.enable_grad(), forked(device, user_code=True) as set_seed, embedded():
            set_seed(seed_from(rng.child("torch")))
            sources = self._open_training(package, module, data, work, rng)
            is_lazy = isinstance(data, LocalData)
            own_validation = "train_dataloaders" not in sources
            callback = make_callback(
                package,
                RoundCallback,
                continuation.read_resume_point(),
                epochs=epochs if work.steps is None else None,
                steps=work.steps,
                own_loader=is_lazy,
                own_validation=own_validation,
            )
            length = {"max_epochs": continuation.rounds * (work.steps or epochs)}
            if work.steps is not None:
                length["max_steps"] = continuation.rounds * work.steps

            trainer = make_trainer(package, self._get_settings(), device, callback, **length)
            with apply_work(module, params, data, work) as hook:
                trainer.fit(module, **sources)

        if not hook.steps and 0 < trainer.max_steps <= trainer.global_step:
            warnings.warn(
                f"Lightning.trainer's max_steps = {trainer.max_steps} limits the whole run, so the later rounds train nothing;"
                " for a number of steps per round, set Lightning.steps",
                stacklevel=1,
            )

        delta = compute_delta(module, params, "Lightning.model", returns_model=work.returns_model)
        if callback.state:
            state = module.state_dict()
            after = checksum_unexchanged(module, exchanged)
            changed = {name: state[name] for name, checksum in after.items() if checksum != checksums.get(name)}
            continuation.write(trainer=callback.state, tensors=changed)

        weight = callback.examples if is_lazy else len(data)
        scalars = {**callback.loss.report(), "steps": float(hook.steps_taken), **summarize_steps(hook)}
        return Update(Tensor(append_gradient(delta, hook, params, work)), float(weight), scalars)

    def evaluate(self, params: Params, data: Examples) -> Metrics:
        """Return ``loss``, and what the module logs in validation."""
        if not len(data):
            raise DataError("Lightning has no examples to evaluate on; exclude parties with an empty test set")

        module: Any = self._load(params, data)
        if self._runs_without_trainer(module):
            device = resolve_device("Lightning", self.device, required=False)
            return duck_typed.evaluate(module, data, batch_size=self.batch_size, device=device)

        package = find_package(module)
        continuation = Continuation(data, LocalWork())
        _load_local_tensors(module, continuation, frozenset(params.layout.names))
        preserve_weights(module, frozenset(params.layout.names))
        device, settings = resolve_device("Lightning", self.device, required=False), self._get_settings()
        is_overridden = package.utilities.model_helpers.is_overridden

        def validate(settings: Mapping[str, Any]) -> tuple[dict[str, float], int]:
            callback = make_callback(package, EvaluationCallback, continuation.elapsed * self.epochs)
            trainer = make_trainer(package, settings, device, callback, max_epochs=continuation.rounds * self.epochs)
            trainer.validate(module, verbose=False, **sources)
            logged = {name: float(value) for name, value in trainer.callback_metrics.items()}
            loss = {"loss": logged["val_loss"]} if "val_loss" in logged else callback.loss.report()

            return loss | logged, callback.loss.examples

        metrics = dict[str, float]()
        examples = 0
        with forked(device, user_code=True) as set_seed, embedded():
            set_seed(0)
            sources = self._open(package, module, data, "dataloaders", self.batch_size, None)
            if "dataloaders" not in sources and not is_overridden("val_dataloader", sources.get("datamodule", module)):
                return {"examples": 0.0}

            # Here the limit would turn evaluation off, where the user meant validation during training.
            settings = {name: value for name, value in settings.items() if name != "limit_val_batches" or value}
            if is_overridden("validation_step", module):
                metrics, examples = validate(settings)

            if "loss" not in metrics and module.automatic_optimization:
                _validate_with_training_step(module)
                try:
                    loss, examples = validate({**settings, "callbacks": [], "enable_checkpointing": False})
                    metrics |= loss
                except (AttributeError, IndexError) as error:  # it reads the optimizers, which validation lacks
                    warnings.warn(f"training_step failed in evaluation ({error}); log 'val_loss'", stacklevel=2)

        if isinstance(data, LocalData):
            return metrics | {"examples": float(examples)}
        return metrics

    def evaluate_many(self, params: Params, datas: Sequence[Examples]) -> list[Metrics]:
        """Evaluate each party as :meth:`evaluate` does."""
        return [self.evaluate(params, data) for data in datas]

    def predict(self, params: Params, x: Array) -> Array:
        """Return the outputs of the module's ``forward``: shape (n, ...)."""
        return self.plain.predict(params, x)

    def output_type(self, params: Params, x: Array) -> Scale:
        """Return the outputs' scale: probabilities after a final softmax or sigmoid, else logits."""
        seed = get_frozen_seed(params.layout)
        shape = x.shape[1:]
        device = resolve_device("Lightning", self.device, required=False)
        cached = CachedModule(build(self.plain.model, shape, seed), device, seed)
        return infer_scale(None, cached.traced_output(shape))

    def _runs_without_trainer(self, module: nn.Module) -> bool:
        """Decide from the plan alone, so that parties with and without Lightning installed train alike."""
        return self.trainer is None and self.data is None and duck_typed.is_duck_typed(module)

    def _get_settings(self) -> Mapping[str, Any]:
        if self.trainer is None or isinstance(self.trainer, Mapping):
            return self.trainer or {}

        function = import_object(self.trainer, "Lightning.trainer") if isinstance(self.trainer, str) else self.trainer
        settings = function()
        if not isinstance(settings, Mapping):
            raise ConfigError(
                f"Lightning.trainer must return a dict of Trainer arguments, not a {type(settings).__name__}"
            )

        check_settings(settings, from_function=True)
        return settings

    def _load(self, params: Params, data: Examples) -> nn.Module:
        """Return a fresh module, so that no party sees what another's hooks stored in it."""
        return load_module(self.plain.model, params, data.shape or None)

    def _open(
        self, package: Any, module: nn.Module, data: Examples, keyword: str, batch_size: int, rng: Key | None
    ) -> dict[str, Any]:
        """Return the data arguments of ``Trainer.fit`` or ``validate``; ``keyword`` names that for loaders."""
        if self.data is not None:
            return {"datamodule": call_with_options("Lightning.data", self.data, data)}
        if not isinstance(data, LocalData):
            return {keyword: make_array_loader(module, data, batch_size, rng)}
        if not data.has_loader and package.utilities.model_helpers.is_overridden("train_dataloader", module):
            return {}

        batches, _ = open_batches(module, data, batch_size, shuffle=rng is not None)
        if isinstance(batches, package.LightningDataModule):
            return {"datamodule": batches}
        return {keyword: wrap_batch_list(batches)}

    def _open_training(
        self, package: Any, module: nn.Module, data: Examples, work: LocalWork, rng: Key
    ) -> dict[str, Any]:
        batch_size = choose_batch_size(data, work, self.batch_size)
        sources = self._open(package, module, data, "train_dataloaders", batch_size, rng)
        if "train_dataloaders" in sources and package.utilities.model_helpers.is_overridden("validation_step", module):
            held_out = None if data.site is None else data.site.held_out
            validation_data = held_out if held_out is not None and len(held_out) else data
            # A hook, so that the data is opened only if something monitors validation.
            vars(module)["val_dataloader"] = lambda: self._open(
                package, module, validation_data, "batches", self.batch_size, None
            )["batches"]

        return sources


def _load_local_tensors(module: nn.Module, continuation: Continuation, exchanged: frozenset[str]) -> None:
    tensors = {name: tensor for name, tensor in continuation.read("tensors").items() if name not in exchanged}
    if tensors:
        module.load_state_dict(tensors, strict=False)


def _validate_with_training_step(module: Any) -> None:
    """Make ``Trainer.validate`` run ``training_step``, with the batch transfer hooks but without logging."""
    vars(module).update(dict.fromkeys(_MUTED, lambda *_, **__: None))
    step = module.training_step
    takes_index = len(get_signature(module.training_step).parameters) > 1

    def validation_step(batch: Any, batch_idx: int, dataloader_idx: int = 0) -> Any:
        return step(batch, batch_idx) if takes_index else step(batch)

    module.validation_step = validation_step
