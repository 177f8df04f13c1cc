"""Chooses and loads the encoder of a checkpoint. Only safetensors weights are read, and none of its code runs."""

from __future__ import annotations

from pathlib import Path

import torch
import transformers
from safetensors import SafetensorError

from hansa.config.checkpoints.hub_errors import explain_error
from hansa.data.embedding.encoder import LOAD_ENCODER, Encoder, detect_kind, read_settings
from hansa.errors import ConfigError, HansaError
from hansa.learners.torch.backbones.timm_encoder import TimmEncoder
from hansa.learners.torch.backbones.transformers_encoders import ImageEncoder, TextEncoder
from hansa.learners.torch.model.device import resolve_device
from hansa.learners.torch.model.hub_kernels import disable_hub_kernels


def load_encoder(name: str, folder: Path, device: str, whole: bool) -> Encoder:
    """Load the checkpoint ``name`` from its verified folder."""
    config = read_settings(folder / "config.json")
    resolved = resolve_device("the backbone", device)
    disable_hub_kernels()

    logs = transformers.utils.logging
    level = logs.get_verbosity()
    had_progress_bars = logs.is_progress_bar_enabled()
    logs.set_verbosity_error()
    logs.disable_progress_bar()

    try:
        # Building a model draws random numbers, and a user's own must not depend on whether the cache had every row.
        with torch.random.fork_rng([]):
            if "pretrained_cfg" in config:
                return TimmEncoder(name, folder, config, resolved, whole=whole)
            if detect_kind(name, folder) == "image":
                return ImageEncoder(name, folder, resolved, whole=whole)
            return TextEncoder(name, folder, resolved, whole=whole)
    except HansaError:
        raise
    except (
        OSError,
        ValueError,
        TypeError,
        KeyError,
        AttributeError,
        RuntimeError,
        ImportError,
        SafetensorError,
    ) as error:
        cause = explain_error(error).replace(str(folder), name)
        raise ConfigError(f"the backbone {name!r} cannot be loaded ({cause})") from error
    finally:
        logs.set_verbosity(level)
        if had_progress_bars:
            logs.enable_progress_bar()


LOAD_ENCODER.provide(load_encoder)
