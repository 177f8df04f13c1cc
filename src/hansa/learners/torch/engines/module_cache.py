"""The modules in which a process trains and evaluates, one per model, device and input shape."""

from __future__ import annotations

from hansa.core.params import Params
from hansa.core.run_scope import cache_for_run
from hansa.learners.torch.engines.config import TrainConfig
from hansa.learners.torch.model.adapted import Adapted
from hansa.learners.torch.model.frozen_base import select_factory
from hansa.learners.torch.model.loading import build
from hansa.learners.torch.model.module import CachedModule, LRUCache, get_frozen_seed

_MODULES = LRUCache()


def get_cached_module(config: TrainConfig, params: Params, shape: tuple[int, ...]) -> CachedModule:
    """Return the cached module for ``config``, ``params`` and the input ``shape``, building it on first use."""
    model = select_factory(config.model, params.layout)
    seed = get_frozen_seed(params.layout)

    if params.layout.omits_base:  # a transformer takes any length, and is too large to be held once for each
        shape = ()

    def make() -> CachedModule:
        module = build(model, shape, seed)
        if isinstance(module, Adapted) and module.widens_on_cpu and config.device.type == "cpu":
            module.float()
        return CachedModule(module, config.device, seed, isolated=config.private, has_views=config.uses_views)

    if config.device.type != "cpu":  # a large model would leave no memory for that of the next run
        cache_for_run(_MODULES)

    return _MODULES.get((model, config.device, shape, seed, config.private, config.uses_views), make)
