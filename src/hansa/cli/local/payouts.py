"""``hansa payouts``: the payout of each party, from the credits in the run's folder."""

from __future__ import annotations

import math
from collections.abc import Mapping
from pathlib import Path
from typing import Annotated

import typer

from hansa.artifacts.credit import collect_scores, describe_credits, find_valuation, total_credits
from hansa.artifacts.saved_run import SavedRun, read_run
from hansa.cli.audit.options import MirrorKey
from hansa.cli.home import Home, hint, home_of, table
from hansa.cli.output import Json, emit, show
from hansa.core.escaping import unmistakable
from hansa.core.protocol.coalitions import Training
from hansa.errors import AuditError, ConfigError
from hansa.incentives import payouts
from hansa.incentives.coalition_values import compute_leave_one_out, compute_values


def show_payouts(
    folder: Annotated[Path, typer.Argument(metavar="RUN", help="The folder of a run with contribution credits.")],
    budget: Annotated[float, typer.Option(metavar="AMOUNT", help="The amount of money to divide.")],
    floor: Annotated[float, typer.Option(metavar="AMOUNT", help="The minimum payout per party.")] = 0.0,
    cap: Annotated[float | None, typer.Option(metavar="AMOUNT", help="The maximum payout per party.")] = None,
    json: Json = False,
    *,
    log: Annotated[
        str, typer.Option(metavar="FOLDER|URL", help="First verify the credits against this mirror of the hub's log.")
    ] = "",
    key: MirrorKey = "",
    home: Home = None,
) -> None:
    """Divide a monetary reward by the parties' contributions.

    Prints each party's credit and payout. The run's protocol must have had an attribution.
    """
    run = read_run(folder)
    credits = total_credits(run.records)
    if not credits:
        raise ConfigError(
            f"{folder} has no contribution credits; set the protocol's attribution, for example {{ method = 'retraining' }}"
        )
    if key and not log:
        raise ConfigError("--key applies to a log mirror; pass its folder or URL with --log")

    remarks = [describe_credits(run.records)]
    if log:
        remarks.append(_verify(run, log, key, home_of(home, "hansa payouts --log")))

    remarks += _describe_leave_one_out(collect_scores(run.records))

    paid = payouts({credit.party: credit.value for credit in credits}, budget, floor=floor, cap=cap)
    is_diagnostic = find_valuation(run.records) is None
    if json:
        if is_diagnostic:
            hint(remarks[0])
        emit(
            {
                credit.party: {"credit": credit.value, "error": credit.error, "payout": paid[credit.party]}
                for credit in credits
            }
        )
        return

    rows = [
        (
            unmistakable(credit.party),
            str(credit.rounds),
            f"{credit.value:.4f}",
            f"{credit.error:.4f}",
            f"{paid[credit.party]:,.2f}",
        )
        for credit in credits
    ]
    header = ("party", "rounds", "credit", "error", "payout")
    if is_diagnostic:
        show(table(rows, header))
    else:  # values by retraining belong to no round
        show(table([(party, *amounts) for party, _, *amounts in rows], (header[0], *header[2:])))

    remainder = round(budget - sum(paid.values()), 2)
    if remainder > 0:
        show(f"{remainder:,.2f} remains unallocated because of the caps or the credits")
    for remark in remarks:
        show(remark)


def _describe_leave_one_out(scores: Mapping[Training, float]) -> list[str]:
    """Return the evidence for people to judge, if the values are truncated and so say little about any one site."""
    differences = compute_leave_one_out(scores)
    if not differences or any(len(training.members) == 1 for training in scores):
        return []

    lead = (
        "The score of all sites together, less the score without each; a site with hard cases can have a negative one:"
    )
    return [lead, *(f"  {unmistakable(party)}: {difference:+.4f}" for party, difference in differences.items())]


def _verify(run: SavedRun, location: str, key: str, home: Path) -> str:
    """Recompute a run's values from the scores in the hub's signed log, and return the sentence that confirms them.

    Raises:
        ConfigError: the run has no values by retraining, or was simulated.
        AuditError: the log is not the hub's, lacks the values, or disagrees with itself or with the folder.
    """
    from hansa.cli.audit.log_mirror import open_mirror
    from hansa.deployment.audit_log import mirror
    from hansa.migrations.audit_log import find_free_riders

    valuation = find_valuation(run.records)
    run_id = "" if run.virtual else str(run.table("settings").get("run", ""))
    if valuation is None or not run_id:
        raise ConfigError("--log verifies the values by retraining of a run on nodes; this folder has none")

    log, _ = open_mirror(location, key, home)
    scores, logged_values = mirror.find_valuation(log.entries(), run_id)
    if not logged_values:
        raise AuditError(f"the log has no values of run {run_id}; export it again with: hansa audit export")
    if scores != collect_scores(run.records):
        raise AuditError("the coalitions' scores in the run's folder differ from those in the hub's log")

    null_players = find_free_riders(scores, logged_values)
    try:
        recomputed = compute_values(scores, null_players=null_players)
    except KeyError, ValueError:
        raise AuditError("the hub's log lacks the scores of some coalitions") from None

    folder_values = {party: credit.value for party, credit in valuation.credits.items()}
    for source, values in (("hub's log", logged_values), ("run's folder", folder_values)):
        for party in sorted({*values, *recomputed}):
            value = values.get(party)
            if (
                value is None
                or party not in recomputed
                or not math.isclose(value, recomputed[party].value, abs_tol=1e-12)
            ):
                raise AuditError(f"the value of {party!a} in the {source} does not follow from the coalitions' scores")

    confirmation = f"Verified: they follow from the scores of {len(scores)} coalitions in the hub's signed log."
    if null_players:
        names = ", ".join(map(unmistakable, null_players))
        confirmation += f" That {names} added nothing is the server's logged finding, which cannot be recomputed."
    return confirmation
