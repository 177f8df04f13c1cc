"""``hansa invite``: single-use invitations for new members."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Final, get_args

import typer

from hansa.cli.home import Home, date, hint, home_of
from hansa.cli.output import Json, Quiet, emit, show
from hansa.core.platforms import make_private_folder
from hansa.errors import ConfigError

if TYPE_CHECKING:
    from hansa.deployment.identity.credentials import Credentials

SUFFIX: Final = ".invitation"
"""The extension of the files written for several members."""


def invite(
    names: Annotated[
        list[str],
        typer.Argument(metavar="NAME...", help="The new members' names (a-z, 0-9, '-'), or KIND/NAME: submitter/ada."),
    ],
    kind: Annotated[
        str, typer.Option(metavar="KIND", help="The member type: node, submitter, observer or operator.")
    ] = "node",
    expires_in: Annotated[
        float, typer.Option(metavar="SECONDS", help="The lifetime of the token; 0 for the default in hub.toml.")
    ] = 0.0,
    out: Annotated[
        Path | None,
        typer.Option(
            metavar="PATH",
            help="Write the token to this new file, which only you can read. For several members, name a folder.",
        ),
    ] = None,
    home: Home = None,
    json: Json = False,
    *,
    cancel: Annotated[
        bool, typer.Option("--cancel", help="Cancel the open invitations of these names. Members stay members.")
    ] = False,
    quiet: Quiet = False,
) -> None:
    """Create a single-use invitation token for a new member.

    The token is a secret, so send it over a confidential channel. For one member, the command prints the token,
    unless you pass --out. For several members, it writes a file NAME.invitation for each.
    """
    home_dir = home_of(home, "hansa invite")
    from hansa.deployment import client
    from hansa.deployment.identity.files import write_private
    from hansa.deployment.wire import api

    members = _parse_members(names, kind)
    credentials = client.credentials_at(home_dir)
    if cancel:
        if out is not None or expires_in:
            raise ConfigError("--cancel creates no invitation, so it takes neither --out nor --expires-in")
        _cancel_invitations(credentials, list(members), json)
        return

    files = _choose_files(list(members), out)
    records: list[dict[str, Any]] = []
    for name, member_kind in members.items():
        invited = client.ask(credentials, api.Invite(name, member_kind, expires_in), api.Invited)
        record: dict[str, Any] = {"name": name, "kind": member_kind}
        if name in files:
            write_private(files[name], f"{invited.token}\n".encode())
            record["file"] = str(files[name])
            line = f"Wrote {files[name]}"
        else:
            record["token"] = invited.token
            line = invited.token

        record["expires"] = invited.expires
        records.append(record)
        if not json:
            show(line)

    if json:
        emit(records if len(records) > 1 else records[0])
    elif not quiet:
        hint(f"Send each invitation privately. It works once, until {date(records[0]['expires'])} UTC.")
        _explain_joining(members, files)

        # Scripts redirect a single token, so it must stay on standard output. A person may have expected a file.
        if not files and sys.stdout.isatty():
            (name,) = members
            hint(
                f"No file was written, because one name prints its token. Save the token as {name}{SUFFIX}, or next"
                f" time add --out {name}{SUFFIX}."
            )


def _cancel_invitations(credentials: Credentials, names: list[str], json: bool) -> None:
    from hansa.deployment import client
    from hansa.deployment.wire import api

    for name in names:
        client.ask(credentials, api.CancelInvitation(name), api.Done)
        if not json:
            show(f"the open invitations of '{name}' are cancelled")

    if json:
        emit({"cancelled": names})


def _explain_joining(members: dict[str, str], files: dict[str, Path]) -> None:
    """Print the command with which each invitee joins, given each one's kind and token file by name."""
    submitters = [name for name, kind in members.items() if kind == "submitter"] or ["SUBMITTER"]
    grants = " ".join(word for name in submitters for word in ("--allow", name))

    for name, kind in members.items():
        token = files[name].name if files else "-"
        command = (
            f"hansa node --join {token} --data rows=FILE.csv {grants}" if kind == "node" else f"hansa join {token}"
        )
        if not files:
            command += " (then paste the token)"
        hint(f"Next, for {name}: {command}")


def _parse_members(names: list[str], default_kind: str) -> dict[str, str]:
    """Return the kind of each member by name. A list is checked as a whole, so that a typo invites nobody."""
    from hansa.deployment.identity.names import MemberKind, party_name

    members: dict[str, str] = {}
    for entry in names:
        kind, _, name = entry.partition("/")
        if kind not in get_args(MemberKind) or not name:
            kind = default_kind
            name = entry

        if len(names) > 1:
            party_name(name)  # It raises for an invalid name.
        if name in members:
            raise ConfigError(f"{name!r} is named twice; each member needs a name of its own")
        members[name] = kind

    return members


def _choose_files(names: list[str], out: Path | None) -> dict[str, Path]:
    """Return the file for each member's token; none if a single token is printed."""
    if len(names) == 1:
        if out is None:
            return {}
        if not out.is_dir():
            return {names[0]: out}

    folder = out or Path()
    try:
        make_private_folder(folder)
    except OSError as error:
        raise ConfigError(f"the folder {folder} cannot be created: {error.strerror}") from None

    files = {name: folder / f"{name}{SUFFIX}" for name in names}
    existing = [str(file) for file in files.values() if file.exists()]
    if existing:
        raise ConfigError(f"{', '.join(existing)} already exists; delete it, or name another folder with --out")
    return files
