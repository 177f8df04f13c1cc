"""A request from the run, as a script sees it."""

from __future__ import annotations

import sys
from collections.abc import Mapping
from functools import cached_property
from pathlib import Path
from typing import Any, Final, NoReturn

from hansa.client import trees
from hansa.client.description import Description
from hansa.client.models.tree import TreeView
from hansa.client.party_log import warn_once
from hansa.client.round_spec import RoundSpec
from hansa.client.tensors import ModelView, convert_like, is_jax, is_torch, to_array, to_torch
from hansa.client.unsent import supply_unsent

_NO_STATE_DICT: Final = (
    "the run's model is a Keras model, whose tensors load_state_dict() would not find; loop over rounds(model), or let the"
    " plan's initial return dict(model.named_parameters())"
)


class _LayerWeights(dict[str, Any]):
    """A Keras model's weights by layer, which ``load_state_dict(strict=False)`` would silently ignore in a plain dict."""

    @property
    def _metadata(self) -> NoReturn:  # load_state_dict() reads this attribute first
        raise TypeError(_NO_STATE_DICT)


class Task:
    """One request from the run.

    Attributes:
        round: the round, from 1. In evaluation, the round whose model is evaluated.
        total_rounds: the plan's number of rounds; None if it has no limit.
        seed: a seed for this party and round, derived from the plan's.
        party: the party's name.
        config: the plan's ``config``, which all parties share.
        options: the options of the party's data, such as ``path``. They never leave the party.
        validation: metrics of the received model, which ``send`` reports with the update.
        state: a folder that is committed by ``send`` and handed to the next task, even after a crash. It never leaves
            the party. Changes during evaluation are discarded.
    """

    def __init__(
        self,
        header: Mapping[str, Any],
        tensors: dict[str, Any],
        state: Path,
        *,
        spec: RoundSpec | None = None,
        model: ModelView | None = None,
    ) -> None:
        self.header = header
        self.arrays = tensors  # for Hansa's own use, which does not count as loading the model
        self.state = state
        self.round: int = header["round"]
        self.total_rounds: int | None = header["total_rounds"]
        self.seed: int = header["seed"]
        self.party: str = header["party"]
        self.config: dict[str, Any] = header["config"]
        self.options: dict[str, Any] = header["options"]
        self.validation: dict[str, Any] = {}
        self.model = model
        self.is_from_rounds = False
        self.model_was_read = False
        self.supplied: dict[str, Any] = {}  # the unsent tensors of the initial model that the script was given
        self.kind_was_read = False
        self.proximal_was_read = False
        self.spec = spec or RoundSpec()

        # The remaining attributes of NVFlare's FLModel. Its rounds count from 0.
        self.current_round = max(self.round - 1, 0)
        self.start_round = 0
        self.meta: dict[str, Any] = dict(self.config)
        self.params_type = "FULL"
        self.metrics = None
        self.optimizer_params = None

    def __repr__(self) -> str:
        return f"<Task: {self.header['kind']}, round {self.round}>"

    @cached_property
    def description(self) -> Description:
        """The structure of the run's model, and its tensors that are not exchanged."""
        return Description.decode(self.header.get("description", "").encode())

    @cached_property
    def tensors(self) -> dict[str, Any]:
        """The global model's trainable tensors and running statistics, as NumPy arrays by name."""
        self.model_was_read = True
        return self.arrays

    @cached_property
    def params(self) -> Any:
        """The whole global model, nested like the model of ``rounds`` or else like the initial one.

        For a torch module this is a complete ``state_dict``, with frozen, tied and integer tensors.
        """
        description = self.description
        if isinstance(self.model, TreeView):
            description = Description(self.model.encode_structure())
            if description.is_nested or any(map(is_jax, self.model.get_all().values())):
                return trees.map_tensors(self._replace_tensor, self.model.get_tree())

        tensors = self._complete(with_placeholders=True)
        suits_torch = description.is_torch or not description.is_nested
        if suits_torch and "torch" in sys.modules and self.config.get("params_format") != "numpy":
            tensors = to_torch(tensors)
        else:
            tensors = {name: to_array(value)[0] if is_torch(value) else value for name, value in tensors.items()}

        if description.is_nested:
            tree = trees.fill_structure(description.structure, tensors)
            return _LayerWeights(tree) if self._is_undeclared_keras_model() else tree
        return self._add_aliases(tensors)

    @property
    def kind(self) -> str:
        """``"train"`` or ``"evaluate"``. A script that never reads it gets no further evaluation tasks."""
        self.kind_was_read = True
        return str(self.header["kind"])

    @property
    def proximal_mu(self) -> float:
        """FedProx's ``mu``, or 0. The script adds ``mu / 2 * ||w - tensors||^2`` to its loss, or lets ``patch`` do so.

        Under FedProx, the node rejects the update of a script that neither read it nor stepped a patched optimizer.
        """
        self.proximal_was_read = True
        return self.spec.proximal_mu

    def state_dict(self) -> dict[str, Any]:
        """Return the global model as torch tensors, for ``load_state_dict``.

        Unlike ``params``, it omits constants, and frozen weights that the initial model draws at random. They would
        overwrite the pretrained weights that a script has loaded.

        Raises:
            TypeError: the script has to load a Keras model, whose names PyTorch does not know.
        """
        if self._is_undeclared_keras_model():
            raise TypeError(_NO_STATE_DICT)
        return self._add_aliases(to_torch(self._complete(with_placeholders=False)))

    def _is_undeclared_keras_model(self) -> bool:
        """Return whether a script with Keras on PyTorch has to load lists of weights by layer itself."""
        layer_class = getattr(sys.modules.get("keras"), "Layer", None)
        if self.model is not None or not hasattr(layer_class, "load_state_dict"):
            return False

        description = self.description
        return description.is_nested and not description.is_torch and "dict" in description.structure

    def _replace_tensor(self, name: str, own: Any) -> Any:
        return convert_like(own, self.tensors[name]) if name in self.tensors else own

    def _complete(self, with_placeholders: bool) -> dict[str, Any]:
        """Return the exchanged tensors together with all others: the declared model's own, or the initial model's."""
        if self.model is not None:
            own = {} if self.model.is_sharded else self.model.list_tensors()
            others = {name: value.detach() if is_torch(value) else value for name, (value, _) in own.items()}
            return others | self.tensors

        unsent = self.description.unsent
        others = {}
        if unsent:
            others = supply_unsent(self.header["description"].encode(), self.header["initial"], self.state)

        placeholders = {name for name in others if unsent[name].is_random or unsent[name].role == "constant"}
        if not with_placeholders:
            others = {name: value for name, value in others.items() if name not in placeholders}
        elif placeholders and self.description.is_torch:
            warn_once(
                f"task.params includes the initial model's constants and random frozen weights, such as {min(placeholders)!r}."
                " To keep values that the script has loaded itself, load task.state_dict() with strict=False"
            )

        self.supplied |= others
        return self.tensors | others

    def _add_aliases(self, tensors: dict[str, Any]) -> dict[str, Any]:
        """Return tensors under the keys of a ``state_dict`` and in its order, where tied weights appear several times."""
        names = self.description.list_names()
        listed = {path: tensors[name] for path, name in names.items() if name in tensors}

        listed_names = set(names.values())
        return listed | {name: tensor for name, tensor in tensors.items() if name not in listed_names}
