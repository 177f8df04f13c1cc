"""A device's report: its clipped, quantized and masked vector, with the mask's seed encrypted to the helper.

With s the task's fixed-point scale and d the vector's length, a device computes

    v = [ sqrt(1 - q) clip(update, C) / C ,  sqrt(q / k) statistic_1, ..., sqrt(q / k) statistic_k ]    so |v| <= 1
    x = floor(v s (1 - (sqrt(d) + 1) / s) + u)      with u uniform in [0, 1), so |x| <= s
    y = x + AES-256-CTR(seed)                       modulo 2^32

where q is the statistics' share. Rounding moves each element by less than 1, and the margin absorbs that. The noise of the
helper is calibrated to s, so the guarantee rests on these lines alone, and not on anything that a device downloads.

The body of an upload is the sealed seed, followed by y as little-endian uint32. The seed is sealed with HPKE in base mode
(RFC 9180: X25519, HKDF-SHA256, AES-128-GCM). Its ``info`` holds the task's digest and the report's ID, so it opens for no
other task, round or ID.

Source: Huba et al., "Papaya: Practical, Private, and Scalable Federated Learning", MLSys 2022 (masks whose seeds go to a
second party). That party is a helper of another organisation here, as in the IETF's Distributed Aggregation Protocol, and
not an enclave.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Mapping
from hashlib import sha256
from typing import Final, NamedTuple

import numpy as np
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives import hpke
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey

from hansa.aggregation.secure.fixed_point import FixedPoint
from hansa.core.tensor import Array
from hansa.crypto.primitives.prg import add_keystream, subkey
from hansa.device.norm import compute_norm
from hansa.device.statistics import Measurements, encode_statistic
from hansa.device.task import Task, Work
from hansa.errors import SealError

ID_BYTES: Final = 16
SEED_BYTES: Final = 32
SEALED_SEED_BYTES: Final = 80
"""The ephemeral public key, the encrypted seed, and the authentication tag."""

_SUITE: Final = hpke.Suite(hpke.KEM.X25519, hpke.KDF.HKDF_SHA256, hpke.AEAD.AES_128_GCM)
_INFO_PREFIX: Final = b"hansa device report v1\0"
_BITS: Final = 32


class Report(NamedTuple):
    """A report's random ID, its sealed seed, and its masked vector of ``uint32``."""

    id: bytes
    sealed_seed: bytes
    masked: Array

    @property
    def body(self) -> bytes:
        """The body of the upload."""
        return self.sealed_seed + self.masked.astype("<u4", copy=False).tobytes()


def digest_task(payload: bytes) -> bytes:
    """Return the digest that identifies a task, given its signed bytes."""
    return sha256(payload).digest()


def count_body_bytes(size: int) -> int:
    """Return the length of an upload whose vector has ``size`` elements."""
    return SEALED_SEED_BYTES + 4 * size


def get_scale(summands: int) -> int:
    """Return the integer that encodes 1, which bounds the L2 norm of an encoded vector."""
    return FixedPoint(_BITS, summands).steps


def get_rounding_margin(summands: int, size: int) -> float:
    """Return the factor that keeps a unit vector of ``size`` elements within the bound after it is rounded."""
    return 1 - (math.sqrt(size) + 1) / get_scale(summands)


def get_statistics_weight(work: Work) -> float:
    """Return the factor on each statistic's encoding in a report's vector."""
    return math.sqrt(work.statistics_share / max(len(work.statistics), 1))


def get_update_weight(work: Work) -> float:
    """Return the factor on the clipped model update in a report's vector; 0 if the device does not train."""
    if work.clip_norm is None:
        return 0.0
    return math.sqrt(1 - work.statistics_share) / work.clip_norm


def assemble_vector(
    work: Work, update: Array | None, measurements: Measurements, model_metrics: Mapping[str, float]
) -> Array:
    """Return a device's vector v, in float64.

    Args:
        work: the task's work.
        update: the trained minus the received parameters. If it is None or not finite it counts as zero, because a
            missing report would tell the server that the device's data made the training fail.
        measurements: the app's values.
        model_metrics: the received model's ``loss`` and ``accuracy`` on the device's data.
    """
    parts = []
    if work.clip_norm is not None:
        is_usable = update is not None and np.isfinite(update).all()
        delta = np.asarray(update, np.float64) if is_usable else np.zeros(work.update_size)
        parts.append(_clip(delta, work.clip_norm) * get_update_weight(work))

    statistics_weight = get_statistics_weight(work)
    for statistic in work.statistics:
        parts.append(encode_statistic(statistic, measurements, model_metrics) * statistics_weight)

    return np.concatenate(parts)


def encode_vector(vector: Array, summands: int, rounding_seed: bytes) -> Array:
    """Return the integers x of a vector, as ``uint32``. Their L2 norm is at most the scale, whatever the vector holds."""
    if not np.isfinite(vector).all():
        vector = np.zeros(vector.size)

    margin = max(get_rounding_margin(summands, vector.size), 0.0)
    bounded = _clip(vector, 1.0) * margin
    return FixedPoint(_BITS, summands).encode(bounded, rounding_seed)


def decode_sum(total: Array, summands: int) -> Array:
    """Return the sum of the devices' vectors, given the unmasked sum of their integers modulo 2^32."""
    return FixedPoint(_BITS, summands).decode(total) / get_rounding_margin(summands, total.size)


def make_report(
    task: Task,
    task_digest: bytes,
    vector: Array,
    secret: bytes,
    *,
    encrypt: Callable[[bytes, X25519PublicKey, bytes], bytes] = _SUITE.encrypt,
) -> Report:
    """Encode, mask and seal a vector.

    Args:
        task, task_digest: the verified task, and its :func:`digest_task`.
        vector: from :func:`assemble_vector`.
        secret: 32 fresh random bytes, from which the ID, the seed and the rounding derive.
        encrypt: HPKE's encryption of (plaintext, public key, info). A simulation passes a deterministic one.
    """
    report_id = subkey(secret, "id")[:ID_BYTES]
    seed = subkey(secret, "mask")

    masked = encode_vector(vector, task.summands, subkey(secret, "rounding"))
    add_keystream([masked], seed)

    helper_key = X25519PublicKey.from_public_bytes(task.report_key)
    sealed_seed = encrypt(seed, helper_key, _make_info(task_digest, report_id))
    return Report(report_id, sealed_seed, masked)


def open_seed(key: X25519PrivateKey, task_digest: bytes, report_id: bytes, sealed_seed: bytes) -> bytes:
    """Return the seed of a report's mask.

    Raises:
        SealError: it was not sealed to this key, for this task and this ID.
    """
    if len(report_id) != ID_BYTES or len(sealed_seed) != SEALED_SEED_BYTES:
        raise SealError("the report's ID or its sealed seed has the wrong length")

    try:
        return _SUITE.decrypt(sealed_seed, key, _make_info(task_digest, report_id))
    except (InvalidTag, ValueError):
        raise SealError("the report's seed was not sealed for this task") from None


def sum_masks(seeds: Iterable[bytes], size: int) -> Array:
    """Return the sum of the seeds' masks modulo 2^32."""
    total = np.zeros(size, np.uint32)
    for seed in seeds:
        add_keystream([total], seed)
    return total


def _make_info(task_digest: bytes, report_id: bytes) -> bytes:
    return _INFO_PREFIX + task_digest + report_id


def _clip(vector: Array, bound: float) -> Array:
    """Return ``vector`` scaled down to an L2 norm of at most ``bound``."""
    norm = compute_norm(vector)
    if norm <= bound:
        return vector
    return vector * (bound / norm)
