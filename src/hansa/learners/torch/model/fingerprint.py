"""The fingerprint of a module's frozen parameters, which ``Layout.frozen`` holds in their place.

A fingerprint is the concatenation of:

1. the seed from which the module was built, in 7 bytes;
2. a count sketch of the frozen values, as 16 float64;
3. a suffix. For ``LoRA``, it is the SHA-256 of ``config.json`` followed by the SHA-256 of the weight files. For adapters
   that a trainer adds, it is their configuration as JSON. Otherwise it is empty.

Each party builds the frozen parameters from the model and the seed. The sketch detects accidental differences, such as a
factory that reads another file, and tolerates rounding. It can be forged, so a ``LoRA`` base is covered by digests.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, NamedTuple

import numpy as np
import torch
from torch import nn

from hansa.core.params import mark_base_omitted
from hansa.core.rng import Key
from hansa.core.tensor import Array
from hansa.errors import ConfigError
from hansa.learners.torch.global_rng import SEED_BYTES
from hansa.learners.torch.model.adapted import Adapted
from hansa.learners.torch.model.hf_checkpoint import DIGEST_BYTES, UNKNOWN_DIGEST

MAX_FROZEN_BYTES: Final = 128 << 20
"""The size up to which a result includes frozen parameters; it admits the backbone of a ResNet-50."""
RTOL: Final = 1e-4
"""The relative tolerance for frozen parameters: random initialization differs in the last bits between CPUs."""
ADAPTER_CONFIG: Final = "_hansa_adapter_config"
"""The attribute of a module that holds the configuration of adapters that a trainer added."""
_SKETCH_BINS: Final = 16
_SKETCH_END: Final = SEED_BYTES + 8 * _SKETCH_BINS
_SKETCH_CHUNK: Final = 1 << 16
"""The number of values sketched at once, sized for the CPU cache; a multiple of ``_SKETCH_BINS``."""


class _Digests(NamedTuple):
    """A fingerprint's suffix, cut where a ``LoRA`` fingerprint's two digests meet. Other suffixes are cut there too."""

    config: bytes
    weights: bytes


def _read_digests(fingerprint: bytes) -> _Digests:
    suffix = fingerprint[_SKETCH_END:]
    return _Digests(config=suffix[:DIGEST_BYTES], weights=suffix[DIGEST_BYTES:])


def _read_sketch(fingerprint: bytes) -> Array:
    return np.frombuffer(fingerprint[SEED_BYTES:_SKETCH_END], "<f8")


def compute_fingerprint(module: nn.Module, seed: int) -> bytes:
    """Return the fingerprint of a module that was built with ``seed``; empty if nothing is frozen."""
    frozen = {name: p for name, p in module.named_parameters() if not p.requires_grad}
    if not frozen:
        return b""

    digest = b""
    digested_names: frozenset[str] = frozenset()
    if isinstance(module, Adapted):
        digest = module.digest
        digested_names = module.digested

    # Quantized weights are skipped because their codes depend on the device that quantized them.
    unquantized = {name: p for name, p in frozen.items() if p.is_floating_point() or type(p) is nn.Parameter}
    sketch = _sketch([p for name, p in unquantized.items() if name not in digested_names])

    adapter_config = vars(module).get(ADAPTER_CONFIG, b"")
    fingerprint: bytes = seed.to_bytes(SEED_BYTES, "little") + sketch + digest + adapter_config
    return mark_base_omitted(fingerprint) if has_separate_base(module) else fingerprint


def has_separate_base(module: nn.Module) -> bool:
    """Return whether results omit the frozen parameters: a ``peft`` base, a large one, or one of another dtype."""
    frozen = [p for p in module.parameters() if not p.requires_grad]
    if not frozen:
        return False
    if any(hasattr(submodule, "peft_config") for submodule in module.modules()):
        return True

    trained_dtypes = {p.dtype for p in module.parameters() if p.requires_grad}
    if any(p.dtype not in trained_dtypes for p in frozen):
        return True

    stored_bytes = sum(p.numel() * max(4, p.element_size()) for p in frozen)  # 16-bit values are held as float32
    return stored_bytes > MAX_FROZEN_BYTES


def require_same_frozen(module: nn.Module, local: bytes, received: bytes) -> None:
    """Check that the sketches of two fingerprints agree up to rounding, and that their digests are equal.

    Raises:
        ConfigError: they differ.
    """
    ours = _read_digests(local)
    theirs = _read_digests(received)

    # A side whose folder has only config.json does not know the weights' digest, so it accepts the other side's.
    if theirs.weights == UNKNOWN_DIGEST:
        theirs = theirs._replace(weights=ours.weights)
    if ours.weights == UNKNOWN_DIGEST:
        ours = ours._replace(weights=theirs.weights)

    both_are_lora = len(ours.weights) == len(theirs.weights) == DIGEST_BYTES
    if both_are_lora and ours != theirs:
        part = "weights differ" if ours.config == theirs.config else "config.json differs"
        raise ConfigError(
            f"frozen parameter mismatch: the local base's {part} from the base that these parameters were trained"
            " with; copy the same files to every party, or pin a revision"
        )

    if len(local) == len(received) and ours == theirs and _sketches_agree(module, local, received):
        return

    raise ConfigError(
        f"frozen parameter mismatch: the local values of {type(module).__name__} differ from those that these"
        " parameters were trained with; load them from a file that is identical at every party"
    )


def _sketches_agree(module: nn.Module, local: bytes, received: bytes) -> bool:
    """Return whether two fingerprints' sketches differ by no more than rounding in the module's dtype explains."""
    local_sketch = _read_sketch(local)
    distance = np.linalg.norm(local_sketch - _read_sketch(received))

    eps = max((torch.finfo(p.dtype).eps for p in module.parameters() if p.requires_grad), default=0.0)
    return bool(distance <= max(RTOL, 2.0 * eps) * np.linalg.norm(local_sketch))


def get_adapter_config(fingerprint: bytes) -> bytes:
    """Return the configuration of the adapters that a trainer added; empty if there are none."""
    suffix = fingerprint[_SKETCH_END:]
    return suffix if b'"peft_type"' in suffix else b""


def has_tensor_digest(fingerprint: bytes) -> bool:
    """Return whether a ``LoRA`` fingerprint has a single digest, which covers the loaded tensors instead of their files."""
    return len(fingerprint) == _SKETCH_END + DIGEST_BYTES


def lacks_weights_digest(fingerprint: bytes) -> bool:
    """Return whether a ``LoRA`` fingerprint covers only ``config.json``."""
    return _read_digests(fingerprint).weights == UNKNOWN_DIGEST


def _sketch(tensors: Sequence[torch.Tensor]) -> bytes:
    """Return a count sketch of the values: their randomly signed sums in a few bins.

    The distance between two sketches approximates the distance between the values.

    Source: Charikar, Chen and Farach-Colton, "Finding frequent items in data streams", ICALP 2002.
    """
    generator = Key.root(0).child("frozen").generator()
    sums = np.zeros(_SKETCH_BINS)
    for tensor in tensors:
        for chunk in torch.split(tensor.detach().reshape(-1), _SKETCH_CHUNK):
            signs = 2 * generator.integers(0, 2, len(chunk), dtype=np.int8) - 1
            signed = chunk.cpu().double().numpy() * signs

            # Value i goes to bin i modulo the number of bins: first the complete rows, then the remainder.
            remainder = len(signed) % _SKETCH_BINS
            end_of_rows = len(signed) - remainder
            sums += signed[:end_of_rows].reshape(-1, _SKETCH_BINS).sum(0)
            sums[:remainder] += signed[end_of_rows:]

    return sums.astype("<f8").tobytes()
