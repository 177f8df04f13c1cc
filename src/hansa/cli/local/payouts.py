"""``hansa payouts``: the payout of each party, from the credits in the run's folder."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from hansa.artifacts.credit import total_credits
from hansa.artifacts.saved_run import read_run
from hansa.cli.home import table
from hansa.cli.output import Json, emit, show
from hansa.core.escaping import unmistakable
from hansa.errors import ConfigError
from hansa.incentives import payouts


def show_payouts(
    folder: Annotated[Path, typer.Argument(metavar="RUN", help="The folder of a run with contribution credits.")],
    budget: Annotated[float, typer.Option(metavar="AMOUNT", help="The amount of money to divide.")],
    floor: Annotated[float, typer.Option(metavar="AMOUNT", help="The minimum payout per party.")] = 0.0,
    cap: Annotated[float | None, typer.Option(metavar="AMOUNT", help="The maximum payout per party.")] = None,
    json: Json = False,
) -> None:
    """Divide a monetary reward by the parties' contributions.

    Prints each party's credit and payout. The run's protocol must have had an attribution, such as Shapley values.
    """
    credits = total_credits(read_run(folder).records)
    if not credits:
        raise ConfigError(
            f"{folder} has no contribution credits; set the protocol's attribution, for example {{ method = 'shapley' }}"
        )

    paid = payouts({credit.party: credit.value for credit in credits}, budget, floor=floor, cap=cap)
    if json:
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
    show(table(rows, ("party", "rounds", "credit", "error", "payout")))
    remainder = round(budget - sum(paid.values()), 2)
    if remainder > 0:
        show(f"{remainder:,.2f} remains unallocated because of the caps or the credits")
