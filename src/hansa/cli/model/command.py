"""The ``hansa model`` command group.

The subcommands import their implementations on demand, so that the help works without the ``privacy`` extra.
"""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from hansa.cli.groups import build_group
from hansa.cli.output import Json
from hansa.errors import ConfigError, MissingExtra

Model = Annotated[Path, typer.Argument(metavar="MODEL", help="A run folder or a model file.")]
NewKey = Annotated[Path, typer.Option("--key", metavar="FILE", help="The watermark key to create. Keep it secret.")]
MarkedModel = Annotated[Path, typer.Option("--out", metavar="FILE", help="The watermarked model to write.")]
Shape = Annotated[str, typer.Option("--shape", metavar="DIMS", help="The shape of one example: 784 or 1,28,28.")]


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


def mark(model: Model, key: NewKey, out: MarkedModel, json: Json = False) -> None:
    """Embed a white-box watermark in a model's weights (experimental).

    Give each recipient a copy with its own key, so that a leaked copy identifies its source.
    """
    _require_extra()
    from hansa.cli.model.watermark import embed_watermark

    embed_watermark(model, key, out, json)


def teach(
    run: Annotated[Path, typer.Argument(metavar="RUN", help="The run folder of a classifier.")],
    key: NewKey,
    out: MarkedModel,
    shape: Shape,
    json: Json = False,
) -> None:
    """Fine-tune a model on a secret trigger set (experimental).

    This is a black-box watermark: it can be detected from the model's predictions alone.
    """
    _require_extra()
    from hansa.cli.model.watermark import train_on_trigger_set

    train_on_trigger_set(run, key, out, _parse_shape(shape), json)


def ask(
    key: Annotated[Path, typer.Argument(metavar="KEY", help="The watermark key to create. Keep it secret.")],
    out: Annotated[Path, typer.Option(metavar="FILE", help="The labelled trigger set to write (.npz).")],
    shape: Shape,
    classes: Annotated[int, typer.Option(metavar="N", help="The number of classes.")],
    json: Json = False,
) -> None:
    """Generate a trigger set for server-side training (experimental).

    The server trains the global model on it in every round, as in WAFFLE.
    """
    _require_extra()
    from hansa.cli.model.watermark import generate_trigger_set

    generate_trigger_set(key, out, _parse_shape(shape), classes, json)


def questions(
    key: Annotated[Path, typer.Argument(metavar="KEY", help="A key from 'hansa model teach' or 'hansa model ask'.")],
    out: Annotated[Path, typer.Option(metavar="FILE", help="The trigger inputs to write (.npy).")],
    json: Json = False,
) -> None:
    """Export a key's trigger inputs, without labels (experimental).

    Query a suspect service with them, save the predicted classes one per line, and pass that file to 'hansa model check'.
    """
    _require_extra()
    from hansa.cli.model.watermark import export_trigger_inputs

    export_trigger_inputs(key, out, json)


def check(
    suspect: Annotated[
        Path,
        typer.Argument(metavar="MODEL", help="A run folder, a model file, or a file of predicted classes."),
    ],
    key: Annotated[Path, typer.Option(metavar="FILE|FOLDER", help="A watermark key, or a folder of keys to try.")],
    json: Json = False,
) -> None:
    """Test a model, or its predictions, for a watermark (experimental).

    Exits with 1 if no watermark is found.
    """
    _require_extra()
    from hansa.cli.model.watermark import detect_watermark

    detect_watermark(suspect, key, json)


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
    _require_extra()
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
    _require_extra()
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
    _require_extra()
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
    _require_extra()
    from hansa.cli.model.encryption import decrypt_model

    decrypt_model(file, key, sender, out, json)


def _require_extra() -> None:
    try:
        import hansa.cli.model.signing  # noqa: F401 - imports the other implementations too
    except ImportError:
        raise MissingExtra("hansa model", "privacy") from None


def _parse_shape(text: str) -> tuple[int, ...]:
    dims = text.split(",")
    if not all(dim.isdecimal() and 0 < int(dim) < 1 << 24 for dim in dims):
        raise ConfigError(f"invalid --shape {text!r}: expected positive integers such as 784 or 1,28,28")
    return tuple(map(int, dims))


model = build_group(
    "model",
    "Create, verify, watermark and encrypt model files.",
    {
        "Initial models": {"init": init},
        "Keys and signatures": {"key": generate_key, "verify": verify},
        "Watermarks": {"mark": mark, "teach": teach, "ask": ask, "questions": questions, "check": check},
        "Encryption": {"encrypt": encrypt, "decrypt": decrypt},
    },
)
