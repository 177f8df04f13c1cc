"""``hansa backup`` and ``hansa restore``: archive a home, and restore it elsewhere."""

from __future__ import annotations

import time
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from hansa.cli.home import Home, date, hint, home_of, same_home
from hansa.cli.output import Json, emit, show
from hansa.core.plurals import format_count

if TYPE_CHECKING:
    from hansa.deployment.operations.backup import Manifest
    from hansa.deployment.operations.restore import Restored


def backup(
    file: Annotated[Path, typer.Argument(metavar="FILE", help="The archive to create; it must not exist.")],
    home: Home = None,
    json: Json = False,
) -> None:
    """Back up a home to a single archive.

    The hub or node may keep running. The archive contains private keys.
    """
    home_dir = home_of(home, "hansa backup")
    from hansa.deployment.identity.credentials import has_identity
    from hansa.deployment.operations import backup as archive
    from hansa.deployment.operations.backup_record import mark_backup, record_backup

    if has_identity(home_dir) and not file.exists():
        record_backup(home_dir)

    result = archive.take(home_dir, file, time.time())
    mark_backup(home_dir)
    for warning in result.warnings:
        hint(f"warning: {warning}")

    if json:
        emit({"file": str(file), "bytes": result.size, **_manifest_to_json(result.manifest), "results": result.results})
        return

    manifest = result.manifest
    if manifest.kind == "hub":
        keys = "the private keys of the hub, the operator and the federation's CA"
    else:
        keys = "its private keys"
    show(
        f"wrote {file}, {result.size:,} bytes: {_describe(manifest)}, {format_count(len(manifest.files), 'file')}; "
        f"it contains {keys}: protect it like the home itself"
    )


def restore(
    file: Annotated[
        Path, typer.Argument(metavar="FILE", help="An archive from 'hansa backup', or a fetched run's folder.")
    ],
    home: Home = None,
    json: Json = False,
) -> None:
    """Restore a backup, or a fetched part of a model.

    A backup needs a new home, and the original one must never run again. From the folder that 'hansa fetch' wrote for a
    vertical training, a running node loads its part of the model again.
    """
    home_dir = home_of(home, "hansa restore")
    if file.is_dir() or file.suffix == ".safetensors":
        _restore_part(home_dir, file if file.is_dir() else file.parent, json)
        return

    from hansa.deployment.operations import restore as restoration

    restored = restoration.restore(file, home_dir, time.time())
    if json:
        emit({"home": str(home_dir), **_manifest_to_json(restored.manifest), **_losses_to_json(restored)})
        return

    show(f"restored {_describe(restored.manifest)} into {home_dir}")
    _print_recovered_runs(restored)
    _print_next_steps(restored, same_home(home))


def _restore_part(home: Path, folder: Path, json: bool) -> None:
    from hansa.deployment.node.fetched_parts import restore_part

    run, party = restore_part(home, folder)
    if json:
        emit({"run": run, "party": party})
    else:
        show(f"restored the model part of {party} in run {run}; predictions can use it again")


def _losses_to_json(restored: Restored) -> dict[str, object]:
    """Return the runs and the number of invitations that did not survive the restore."""
    recovered = restored.left
    if recovered is None:
        return {"failed": [], "lost": [], "invitations": 0}

    failed = [record.run for record in recovered.failed]
    return {"failed": failed, "lost": recovered.lost, "invitations": recovered.invitations}


def _print_next_steps(restored: Restored, home_option: str) -> None:
    """Print what the user must do before and after starting the restored home."""
    recovered = restored.left
    if restored.manifest.kind == "hub":
        if recovered is not None and recovered.invitations:
            show(f"open invitations invalidated: {recovered.invitations}; issue new ones")
        show("joins and revocations since the backup are lost. Repeat the revocations before you start the hub:")
        show(f"      hansa revoke NAME{home_option}")
        show("members that joined since the backup need a new invitation, and can keep their homes")
    elif restored.expires < time.time():
        show("its certificate has expired, and the hub renews only a member's newest one, within its grace period")
        show("if it refuses, ask the operator for a new invitation, then run in this home: hansa join -")

    if restored.manifest.kind == "node":
        show("it does not know what was spent since the backup, so every dataset with a privacy budget or a limit on")
        show("queries or predictions is frozen. Start the node, review the runs that it has missed, and confirm them:")
        show(f"      hansa budget{home_option}")
        show(f"      hansa budget confirm DATA{home_option}")

    if restored.manifest.kind in ("hub", "node"):
        show("the old home must never run again: machines that have connected to the restored one will reject it")
        show(f"Next: hansa {restored.manifest.kind}{home_option}")


def _print_recovered_runs(restored: Restored) -> None:
    """Print what a hub has recovered, and which runs in progress did not survive the restore."""
    recovered = restored.left
    if recovered is None:
        return

    if restored.manifest.kind == "hub":
        members = format_count(recovered.members, "member")
        runs = format_count(recovered.runs, "run")
        show(f"it has {members} and {runs}, {recovered.results} of them with results")

    if recovered.failed:
        show(f"runs in progress that are now failed (hansa resume restarts them from scratch): {len(recovered.failed)}")
        for record in recovered.failed[:20]:
            show(f"      {record.run}  {record.name}")

    if recovered.lost:
        show(
            f"runs in progress whose local state is lost: {len(recovered.lost)}; the hub ends those runs, or continues without this node"
        )


def _describe(manifest: Manifest) -> str:
    name = f"the {manifest.kind}" if manifest.kind == "hub" else f"{manifest.kind} '{manifest.name}'"
    return f"{name} of '{manifest.federation}' as of {date(manifest.time)} UTC"


def _manifest_to_json(manifest: Manifest) -> dict[str, object]:
    return {
        "kind": manifest.kind,
        "federation": manifest.federation,
        "name": manifest.name,
        "time": manifest.time,
    }
