"""What the learners ``TorchLoop`` and ``Lightning`` have in common."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from typing import Any

from hansa.core.examples import Examples
from hansa.core.learner import LocalWork, fit_sequentially
from hansa.core.model.layers import LayerGroup
from hansa.core.model.scaling import applies_scaling
from hansa.core.params import Params
from hansa.core.rng import Key
from hansa.core.tensor import Array
from hansa.core.update import Update
from hansa.errors import ConfigError
from hansa.learners.torch.learner import Torch
from hansa.learners.torch.model.device import resolve_device
from hansa.learners.torch.model.exchange import read_state_dict


@applies_scaling
class FreshModuleLearner:
    """A learner that has the user's code train a fresh module in each call, and leaves its other tasks to ``plain``."""

    device: str
    plain: Torch

    def fit(self, params: Params, data: Examples, work: LocalWork, rng: Key) -> Update:
        """Train one party."""
        raise NotImplementedError

    @property
    def uses_site(self) -> bool:
        """Whether the learner needs its party's site, for the state of the user's training."""
        return True

    def close(self) -> None:
        """Do nothing: no module outlives a call."""

    def check_device(self) -> None:
        """Reject a ``device`` that this machine does not have."""
        resolve_device(type(self).__name__, self.device)

    def to_native(self, params: Params) -> Any:
        """Return a module with these parameters, in evaluation mode."""
        return self.plain.to_native(params)

    def to_state_dict(self, params: Params) -> dict[str, Array]:
        """Return the whole ``state_dict`` of the module with these parameters, as arrays."""
        return read_state_dict(self.to_native(params))

    def with_frozen(self, params: Params, example: Examples) -> Params:
        """Return ``params`` followed by the frozen parameters, where one flat vector can hold both.

        On lazy data, or with several dtypes, it is ``params`` alone, and :meth:`to_native` rebuilds the rest.
        """
        if params.layout.frozen and example.shape:
            with suppress(ConfigError):
                return self.plain.with_frozen(params, example)
        return params

    def fit_many(
        self,
        params: Params | Sequence[Params],
        datas: Sequence[Examples],
        works: Sequence[LocalWork],
        rngs: Sequence[Key],
    ) -> list[Update]:
        """Train each party, one after the other, all from one model or each from its own."""
        return fit_sequentially(self.fit, params, datas, works, rngs)

    def clients_per_batch(self, params: Params) -> int:
        """Return a small number, since the parties train one by one."""
        return 4

    def _trace_layers(self, group: LayerGroup, params: Params, example: Examples) -> frozenset[str] | None:
        """Return the tensors of a layer group; None if that needs a forward pass, and Hansa cannot call the model."""
        if example.shape or group == "head":
            with suppress(ConfigError, NotImplementedError):
                return self.plain.find_layers(group, params, example)
        return None
