"""The node's side of a launched process's steps with shared noise, through the files of :mod:`hansa.client.exchange`."""

from __future__ import annotations

import math
from typing import final

from hansa.client import exchange
from hansa.client.tensor_file import TensorFile
from hansa.core.learner.work import ShareStep
from hansa.core.tensor import Array
from hansa.core.untrusted_folder import UntrustedFolder


@final
class StepRelay:
    """Passes the sums of one task to ``share_step``, in their order, and the results back.

    Args:
        folder, task: the exchange folder, and the task's number in it.
        share_step: takes a step's sum, and returns the noisy mean over all sites.
        max_bytes: the limit on the size of a sum's file.
    """

    def __init__(self, folder: UntrustedFolder, task: int, share_step: ShareStep, max_bytes: float) -> None:
        self._folder = folder
        self._task = task
        self._share_step = share_step
        self._max_bytes = max_bytes
        self._step = 0

    def has_sum(self) -> bool:
        """Return whether the process waits for the result of its next step."""
        return self._folder.has(self._get_name("sum", self._step))

    def read_sum(self) -> tuple[Array, int]:
        """Return that step's sum of clipped gradients, and the number of examples that the process states.

        Raises:
            OSError, KeyError, TypeError, ValueError: the file is unsafe or malformed.
        """
        with self._folder.open(self._get_name("sum", self._step), self._max_bytes) as stream:
            file = TensorFile(stream, self._max_bytes)
            gradients = file.get_tensor("gradients")
            examples = float(exchange.read_header(file)["examples"])

        if gradients.ndim != 1 or gradients.dtype.kind != "f" or not 0 <= examples < math.inf:
            raise ValueError(f"a sum of {gradients.dtype} {gradients.shape} over {examples} examples")
        return gradients, int(examples)

    def share(self, gradients: Array, examples: int) -> None:
        """Wait for the other sites, and publish the step's result."""
        noisy_mean, mean_examples = self._share_step(self._step, gradients, examples)
        message = exchange.encode_message({"examples": mean_examples}, {"gradients": noisy_mean})
        self._folder.publish(self._get_name("mean", self._step), *message)

        self.clean_up()
        self._step += 1

    def clean_up(self) -> None:
        """Remove the latest sum, and the result that the process has read before it."""
        self._folder.remove(self._get_name("sum", self._step))
        self._folder.remove(self._get_name("mean", self._step - 1))

    def _get_name(self, kind: str, step: int) -> str:
        return f"{self._task}.{kind}-{step}"
