"""``hansa audit`` subcommands that attack a simulated plan: DP auditing, reconstruction, inference and poisoning."""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import asdict, replace
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from hansa import plan as planning
from hansa.cli.home import hint
from hansa.cli.needs import require_for_plan
from hansa.cli.output import Json, emit, show, write
from hansa.config.extras import Need
from hansa.config.source_strings import split_path, split_source
from hansa.core.learner import uses_dp_sgd
from hansa.errors import AuditError, ConfigError
from hansa.plan import Plan

if TYPE_CHECKING:
    from hansa.privacy import AuditResult

PlanFile = Annotated[Path, typer.Argument(metavar="PLAN", help="The plan file (TOML).")]
Image = Annotated[
    Path | None, typer.Option("--out", metavar="FILE", help="Write the examples and their reconstructions as a PNG.")
]
_DP_AUDIT = Need("privacy", ("cryptography", "scipy"))


def audit_dp_mechanism(file: PlanFile, json: Json = False) -> None:
    """Audit the DP mechanism: an empirical lower bound on epsilon.

    Runs the plan's DP-SGD or aggregation pipeline on neighbouring inputs. Exits with 1 if the bound exceeds the claimed epsilon.
    """
    from hansa.privacy import audit_mechanism

    plan = _load_plan(file, _DP_AUDIT)
    if uses_dp_sgd(plan.learner):
        from hansa.auditing.dp_sgd import audit_examples
        from hansa.simulation.plan_data import load_data

        with _exit_if_refuted():
            _print_finding("one party's local training", audit_examples(plan.learner, load_data(plan).example), json)
        return

    draws = 200 if plan.aggregation.is_secure else 1000  # a draw with secure aggregation takes much longer
    with _exit_if_refuted():
        _print_finding("two rounds of all parties", audit_mechanism(plan.aggregation, draws=draws), json)


def audit_dp_run(file: PlanFile, json: Json = False) -> None:
    """Audit the client-level DP of a whole run with canary clients.

    Exits with 1 if the empirical epsilon exceeds the claimed one.
    """
    from hansa.auditing.canaries import audit_run
    from hansa.simulation.plan_data import load_data

    plan = _load_plan(file, _DP_AUDIT)
    with _exit_if_refuted():
        _print_finding("the whole run, with canary clients", audit_run(plan, load_data(plan)), json)


def audit_neighbours(
    file: PlanFile,
    neighbour: Annotated[
        str, typer.Argument(metavar="NEIGHBOUR", help="A file or glob that differs from the plan's data in one row.")
    ],
    runs: Annotated[int, typer.Option(metavar="N", min=20, help="The number of runs on each dataset.")] = 200,
    json: Json = False,
) -> None:
    """Audit the DP of a whole plan, from two neighbouring files to every output.

    Reads NEIGHBOUR with the options of the plan's source, and observes messages, aborts, notes and records. Exits with 1 if they tell the files apart better than the claimed epsilon allows.
    """
    from hansa.auditing.end_to_end import audit_end_to_end
    from hansa.data import ByColumn
    from hansa.simulation.plan_data import load_data

    plan = _load_plan(file, _DP_AUDIT)
    data = load_data(plan)
    spec = plan.data
    assert spec is not None
    scheme, location, query = split_source(spec.source)
    if split_path(scheme, location)[0]:
        raise ConfigError(f"[data] source must be a table or npz: file to have a neighbour, not {spec.source}")
    if len(data) > 1 and not isinstance(spec.partition, ByColumn | None):
        raise ConfigError(
            "[data] partition assigns all rows afresh when one changes, so the parties' tables would not be neighbours; "
            "use a party column, one file per party, or parties = 1"
        )

    source = f"{scheme}:{Path(neighbour).absolute()}{'?' if query else ''}{query}"
    neighbouring_data = load_data(replace(plan, data=replace(spec, source=source)))
    with _exit_if_refuted():
        finding = audit_end_to_end(plan, data, neighbouring_data, runs=runs)
        emit(asdict(finding)) if json else show(str(finding))


def invert_gradients(file: PlanFile, out: Image = None, json: Json = False) -> None:
    """Run gradient inversion attacks as a semi-honest server.

    Exits with 1 if a training example is reconstructed from the updates that the server sees.
    """
    _reconstruct(_load_plan(file, _inversion_need(out)), out, json, malicious=False)


def imprint(file: PlanFile, out: Image = None, json: Json = False) -> None:
    """Run the imprint attack of a malicious server.

    The server crafts the model's weights so that updates reveal training examples. Exits with 1 if one is reconstructed.
    """
    _reconstruct(_load_plan(file, _inversion_need(out)), out, json, malicious=True)


def _reconstruct(plan: Plan, out: Path | None, json: bool, *, malicious: bool) -> None:
    from hansa.auditing.gradient_leakage import audit_leak
    from hansa.simulation.plan_data import load_data

    leak = audit_leak(plan, load_data(plan), altered=malicious)
    if json:
        emit(
            {
                "recovered": leak.recovered,
                "examples": len(leak.baseline_psnr),
                "updates": leak.updates,
                "together": leak.group_size,
                "attacks": {attack: int(leak.shows(attack).sum()) for attack in leak.psnr},
                "labels": leak.labels,
                "unseen": list(leak.limitations),
            }
        )
    else:
        show(str(leak))

    if out is not None:
        image = leak.picture()
        if image is None:
            raise ConfigError("--out writes a PNG, but the examples are not images; omit it")
        write(out, image)
        hint(f"wrote {out}: originals in the first row, then the reconstructions by {', '.join(leak.psnr)}")

    if leak.recovered:
        raise typer.Exit(1)


def infer_membership(file: PlanFile, json: Json = False) -> None:
    """Run membership inference attacks on the trained model.

    Reports true-positive rates at false-positive rates of 1% and 10%. Exits with 1 if they refute the plan's DP claim.
    """
    from hansa.auditing.membership_inference import audit_membership
    from hansa.simulation.plan_data import load_data

    plan = _load_plan(file)
    with _exit_if_refuted():
        result = audit_membership(plan, load_data(plan))
        if json:
            rates = {attack: {"0.01": result.rate(attack), "0.1": result.rate(attack, 0.1)} for attack in result.scores}
            finding = None if result.finding is None else _finding_to_json(result.finding)
            emit({"true_positive_rates": rates, "finding": finding, "unseen": list(result.unseen)})
        else:
            show(str(result))


def infer_property(file: PlanFile, json: Json = False) -> None:
    """Run a property inference attack on class proportions.

    Infers how frequent a class is in one party's data, and in the data of all parties.
    """
    from hansa.auditing.property_inference import audit_property
    from hansa.simulation.plan_data import load_data

    plan = _load_plan(file)
    result = audit_property(plan, load_data(plan))
    emit(asdict(result)) if json else show(str(result))


def run_attacks(file: PlanFile, json: Json = False) -> None:
    """Run poisoning and backdoor attacks by Byzantine parties.

    Trains under each attack, with and without robust aggregation, and prints a table of the results.
    """
    from hansa.auditing.robustness import audit_attacks, select_defences
    from hansa.simulation.plan_data import load_data

    plan = _load_plan(file)
    defences = select_defences(plan)
    outcomes = []
    backdoors = [("backdoor", ["clean", *defences])]
    for outcome in audit_attacks(plan, load_data(plan), defences=defences):
        outcomes.append(asdict(outcome))
        if outcome.baseline_success_rate is not None:
            backdoors.append(
                (
                    outcome.attack,
                    list(map(_format_score, (outcome.baseline_success_rate, *outcome.attack_success_rate.values()))),
                )
            )
        if not json:  # each row takes several trainings, so it is printed at once
            if len(outcomes) == 1:
                show(_format_rows([(outcome.metric, list(defences))], defences))
            show(_format_rows([(outcome.attack, list(map(_format_score, outcome.scores.values())))], defences))

    if json:
        emit(outcomes)
    elif len(backdoors) > 1:
        show("\n" + _format_rows(backdoors, ["clean", *defences]))


def _inversion_need(image: Path | None) -> Need:
    """Only the image needs the extra: without PyTorch, gradient matching is skipped."""
    return Need("audit", ("PIL",)) if image else Need("audit", ("torch",), optional=True)


def _load_plan(file: Path, *needs: Need) -> Plan:
    from hansa.simulation.settings import Simulation

    require_for_plan(file, *needs)
    return planning.load(file, {"simulation": Simulation})[0]


def _format_rows(rows: Sequence[tuple[str, Sequence[str]]], columns: Iterable[str]) -> str:
    """Return aligned rows of a Markdown table; a header row is followed by its rule."""
    widths = [22, *(max(8, len(name)) for name in columns)]
    lines = list[str]()
    for first, cells in rows:
        padded = [f"{cell:<{width}}" for cell, width in zip([first, *cells], widths, strict=True)]
        lines.append(f"| {' | '.join(padded)} |")
        if list(cells) == list(columns):
            lines.append(f"|{'|'.join('-' * (width + 2) for width in widths)}|")

    return "\n".join(lines)


def _format_score(value: float) -> str:
    return "no model" if math.isnan(value) else f"{value:.3f}"


@contextmanager
def _exit_if_refuted() -> Iterator[None]:
    """Exit with status 1 if an audit refutes a privacy claim."""
    try:
        yield
    except AuditError as error:
        hint(f"hansa: {error}")
        raise typer.Exit(1) from None


def _print_finding(scope: str, finding: AuditResult, json: bool) -> None:
    if json:
        emit(_finding_to_json(finding))
    else:
        show("\n".join([f"{scope}: {finding}", *(f"not seen: {caveat}" for caveat in finding.unseen)]))


def _finding_to_json(finding: AuditResult) -> dict[str, Any]:
    claim = finding.claim
    return {"epsilon": finding.epsilon, "claimed": claim.epsilon, "delta": claim.delta, "unseen": list(finding.unseen)}
