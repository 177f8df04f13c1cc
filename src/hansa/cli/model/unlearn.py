"""``hansa forget --party``: machine unlearning of one party in a simulated run."""

from __future__ import annotations

from pathlib import Path

from hansa.cli.output import emit, show
from hansa.errors import ConfigError
from hansa.monitoring.run_folder import holds_run
from hansa.unlearning import unlearn_party


def unlearn_from_run(folder: Path, party: str, out: Path | None, epochs: int | None, json: bool) -> None:
    """Retrain a run without a party, and report membership inference on its data before and after."""
    if not holds_run(folder):
        raise ConfigError(f"{folder} is not a run folder; --party needs the folder of a simulated run")

    target = out or folder.with_name(f"{folder.name}-without-{party}")
    result = unlearn_party(folder, party, out=target, epochs=epochs)
    if json:
        attacks = dict(zip(("before", "after"), result.found or (), strict=False))
        emit(
            {
                "folder": str(target),
                "party": party,
                "since": result.since,
                "exact": result.exact,
                "distance": result.distance,
                "attack": attacks,
            }
        )
    else:
        show(f"{result}\nwrote {target}; delete {folder} and all copies of its model")
