"""``hansa doctor``: diagnostics for a home, a failed run or a plan."""

from __future__ import annotations

import contextlib
from pathlib import Path
from typing import Annotated

import typer

from hansa.cli.home import Home, home_of
from hansa.cli.output import Json, emit, show
from hansa.errors import ConfigError


def doctor(
    run: Annotated[
        str,
        typer.Argument(
            metavar="RUN|PLAN", help="The ID of a failed run, or a plan file (.toml). Default: check the home."
        ),
    ] = "",
    home: Home = None,
    json: Json = False,
    *,
    deep: Annotated[
        bool, typer.Option("--deep", help="Also verify every stored result and checkpoint, and the audit log.")
    ] = False,
    codebook: Annotated[
        Path | None,
        typer.Option(metavar="FILE", help="Check a node's tables and column mappings against this codebook or plan."),
    ] = None,
    notify: Annotated[
        bool, typer.Option("--notify", help="Only post a test message to the home's webhook, and show the response.")
    ] = False,
    settings: Annotated[
        bool, typer.Option("--settings", help="Only print a node's or hub's settings in effect, without secrets.")
    ] = False,
) -> None:
    """Diagnose a home, a failed run, or a plan's code.

    A home is the state directory of a hub, a node or a user. The command exits with 1 if it finds a problem.
    """
    if deep and run:
        raise typer.BadParameter("it checks a whole home, so it takes no run or plan", param_hint="--deep")
    if notify and (run or deep or codebook):
        raise typer.BadParameter(
            "it tests only the webhook, so it cannot be combined with another check", param_hint="--notify"
        )
    if codebook and run:
        raise typer.BadParameter("it checks a node's tables, so it takes no run or plan", param_hint="--codebook")
    if settings and (run or deep or codebook or notify):
        raise typer.BadParameter(
            "it only prints the settings, so it cannot be combined with a check", param_hint="--settings"
        )

    home_dir = home_of(home, "hansa doctor")
    if settings:
        _show_settings(home_dir, json)
        return

    from hansa.data.codebook import read_agreed
    from hansa.deployment import client
    from hansa.deployment.operations import doctor
    from hansa.deployment.transport.settings import export_node_proxy
    from hansa.deployment.wire import api

    with contextlib.suppress(ConfigError):  # the checks report an invalid node.toml
        export_node_proxy(home_dir)

    if notify:
        findings = doctor.send_test_notification(home_dir)
    elif run.endswith(".toml"):
        findings = doctor.examine_plan(Path(run))
    elif run:
        credentials = client.credentials_at(home_dir)
        view = client.find_run(credentials, run)
        events: list[api.Event] = []
        client.watch(credentials, view.run, events.append, follow=False)
        findings = doctor.post_mortem(view, events)
    else:
        agreed = None if codebook is None else read_agreed(codebook)
        findings = doctor.diagnose(home_dir, deep=deep, codebook=agreed)

    # Each finding is shown as soon as it is made, since later checks may take time.
    reported: list[doctor.Diagnostic] = []
    for finding in findings:
        reported.append(finding)
        if not json:
            show(str(finding))

    if json:
        emit([{"verdict": finding.verdict, "about": finding.about, "text": finding.text} for finding in reported])

    has_problem = any(finding.verdict == "problem" for finding in reported)
    raise typer.Exit(1 if has_problem else 0)


def _show_settings(home: Path, json: bool) -> None:
    from hansa.deployment.machine.effective_settings import EffectiveSettings

    effective = EffectiveSettings(home)
    if json:
        emit({"file": str(effective.file), "settings": effective.values, "origins": effective.origins})
    else:
        show(effective.to_toml())
