"""The ``hansa fleet`` command group.

The subcommands import their implementations on demand, so that the help works without extras.
"""

from __future__ import annotations

import math
import time
from pathlib import Path
from typing import Annotated

import msgspec
import typer

from hansa.cli.groups import build_group
from hansa.cli.home import Home, home_of
from hansa.cli.output import Json, emit, show
from hansa.config import validation
from hansa.config.extras import Need, from_site, require
from hansa.errors import ConfigError


def print_key(home: Home = None, json: Json = False) -> None:
    """Print the public key with which this machine signs tasks.

    An app ships the hub's as its federation key, and the helper node's as its helper key.
    """
    home_dir = home_of(home, "hansa fleet key")
    from hansa.deployment.identity import Credentials

    credentials = Credentials.load(home_dir, time.time(), even_expired=True)
    identity = credentials.identity
    if identity.kind not in ("hub", "node"):
        raise ConfigError(
            f"{home_dir} is the home of the {identity.kind} '{identity.name}', who signs no tasks; run this with the home"
            " of the hub or of the helper's node"
        )

    key = credentials.sealing.public.sign.hex()
    if json:
        emit({"name": identity.name, "key": key})
    else:
        show(key)


def print_token(
    population: Annotated[str, typer.Argument(metavar="POPULATION", help="The population of the plan's protocol.")],
    subject: Annotated[str, typer.Argument(metavar="SUBJECT", help="The installation, which reports once per round.")],
    seconds: Annotated[float, typer.Option(metavar="S", help="How long the token is valid.")] = 3600.0,
    home: Home = None,
    json: Json = False,
) -> None:
    """Print an admission token for development, in a gateway's home.

    In production, the app's backend signs a token for each installation.
    """
    home_dir = home_of(home, "hansa fleet token", from_site("joserfc"))
    from hansa.cli.fleet.token_secret import read_gateway_secret
    from hansa.fleet.gateway.tokens import issue_token

    validation.positive("--seconds", seconds)
    if not subject:
        raise ConfigError("SUBJECT is empty; name the installation, such as my-laptop")

    token = issue_token(read_gateway_secret(home_dir, seconds), population, subject, seconds)
    if json:
        emit({"token": token})
    else:
        show(token)


def release(
    run: Annotated[
        str, typer.Argument(metavar="[RUN]", help="A run ID, or a unique prefix of it. With --plan, a model file.")
    ] = "",
    home: Home = None,
    json: Json = False,
    *,
    round: Annotated[
        int | None, typer.Option(metavar="N", min=0, help="The round whose model to release; by default the latest.")
    ] = None,
    plan: Annotated[
        Path | None, typer.Option(metavar="FILE", help="The fleet's plan, with which a model file is exported.")
    ] = None,
) -> None:
    """Give apps the model of a run or a file, as the operator: to promote it, or to roll back to it.

    Without RUN, only list the models that the hub keeps. Each app gets the newest release that fits its interface.
    """
    if not run and (round is not None or plan is not None):
        raise ConfigError("name what to release: hansa fleet release RUN --round N, or FILE --plan PLAN")
    if round is not None and plan is not None:
        raise ConfigError("a model file has no rounds; remove --round or --plan")
    if plan is None and Path(run).is_file():
        raise ConfigError(f"a model file is exported with the fleet's plan: hansa fleet release {run} --plan PLAN")

    home_dir = home_of(home, "hansa fleet release")
    from hansa.cli.fleet import releases
    from hansa.deployment import client

    credentials = client.credentials_at(home_dir)
    if plan is None:
        models = releases.release_run(credentials, run, round)
    else:
        models = releases.release_file(credentials, Path(run), plan)

    if json:
        emit(msgspec.to_builtins(models))
    else:
        releases.show_models(models)


def simulate(
    file: Annotated[Path, typer.Argument(metavar="PLAN", help="The run's plan, for its population and its [data].")],
    gateway: Annotated[str, typer.Option(metavar="URL", help="The gateway or its load balancer.")],
    federation_key: Annotated[str, typer.Option(metavar="HEX", help="What 'hansa fleet key' prints on the hub.")],
    helper_key: Annotated[str, typer.Option(metavar="HEX", help="What 'hansa fleet key' prints on the helper.")],
    token_secret: Annotated[Path, typer.Option(metavar="FILE", help="The gateway's secret of admission tokens.")],
    devices: Annotated[
        int | None,
        typer.Option(metavar="N", min=1, help="Their number; by default one per party. More reuse the parties' data."),
    ] = None,
    dropout: Annotated[float, typer.Option(metavar="P", help="The share of tasks that get no report.")] = 0.0,
    concurrency: Annotated[int, typer.Option(metavar="N", min=1, help="The devices that are active at once.")] = 32,
    rate: Annotated[float | None, typer.Option(metavar="R", help="Check in at most this often per second.")] = None,
    load_test: Annotated[
        bool, typer.Option("--load-test", help="Read no data, download no model, and report masked zeros.")
    ] = False,
    policy: Annotated[
        list[str] | None,
        typer.Option(metavar="KEY=VALUE", help="Change the SDK's default policy, such as min_reports=10. Repeatable."),
    ] = None,
    ca_file: Annotated[Path | None, typer.Option(metavar="FILE", help="The certificate of a private CA (PEM).")] = None,
    seconds: Annotated[float | None, typer.Option(metavar="S", help="Stop after this time at the latest.")] = None,
    idle: Annotated[
        float, typer.Option(metavar="S", help="Stop once the rounds have ended, and no other has opened for this long.")
    ] = 30.0,
    json: Json = False,
) -> None:
    """Run virtual devices against a real gateway, and count their outcomes.

    They run the Python SDK's code, each with one party's data and its own token and participation limits. Their reports enter
    the run like any others, so use a run that is meant for testing. The exit code is 1 if no report was delivered.
    """
    require("hansa fleet simulate", [from_site("joserfc", "grpc"), Need("device")])
    from hansa.cli.fleet import plan_devices, watch
    from hansa.cli.fleet.token_secret import read_secret_file
    from hansa.device.envelopes import Trust
    from hansa.fleet.virtual_devices.devices import VirtualApp
    from hansa.fleet.virtual_devices.fleet import VirtualFleet

    validation.not_negative("--idle", idle)
    if seconds is not None:
        validation.positive("--seconds", seconds)
    if load_test and devices is None:
        raise ConfigError("--load-test reads no data, so it needs the number of devices; add --devices")

    plan, population = plan_devices.load_fleet_plan(file)
    trust = Trust.from_hex(population, federation_key, helper_key)
    secret = read_secret_file(token_secret)
    app_policy = plan_devices.parse_policy(policy or [])

    data = None if load_test else plan_devices.PlanDevices(plan)
    app = VirtualApp(
        gateway=gateway,
        trust=trust,
        token_secret=secret,
        get_data=None if data is None else data.get_data,
        policy=app_policy,
        dropout=dropout,
        ca_file=ca_file,
    )

    n_devices = devices or (0 if data is None else data.n_parties)
    fleet = VirtualFleet(app, n_devices, concurrency=concurrency, rate=math.inf if rate is None else rate)
    watch.run_and_report(fleet, n_devices, seconds or math.inf, idle, json)


fleet = build_group(
    "fleet",
    "Get keys and tokens, release models, or run virtual devices.",
    {"For an app": {"key": print_key, "token": print_token, "release": release}, "For testing": {"simulate": simulate}},
)
