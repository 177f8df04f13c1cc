"""The entry to the fast engines: selects one for each party, and runs it.

With ``"auto"``, a party gets the first engine that supports its work, expects to be faster, and accepts the model. These
rules read only structure and sizes, so the choice never depends on timing or on the number of workers.

An engine that the user names is used even where it is slower. A setting that it lacks is an error. A model that it
declines trains sequentially, and the user is told why.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from functools import cache, partial
from typing import Any, Final, final

import numpy as np
import torch

from hansa.client.torch_internals import has_global_hooks
from hansa.core.capabilities import Feature
from hansa.core.examples import Examples
from hansa.core.learner import LocalWork
from hansa.core.run_scope import cache_for_run
from hansa.errors import ConfigError
from hansa.learners.torch.accelerators.batched.engine import Batched
from hansa.learners.torch.accelerators.errors import NotBatchableError
from hansa.learners.torch.accelerators.interface import MIN_PARTIES, SMALL_MODEL_SIZE, Accelerator
from hansa.learners.torch.accelerators.layerwise.engine import Layerwise
from hansa.learners.torch.accelerators.probe import ModelProbe, make_examples
from hansa.learners.torch.accelerators.trial import check_engine
from hansa.learners.torch.engines.client_batch import ClientBatch, TrainedGroup
from hansa.learners.torch.engines.config import TrainConfig
from hansa.learners.torch.model.loading import build
from hansa.learners.torch.model.module import CachedModule, LRUCache
from hansa.learners.torch.model.trials import perturb_parameters
from hansa.learners.training.optimizer_state import get_optimizer_state

_log = logging.getLogger(__name__)

_CANDIDATES: Final[dict[str, tuple[type[Accelerator], ...]]] = {
    "auto": (Layerwise, Batched),
    "sequential": (),
    "layerwise": (Layerwise,),
    "batched": (Batched,),
}
ENGINES: Final = tuple(_CANDIDATES)
"""The values of ``Torch.engine``."""

_GATES = LRUCache(16)
_SYNTHETIC_EXAMPLES: Final = 32


def get_rejected_features(setting: str) -> frozenset[Feature]:
    """Return the requests that a learner cannot offer with this value of ``Torch.engine``."""
    return _CANDIDATES[setting][0].rejected_features if _is_forced(setting) else frozenset()


def get_fallback_features(setting: str) -> frozenset[Feature]:
    """Return the requests that ``sequential`` carries out in place of this value of ``Torch.engine``."""
    return _CANDIDATES[setting][0].fallback_features if _is_forced(setting) else frozenset()


def accelerate(setting: str, batch: ClientBatch) -> list[TrainedGroup]:
    """Train those parties for which this value of ``Torch.engine`` selects a fast engine.

    Raises:
        ConfigError: the named engine lacks a setting of the learner, or rejects a request of the algorithm.
    """
    is_forced = _is_forced(setting)
    example = batch.datas[0]
    gate = _get_gate(batch.config, batch.cached, example)
    remaining = list(range(len(batch.datas)))

    groups: list[TrainedGroup] = []
    for kind in _CANDIDATES[setting]:
        parties = _list_supported(setting, kind, batch, remaining)
        if not parties or not _supports_settings(setting, kind, batch.config, batch.cached):
            continue
        if not is_forced and not _is_worth_probing(kind, batch.cached, len(parties)):
            continue

        try:
            _require_built_buffers(batch.cached)
            engine = gate.prepare(kind)
            if not is_forced:
                parties = _list_faster(engine, batch, parties)
            if parties:
                gate.run_trial(engine, example)
                groups += engine.fit(batch, parties, is_forced=is_forced)
        except Exception as error:
            # The forward is the user's code, and these batches may take a branch that the trial did not. If the fault
            # is in the model or the data, the sequential engine raises the plain module's own error.
            if is_forced:
                _warn_once(_describe_fallback(setting, error))
            continue

        remaining = sorted(set(remaining).difference(parties))
        if not remaining:
            break

    return groups


def describe_engine(setting: str, config: TrainConfig, cached: CachedModule, example: Examples) -> str:
    """Return a note if the model trains with another engine than the user expects; otherwise an empty string.

    Raises:
        ConfigError: the named engine lacks a setting of the learner.
    """
    kinds = [kind for kind in _CANDIDATES[setting] if _supports_settings(setting, kind, config, cached)]
    if not _is_forced(setting) and sum(map(torch.numel, cached.module.parameters())) > SMALL_MODEL_SIZE:
        return ""  # a larger model loses little, and is costly to probe

    gate = _get_gate(config, cached, example)
    features, targets = example.base
    if not len(features):  # a trial on synthetic examples must not replace one on the parties' own
        gate = _Gate(config, cached.seed, example.shape)
        features = make_examples((_SYNTHETIC_EXAMPLES, *example.shape)).astype(features.dtype)
        example = Examples(features, np.zeros((_SYNTHETIC_EXAMPLES, *targets.shape[1:]), targets.dtype))

    note = ""
    for kind in kinds:
        try:
            gate.run_trial(gate.prepare(kind), example)
        except NotBatchableError as error:
            note = _describe_fallback(setting, error)
        else:
            return ""

    return note


@final
class _Gate:
    """Admits engines for one model, and remembers its verdicts. Its methods raise ``NotBatchableError`` to decline."""

    def __init__(self, config: TrainConfig, seed: int, x_shape: tuple[int, ...]) -> None:
        self._config = config
        self._seed = seed
        self._x_shape = x_shape
        self._results: dict[object, Any] = {}

    def prepare(self, kind: type[Accelerator]) -> Accelerator:
        """Return the engine for the model, if that passes the probe."""
        earlier = self._results.get(kind)
        if isinstance(earlier, Accelerator) and earlier.is_outdated():
            self._results.clear()

        probe = self._run_once(ModelProbe, self._make_probe)
        engine: Accelerator = self._run_once(kind, lambda: kind(probe))
        return engine

    def run_trial(self, engine: Accelerator, example: Examples) -> None:
        """Check that the engine's updates equal the plain module's."""
        fit = partial(engine.fit, is_forced=True)
        self._run_once(engine, lambda: check_engine(fit, self._config, self._seed, example))

    def _make_probe(self) -> ModelProbe:
        module = build(self._config.model, self._x_shape, self._seed)
        private_copy = CachedModule(module, self._config.device, self._seed)
        return ModelProbe(private_copy, perturb_parameters(private_copy), self._x_shape)

    def _run_once(self, key: object, check: Callable[[], Any]) -> Any:
        """Return the result of ``check``. A failure is kept as its reason, since a traceback would hold on to tensors."""
        if key not in self._results:
            try:
                self._results[key] = check()
            except Exception as error:  # the forward is the user's code: any error means that it cannot be batched
                self._results[key] = _describe_error(error)

        result = self._results[key]
        if isinstance(result, str):
            raise NotBatchableError(result)
        return result


def _get_gate(config: TrainConfig, cached: CachedModule, example: Examples) -> _Gate:
    if config.device.type != "cpu":  # a gate holds a copy of the model
        cache_for_run(_GATES)

    shape = example.shape
    return _GATES.get((config, shape, cached.seed, has_global_hooks()), lambda: _Gate(config, cached.seed, shape))


def _require_built_buffers(cached: CachedModule) -> None:
    """Decline a model whose other buffers an engine would miss: it loads only the flat buffer, into a module of its own."""
    replaced = cached.find_replaced_buffer()
    if replaced:
        raise NotBatchableError(f"its buffer {replaced!r} differs from that of a new module")


def _is_forced(setting: str) -> bool:
    return setting not in ("auto", "sequential")


def _is_worth_probing(kind: type[Accelerator], cached: CachedModule, parties: int) -> bool:
    return cached.steps.get((kind, parties >= MIN_PARTIES), lambda: kind.is_worth_probing(cached, parties))


def _supports_settings(setting: str, kind: type[Accelerator], config: TrainConfig, cached: CachedModule) -> bool:
    reason = kind.find_unsupported_setting(config, cached)
    if reason and _is_forced(setting):
        raise _make_rejection(setting, reason)
    return not reason


def _list_supported(setting: str, kind: type[Accelerator], batch: ClientBatch, parties: list[int]) -> list[int]:
    """Return those of ``parties`` whose work the engine can carry out."""

    def supports(work: LocalWork) -> bool:
        requests = _list_requests(work, has_own_model=batch.start.ndim > 1)
        if not kind.fallback_features.isdisjoint(requests) or get_optimizer_state(work) is not None:
            return False

        rejected = [feature for feature in requests if feature in kind.rejected_features]
        if rejected and _is_forced(setting):
            raise _make_rejection(setting, f"the algorithm needs {rejected[0].value}")
        return not rejected

    return _filter_parties(parties, batch.works, supports)


def _list_faster(engine: Accelerator, batch: ClientBatch, parties: list[int]) -> list[int]:
    return _filter_parties(parties, batch.schedules, lambda schedule: engine.is_faster(schedule, len(parties)))


def _filter_parties(parties: list[int], values: Sequence[Any], accepts: Callable[[Any], bool]) -> list[int]:
    """Return the parties whose entry of ``values`` is accepted. Most share one object, which is examined only once."""
    keys = list(map(id, values))
    distinct = {keys[party]: values[party] for party in parties}
    accepted = {key for key, value in distinct.items() if accepts(value)}
    return [party for party in parties if keys[party] in accepted]


def _list_requests(work: LocalWork, has_own_model: bool) -> list[Feature]:
    """Return the requests that an engine may lack. Unlike ``list_features``, this does not scan a gradient correction."""
    requests = (
        (Feature.INITIAL_PARAMS, has_own_model),
        (Feature.FROZEN_TENSORS, work.trainable is not None),
        (Feature.GRADIENT_CORRECTION, work.gradient_correction is not None),
        (Feature.LOGIT_OFFSETS, work.logit_offsets is not None),
        (Feature.LOSS_TERM, work.loss_term is not None),
        (Feature.STEP_RULE, work.step_rule is not None),
    )
    return [feature for feature, is_requested in requests if is_requested]


def _make_rejection(setting: str, reason: str) -> ConfigError:
    return ConfigError(f"Torch.engine {setting!r} cannot train this model: {reason}; use engine='auto'")


def _describe_error(error: Exception) -> str:
    cause = str(error).strip().partition("\n")[0]
    return cause if isinstance(error, NotBatchableError) else f"it cannot be batched over parties ({cause})"


def _describe_fallback(setting: str, error: Exception) -> str:
    replaced = f" in place of {setting!r}" if _is_forced(setting) else ""
    return f"the model trains with the sequential engine{replaced}, because {_describe_error(error)}"


@cache
def _warn_once(message: str) -> None:
    _log.warning(message)
