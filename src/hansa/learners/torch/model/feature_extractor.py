"""A frozen, pretrained network used as a feature extractor for examples that are tensors already.

Image files and texts go through :mod:`hansa.learners.torch.backbones` instead. Its crops and pooling differ from the ones
here, on which the stored models of ``Pretrained`` depend.
"""

from __future__ import annotations

import json
from hashlib import sha256
from typing import Any, Final, final

import numpy as np
import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.data import DataLoader, default_collate

from hansa.config import registry
from hansa.core.examples import Examples, LocalData
from hansa.core.tensor import Array
from hansa.data.lazy.views import is_indexed
from hansa.errors import ConfigError, DataError
from hansa.learners.torch.global_rng import forked
from hansa.learners.torch.model.hf_checkpoint import Checkpoint, get_pad_token_id, hash_tensors
from hansa.learners.torch.model.loading import ModelSpec, build, for_device, name_of
from hansa.learners.torch.model.module import LRUCache, array_of, tensor_of
from hansa.learners.torch.model.snapshot import Snapshot

_ROWS: Final = 32
"""The batch size of every forward pass; fixed, because the last bits of a matrix product may depend on it."""
_BASES: Final = LRUCache(2)


@final
class FrozenNetwork:
    """A network in evaluation mode, whose output is the features of an example.

    Args:
        base: as in :class:`hansa.learners.Pretrained`.
        shape: the shape of an example.
        device: the device that computes.
        isolated: whether to run each example alone on a restored network, so that none affects another's features.

    Attributes:
        digest: the SHA-256 of the network's weights, and of the settings of a transformer.
        width: the number of features.

    Raises:
        ConfigError: the base cannot be built, or does not accept inputs of this shape.
    """

    def __init__(self, base: ModelSpec, shape: tuple[int, ...], device: torch.device, isolated: bool = False) -> None:
        is_transformer = isinstance(base, str) and base.startswith(registry.PRETRAINED)
        if is_transformer:
            self.module, self.digest = _transformer(Checkpoint(str(base)))
        else:
            self.module = build(for_device(base, str(device)), shape, 0)
            state = sha256(f"{name_of(self.module)}\n".encode())
            hash_tensors(state, self.module.state_dict())
            self.digest = state.digest()

        self.module.to(device).eval().requires_grad_(False)
        self.device = device
        self._rows = 1 if isolated else _ROWS
        self._isolated = isolated
        self._snapshot = Snapshot(self.module) if isolated and not is_transformer else None
        has_embedding = any(isinstance(part, nn.Embedding | nn.EmbeddingBag) for part in self.module.modules())
        self._takes_token_ids = has_embedding and not isinstance(self.module, _ImageEncoder)
        self._dtype = next((p.dtype for p in self.module.parameters()), torch.float32)

        trial_example = np.zeros((1, *shape), np.int64 if self._takes_token_ids else np.float32)
        try:
            self.width = self._block(trial_example).shape[1]
        except (RuntimeError, ValueError, IndexError, TypeError) as error:
            cause = str(error).strip().partition("\n")[0]
            raise ConfigError(
                f"the base {_display_name(base)} does not accept inputs of shape {shape} ({cause})"
            ) from error

    def features(self, x: Array) -> Array:
        """Return the features of the examples ``x`` (n, ...): shape (n, width), float32."""
        features = np.empty((len(x), self.width), np.float32)
        for first in range(0, len(x), self._rows):
            try:
                features[first : first + self._rows] = self._block(x[first : first + self._rows])
            except IndexError, ValueError:  # such as a token id outside the vocabulary
                if not self._isolated:
                    raise
                features[first] = np.nan  # DP-SGD skips the example; an error would reveal it

        return features

    def read_dataset(self, data: LocalData) -> Examples:
        """Return the features and targets of a dataset of (x, y) pairs, of which one batch at a time is in memory."""
        features = np.empty((len(data), self.width), np.float32)
        if not len(data):
            return Examples(features, np.zeros(0, np.int64))

        dataset = data.open()
        if isinstance(dataset, DataLoader) or not is_indexed(dataset) or data.has_dicts:
            raise ConfigError("Pretrained reads each example once, so it needs a dataset of (x, y) pairs, not a loader")

        def read_batch(first: int) -> Any:
            return default_collate([dataset[row] for row in range(first, min(first + _ROWS, len(data)))])

        with forked(self.device, user_code=True) as seed:
            seed(0)
            first_inputs, _ = read_batch(0)
            repeated_inputs, _ = read_batch(0)
            if not np.array_equal(array_of(first_inputs), array_of(repeated_inputs), equal_nan=True):
                raise ConfigError("Pretrained computes each example's features once, so remove the random augmentation")

        targets = []
        for first in range(0, len(data), _ROWS):
            x, y = read_batch(first)
            features[first : first + _ROWS] = self.features(array_of(x))
            targets.append(array_of(y))
        return Examples(features, np.concatenate(targets))

    def _block(self, x: Array) -> Array:
        """Return the features of the examples of one forward pass."""
        if self._snapshot is not None:
            self._snapshot.restore()
            self.module.eval()

        # Copies of the first example fill the batch up to its fixed size.
        padded = np.concatenate([x, np.repeat(x[:1], self._rows - len(x), axis=0)])
        tensor = tensor_of(padded).to(self.device)
        if not isinstance(self.module, _ImageEncoder):
            tensor = tensor.to(torch.int64 if self._takes_token_ids else self._dtype)

        with torch.no_grad(), forked(self.device, user_code=True) as seed:
            seed(0)
            output = self.module(tensor)

        return array_of(output.float().reshape(self._rows, -1)[: len(x)])


def frozen(base: ModelSpec, shape: tuple[int, ...], device: torch.device, isolated: bool = False) -> FrozenNetwork:
    """Return a :class:`FrozenNetwork`, made once for each process and thread."""
    return _BASES.get((base, shape, device, isolated), lambda: FrozenNetwork(base, shape, device, isolated))


@final
class _TextEncoder(nn.Module):
    """A text encoder: maps token ids, shape (n, length), to the mean hidden state of the non-padding tokens."""

    def __init__(self, model: nn.Module, padding: int) -> None:
        nn.Module.__init__(self)
        self.model = model
        self.padding = padding

    def forward(self, tokens: torch.Tensor) -> torch.Tensor:
        is_token = tokens != self.padding
        mask = (is_token | ~is_token.any(1, keepdim=True)).long()  # an all-zero attention mask gives NaN
        hidden = self.model(input_ids=tokens, attention_mask=mask).last_hidden_state
        return (hidden * mask[..., None]).sum(1) / mask.sum(1, keepdim=True)


@final
class _ImageEncoder(nn.Module):
    """An image encoder: maps shape (n, 3, height, width) or (n, height, width) to the mean-pooled hidden state."""

    def __init__(self, model: nn.Module, settings: dict[str, Any]) -> None:
        nn.Module.__init__(self)
        size = settings.get("crop_size") or settings.get("size") or 224
        if isinstance(size, dict):
            size = size.get("height") or size["shortest_edge"]

        self.model = model
        self.size = int(size)
        self.mean, self.std = (
            nn.Parameter(torch.tensor(settings.get(name) or [0.5] * 3).view(1, -1, 1, 1))
            for name in ("image_mean", "image_std")
        )

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        x = x.float() if x.is_floating_point() else x.float() / 255
        if x.min() < 0 or x.max() > 1:
            raise DataError(
                "a pretrained image model expects pixels as floats in [0, 1] or as bytes; do not standardize them"
            )

        x = x[:, None] if x.ndim == 3 else x
        x = F.interpolate(x.expand(-1, 3, -1, -1), size=(self.size, self.size), mode="bicubic", antialias=True)
        hidden = self.model(pixel_values=(x.clamp(0, 1) - self.mean) / self.std).last_hidden_state
        return hidden.mean(1) if hidden.ndim == 3 else hidden.flatten(2).mean(2)


def _transformer(source: Checkpoint) -> tuple[nn.Module, bytes]:
    """Load a pretrained transformer as a feature extractor; return it and its digest."""
    config = source.config()
    model, missing = source.load("AutoModel", config)
    digest = source.digest(model, missing)
    if model.main_input_name == "input_ids":
        return _TextEncoder(model, get_pad_token_id(config)), digest
    if model.main_input_name != "pixel_values":
        raise ConfigError(f"{source.base!r} is neither a text nor an image model; pass your own module as the base")

    settings = source.file("preprocessor_config.json")
    return _ImageEncoder(model, json.loads(settings)), sha256(digest + settings).digest()


def _display_name(base: ModelSpec) -> str:
    if isinstance(base, str):
        return repr(base)
    return getattr(base, "__name__", type(base).__name__)
