"""Simulation settings. They are not part of the plan that the parties agree on."""

from __future__ import annotations

import os
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Any, Final, Literal

from hansa.config.programs import read_program
from hansa.config.schema import ASIDE
from hansa.config.settings import coerce_fields
from hansa.core.platforms import CAN_FORK
from hansa.errors import ConfigError
from hansa.plan.attack import Attack
from hansa.simulation.engine.network import Devices, FaultPlan


@dataclass(frozen=True)
class Simulation:
    """The settings of a simulation.

    Args:
        workers: number of training processes; 1 runs everything in this process, 0 starts one per core. Results do not
            depend on it.
        backend: where workers run: empty for this machine, ``"ray"`` for a local Ray instance started for the run, or
            ``"ray:ADDRESS"`` for a running cluster (``"ray:auto"`` for this machine's cluster). On Ray, a ``workers``
            value of 0 or 1 starts one worker per CPU. Ray's workers run at a low priority, unless Ray was started with
            ``RAY_worker_niceness=0``.
        gpus: the fraction of a GPU per Ray worker; 0.25 puts four workers on one GPU.
        threads: threads per process. Floating-point sums may differ in their last bits between thread counts.
        faults: network and party faults to inject.
        devices: the parties' device profiles.
        baselines: also train each party alone and a model on the pooled rows, to measure what the parties gain; see
            ``Run.gains``.
        on_failure: what to do when a party's program raises: ``"continue"`` without the party, or ``"stop"`` the run
            with its traceback.
        checkpoint_every: rounds between checkpoints in the run folder; 0 disables checkpoints.
        keep_checkpoints: rounds between retained checkpoints, which save :func:`~hansa.unlearning.unlearn_party` from
            retraining from scratch; 0 retains none.
        record: the parties whose views are recorded.
        digest: hash every message in the log (slow).
        server: a source of server-side training examples, as for :func:`hansa.data.load`, for protocols that retrain
            on the server (:mod:`hansa.horizontal.engine.waffle`).
        public: a source of public examples held by all parties, for protocols that compare models on them
            (:mod:`hansa.distillation`). A table is read with the plan's codebook.
        attacks: attacks run by corrupt parties; each is an ``[[attack]]`` table in a plan file.
        programs: for :class:`~hansa.learners.Script`, each program's command line or its table, as in ``node.toml``;
            see :class:`~hansa.config.programs.Program`.
        baseline_parties: with ``baselines``, the size of the seeded sample of parties that train alone; 0 takes all parties
            if that is cheap.
        attack_controls: after a run with attacks, check that they harm the plain mean. This repeats the run with the plain
            mean, without the attacks and, if the plan has another aggregation, with them.
        resume_despite: what may differ from the manifest of the run that is resumed: ``"code"``, as after fixing a
            bug, and ``"data"``, unless the protocol's saved state depends on the rows. The manifest then records the
            earlier digests too.
        emulate_secure_sums: compute the integer sums of secure aggregation without its cryptography. Models are
            bit-identical to those of the real protocol, but the run's messages protect nothing, so ``record`` is rejected.
            With faults, devices, over-selection, several aggregators or a driver, only ``secure_sum`` and
            ``secure_groups`` can be emulated. Privacy audits, fleets and vertical protocols ignore the setting. By default,
            only the secure sum of a plan that names no aggregation is emulated, unless the run has ``record``.
        node: a ``node.toml`` whose policy and disclosure rules every party follows, relative to the plan's folder. Without
            one, a plan on sites' tables follows those of a new node.
    """

    workers: int = 1
    backend: str = ""
    gpus: float = 0.0
    threads: int = 1
    faults: FaultPlan = field(default_factory=FaultPlan)
    devices: Devices = field(default_factory=Devices)
    baselines: bool = False
    on_failure: Literal["continue", "stop"] = "continue"
    checkpoint_every: int = 1
    keep_checkpoints: int = 0
    record: tuple[str, ...] = ()
    digest: bool = False
    server: str = ""
    public: str = ""
    attacks: tuple[Attack, ...] = field(default=(), metadata={ASIDE: True})
    programs: Mapping[str, Any] = field(default_factory=dict, hash=False, kw_only=True)
    baseline_parties: int = field(default=0, kw_only=True)
    attack_controls: bool = field(default=True, kw_only=True)
    resume_despite: tuple[Literal["code", "data"], ...] = field(default=(), kw_only=True)
    emulate_secure_sums: bool | None = field(default=None, kw_only=True)
    node: str = field(default="", kw_only=True)

    def __post_init__(self) -> None:
        if isinstance(self.node, os.PathLike):
            object.__setattr__(self, "node", os.fspath(self.node))
        coerce_fields(self)
        for name, program in self.programs.items():
            read_program(name, program)

        self._check_workers()
        self._check_checkpoints()
        if self.baseline_parties < 0:
            raise ConfigError(f"simulation: baseline_parties must not be negative, not {self.baseline_parties}")
        if not set(self.resume_despite) <= {"code", "data"}:
            raise ConfigError(f"simulation: resume_despite may list 'code' and 'data', not {self.resume_despite!r}")
        if self.on_failure not in ("continue", "stop"):
            raise ConfigError(f"simulation: on_failure must be 'continue' or 'stop', not {self.on_failure!r}")

    def _check_workers(self) -> None:
        """Check the number of workers, where they run, and their resources."""
        if self.workers < 0:
            raise ConfigError(f"simulation: workers must be 0 (one per core) or more, not {self.workers}")

        kind, _, address = self.backend.partition(":")
        is_ray_cluster = kind == "ray" and address != ""
        if self.backend not in ("", "ray") and not is_ray_cluster:
            raise ConfigError(f"simulation: backend must be 'ray' or 'ray:ADDRESS', not {self.backend!r}")

        if not 0 <= self.gpus < float("inf"):
            raise ConfigError(f"simulation: gpus must be 0 or more, not {self.gpus}")
        if self.gpus and not self.backend:
            raise ConfigError("simulation: gpus is for workers on Ray; add backend = 'ray', or remove gpus")
        if self.threads < 1:
            raise ConfigError(f"simulation: threads must be at least 1, not {self.threads}")

    def _check_checkpoints(self) -> None:
        """Check the two intervals. Only a checkpoint that is written can be retained."""
        if self.checkpoint_every < 0:
            raise ConfigError(f"simulation: checkpoint_every must not be negative, not {self.checkpoint_every}")
        if self.keep_checkpoints < 0:
            raise ConfigError(f"simulation: keep_checkpoints must not be negative, not {self.keep_checkpoints}")
        if self.keep_checkpoints and (not self.checkpoint_every or self.keep_checkpoints % self.checkpoint_every):
            raise ConfigError("simulation: keep_checkpoints must be a multiple of checkpoint_every")

    @property
    def processes(self) -> int:
        """The effective number of worker processes; 1 on platforms without fork."""
        if not CAN_FORK:
            return 1
        return self.workers or os.cpu_count() or 1


TABLES: Final[Mapping[str, Any]] = {"simulation": Simulation, "attack": tuple[Attack, ...]}
"""The additional tables that the simulator reads from a plan file, with their types."""


def build_settings(tables: Mapping[str, Any]) -> Simulation:
    """Build the settings from a plan file's ``[simulation]`` and ``[[attack]]`` tables."""
    settings: Simulation = tables.get("simulation", Simulation())
    return replace(settings, attacks=tables.get("attack", ()))
