"""``hansa privacy-audit`` subcommands that test a plan's DP claim with an empirical lower bound on epsilon."""

from __future__ import annotations

from dataclasses import asdict, replace
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from hansa.cli.output import Json, emit, show
from hansa.cli.privacy_audit.common import (
    PlanFile,
    exit_if_refuted,
    exit_unless_passed,
    finding_to_json,
    load_audited_plan,
    verdict_to_json,
)
from hansa.config.extras import from_site
from hansa.core.learner import uses_dp_sgd
from hansa.errors import ConfigError
from hansa.plan import Plan

if TYPE_CHECKING:
    from hansa.data import FederatedData
    from hansa.privacy import AuditResult

_DP_AUDIT = from_site("scipy")


def audit_dp_mechanism(
    file: PlanFile,
    json: Json = False,
    *,
    draws: Annotated[int, typer.Option(metavar="N", min=10, help="The number of trials on each input.")] = 1000,
) -> None:
    """Audit the DP mechanism by a lower bound on epsilon.

    Runs the plan's DP-SGD or aggregation pipeline on neighbouring inputs. Exits with 1 if the bound exceeds the claimed epsilon, or if the audit is inconclusive.
    """
    from hansa.privacy import audit_mechanism

    plan = load_audited_plan(file, _DP_AUDIT)
    if uses_dp_sgd(plan.learner):
        from hansa.auditing.dp_sgd import audit_examples
        from hansa.privacy.shared_noise import count_honest_sites
        from hansa.simulation.plan_data import load_data

        data = load_data(plan)
        honest_sites = None
        scope = "one party's local training"
        if plan.protocol.allowance is not None and plan.protocol.allowance.shares_noise:
            honest_sites = count_honest_sites(len(data), plan.aggregation)
            scope += f", with the noise shares of {honest_sites} of {len(data)} sites"

        with exit_if_refuted():
            finding = audit_examples(plan.learner, data.example, draws=draws, honest_sites=honest_sites)
            _report_finding(scope, finding, json)
        return

    with exit_if_refuted():
        finding = audit_mechanism(plan.aggregation, draws=draws, cohort=_count_unstated_cohort(plan))
        _report_finding(f"two rounds with a cohort of {finding.cohort}", finding, json)


def _count_unstated_cohort(plan: Plan) -> int | None:
    """Return the number of parties in the plan's data if all of them contribute; None if the protocol decides."""
    from hansa.simulation.plan_data import count_parties

    terms = plan.protocol.terms()
    if terms.cohort is not None or terms.named is not None:
        return None

    n_parties = count_parties(plan)
    return None if n_parties is None else n_parties - (terms.held_out or 0)


def audit_canaries(file: PlanFile, json: Json = False) -> None:
    """Audit a run's client-level DP with canary clients.

    Exits with 1 if the empirical epsilon exceeds the claimed one, or if the audit is inconclusive.
    """
    from hansa.auditing.canaries import audit_run
    from hansa.simulation.plan_data import load_data

    plan = load_audited_plan(file, _DP_AUDIT)
    with exit_if_refuted():
        _report_finding("the whole run, with canary clients", audit_run(plan, load_data(plan)), json)


def audit_whole_plan(
    file: PlanFile,
    neighbour: Annotated[
        str, typer.Argument(metavar="NEIGHBOUR", help="A file or glob that differs from the plan's data in one row.")
    ],
    runs: Annotated[int, typer.Option(metavar="N", min=20, help="The number of runs on each dataset.")] = 200,
    json: Json = False,
) -> None:
    """Audit a whole plan's DP on two neighbouring files.

    Reads NEIGHBOUR with the options of the plan's source, and observes messages, aborts, notes and records. Exits with 1 if they tell the files apart better than the claimed epsilon allows, or if the audit is inconclusive.
    """
    from hansa.auditing.end_to_end import audit_end_to_end
    from hansa.simulation.plan_data import load_data

    plan = load_audited_plan(file, _DP_AUDIT)
    data = load_data(plan)
    neighbouring_data = _load_neighbour(plan, data, neighbour)
    with exit_if_refuted():
        finding = audit_end_to_end(plan, data, neighbouring_data, runs=runs)
        if json:
            emit(asdict(finding) | verdict_to_json(finding))
        else:
            show(str(finding))
    exit_unless_passed(finding.verdict)


def _load_neighbour(plan: Plan, data: FederatedData, neighbour: str) -> FederatedData:
    """Load the file ``neighbour`` with the options and the partition of the plan's own ``data``."""
    from hansa.data import ByColumn
    from hansa.simulation.plan_data import load_data

    spec = plan.data
    assert spec is not None
    source = spec.parsed_source
    if source.path != source.location:
        raise ConfigError(f"[data] source must be a table or npz: file to have a neighbour, not {spec.source}")
    if len(data) > 1 and not isinstance(spec.partition, ByColumn | None):
        raise ConfigError(
            "[data] partition assigns all rows afresh when one changes, so the parties' tables would not be neighbours; "
            "use a party column, one file per party, or parties = 1"
        )

    neighbour_source = replace(source, location=str(Path(neighbour).absolute()))
    return load_data(replace(plan, data=replace(spec, source=str(neighbour_source))))


def _report_finding(scope: str, finding: AuditResult, json: bool) -> None:
    if json:
        emit(finding_to_json(finding))
    else:
        show(f"{scope}: {finding}")
        for caveat in finding.unseen:
            show(f"not seen: {caveat}")

    exit_unless_passed(finding.verdict)
