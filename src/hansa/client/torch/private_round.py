"""One round of DP-SGD in the user's own loop: its batches, its noise, and the checks that the loop kept to them.

With per-example gradients g_i, clip norm C, noise multiplier sigma, sampling rate q and n examples, each step uses

    (sum_{i in batch} g_i / max(1, |g_i| / C) + N(0, sigma^2 C^2 I)) / (q n)

Opacus computes the clipped sum; see :mod:`hansa.client.torch.opacus_training`. By default it would draw batches and noise from
PyTorch's global generator, which scripts seed with a public number, so anyone could subtract the noise. Here both come from
SHAKE-256 under the party's secret key. Where ``cryptography`` is installed, SHAKE-256 only derives a key for each step's
noise, which the much faster AES-256-CTR expands.

If the sites share the noise, the node adds it instead, and the sum and n are their means over all sites.

The checks catch mistakes. They run in the user's process, so they are no defence against code that is meant to leak.

Reference: Abadi, Chu, Goodfellow, McMahan, Mironov, Talwar and Zhang, "Deep Learning with Differential Privacy", CCS 2016.
"""

from __future__ import annotations

import hashlib
from collections.abc import Mapping
from importlib.util import find_spec
from typing import Any, Final, final

import numpy as np
import torch
from torch import nn

from hansa._noise import SecretStream, add_normal_noise
from hansa.client.round_spec import PrivateSpec, UnsupportedTraining
from hansa.client.session import get_session
from hansa.client.tensors import to_array
from hansa.client.torch.noise import add_steps, draw_steps

_HASHED_ROW: Final = 4096


@final
class PrivateRound:
    """The progress of one round.

    Attributes:
        spec: the plan's settings and the round's secret key.
        steps: the number of steps taken.
        examples: the public number of training examples; 0 until it is known.
        mean_examples: the number of examples behind the latest noisy sum. With shared noise, it is the sites' mean.
        batch_size: the true size of the batch that awaits its step; None if there is none.
    """

    def __init__(self, spec: PrivateSpec) -> None:
        self.spec = spec
        self._uses_aes = find_spec("cryptography") is not None
        self.steps = 0
        self.examples = spec.examples
        self.mean_examples = 0.0
        self.batch_size: int | None = None

        # The module's tensors before the first step, and after the latest one.
        self._initial: dict[str, torch.Tensor] = {}
        self._latest: dict[str, torch.Tensor] = {}

    def sample_batch(self, step: int, rows: int) -> list[int]:
        """Return the indices of a step's Poisson-sampled batch, which may be empty."""
        draws = np.frombuffer(self._derive_bytes(f"batch/{step}", 8 * rows), "<u8")
        threshold = np.uint64(int(self.spec.sample_rate * 2**63))
        return [int(index) for index in np.flatnonzero(draws >> np.uint64(1) < threshold)]

    def seed_model(self) -> None:
        """Seed dropout secretly. An example shifts the masks of those after it, so public masks could reveal it."""
        seed = int.from_bytes(self._derive_bytes(f"model/{self.steps}", 7), "little")
        torch.manual_seed(seed)  # noqa: TID251 - the user's model draws from the global generators

    def add_noise(self, clipped_sums: list[torch.Tensor]) -> list[torch.Tensor]:
        """Return the current step's sums of clipped gradients with Gaussian noise."""
        is_float32 = all(total.dtype == torch.float32 for total in clipped_sums)
        dtype = torch.float32 if is_float32 else torch.float64
        device = clipped_sums[0].device
        if self.spec.is_shared or device.type == "mps":  # Apple's GPUs have no float64
            device = torch.device("cpu")
        flat = torch.cat([total.detach().to(device).to(dtype).flatten() for total in clipped_sums])

        if self.spec.is_shared:
            values = flat.numpy()
            noisy_mean, self.mean_examples = get_session().share_step(self.steps, values, self.examples)
            values[:] = noisy_mean[: values.size]
        else:
            self.mean_examples = self.examples
            flat = self._add_own_noise(flat)

        parts = torch.split(flat, [total.numel() for total in clipped_sums])
        return [part.reshape(total.shape).to(total) for part, total in zip(parts, clipped_sums)]

    def begin_step(self, module: nn.Module) -> None:
        """Check that the step has a batch of its own, and that nothing else has trained the module since the last one."""
        if self.batch_size is None:
            raise UnsupportedTraining(
                "dp_sgd needs a new Poisson-sampled batch for each step; iterate over the loader that make_private"
                " returned, and call step() once for each batch"
            )

        if not self.steps:
            self._initial = _copy_tensors(module)
            return

        for name, tensor in _get_tensors(module).items():
            if name not in self._latest or not torch.equal(tensor, self._latest[name]):
                raise _make_change_error(name)

    def end_step(self, module: nn.Module) -> None:
        """Record a completed step."""
        self.steps += 1
        self.batch_size = None
        self._latest = _copy_tensors(module)

    def check_result(self, start: Mapping[str, Any], result: Mapping[str, Any], *, is_delta: bool) -> None:
        """Check that the round's private steps, and nothing else, led from the model ``start`` to ``result``.

        Raises:
            UnsupportedTraining: they did not.
        """
        if self.steps != self.spec.steps:  # stopping early could depend on the data
            raise UnsupportedTraining(
                f"dp_sgd has {self.spec.steps} steps in each round, but the training code took {self.steps} private steps;"
                " call make_private, and make one whole pass over its loader with its optimizer"
            )

        # A script may send its tensors under other names, so they are recognized by their values.
        for name in filter(result.__contains__, start):
            before = torch.tensor(start[name])
            after = torch.tensor(to_array(result[name])[0])
            if is_delta:
                after = before + after

            candidates = [name, *self._latest] if name in self._latest else list(self._latest)
            is_private = any(
                _is_close(before, self._initial[own]) and _is_close(after, self._latest[own]) for own in candidates
            )
            if not (is_private or torch.equal(before.to(after), after)):
                raise _make_change_error(name)

    def _add_own_noise(self, total: torch.Tensor) -> torch.Tensor:
        """Return the current step's sum with all of its noise. The sum may be overwritten."""
        # A round that is repeated after a crash has the same key, but the user's code need not be deterministic. Equal noise
        # on two different sums would cancel in their difference, so the sum enters the derivation.
        key = self._derive_bytes(f"noise/{self.steps}/{self._hash_sum(total)}", 32)
        stream = SecretStream(key, uses_aes=self._uses_aes)
        stddev = self.spec.noise_multiplier * self.spec.max_grad_norm

        if total.device.type != "cpu":
            return add_steps(total, stddev, draw_steps(stream, len(total), total.device))

        add_normal_noise(total.numpy(), stddev, stream)
        return total

    def _hash_sum(self, total: torch.Tensor) -> str:
        """Return a digest of a sum, of which an accelerator sends only a thousandth to the host.

        There, each row of its 16-bit words is multiplied by a secret vector, modulo 2^64. Two different rows give the same
        product with a probability of at most 2^-48.
        """
        if total.device.type != "cpu":
            words = total.view(torch.int16)
            rows = nn.functional.pad(words, (0, -len(words) % _HASHED_ROW)).view(-1, _HASHED_ROW)
            secret = np.frombuffer(self._derive_bytes("hash", 8 * _HASHED_ROW), "<i8")
            total = (rows * torch.tensor(secret, device=total.device)).sum(1).cpu()

        return hashlib.sha256(total.numpy().data).hexdigest()

    def _derive_bytes(self, label: str, count: int) -> bytes:
        return hashlib.shake_256(bytes.fromhex(self.spec.key) + label.encode()).digest(count)


def _get_tensors(module: nn.Module) -> dict[str, torch.Tensor]:
    """Return the tensors that training can change."""
    trainable = {name: parameter for name, parameter in module.named_parameters() if parameter.requires_grad}
    return {**trainable, **dict(module.named_buffers())}


def _copy_tensors(module: nn.Module) -> dict[str, torch.Tensor]:
    return {name: tensor.detach().clone() for name, tensor in _get_tensors(module).items()}


def _is_close(exchanged: torch.Tensor, own: torch.Tensor) -> bool:
    """Return whether two tensors are equal, up to the rounding of sending a difference."""
    return exchanged.shape == own.shape and torch.allclose(exchanged.to(own), own, rtol=1e-6, atol=1e-6)


def _make_change_error(name: str) -> UnsupportedTraining:
    return UnsupportedTraining(
        f"{name!r} changed outside the steps of dp_sgd, so the noise does not cover it; change the model only with the"
        " optimizer that make_private returned"
    )
