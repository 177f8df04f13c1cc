"""Remote attestation of the hub: a node's policy specifies the evidence it requires, and the hub obtains it from a helper.

**Experimental**: supported for compatibility, but not under further development.

The operator supplies the hardware-specific helper program. It receives the 64 bytes of report data in hex as its last
argument, and prints one JSON object with the fields of :class:`~hansa.deployment.wire.api.Evidence`, bytes in base64.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, fields
from datetime import datetime
from typing import Final, Literal, final

import msgspec

from hansa.crypto import attestation
from hansa.crypto.attestation.test_issuer import verify_test_evidence
from hansa.deployment.wire.api import Evidence
from hansa.errors import ConfigError, TrustError

PROGRAM_TIMEOUT: Final = 20.0
"""Timeout for the attestation program, in seconds."""
_REQUIRED: Final[Mapping[str, set[str]]] = {
    "sev-snp": {"measurements", "min_firmware"},
    "tdx": {"measurements", "registers"},  # the measurement alone would let the host start any kernel
    "sgx": {"measurements"},
    "aws-nitro": {"measurements"},
    "test-issuer": {"measurements", "issuer"},
}
"""The required settings for each platform."""
_OPTIONAL: Final[Mapping[str, set[str]]] = {"tdx": {"statuses"}, "sgx": {"statuses"}, "aws-nitro": {"registers"}}
"""The optional settings for each platform; all others are rejected."""


@final
@dataclass(frozen=True)
class RequiredEvidence:
    """``require_attestation`` in a node's policy: the evidence that its hub must present. If empty, none is required.

    Args:
        platform: ``"sev-snp"``, ``"tdx"``, ``"sgx"``, ``"aws-nitro"``, or ``"test-issuer"``, which proves nothing and
            is only for testing.
        measurements: the accepted measurements, each 96 hex digits (64 for ``sgx``). They are values of ``MRTD`` for
            ``tdx``, ``MRENCLAVE`` for ``sgx`` and ``PCR0`` for ``aws-nitro``. For ``sev-snp`` they are launch measurements
            on AMD Milan, Genoa or Turin, in reports of versions 2 to 5.
        min_firmware: for ``sev-snp``, the minimum security version of ``bootloader``, ``tee``, ``snp`` and
            ``microcode``; for Turin processors, and only for them, also ``fmc``.
        registers: the accepted values by register number. For ``tdx``, ``"0"`` to ``"3"``; firmware usually measures
            the kernel and its settings into 1 and 2. For ``aws-nitro``, ``"1"`` to ``"15"``.
        statuses: for ``tdx`` and ``sgx``, the accepted Intel TCB statuses; only ``"UpToDate"`` by default. Some SGX
            processors reach only ``"SWHardeningNeeded"``.
        issuer: for ``test-issuer``, its public key as 64 hex digits.
        gpu: for a hub with an NVIDIA GPU, on any platform: the accepted digests by measurement index.
    """

    platform: Literal["sev-snp", "tdx", "sgx", "aws-nitro", "test-issuer"] | None = None
    measurements: tuple[str, ...] | None = None
    min_firmware: Mapping[str, int] | None = None
    registers: Mapping[str, tuple[str, ...]] | None = None
    statuses: tuple[str, ...] | None = None
    issuer: str | None = None
    gpu: Mapping[str, tuple[str, ...]] | None = None

    def __post_init__(self) -> None:
        self._check_platform_settings()
        if self.platform is None:
            return

        # The policies validate their values when they are built.
        self._build_policy()
        if self.gpu is not None:
            attestation.GpuPolicy(_parse_indices(self.gpu))

    def _check_platform_settings(self) -> None:
        """Check that the settings that are given are those that the platform requires or allows."""
        settings = {item.name: getattr(self, item.name) for item in fields(self) if item.name != "platform"}
        provided = {name for name, value in settings.items() if value is not None}
        if self.platform is None:
            if provided:
                raise ConfigError(
                    "platform is missing, so no attestation would be required; add it, or leave the table empty"
                )
            return

        required = _REQUIRED[self.platform]
        missing = sorted(name for name in required if not settings[name])
        if missing:
            raise ConfigError(f"platform {self.platform!r} also needs {' and '.join(missing)}")

        allowed = required | _OPTIONAL.get(self.platform, set()) | {"gpu"}
        unexpected = sorted(provided - allowed)
        if unexpected:
            raise ConfigError(f"platform {self.platform!r} does not support {' or '.join(unexpected)}")

    def verify(self, evidence: Evidence, data: bytes, at: datetime) -> None:
        """Verify attestation evidence against this policy.

        Args:
            evidence: as received from the hub.
            data: the 64 bytes of report data that it must be bound to.
            at: the timezone-aware verification time.

        Raises:
            TrustError: the evidence does not satisfy the policy.
        """
        if evidence.platform != self.platform:
            raise TrustError(
                f"platform mismatch: the evidence is for {evidence.platform[:20]!a}, but the policy requires "
                f"{self.platform!r}"
            )

        match self._build_policy():
            case attestation.SnpPolicy() as policy:
                attestation.verify_snp(evidence.report, evidence.certificates, policy, data, at)
            case attestation.TdxPolicy() as policy:
                attestation.verify_tdx(
                    evidence.report, attestation.read_collateral(evidence.collateral), policy, data, at
                )
            case attestation.SgxPolicy() as policy:
                attestation.verify_sgx(
                    evidence.report, attestation.read_collateral(evidence.collateral), policy, data, at
                )
            case attestation.NitroPolicy() as policy:
                attestation.verify_nitro(evidence.report, policy, data, at)
            case bytes(issuer):
                measurement = verify_test_evidence(evidence.report, issuer, data).hex()
                if measurement not in (self.measurements or ()):
                    raise TrustError(f"the policy does not list the measurement {measurement}")

        if self.gpu is not None:
            if not evidence.gpu:
                raise TrustError("the evidence has no GPU report, but the policy requires one")
            gpu_policy = attestation.GpuPolicy(_parse_indices(self.gpu))
            attestation.verify_gpu(evidence.gpu, evidence.gpu_certificates, gpu_policy, attestation.gpu_nonce(data), at)

    def _build_policy(
        self,
    ) -> attestation.SnpPolicy | attestation.TdxPolicy | attestation.SgxPolicy | attestation.NitroPolicy | bytes:
        """Build the platform's policy object, or return the public key of a test issuer."""
        measurements = self.measurements or ()
        statuses = ("UpToDate",) if self.statuses is None else self.statuses
        if self.platform == "sev-snp":
            min_versions = dict(self.min_firmware or {})
            fmc = min_versions.pop("fmc", None)
            if set(min_versions) != set(attestation.Firmware._fields):
                raise ConfigError(
                    f"min_firmware needs exactly one version for each of {', '.join(attestation.Firmware._fields)}, and fmc for Turin"
                )
            return attestation.SnpPolicy(measurements, attestation.Firmware(**min_versions), least_fmc=fmc)

        if self.platform == "sgx":
            return attestation.SgxPolicy(measurements, statuses)

        if self.platform == "test-issuer":
            issuer = self.issuer or ""
            if not re.fullmatch(r"[0-9a-f]{64}", issuer):
                raise ConfigError(f"issuer must be 64 hexadecimal digits, got {issuer[:80]!a}")
            return bytes.fromhex(issuer)

        registers = _parse_indices(self.registers or {})
        if self.platform == "tdx":
            return attestation.TdxPolicy(measurements, registers, statuses)
        return attestation.NitroPolicy(measurements, registers)


def _parse_indices(registers: Mapping[str, tuple[str, ...]]) -> dict[int, tuple[str, ...]]:
    """Convert TOML's string keys to register numbers."""
    invalid = [name for name in registers if not re.fullmatch(r"\d{1,3}", name, re.ASCII)]
    if invalid:
        raise ConfigError(f"register and measurement indices must be integers, got {invalid[0][:20]!a}")
    return {int(number): values for number, values in registers.items()}


async def evidence_from(program: Sequence[str], data: bytes) -> Evidence:
    """Run the operator's attestation program and return this machine's evidence for ``data``.

    Raises:
        ConfigError: no program is configured, or it produced no evidence.
    """
    if not program:
        raise ConfigError(
            "this hub has no attestation evidence; its operator must set [attestation] program in hub.toml"
        )

    try:
        process = await asyncio.create_subprocess_exec(
            *program, data.hex(), stdin=asyncio.subprocess.DEVNULL, stdout=asyncio.subprocess.PIPE
        )
    except OSError as error:
        raise ConfigError(f"the hub's attestation program cannot be started: {error.strerror}") from None

    try:
        async with asyncio.timeout(PROGRAM_TIMEOUT):
            output, _ = await process.communicate()
        return msgspec.json.decode(output, type=Evidence)
    except TimeoutError:
        raise ConfigError(f"the hub's attestation program timed out after {PROGRAM_TIMEOUT:g} s") from None
    except msgspec.DecodeError:
        raise ConfigError("the hub's attestation program printed no valid evidence; see the hub's log") from None
    finally:
        if process.returncode is None:
            process.kill()
            await process.wait()
