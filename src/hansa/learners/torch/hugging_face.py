"""The learner for a Hugging Face or TRL ``Trainer`` (extra ``lora``)."""

from __future__ import annotations

import copy
import threading
from collections import OrderedDict
from collections.abc import Callable, Hashable, Mapping
from dataclasses import dataclass, field
from typing import Any, ClassVar, Final, final

import torch
from torch import nn

from hansa.config.settings import coerce_fields
from hansa.core.capabilities import Capabilities, LearnerFacts, check_work
from hansa.core.encoded_tensors import decode_tensors
from hansa.core.examples import Examples, LocalData
from hansa.core.initial_model import ADDED_LAYERS, require_finite
from hansa.core.introspection import get_signature
from hansa.core.learner import LocalWork, Metrics
from hansa.core.learner.work import apply_start_value
from hansa.core.model.layers import LayerGroup
from hansa.core.model.roles import TensorRole, TensorSpec, check_roles, has_local_tensors
from hansa.core.params import Layout, Params
from hansa.core.rng import Key
from hansa.core.tensor import Array, Tensor
from hansa.core.update import Update
from hansa.errors import ConfigError
from hansa.learners.torch.global_rng import forked, seed_from
from hansa.learners.torch.loop.local_module import load_module
from hansa.learners.torch.loop.local_work import (
    HOOKED_FEATURES,
    append_gradient,
    apply_work,
    make_idle_delta,
    summarize_steps,
)
from hansa.learners.torch.model.dataflow import find_task_head
from hansa.learners.torch.model.device import resolve_device
from hansa.learners.torch.model.exchange import compute_delta, load_params, read_params, read_state_dict
from hansa.learners.torch.model.fingerprint import get_adapter_config
from hansa.learners.torch.model.frozen_base import verify_frozen
from hansa.learners.torch.model.loading import ModelSpec, build, import_object, with_roles
from hansa.learners.torch.model.module import get_frozen_seed
from hansa.learners.torch.model.roles import list_module_tensors
from hansa.learners.torch.trainers import added_adapters
from hansa.learners.torch.trainers.continuation import Continuation
from hansa.learners.torch.trainers.party_data import call_with_datasets, call_with_options, require_options

_MAX_TRAINERS: Final = 16
_MAX_TRAINER_BYTES: Final = 1 << 30
"""In a simulation, the limits on the parties' cached trainers and on their trainable tensors."""


@final
class _Cache:
    """The process's one model as the factory built it, and the parties' trainers, which share its frozen tensors."""

    def __init__(self) -> None:
        self.lock = threading.RLock()
        self.key: Hashable = None
        self.model: nn.Module | None = None
        self.verified = b""
        self.trainers: OrderedDict[Hashable, Any] = OrderedDict()

    def clear(self) -> None:
        self.key = None
        self.model = None
        self.verified = b""
        self.trainers.clear()


_CACHE: Final = _Cache()


@final
@dataclass(frozen=True, kw_only=True)
class HuggingFace:
    """Train with your own ``transformers.Trainer`` or a subclass, such as TRL's ``SFTTrainer`` or ``DPOTrainer``.

    Each round trains for the ``num_train_epochs`` or ``max_steps`` of your arguments. The run is one training of that
    length times the number of rounds, whose weights are replaced by the global model in each round. The optimizer, the
    schedule, the data order and the random generators continue between rounds and through a crash, and never leave the
    party. A party that missed rounds advances its schedule past them. ``load_best_model_at_end`` is turned off.

    Only trainable tensors are exchanged, in their own dtype, so ``peft`` adapters may be float32 beside a bfloat16 or
    quantized base. A process builds the base once. DPO's reference is the model as the factory builds it. Evaluation
    reports the metrics of ``Trainer.evaluate``, including those of ``compute_metrics``, without the prefix ``eval_``.

    The trainer may add the adapters itself, as ``SFTTrainer(model, peft_config=...)`` does. Building it needs data, so a
    simulation takes the initial model from its first party. With a hub, give the plan a ``[data]`` table with sample
    data on the submitter's machine, and use ``hansa submit --build-model``.

    Args:
        model: a function without arguments that returns the model, with any ``peft`` adapters; or its import path
            ``"package.module:name"``.
        trainer: a function ``(model, **options)`` that returns the party's trainer with its datasets, or its import
            path. The options are those of ``hs.data.local`` or of a node's ``site:`` source. If it has the parameters
            ``train_dataset``, ``eval_dataset`` and ``data_collator``, it gets these from the party's lazy data, such as
            a ``text:`` source, instead.
        server_builds: whether the server calls ``model`` for the initial parameters. If False, it needs neither that
            code nor the base, and starts from ``[inputs] model``. If the plan names none, ``hansa submit`` builds it.
        roles: as for :class:`Torch`; the names are those of the model with its adapters.

    Raises:
        ConfigError: a setting is invalid.
    """

    model: str | Callable[[], nn.Module]
    trainer: str | Callable[..., Any]
    server_builds: bool = True
    roles: Mapping[str, TensorRole] = field(default_factory=dict, hash=False)
    device: ClassVar[str] = "auto"  # the trainer selects it; a simulation must not fork its workers for a GPU

    def __post_init__(self) -> None:
        coerce_fields(self, "server_builds")
        check_roles("HuggingFace.roles", self.roles)

        for name, value in (("model", self.model), ("trainer", self.trainer)):
            if not (isinstance(value, str) or callable(value)):
                raise ConfigError(
                    f"HuggingFace.{name} must be a function or its import path, so that each party builds its own; got a"
                    f" {type(value).__name__}"
                )

    @property
    def uses_site(self) -> bool:
        """Whether the learner needs its party's site, for the trainer's state."""
        return True

    def check_device(self) -> None:
        """Reject a GPU that the node grants, but that is unusable."""
        resolve_device("HuggingFace", self.device)

    def close(self) -> None:
        """Release the base and the trainers."""
        with _CACHE.lock:
            _CACHE.clear()

    def capabilities(self) -> Capabilities:
        """Return what the learner supports with its current settings."""
        return Capabilities(
            features=HOOKED_FEATURES,
            data_options=("missing", "event"),
            lazy_data="preferred",
            has_local_tensors=has_local_tensors(self),
        )

    def facts(self) -> LearnerFacts:
        """Return the settings that others need to know."""
        return LearnerFacts(list_devices=lambda: [self.device], needs_initial_model=not self.server_builds)

    def init(self, rng: Key, example: Examples) -> Params:
        """Return the trainable tensors of the model that the factory builds from ``rng``."""
        if example.shape and not isinstance(example, LocalData):
            require_options("HuggingFace.trainer", example)
        if self.server_builds:
            return self.build_initial_model(seed_from(rng))
        return Params.of({})

    def build_initial_model(self, seed: int = 0) -> Params:
        """Return the trainable tensors and the base's fingerprint, which ``hansa.artifacts.model_file.write`` saves."""
        with _CACHE.lock:
            params = read_params(self._get_model(with_roles(self.model, self.roles), seed), seed)
            _CACHE.verified = params.layout.frozen
            return params

    def adopt(self, given: Params) -> Params:
        """Return a model from a file or an earlier run; each party checks it against the model that it builds."""
        return require_finite(given)

    def request_initial_model(self, data: Examples) -> Params:
        """Return the initial model of a run that names none; ``data`` is empty if no party's is at hand."""
        adapted = self._init_added_adapters(0, data) if len(data) else None
        return self.build_initial_model() if adapted is None else adapted

    def init_at_party(self, rng: Key, data: Examples) -> Params | None:
        """Return the initial model if this party's trainer adds adapters that :meth:`init` would lack; else None."""
        if self.server_builds:
            return self._init_added_adapters(seed_from(rng), data)
        return None

    def has_added_layers(self, params: Params) -> bool:
        """Return whether the parameters belong to adapters that the trainer adds."""
        return bool(get_adapter_config(params.layout.frozen))

    def to_native(self, params: Params) -> Any:
        """Return the model with these parameters, in evaluation mode; ``save_pretrained`` writes it or its adapters."""
        config = get_adapter_config(params.layout.frozen)
        model = added_adapters.WithAdapters(self.model, config) if config else self.model
        return load_module(with_roles(model, self.roles), params, None).eval()

    def to_state_dict(self, params: Params) -> dict[str, Array]:
        """Return the model's whole ``state_dict``; only the exchanged tensors if the server builds no model."""
        return read_state_dict(self.to_native(params)) if self.server_builds else decode_tensors(params)

    def list_tensors(self, params: Params) -> list[TensorSpec]:
        """Return the model's parameters and buffers with their roles."""
        return list_module_tensors(self.to_native(params), self.roles, params.layout)

    def find_layers(self, group: LayerGroup, params: Params, example: Examples) -> frozenset[str] | None:
        """Return the output layer of the model's task head; None for other groups, or if the server builds no model."""
        if group != "head" or not self.server_builds:
            return None
        if self.has_added_layers(params):
            return find_task_head(self.to_native(params), params.layout)

        with _CACHE.lock:
            model = self._get_model(with_roles(self.model, self.roles), get_frozen_seed(params.layout))
            return find_task_head(model, params.layout)

    def fit(self, params: Params, data: Examples, work: LocalWork, rng: Key) -> Update:
        """Train one party for a round. Its randomness comes from the ``seed`` of the user's arguments."""
        check_work(self, work)
        params, work = apply_start_value(params, work)
        if not len(data) or 0 in (work.steps, work.epochs):
            return Update(Tensor(make_idle_delta(params, work)), 0.0, {"loss": 0.0, "steps": 0.0})

        with _CACHE.lock, torch.enable_grad(), forked(resolve_device("HuggingFace", "auto"), user_code=True):
            party = self._load(params, data)
            trainer = party.trainer
            continuation = Continuation(data, work)
            with apply_work(trainer.model, params, data, work) as hook:
                steps = party.count_steps(work.epochs, work.steps)
                result = party.train(continuation.read_resume_point(), steps, trainer.train)

            continuation.write(trainer=result.state)
            delta = compute_delta(trainer.model, params, "HuggingFace.trainer", returns_model=work.returns_model)
            delta = append_gradient(delta, hook, params, work)

        scalars = {"loss": result.loss, "steps": float(hook.steps_taken), **summarize_steps(hook)}
        return Update(Tensor(delta), float(result.examples), scalars)

    def evaluate(self, params: Params, data: Examples) -> Metrics:
        """Return the metrics of the party's trainer on its ``eval_dataset``."""
        from hansa.client.torch.hf_round import run_evaluation

        with _CACHE.lock, forked(resolve_device("HuggingFace", "auto"), user_code=True) as set_seed:
            trainer = self._load(params, data, trains=False).trainer
            if trainer.eval_dataset is None:
                return {"examples": 0.0}

            set_seed(0)
            _, examples, metrics = run_evaluation(trainer, trainer.evaluate)
            return {**metrics, "examples": float(examples)}

    def _get_model(self, model: ModelSpec, seed: int) -> nn.Module:
        key = (model, self.trainer, seed)  # a trainer that adds adapters freezes the cached base
        if _CACHE.model is None or _CACHE.key != key:
            _CACHE.clear()  # first, so that two bases are never in memory
            _CACHE.model = build(model, None, seed)
            _CACHE.key = key

        return _CACHE.model

    def _init_added_adapters(self, seed: int, data: Examples) -> Params | None:
        """Build a party's trainer, and return its model's parameters if it adds adapters."""
        local = require_options("HuggingFace.trainer", data)
        with _CACHE.lock, forked(torch.device("cpu"), user_code=True) as set_seed:
            set_seed(0)
            base = self._get_model(self.model, seed)
            if added_adapters.has_adapters(base):
                return None

            model = added_adapters.copy_structure(base)
            trained: Any = getattr(self._call_factory(model, local, trains=True), "model", None)
            config = added_adapters.record_config(trained, model)
            if not config:
                return None

            if added_adapters.modifies_base(config):
                _CACHE.clear()
                base = copy.deepcopy(base)  # it shares its storage with the trainer's model

            added_adapters.require_rebuildable(trained, base, config)
            return read_params(added_adapters.assign_roles(trained, base, self.roles, seed), seed)

    def _get_factory(self) -> Any:
        if isinstance(self.trainer, str):
            return import_object(self.trainer, "HuggingFace.trainer")
        return self.trainer

    def _gets_datasets(self, data: LocalData) -> bool:
        return data.has_loader and "train_dataset" in get_signature(self._get_factory()).parameters

    def _call_factory(self, model: nn.Module, data: LocalData, trains: bool) -> Any:
        if self._gets_datasets(data):
            return call_with_datasets(self._get_factory(), data, trains, model)
        return call_with_options("HuggingFace.trainer", self._get_factory(), data, model)

    def _load(self, params: Params, data: Examples, trains: bool = True) -> Any:
        """Return the party's ``RoundTrainer``, with ``params`` in its model. It is reused so that its data is tokenized once."""
        config = get_adapter_config(params.layout.frozen)
        local = require_options("HuggingFace.trainer", data)
        spec = self.model if config else with_roles(self.model, self.roles)
        original = self._get_model(spec, get_frozen_seed(params.layout))
        if not config:
            _verify_base(spec, original, params)

        trainers = _CACHE.trainers

        # An evaluation holds only the test set, so its trainer cannot serve for training.
        has_training_set = self._gets_datasets(local) and trains
        key = (repr(local.options), data.site and data.site.name, has_training_set, config, repr(self.roles))
        if key not in trainers:
            while trainers and len(trainers) >= min(_MAX_TRAINERS, _MAX_TRAINER_BYTES // params.flat.nbytes):
                trainers.popitem()  # the newest: in a cycle over more parties than fit, evicting the oldest never hits
            with forked(torch.device("cpu"), user_code=True) as set_seed:
                set_seed(0)
                trainers[key] = self._make_trainer(original, params.layout, local, trains)

        if config:
            _verify_base(with_roles(spec, self.roles), trainers[key].trainer.model, params)

        load_params(trainers[key].trainer.model, params, "HuggingFace.model")
        return trainers[key]

    def _make_trainer(self, original: nn.Module, layout: Layout, data: LocalData, trains: bool) -> Any:
        from hansa.client.torch.hf_round import RoundTrainer

        config = get_adapter_config(layout.frozen)
        if not config:
            shared = [p for p in original.parameters() if not p.requires_grad]
        else:  # peft will freeze the matrices, but may train biases
            shared = [] if added_adapters.modifies_base(config) else [p for p in original.parameters() if p.ndim > 1]

        # A copy, because trainers alter their model: DPOTrainer adds a reference adapter, and SFTTrainer patches it.
        model = copy.deepcopy(original, {id(p): p for p in shared})
        trainer = self._call_factory(model, data, trains)
        own_config = added_adapters.record_config(getattr(trainer, "model", None), model)
        if own_config and not config:
            raise ConfigError(ADDED_LAYERS)
        if own_config != config:
            raise ConfigError(
                f"HuggingFace.trainer has another peft_config than the run, whose is {config.decode()}; every party needs"
                " the same"
            )

        if config:
            model = added_adapters.assign_roles(trainer.model, original, self.roles, get_frozen_seed(layout))

        _check_trainer(trainer, model)
        _silence(trainer)
        return RoundTrainer(trainer)


def _check_trainer(trainer: Any, model: nn.Module) -> None:
    """Check that what the user's factory returned can be federated in this process."""
    import transformers

    if not isinstance(trainer, transformers.Trainer):
        raise ConfigError(f"HuggingFace.trainer must return a transformers.Trainer, not a {type(trainer).__name__}")
    if trainer.model is not model or trainer.model_init is not None:
        raise ConfigError(
            "HuggingFace.trainer must train the model that it is given, at most with peft adapters added; instead"
            " of model_init or a model's name, build the model in the model factory"
        )
    if trainer.args.world_size > 1 or trainer.is_deepspeed_enabled or trainer.is_fsdp_enabled:
        raise ConfigError("HuggingFace.trainer must run in one process; for DDP, FSDP or DeepSpeed, use hansa.client")


def _silence(trainer: Any) -> None:
    """Remove the output that every party would repeat in every round."""
    from transformers.trainer_callback import PrinterCallback, ProgressCallback

    for printer in (PrinterCallback, ProgressCallback):
        trainer.remove_callback(printer)


def _verify_base(spec: ModelSpec, model: nn.Module, params: Params) -> None:
    if _CACHE.verified != params.layout.frozen:
        verify_frozen(spec, model, params.layout)
        _CACHE.verified = params.layout.frozen
