"""The learner for a Hugging Face or TRL ``Trainer`` (extra ``lora``)."""

from __future__ import annotations

import copy
import inspect
import threading
from collections import OrderedDict
from collections.abc import Callable, Hashable
from dataclasses import dataclass
from typing import Any, ClassVar, Final, final

import torch
from torch import nn

from hansa.config.settings import coerce_fields
from hansa.core.examples import Examples, LocalData
from hansa.core.initial_model import require_finite
from hansa.core.learner import LocalWork, Metrics, apply_start_values
from hansa.core.model.layers import LayerGroup
from hansa.core.params import Params
from hansa.core.rng import Key
from hansa.core.tensor import Tensor
from hansa.core.update import Update
from hansa.errors import ConfigError
from hansa.learners.capabilities import WorkField
from hansa.learners.torch.global_rng import forked, seed_from
from hansa.learners.torch.loop.gradient_hook import HOOKED_WORK, hook_gradients, make_idle_delta
from hansa.learners.torch.loop.local_module import load_module
from hansa.learners.torch.model.dataflow import find_task_head
from hansa.learners.torch.model.device import resolve_device
from hansa.learners.torch.model.exchange import compute_delta, read_params
from hansa.learners.torch.model.frozen_base import verify_frozen
from hansa.learners.torch.model.loading import build, import_object
from hansa.learners.torch.model.module import get_frozen_seed
from hansa.learners.torch.trainers.continuation import Continuation
from hansa.learners.torch.trainers.party_data import call_with_datasets, call_with_options, require_options
from hansa.learners.torch.trainers.tensors import load_params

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
        self.key, self.model, self.verified = None, None, b""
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

    Args:
        model: a function without arguments that returns the model, with any ``peft`` adapters; or its import path
            ``"package.module:name"``.
        trainer: a function ``(model, **options)`` that returns the party's trainer with its datasets, or its import
            path. The options are those of ``hs.data.local`` or of a node's ``site:`` source. If it has the parameters
            ``train_dataset``, ``eval_dataset`` and ``data_collator``, it gets these from the party's lazy data, such as
            a ``text:`` source, instead.
        server_builds: whether the server calls ``model`` for the initial parameters. If False, it needs neither that
            code nor the base, and starts from ``[inputs] model``, such as a file of :meth:`build_initial_model`.

    Raises:
        ConfigError: a setting is invalid.
    """

    model: str | Callable[[], nn.Module]
    trainer: str | Callable[..., Any]
    server_builds: bool = True
    reads_local_data: ClassVar[bool] = True
    can_return_model: ClassVar[bool] = True
    chooses_evaluation_data: ClassVar[bool] = True
    supported_work: ClassVar[frozenset[WorkField]] = HOOKED_WORK | {"epochs", "steps"}

    def __post_init__(self) -> None:
        coerce_fields(self, "server_builds")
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

    @property
    def trains_parts(self) -> bool:
        """Whether training supports a separate starting point and frozen tensors."""
        return True

    def close(self) -> None:
        """Release the base and the trainers."""
        with _CACHE.lock:
            _CACHE.clear()

    def init(self, rng: Key, example: Examples) -> Params:
        """Return the trainable tensors of the model that the factory builds from ``rng``."""
        if example.shape and not isinstance(example, LocalData):
            require_options("HuggingFace.trainer", example)
        return self.build_initial_model(seed_from(rng)) if self.server_builds else Params.of({})

    def build_initial_model(self, seed: int = 0) -> Params:
        """Return the trainable tensors and the base's fingerprint, which ``hansa.artifacts.model_file.write`` saves."""
        with _CACHE.lock:
            params = read_params(self._get_model(seed), seed)
            _CACHE.verified = params.layout.frozen
            return params

    def adopt(self, given: Params) -> Params:
        """Return a model from a file or an earlier run; each party checks it against the model that it builds."""
        return require_finite(given)

    def request_initial_model(self, data: Examples) -> Params:
        """Return the initial model of a simulation that names none."""
        return self.build_initial_model()

    def restored(self, params: Params) -> Any:
        """Return the model with these parameters, in evaluation mode; ``save_pretrained`` writes it or its adapters."""
        return load_module(self.model, params, None).eval()

    def find_layers(self, group: LayerGroup, params: Params, example: Examples) -> frozenset[str] | None:
        """Return the output layer of the model's task head; None for other groups, or if the server builds no model."""
        if group != "head" or not self.server_builds:
            return None
        with _CACHE.lock:
            return find_task_head(self._get_model(get_frozen_seed(params.layout)), params.layout)

    def fit(self, params: Params, data: Examples, work: LocalWork, rng: Key) -> Update:
        """Train one party for a round. Its randomness comes from the ``seed`` of the user's arguments."""
        models, (work,) = apply_start_values(params, [work])
        params = models if isinstance(models, Params) else models[0]
        if not len(data) or 0 in (work.steps, work.epochs):
            return Update(Tensor(make_idle_delta(params, work)), 0.0, {"loss": 0.0, "steps": 0.0})
        with _CACHE.lock, torch.enable_grad(), forked(resolve_device("HuggingFace", "auto"), user_code=True):
            party = self._load(params, data)
            with hook_gradients(party.model, params, work) as hook:
                scalars, examples = party.train(Continuation(data, work), work)
            delta = compute_delta(party.model, params, "HuggingFace.trainer", returns_model=work.returns_model)
            delta = hook.append_gradient(delta)
        return Update(
            Tensor(delta), float(examples), {**scalars, "steps": float(hook.max_steps), **hook.summarize_steps()}
        )

    def evaluate(self, params: Params, data: Examples) -> Metrics:
        """Return the metrics of the party's trainer on its ``eval_dataset``."""
        with _CACHE.lock, forked(resolve_device("HuggingFace", "auto"), user_code=True) as set_seed:
            party = self._load(params, data, trains=False)
            set_seed(0)
            metrics: Metrics = party.evaluate()
            return metrics

    def _get_model(self, seed: int) -> nn.Module:
        if _CACHE.model is None or _CACHE.key != (self.model, seed):
            _CACHE.clear()  # first, so that two bases are never in memory
            _CACHE.model, _CACHE.key = build(self.model, None, seed), (self.model, seed)
        return _CACHE.model

    def _load(self, params: Params, data: Examples, trains: bool = True) -> Any:
        """Return the party's trainer, with ``params`` in its model."""
        from hansa.learners.torch.trainers.hf_round import PartyTrainer

        original = self._get_model(get_frozen_seed(params.layout))
        if _CACHE.verified != params.layout.frozen:
            verify_frozen(self.model, original, params.layout)
            _CACHE.verified = params.layout.frozen
        trainers = _CACHE.trainers
        local = require_options("HuggingFace.trainer", data)
        factory = import_object(self.trainer, "HuggingFace.trainer") if isinstance(self.trainer, str) else self.trainer
        gets_datasets = local.has_loader and "train_dataset" in inspect.signature(factory).parameters
        # An evaluation holds only the test set, so its trainer cannot serve for training.
        key = (self.trainer, repr(local.options), data.site and data.site.name, gets_datasets and trains)
        if key not in trainers:
            while trainers and len(trainers) >= min(_MAX_TRAINERS, _MAX_TRAINER_BYTES // params.flat.nbytes):
                trainers.popitem()  # the newest: in a cycle over more parties than fit, evicting the oldest never hits
            # A copy, because trainers alter their model: DPOTrainer adds a reference adapter, and SFTTrainer patches it.
            model = copy.deepcopy(original, {id(p): p for p in original.parameters() if not p.requires_grad})
            with forked(torch.device("cpu"), user_code=True) as set_seed:
                set_seed(0)
                if gets_datasets:
                    trainer = call_with_datasets(factory, local, trains, model)
                else:
                    trainer = call_with_options("HuggingFace.trainer", factory, data, model)
                trainers[key] = PartyTrainer(trainer, model)
        load_params(trainers[key].model, params, "HuggingFace.model")
        return trainers[key]
