"""The ``hansa model`` command group.

The subcommands import their implementations on demand, so that the help starts fast.
"""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from hansa.cli.groups import build_group
from hansa.cli.output import Json

Model = Annotated[Path, typer.Argument(metavar="MODEL", help="A run folder or a model file.")]


def init(
    plan: Annotated[Path, typer.Argument(metavar="PLAN", help="The plan file (TOML).")],
    file: Annotated[Path, typer.Argument(metavar="FILE", help="The model file to write (.safetensors).")],
    json: Json = False,
) -> None:
    """Write a plan's untrained model, to use as its input model.

    A server that starts from this file never builds the model's frozen base.
    """
    from hansa.cli.model.initial_model import write_initial_model

    write_initial_model(plan, file, json)


def generate_key(
    file: Annotated[Path, typer.Argument(metavar="FILE", help="The private key to create. Keep it secret.")],
    json: Json = False,
    age: Annotated[
        Path | None,
        typer.Option(metavar="OUT", help="Write the key's identity for 'age --decrypt' here. FILE may then exist."),
    ] = None,
) -> None:
    """Generate a key pair for signing and encrypting model files.

    Prints its address: the public keys that others pass to --to and --from.
    """
    from hansa.cli.model.encryption import write_key_pair

    write_key_pair(file, json, age=age)


def verify(
    file: Annotated[Path, typer.Argument(metavar="FILE", help="A signed export, with its signature next to it.")],
    signer: Annotated[
        str,
        typer.Option(
            "--from", metavar="ADDRESS", help="The signer's address, or a member's URI: hansa://FEDERATION/KIND/NAME."
        ),
    ],
    home: Annotated[
        Path | None, typer.Option(metavar="DIR", help="For a member's URI: your home in the signer's federation.")
    ] = None,
    json: Json = False,
) -> None:
    """Verify the signature of a file from 'hansa export'."""
    from hansa.cli.model.signing import verify_signature

    verify_signature(file, signer, home, json)


def encrypt(
    model: Model,
    key: Annotated[Path, typer.Option(metavar="FILE", help="Your private key, which signs the manifest.")],
    to: Annotated[
        list[str], typer.Option(metavar="ADDRESS", help="A recipient's address, or age1... key. Repeatable.")
    ],
    out: Annotated[Path, typer.Option(metavar="FILE", help="The encrypted file to write.")],
    json: Json = False,
) -> None:
    """Encrypt a model file for one or more recipients (experimental).

    Writes an age file and a signed manifest, FILE.manifest, which authenticates the sender.
    """
    from hansa.cli.model.encryption import encrypt_model

    encrypt_model(model, key, to, out, json)


def decrypt(
    file: Annotated[Path, typer.Argument(metavar="FILE", help="An encrypted model, with FILE.manifest next to it.")],
    key: Annotated[Path, typer.Option(metavar="FILE", help="Your private key.")],
    sender: Annotated[str, typer.Option("--from", metavar="ADDRESS", help="The sender's address.")],
    out: Annotated[Path, typer.Option(metavar="FILE", help="The decrypted model to write.")],
    json: Json = False,
) -> None:
    """Authenticate and decrypt a model file (experimental)."""
    from hansa.cli.model.encryption import decrypt_model

    decrypt_model(file, key, sender, out, json)


model = build_group(
    "model",
    "Create, verify and encrypt model files.",
    {
        "Initial models": {"init": init},
        "Keys and signatures": {"key": generate_key, "verify": verify},
        "Encryption": {"encrypt": encrypt, "decrypt": decrypt},
    },
)
