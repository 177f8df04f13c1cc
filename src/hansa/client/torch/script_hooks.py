"""Applies a task's requests to a script's training, and tells the node which of them took effect."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, final

import torch
from torch.optim.optimizer import Optimizer

from hansa.client.round_spec import Receipt, RoundSpec, UnsupportedTraining
from hansa.client.tensors import ModelView, to_array
from hansa.client.torch.gradient_hook import GradientHook
from hansa.client.torch.logit_offsets import LogitOffsets
from hansa.client.torch.private_round import PrivateRound


@final
class ScriptHooks:
    """The hooks of one training task, from its start until :meth:`remove`.

    A script builds its optimizers whenever it likes, so each parameter is tracked just before its first step. The requests name
    their tensors, but a script that only calls ``receive`` and ``send`` has not shown its model. Its parameters are then
    recognized by their values, which it has loaded from the task.

    Args:
        spec: the task's requests.
        tensors: the task's model.
        model: the script's model, if it has declared it.
        is_patched: whether the script has asked Hansa to add the proximal term in an optimizer's steps.
        has_own_proximal: whether the script has read the proximal coefficient, in order to add the term to its loss.
        sets_length: whether a patched trainer trains for the epochs or steps of ``spec``.

    Attributes:
        private_round: the progress of DP-SGD, if the task asks for it.
    """

    def __init__(
        self,
        spec: RoundSpec,
        tensors: Mapping[str, Any],
        model: ModelView | None,
        is_patched: Callable[[Optimizer], bool],
        has_own_proximal: Callable[[], bool],
        sets_length: bool,
    ) -> None:
        self.private_round = None if spec.dp_sgd is None else PrivateRound(spec.dp_sgd)
        self._sets_length = sets_length
        self._spec = spec
        self._tensors = tensors
        self._model = model
        self._is_patched = is_patched
        self._has_own_proximal = has_own_proximal
        self._needs_names = bool(set(spec.list_requests()) - {"proximal_mu", "dp_sgd"})
        self._seen: dict[int, torch.Tensor] = {}
        self._guessed: list[str] = []

        self._hook = GradientHook(spec)
        self._hook.on_optimizer = self._track_parameters
        self._offsets = None

        module = None if model is None else model.module
        if module is not None and spec.trainable is not None:
            for name, parameter in module.named_parameters():
                if name not in spec.trainable:
                    self._hook.freeze(parameter)
        if module is not None and spec.logit_offsets is not None:
            self._offsets = LogitOffsets(module, spec.logit_offsets)

    def remove(self) -> None:
        """Stop acting on the script's training."""
        self._hook.remove()
        if self._offsets is not None:
            self._offsets.remove()

    def make_receipt(self, sent: Mapping[str, Any], *, is_delta: bool) -> Receipt:
        """Return what took effect in the training whose result is ``sent``.

        Raises:
            UnsupportedTraining: the hooks acted on the wrong tensors, the steps have no common size, or the script did not
                keep to DP-SGD.
        """
        scalars = {}
        if self.private_round is not None:
            self.private_round.check_result(self._tensors, sent, is_delta=is_delta)
            scalars["examples"] = float(self.private_round.examples)

        hook = self._hook
        if not hook.steps:
            return Receipt()

        self._check_guesses(sent, is_delta)
        applied = set(self._spec.list_requests())
        if not self._sets_length:
            applied -= {"epochs", "steps"}
        if self._offsets is None:
            applied.discard("logit_offsets")
        else:
            self._offsets.check_applied()

        if not self._needs_names:
            return Receipt(applied=sorted(applied), scalars=scalars)

        return Receipt(
            applied=sorted(applied),
            stepped=hook.list_stepped(),
            scalars={**scalars, "steps": float(hook.steps_taken), **hook.summarize_steps()},
            mean_gradients={name: to_array(mean)[0] for name, mean in hook.compute_mean_gradients().items()},
        )

    def _track_parameters(self, optimizer: Optimizer) -> None:
        """Track those of an optimizer's parameters that are about to take their first step."""
        is_patched = self._is_patched(optimizer)
        if not (is_patched or self._needs_names):
            return

        parameters = [parameter for group in optimizer.param_groups for parameter in group["params"]]
        new = [parameter for parameter in parameters if parameter.requires_grad and id(parameter) not in self._seen]
        if not new:
            return

        if not self._seen and not is_patched and self._has_own_proximal():
            self._hook.proximal_mu = 0.0

        declared = {} if self._model is None else self._model.get_all()
        names = {id(tensor): name for name, tensor in declared.items() if name in self._tensors}
        for parameter in new:
            self._seen[id(parameter)] = parameter
            if not self._needs_names:
                name: str | None = str(id(parameter))
            elif self._model is not None and self._model.is_module:
                name = names.get(id(parameter))
            else:
                name = names.get(id(parameter)) or self._find_by_value(parameter)

            if name is not None:
                self._hook.track(name, parameter, parameter.detach().clone())

    def _find_by_value(self, parameter: torch.Tensor) -> str | None:
        """Return the name of the task's tensor that a parameter was loaded from; None if there is none.

        Tensors may be equal, such as biases that start at 0. They are then taken in the model's order, which is a guess.
        """
        values = parameter.detach().cpu()
        matches = [
            name
            for name, array in self._tensors.items()
            if array.shape == values.shape
            and name not in self._hook.parameters
            and torch.equal(torch.from_numpy(array).to(values.dtype), values)
        ]
        if len(matches) > 1:
            self._guessed.append(matches[0])

        return matches[0] if matches else None

    def _check_guesses(self, sent: Mapping[str, Any], is_delta: bool) -> None:
        """Check that each parameter whose name was guessed is the one that the script sends under that name."""
        for name in self._guessed:
            if name not in sent:
                continue

            trained = torch.as_tensor(to_array(self._hook.parameters[name])[0])
            claimed = torch.as_tensor(to_array(sent[name])[0]).to(trained)
            if is_delta:
                claimed = claimed + torch.from_numpy(self._tensors[name]).to(trained)

            if not torch.allclose(trained, claimed, equal_nan=True):
                raise UnsupportedTraining(
                    f"the algorithm acts on tensors by name, but hansa.client cannot tell which parameter is {name!r}, because"
                    " others have the same values; loop over client.rounds(model) in place of calling receive()"
                )
