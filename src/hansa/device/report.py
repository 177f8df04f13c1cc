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

If the task asks for a proof, the margin is smaller, and y is replaced by the leader's share and the public share of :mod:`~hansa.crypto.zk.pine`, which
proves that |x| <= s. The leader's share begins with x minus a mask, modulo PINE's prime. The helper's share is the seed's
keystream. The ``info`` then ends with the public share, because a gateway that could change it could test guesses of x.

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
from hansa.crypto.primitives.prg import add_keystream, keystream, subkey
from hansa.crypto.zk.field32 import MODULUS
from hansa.crypto.zk.pine import HELPER_SHARE_BYTES, PUBLIC_SHARE_BYTES, RANDOM_BYTES, Pine, expand_helper_vector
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
    """A report's random ID, its sealed seed, and its masked vector with any proof, as ``uint32``."""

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
    """Return the length of an upload that has ``size`` words after its sealed seed."""
    return SEALED_SEED_BYTES + 4 * size


def count_words(task: Task) -> int:
    """Return the number of ``uint32`` that follow the sealed seed in a task's uploads."""
    pine = get_pine(task)
    return task.work.size if pine is None else (pine.leader_share_bytes + PUBLIC_SHARE_BYTES) // 4


def get_pine(task: Task, kind: type[Pine] = Pine) -> Pine | None:
    """Return the proof system of a task's reports; None if they have no proofs."""
    if task.proof is None:
        return None
    return kind(task.work.size, get_scale(task.summands), task.proof.chunk_length, task.proof.norm_chunk_length)


def get_modulus(task: Task) -> int:
    """Return the modulus of a task's masked vectors and of their sums."""
    return 2**_BITS if task.proof is None else MODULUS


def get_scale(summands: int) -> int:
    """Return the integer that encodes 1, which bounds the L2 norm of an encoded vector."""
    return FixedPoint(_BITS, summands).steps


def get_rounding_margin(summands: int, size: int, has_proof: bool = False) -> float:
    """Return the factor that keeps a unit vector of ``size`` elements within the bound after it is rounded.

    Proofs need a coarse scale, at which a margin for the worst rounding would take most of the norm. Theirs suffices except
    with probability exp(-32) (Kairouz, Liu and Steinke, "The Distributed Discrete Gaussian Mechanism for Federated Learning
    with Secure Aggregation", ICML 2021).
    """
    scale = get_scale(summands)
    if not has_proof:
        return 1 - (math.sqrt(size) + 1) / scale

    growth = size / 4 + 8 * scale + 4 * math.sqrt(size)
    return math.sqrt(max(scale**2 - growth, 0.0)) / scale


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


def encode_vector(vector: Array, summands: int, rounding_seed: bytes, has_proof: bool = False) -> Array:
    """Return the integers x of a vector, as ``uint32``. Their L2 norm is at most the scale, whatever the vector holds."""
    if not np.isfinite(vector).all():
        vector = np.zeros(vector.size)

    margin = max(get_rounding_margin(summands, vector.size, has_proof), 0.0)
    bounded = _clip(vector, 1.0) * margin
    codes = FixedPoint(_BITS, summands).encode(bounded, rounding_seed)

    # The sensitivity must hold for every draw, also for the rare one that the margin of a proof does not cover.
    scale = get_scale(summands)
    if has_proof and compute_norm(codes.view(np.int32)) > scale:
        return np.trunc(bounded * scale).astype(np.int32).view(np.uint32)
    return codes


def decode_sum(total: Array, summands: int, has_proof: bool = False) -> Array:
    """Return the sum of the devices' vectors, given the unmasked sum of their integers, up to multiples of the modulus."""
    modulus = MODULUS if has_proof else 2**_BITS
    signed = (total.astype(np.int64) + modulus // 2) % modulus - modulus // 2
    return signed / get_scale(summands) / get_rounding_margin(summands, total.size, has_proof)


def make_report(
    task: Task,
    task_digest: bytes,
    vector: Array,
    secret: bytes,
    *,
    encrypt: Callable[[bytes, X25519PublicKey, bytes], bytes] = _SUITE.encrypt,
    pine: Pine | None = None,
) -> Report:
    """Encode, mask and seal a vector.

    Args:
        task, task_digest: the verified task, and its :func:`digest_task`.
        vector: from :func:`assemble_vector`.
        secret: 32 fresh random bytes, from which the ID, the seed and the rounding derive.
        encrypt: HPKE's encryption of (plaintext, public key, info). A simulation passes a deterministic one.
        pine: a simulation's stand-in for the task's proof system.
    """
    report_id = subkey(secret, "id")[:ID_BYTES]
    seed = subkey(secret, "mask")

    masked = encode_vector(vector, task.summands, subkey(secret, "rounding"), task.proof is not None)
    public_share = b""
    pine = pine or get_pine(task)
    if pine is None:
        add_keystream([masked], seed)
    else:
        random = expand_helper_share(seed) + keystream(subkey(secret, "proof"), RANDOM_BYTES - HELPER_SHARE_BYTES)
        leader_share, public_share = pine.shard(masked.view(np.int32), report_id, random)
        masked = np.frombuffer(leader_share + public_share, "<u4")

    helper_key = X25519PublicKey.from_public_bytes(task.report_key)
    sealed_seed = encrypt(seed, helper_key, _make_info(task_digest, report_id) + public_share)
    return Report(report_id, sealed_seed, masked)


def open_seed(
    key: X25519PrivateKey, task_digest: bytes, report_id: bytes, sealed_seed: bytes, public_share: bytes = b""
) -> bytes:
    """Return the seed of a report's mask.

    Raises:
        SealError: it was not sealed to this key, for this task, this ID and this public share.
    """
    if len(report_id) != ID_BYTES or len(sealed_seed) != SEALED_SEED_BYTES:
        raise SealError("the report's ID or its sealed seed has the wrong length")

    try:
        return _SUITE.decrypt(sealed_seed, key, _make_info(task_digest, report_id) + public_share)
    except InvalidTag, ValueError:
        raise SealError("the report's seed was not sealed for this task") from None


def expand_helper_share(seed: bytes) -> bytes:
    """Return the helper's share of a report with a proof."""
    return keystream(seed, HELPER_SHARE_BYTES)


def sum_masks(seeds: Iterable[bytes], size: int, modulus: int = 2**_BITS) -> Array:
    """Return the sum of the seeds' masks, which unmasks a sum of reports if it is subtracted."""
    if modulus == MODULUS:
        shares = (expand_helper_vector(expand_helper_share(seed), size) for seed in seeds)
        return (-sum(shares, np.zeros(size, np.uint64)).astype(np.int64) % MODULUS).astype(np.uint32)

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
