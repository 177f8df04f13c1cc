"""Encoders for the image and text checkpoints of ``transformers``."""

from __future__ import annotations

import math
from pathlib import Path
from typing import Any, Final, final

import numpy as np
import torch
import transformers
from PIL import Image

from hansa.core.tensor import Array
from hansa.data.embedding.encoder import Prepared, read_settings
from hansa.errors import ConfigError, DataError
from hansa.learners.torch.backbones.resizing import find_crop_size, keep_grey_levels, resize_planes, to_planes
from hansa.learners.torch.model.device import disable_tf32
from hansa.learners.torch.model.hf_checkpoint import get_pad_token_id

IMAGES_PER_BATCH: Final = 4
"""On a CPU, larger batches take more memory and are no faster."""
_TOKENS_PER_BATCH: Final = 512
_LENGTH_STEP: Final = 8
"""A text is padded to a multiple of this, and not to the longest of its batch, on which its features would then depend."""
_MAX_TOKENS: Final = 512
"""The limit for a checkpoint that states none, or a higher one. The cost of attention grows with its square."""
_MAX_CHARACTERS: Final = 100 * _MAX_TOKENS
"""The limit for each window, because a tokenizer reads a whole text before it truncates it."""
_MAX_WINDOWS: Final = 32
"""Bounds the time for one text. Stored models depend on it."""
_PADDING: Final = -1
_LOCAL: Final[dict[str, Any]] = {"local_files_only": True, "trust_remote_code": False}


@final
class ImageEncoder:
    """Gives a vision model's pooled output, for images that its own processor prepares.

    With ``whole``, an image that the processor would crop is resized to the crop's size instead, whatever its aspect
    ratio, and the processor only normalizes it.
    """

    def __init__(self, name: str, folder: Path, device: torch.device, *, whole: bool = False) -> None:
        model, self._lacks_pooler = _load_model(name, folder)
        if "vision_config" in model.config.sub_configs:
            model = model.vision_model
        self._model = model.to(device)
        self._device = device
        self._channels = model.config.to_dict().get("num_channels", 3)

        # The backend is fixed, so that sites with and without torchvision compute the same features.
        processor = transformers.AutoImageProcessor.from_pretrained(folder, backend="pil", **_LOCAL)
        self._processor = keep_grey_levels(processor)
        self._crop_size = find_crop_size(self._preprocess, self._channels)
        self._whole = whole

    def prepare(self, cell: Array) -> Prepared:
        """Resize, crop and normalize an image."""
        planes = to_planes(cell, self._channels)
        if self._crop_size is None or not self._whole:
            return Prepared(self._preprocess(planes), is_truncated=self._crop_size is not None)

        resample = self._processor.resample
        resized = resize_planes(planes, *self._crop_size, Image.Resampling.BILINEAR if resample is None else resample)
        return Prepared(self._preprocess(resized, do_resize=False, do_center_crop=False))

    def _preprocess(self, planes: Array, **steps: bool) -> Array:
        inputs = self._processor([planes], do_convert_rgb=False, input_data_format="channels_first", **steps)
        return np.ascontiguousarray(inputs["pixel_values"][0], np.float32)

    def get_batch_size(self, shape: tuple[int, ...]) -> int:
        """Return the number of images in a batch."""
        return IMAGES_PER_BATCH

    def encode(self, batch: Array) -> Array:
        """Return the features of prepared images."""
        with torch.inference_mode(), disable_tf32():
            output = self._model(pixel_values=torch.from_numpy(batch).to(self._device))

        hidden = output.last_hidden_state
        if self._lacks_pooler:  # a classifier such as ViT was trained on its class token
            features = hidden[:, 0]
        elif output.get("pooler_output") is not None:
            features = output.pooler_output.flatten(1)
        elif hidden.ndim == 3:
            features = hidden.mean(1)
        else:
            features = hidden.flatten(2).mean(2)
        return features.cpu().numpy()


@final
class TextEncoder:
    """Gives the mean of a text's hidden states, or the first or last if a Sentence Transformers checkpoint says so.

    A text that exceeds the checkpoint's limit is cut there. With ``whole``, it is instead divided into the fewest windows
    that fit. They have nearly equal lengths, so that every token has the same weight in the mean of their features.
    """

    def __init__(self, name: str, folder: Path, device: torch.device, *, whole: bool = False) -> None:
        model, _ = _load_model(name, folder)
        self._pad_token = get_pad_token_id(model.config)
        self._model = (model.get_encoder() if model.config.is_encoder_decoder else model).to(device)
        self._device = device
        self._pooling = read_settings(folder / "1_Pooling" / "config.json")

        # Without its files, the library builds a tokenizer that knows no word.
        self._tokenizer: Any = transformers.AutoTokenizer.from_pretrained(folder, **_LOCAL)
        if len(self._tokenizer) <= len(self._tokenizer.all_special_ids):
            raise ConfigError(f"the backbone {name!r} has no tokenizer; save it into the checkpoint's folder")

        config = model.config.to_dict()
        limits = [
            _MAX_TOKENS,
            self._tokenizer.model_max_length,
            config.get("max_position_embeddings") or config.get("n_positions"),
            read_settings(folder / "sentence_bert_config.json").get("max_seq_length"),
        ]
        self._max_tokens = int(min(limit for limit in limits if limit))
        self._max_windows = _MAX_WINDOWS if whole else 1

    def prepare(self, cell: str) -> Prepared:
        """Return a text's padded tokens, of shape (windows, length)."""
        text = cell[: _MAX_CHARACTERS * self._max_windows]
        tokens = self._tokenizer(text, verbose=False)["input_ids"]
        if len(tokens) <= self._max_tokens:
            windows, is_truncated = [tokens], False
        elif self._max_windows > 1:
            windows, is_truncated = self._divide(text)
        else:  # the tokenizer knows which special tokens must stay at the end
            windows = [self._tokenizer(text, truncation=True, max_length=self._max_tokens)["input_ids"]]
            is_truncated = True
        if not tokens or max(map(max, windows)) >= self._model.config.vocab_size:
            raise DataError("the backbone's vocabulary does not cover the text")

        longest = max(map(len, windows))
        length = min(math.ceil(longest / _LENGTH_STEP) * _LENGTH_STEP, self._max_tokens)
        padded = np.full((len(windows), length), _PADDING, np.int64)
        for row, window in zip(padded, windows, strict=True):
            row[: len(window)] = window
        return Prepared(padded, is_truncated or len(text) < len(cell))

    def _divide(self, text: str) -> tuple[list[list[int]], bool]:
        """Return a long text's windows, each with the special tokens of a text, and whether they lack its end."""
        encoding = self._tokenizer(text, return_special_tokens_mask=True, verbose=False)
        tokens = encoding["input_ids"]
        positions = np.flatnonzero(np.equal(encoding["special_tokens_mask"], 0))
        start, end = positions[0], positions[-1] + 1
        prefix = tokens[:start]
        content = tokens[start:end]
        suffix = tokens[end:]

        capacity = self._max_tokens - len(prefix) - len(suffix)
        used_tokens = content[: capacity * self._max_windows]
        parts = np.array_split(used_tokens, math.ceil(len(used_tokens) / capacity))
        return [prefix + part.tolist() + suffix for part in parts], len(used_tokens) < len(content)

    def get_batch_size(self, shape: tuple[int, ...]) -> int:
        """Return the number of texts of this shape in a batch."""
        return math.ceil(_TOKENS_PER_BATCH / math.prod(shape))

    def encode(self, batch: Array) -> Array:
        """Return the features of prepared texts."""
        n_texts, n_windows, length = batch.shape
        windows = torch.from_numpy(batch).reshape(-1, length).to(self._device)

        # One long text may have more windows than a batch should hold.
        features = [self._encode_windows(part) for part in torch.split(windows, self.get_batch_size((length,)))]
        means: Array = np.concatenate(features).reshape(n_texts, n_windows, -1).mean(1)
        return means

    def _encode_windows(self, tokens: torch.Tensor) -> Array:
        mask = tokens != _PADDING
        with torch.inference_mode(), disable_tf32():
            output = self._model(input_ids=tokens.where(mask, self._pad_token), attention_mask=mask.long())

        hidden = output.last_hidden_state
        lengths = mask.sum(1)
        if self._is_pooled_by("cls", "pooling_mode_cls_token"):
            features = hidden[:, 0]
        elif self._is_pooled_by("lasttoken", "pooling_mode_lasttoken"):
            features = hidden[torch.arange(len(hidden)), lengths - 1]
        else:
            features = (hidden * mask[..., None]).sum(1) / lengths[:, None]
        return features.cpu().numpy()

    def _is_pooled_by(self, mode: str, flag: str) -> bool:
        return self._pooling.get("pooling_mode") == mode or bool(self._pooling.get(flag))


def _load_model(name: str, folder: Path) -> tuple[Any, bool]:
    """Return a model without its head, and whether the checkpoint lacks the weights of its pooling layer."""
    if (folder / "adapter_config.json").exists():  # it can point to an arbitrary base model
        raise ConfigError(f"{name!r} is an adapter checkpoint; merge it into its base model and save the result")
    if "mask_ratio" in read_settings(folder / "config.json"):
        raise ConfigError(f"the backbone {name!r} masks its input at random; use a fine-tuned checkpoint of it")

    model, loading_info = transformers.AutoModel.from_pretrained(
        folder,
        use_safetensors=True,
        dtype=torch.float32,
        output_loading_info=True,
        attn_implementation=None,  # config.json could otherwise name a kernel to fetch from the Hub
        **_LOCAL,
    )

    # The library fills in missing weights at random, so every site would compute other features.
    missing = sorted(loading_info["missing_keys"])
    needed = [key for key in missing if not key.startswith(("pooler.", "decoder."))]
    if needed:
        raise ConfigError(f"the backbone {name!r} lacks some of its weights, such as {needed[0]!r}")
    return model.eval(), any(key.startswith("pooler.") for key in missing)
