"""``hansa audit witness``: a C2SP witness that cosigns the heads of other machines' audit logs."""

from __future__ import annotations

import contextlib
from pathlib import Path
from typing import Annotated

import typer

from hansa.cli.audit.options import read_inline_or_file
from hansa.cli.output import show
from hansa.config.extras import from_site, require
from hansa.core.platforms import require_posix


def serve_witness(
    folder: Annotated[
        Path,
        typer.Argument(metavar="FOLDER", help="Stores the witness's key and heads. Its name is the witness's name."),
    ],
    key: Annotated[str, typer.Option(metavar="KEY|FILE", help="The public keys of the logs to witness, one per line.")],
    listen: Annotated[str, typer.Option(metavar="HOST:PORT", help="The address at which logs submit their heads.")],
) -> None:
    """Run a witness that cosigns the heads of other logs.

    It cosigns a head only if it is consistent with the previous one, and serves until interrupted.
    """
    require_posix("hansa audit witness")
    require("hansa audit witness", [from_site("uvicorn")])
    from hansa.deployment.audit_log.witness_server import WitnessServer, digest_of, read_logs
    from hansa.deployment.process.address import Address

    logs = read_logs(read_inline_or_file(key))
    witness = WitnessServer(folder, logs)

    def announce(bound: str) -> None:
        show(f"witness public key, for hubs and nodes: {witness.key}")
        show(f"listens at http://{bound}")
        for log in logs:
            show(f"serves the latest head of {log} at http://{bound}/{digest_of(log)}")

    with contextlib.suppress(KeyboardInterrupt):
        witness.serve_forever(Address.of(listen), announce)
