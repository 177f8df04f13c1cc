"""The ``hansa watermark`` command group.

The subcommands import their implementations on demand, so that the help starts fast.
"""

from __future__ import annotations

from pathlib import Path
from typing import Annotated, Final

import typer

from hansa.cli.groups import build_group
from hansa.cli.output import Json
from hansa.errors import ConfigError

_DIMENSION_LIMIT: Final = 1 << 24


def embed(
    model: Annotated[Path, typer.Argument(metavar="MODEL", help="A run folder or a model file.")],
    key: Annotated[Path, typer.Option(metavar="FILE", help="The watermark key to create. Keep it secret.")],
    out: Annotated[Path, typer.Option(metavar="FILE", help="The watermarked model to write.")],
    trigger_set: Annotated[
        bool,
        typer.Option("--trigger-set", help="Fine-tune on a secret trigger set. MODEL must be a classifier's run."),
    ] = False,
    shape: Annotated[
        str | None, typer.Option(metavar="DIMS", help="With --trigger-set: the shape of one example, 784 or 1,28,28.")
    ] = None,
    json: Json = False,
) -> None:
    """Embed a watermark in a model (experimental).

    By default the watermark is in the weights (white-box). Give each recipient a copy with its own key, so that a
    leaked copy identifies its source.

    With --trigger-set it is a black-box watermark, which can be detected from the model's predictions alone.
    """
    if trigger_set and shape is None:
        raise ConfigError("--trigger-set requires --shape, the shape of one example, such as 784 or 1,28,28")
    if shape is not None and not trigger_set:
        raise ConfigError("--shape requires --trigger-set")

    from hansa.cli.watermark.implementation import embed_watermark, train_on_trigger_set

    if shape is None:
        embed_watermark(model, key, out, json)
    else:
        train_on_trigger_set(model, key, out, _parse_shape(shape), json)


def make_triggers(
    key: Annotated[Path, typer.Argument(metavar="KEY", help="The watermark key to create. Keep it secret.")],
    out: Annotated[Path, typer.Option(metavar="FILE", help="The labelled trigger set to write (.npz).")],
    shape: Annotated[str, typer.Option(metavar="DIMS", help="The shape of one example: 784 or 1,28,28.")],
    classes: Annotated[int, typer.Option(metavar="N", help="The number of classes.")],
    json: Json = False,
) -> None:
    """Generate a trigger set for the server (experimental).

    The server trains the global model on it in every round, as in WAFFLE.
    """
    from hansa.cli.watermark.implementation import generate_trigger_set

    generate_trigger_set(key, out, _parse_shape(shape), classes, json)


def export_triggers(
    key: Annotated[
        Path,
        typer.Argument(
            metavar="KEY", help="A key from 'hansa watermark embed --trigger-set' or 'hansa watermark make-triggers'."
        ),
    ],
    out: Annotated[Path, typer.Option(metavar="FILE", help="The trigger inputs to write (.npy).")],
    json: Json = False,
) -> None:
    """Export a key's unlabelled trigger inputs (experimental).

    Query a suspect service with them, save the predicted classes one per line, and pass that file to
    'hansa watermark detect'.
    """
    from hansa.cli.watermark.implementation import export_trigger_inputs

    export_trigger_inputs(key, out, json)


def detect(
    suspect: Annotated[
        Path, typer.Argument(metavar="MODEL", help="A run folder, a model file, or a file of predicted classes.")
    ],
    key: Annotated[Path, typer.Option(metavar="FILE|FOLDER", help="A watermark key, or a folder of keys to try.")],
    json: Json = False,
) -> None:
    """Test a model or predictions for a watermark (experimental).

    Exits with 1 if no watermark is found.
    """
    from hansa.cli.watermark.implementation import detect_watermark

    detect_watermark(suspect, key, json)


def _parse_shape(text: str) -> tuple[int, ...]:
    dims = text.split(",")
    if not all(dim.isdecimal() and 0 < int(dim) < _DIMENSION_LIMIT for dim in dims):
        raise ConfigError(f"invalid --shape {text!r}: expected positive integers such as 784 or 1,28,28")
    return tuple(map(int, dims))


watermark = build_group(
    "watermark",
    "Embed and detect watermarks in models (experimental).",
    {
        "Commands": {
            "embed": embed,
            "detect": detect,
            "make-triggers": make_triggers,
            "export-triggers": export_triggers,
        }
    },
)
