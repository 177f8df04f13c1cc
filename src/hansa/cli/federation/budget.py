"""``hansa budget``: what a node's datasets have spent, and the confirmation that unfreezes one after an accident."""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated

import msgspec
import typer

from hansa.cli.groups import Command
from hansa.cli.home import Home, home_of, same_home, table
from hansa.cli.output import Json, emit, show
from hansa.errors import ConfigError

if TYPE_CHECKING:
    from hansa.deployment.guard.ledger.owner_messages import DatasetBudget

budget = typer.Typer(name="budget", add_completion=False, rich_markup_mode=None)


@budget.callback(invoke_without_command=True)
def show_budgets(context: typer.Context, home: Home = None, json: Json = False) -> None:
    """Show what your node's datasets have spent, and which are frozen."""
    if context.invoked_subcommand is not None:
        if context.get_parameter_source("home").name == "COMMANDLINE" or json:  # type: ignore[union-attr]
            raise ConfigError("give the options after the subcommand: hansa budget confirm DATA --home FOLDER")
        return

    home_dir = home_of(home, "hansa budget")
    from hansa.deployment.guard.ledger.owner_messages import BudgetList, ShowBudgets
    from hansa.deployment.node import owner_socket

    datasets = owner_socket.ask(home_dir, ShowBudgets(), BudgetList).datasets
    if json:
        emit(msgspec.to_builtins(datasets))
        return

    _print_spend(datasets)
    for dataset in datasets:
        if dataset.gap:
            _print_missed_runs(dataset)
            effect = "unfreeze it" if dataset.frozen else "complete the ledger"
            show(f"charge them in full and {effect}: hansa budget confirm {dataset.data}{same_home(home)}")


@budget.command("confirm", cls=Command)
def confirm(
    data: Annotated[str, typer.Argument(metavar="DATA", help="The name of a dataset in node.toml.")],
    *,
    epsilon: Annotated[
        float | None, typer.Option(help="Also charge this epsilon, for runs that the hub does not list.")
    ] = None,
    queries: Annotated[
        int | None, typer.Option(help="Also charge this many queries, for runs that the hub does not list.")
    ] = None,
    home: Home = None,
    json: Json = False,
) -> None:
    """Charge the runs that the node may have missed, and unfreeze a dataset."""
    home_dir = home_of(home, "hansa budget confirm")
    from hansa.deployment.guard.ledger.owner_messages import BudgetList, ConfirmBudget, ShowBudgets
    from hansa.deployment.node import owner_socket

    earlier = owner_socket.ask(home_dir, ShowBudgets(), BudgetList).datasets
    (confirmed,) = owner_socket.ask(home_dir, ConfirmBudget(data, epsilon, queries), BudgetList).datasets
    (before,) = (dataset for dataset in earlier if dataset.data == data)
    if json:
        emit({"charged": msgspec.to_builtins(before.missed), "budget": msgspec.to_builtins(confirmed)})
        return

    _print_missed_runs(before)
    show(f"charged them in full; {data} is not frozen any more" if before.frozen else "charged them in full")
    _print_spend((confirmed,))


def _print_spend(datasets: tuple[DatasetBudget, ...]) -> None:
    rows = [
        (
            dataset.data,
            _format_spend(dataset.epsilon, dataset.max_epsilon),
            _format_spend(dataset.queries, dataset.max_queries),
            ", ".join(dataset.frozen) or "no",
        )
        for dataset in datasets
    ]
    show(table(rows, ("data", "epsilon", "queries", "frozen")))

    for dataset in datasets:
        if dataset.scope:
            show(f"epsilon of {dataset.data}: {dataset.scope}")


def _format_spend(spent: float, limit: float | None) -> str:
    return f"{spent:g}, no limit" if limit is None else f"{spent:g} of {limit:g}"


def _print_missed_runs(dataset: DatasetBudget) -> None:
    show(f"{dataset.data}: {dataset.gap}")
    show(f"runs that the hub lists and the node may have missed: {len(dataset.missed)}")

    rows = [
        (
            missed.run,
            "no budget" if missed.epsilon is None else f"{missed.epsilon:.3g}",
            "yes" if missed.is_query else "no",
            f"{missed.rows:,}",
        )
        for missed in dataset.missed
    ]
    if rows:
        show(table(rows, ("run", "epsilon", "query", "predicted rows")))
    show("only the hub vouches for this list; confirm takes --epsilon and --queries for runs that it lacks")
