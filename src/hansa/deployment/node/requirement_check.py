"""Tells a node's owner and a run's submitter, before the approval, what hardware the code gets and which packages it lacks.

The check runs no submitted code and reads no row. It only warns, because code may not import all that it declares. It runs
in a process of its own, since the requirements are untrusted text and the launcher may never answer.

A run waits only for the comparison of its declared requirements. Otherwise its answer quotes the node's latest probe.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final, final

from hansa.config.bundles.format import Bundle
from hansa.config.bundles.requirements import Comparison, declares_requirements
from hansa.core.escaping import printable
from hansa.deployment.bundles.review import CheckHardware, HardwareReport
from hansa.deployment.guard.driver_runs import coordinates
from hansa.deployment.guard.offer_checks import find_data_owner
from hansa.deployment.machine.gpus import count_machine_gpus
from hansa.deployment.machine.hardware import describe_hardware, probe_launcher, report_launcher, report_workers
from hansa.deployment.machine.settings import NodeLimits, NodeSettings
from hansa.deployment.node.launcher_hardware import LauncherHardware
from hansa.deployment.process.logs import Log
from hansa.deployment.store import NodeRunTable
from hansa.deployment.worker.launcher_request import Findings

_MAX_CHARS: Final = 1500


@final
class RequirementCheck:
    """Checks the offers of the node ``name``."""

    def __init__(
        self, name: str, home: Path, settings: Callable[[], NodeSettings], runs: NodeRunTable, log: Log
    ) -> None:
        self._name = name
        self._home = home
        self._settings = settings
        self._runs = runs
        self._log = log
        self._latest: dict[str, Findings] = {}  # by run
        self._worker_reports: dict[NodeLimits, HardwareReport] = {}
        self.launcher = LauncherHardware(name, home, settings, log)

    async def write_note(self, run: str) -> str:
        """Return what the node's answer tells the submitter about an examined run; empty if nothing."""
        warning = await self.find_warning(run)
        hardware = await self._report_run(run, may_probe=False)

        clauses = []
        if hardware.text:
            self._log.info("where the run trains", run=run, hardware=hardware.text)
            clauses.append(f"warning: {hardware.text}" if hardware.is_warning else hardware.text)
        if warning:
            clauses.append(f"warning: {warning}")
        return "; ".join(clauses)

    async def report_hardware(self, request: CheckHardware) -> HardwareReport:
        """Answer the owner. The probe is a child of the node, so the limits of its service or container apply."""
        if request.run:
            return await self._report_run(request.run, may_probe=True)
        if request.of_launcher:
            return await report_launcher(self._home, self._settings(), self._name)
        return await report_workers(self._home, self._settings())

    async def find_warning(self, run: str) -> str:
        """Return what the launcher lacks for an examined run, as a clause that is safe for a terminal; empty if nothing."""
        self._latest = {other: found for other, found in self._latest.items() if self._runs.state(other) == "pending"}

        # The owner may have installed a missing package since. Otherwise a launcher, which may be slow, starts only once.
        findings = self._latest.get(run)
        if findings is None or findings.comparison.missing:
            findings = await self._probe(run, for_hardware=False)
            self._latest[run] = findings

        comparison = findings.comparison
        clauses = []
        if comparison.missing:
            clauses.append(f"the launcher lacks {', '.join(comparison.missing)}")
        if comparison.unchecked:
            clauses.append(f"could not check {', '.join(comparison.unchecked)}")
        return printable("; ".join(clauses), _MAX_CHARS)

    async def _report_run(self, run: str, *, may_probe: bool) -> HardwareReport:
        """Describe the hardware on which a run trains here, if it has a bundle or a learner that can use a GPU.

        With ``may_probe``, the launcher is started for it, unless the comparison of its requirements has done that.
        """
        described = self._runs.described(run)
        if described is None or not find_data_owner(self._runs.offer(run), described, self._name):
            return HardwareReport()

        if described.bundle:
            devices = described.devices or ()
            hardware = self._latest.get(run, Findings()).hardware
            if hardware is None and not may_probe:
                return self.launcher.describe(self._runs.offer(run).data, devices)
            if hardware is None:
                hardware = (await self._probe(run, for_hardware=True)).hardware
            return describe_hardware("the code", hardware, self._settings().limits, devices)
        return await self._report_learner(described.devices or ())

    async def _report_learner(self, devices: Sequence[str]) -> HardwareReport:
        """Describe the hardware of a worker for a learner with these devices, unless the CPU is the only choice."""
        settings = self._settings()
        may_have_gpu = bool(settings.limits.gpus or count_machine_gpus())
        if not any(device != "auto" or may_have_gpu for device in devices):
            return HardwareReport()

        # A probe takes seconds, so it is repeated only while it finds a problem. Each worker tries its GPU anyway.
        report = self._worker_reports.get(settings.limits)
        if report is None or report.is_warning:
            report = await report_workers(self._home, settings)
            self._worker_reports = {settings.limits: report}
        return report

    async def _probe(self, run: str, *, for_hardware: bool) -> Findings:
        """Start the launcher for a run whose code this node would run, if it has requirements or ``for_hardware``."""
        described = self._runs.described(run)
        if described is None or not (offer := self._runs.offer(run)).bundle:
            return Findings()

        files = Bundle.decode(offer.bundle).files
        is_driver = coordinates(offer, described, self._name)
        runs_here = is_driver or find_data_owner(offer, described, self._name)
        if not (runs_here and (for_hardware or declares_requirements(files))):
            return Findings()

        try:
            return await probe_launcher(
                self._home,
                self._settings(),
                party=self._name,
                data=offer.data,
                files=files,
                plan=described.plan,
                is_driver=is_driver,
            )
        except TimeoutError as error:
            cause = f"the launcher {error}"
        except OSError as error:
            self._log.warning("cannot check the launcher", run=run, reason=str(error))
            cause = "the launcher failed; the node's log has the cause"
        return Findings(Comparison(unchecked=(f"the requirements ({cause})",)))
