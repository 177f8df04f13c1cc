"""The code of a pending run, for ``hansa pending RUN``."""

from __future__ import annotations

from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Final

import typer

from hansa.config.bundles.format import Bundle
from hansa.errors import ConfigError

if TYPE_CHECKING:
    from hansa.deployment.bundles.review import Review

SaveCode = Annotated[
    Path | None, typer.Option(metavar="DIR", help="Write the code bundle of RUN into this new folder, read-only.")
]
_COLOURS: Final = {"+": "green", "-": "red", "@": "cyan"}
"""The colour of a diff's line, by its mark: added, removed, or the heading of a hunk."""


def review_code(home: Path, run: str, save: Path | None, *, quiet: bool = False) -> dict[str, Any]:
    """Print the files and the diff of a pending run's bundle unless ``quiet``, and return them as plain data.

    Raises:
        ConfigError: ``save`` is given, but the run has no bundle, or the folder exists or cannot be written.
    """
    from hansa.deployment.bundles.review import build_review
    from hansa.deployment.node.owner_socket import check_hardware, check_requirements, read_pending_bundle

    pending = read_pending_bundle(home, run)
    review = build_review(pending, check_requirements(home, run), hardware=check_hardware(home, run))
    if review is None:
        if save is not None:
            raise ConfigError(f"run {run} has no code bundle")
        return {}

    if save is not None:
        try:
            Bundle.decode(pending.bundle).unpack(save)
            save.chmod(0o500)  # like a fetched run, it is private to this user
        except OSError as error:
            raise ConfigError(f"--save-code: {save} cannot be created: {error.strerror}") from None

    if not quiet:
        _print_summary(review)
        _print_changes(review)
        if save:
            typer.echo(f"\nsaved the code in {save}")
        else:
            typer.echo(f"\nto read every file: hansa pending {run[:6]} --save-code DIR")
        typer.echo(f"to approve later runs too: hansa approve {run[:6]} --runs N --days N --vary SETTING")
    return {"code": asdict(review)}


def _print_summary(review: Review) -> None:
    """Print the facts about the bundle, and one line for each file."""
    typer.echo("\n" + "\n".join(f"{label:<22} {text}" for label, text in review.facts))
    if review.warning:
        typer.secho(f"{'Requirements':<22} Warning: {review.warning}", fg="yellow")
    for file in review.files:
        typer.echo(f"  {file.size:>7,} bytes  {file.path}: {file.summary}")
        if file.warning:
            typer.secho(f"{'':17}Warning: {file.warning}", fg="yellow")


def _print_changes(review: Review) -> None:
    """Print the diff of each file that has changed."""
    for file in review.files:
        if file.status == "unchanged":
            continue

        typer.secho(f"\n=== {file.path} ({file.status})", bold=True)
        # The gutter precedes every line, so that no file's content can imitate a heading.
        for line in file.lines:
            text = line.text if line.mark == "@" else f"{line.number:>5} {line.mark} {line.text}"
            typer.secho(text, fg=_COLOURS.get(line.mark))
